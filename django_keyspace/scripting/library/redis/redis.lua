-- The environment of scripts that Redis clients send. The node runs the commands: see dialects/redis/isolation.py.
-- Runs in Lua 5.1, and in 5.4 for scripts that use its features.

local server = ...
local library = {}
local redis = {LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3}
library.redis = redis

local number_type, to_integer = math.type or type, math.tointeger or tonumber

function redis.pcall(...)
  local words = {...}
  if select("#", ...) == 0 then
    return {err = "ERR Please specify at least one argument for this redis lib call"}
  end
  for position = 1, select("#", ...) do
    local word = words[position]
    if type(word) == "number" then
      words[position] = string.format(number_type(word) == "integer" and "%d" or "%.17g", word)
    elseif type(word) ~= "string" then
      return {err = "ERR Lua redis lib command arguments must be strings or integers"}
    end
  end
  local reply, refusal = server.attempt("command", words)
  if refusal then
    -- Redis might have run this command, so the script cannot be expected to handle the error.
    error("ERR " .. refusal, 0)
  end
  return reply
end

function redis.call(...)
  local reply = redis.pcall(...)
  if type(reply) == "table" and reply.err then
    error(reply.err, 0)
  end
  return reply
end

function redis.error_reply(message)
  message = string.gsub(message, "^%-", "")
  return {err = string.find(message, " ") and message or "ERR " .. message}
end

function redis.status_reply(message) return {ok = message} end
function redis.sha1hex(text) return server.ask("sha1hex", tostring(text)) end
function redis.replicate_commands() return true end
function redis.log() end

-- Convert a script's result as Redis does: numbers lose their fraction, and a list ends at its first nil.
local function reply_of(value)
  if value == true then
    return 1
  elseif type(value) == "number" then
    return to_integer(value >= -2^63 and value < 2^63 and (value >= 0 and math.floor(value) or math.ceil(value)) or -2^63)
  elseif type(value) ~= "table" then
    return type(value) == "string" and value
  elseif type(value.err) == "string" then
    return {err = value.err}
  elseif type(value.ok) == "string" then
    return {ok = value.ok}
  elseif value.map or value.set or value.double or value.big_number or value.verbatim_string then
    error("ERR RESP3 types are not supported as the result of a script", 0)
  end
  local items = {}
  for position, item in ipairs(value) do
    items[position] = reply_of(item)
  end
  return items
end

-- Return the innermost line of the client's script that is running.
local function script_line()
  for level = 3, 12 do
    local line = string.match(select(2, pcall(error, "", level)), "^user_script:%d+")
    if line then
      return line
    end
  end
  return "user_script"
end

function library._redis_eval(digest, keys, arguments)
  local plain_tostring = tostring
  if math.type then  -- Lua 5.1 writes 10 / 2 as "5"
    function tostring(value)
      return math.type(value) == "float" and string.format("%.14g", value) or plain_tostring(value)
    end
  end
  KEYS, ARGV = keys, arguments
  local is_explained = false  -- Lua skips the handler when it runs out of memory
  local is_done, result = xpcall(function()
    return reply_of((_redis_script(keys, arguments)))
  end, function(problem)
    local message = tostring(type(problem) == "table" and problem.err or problem)
    if type(problem) ~= "table" and not string.find(message, "^%u%u%u+ ") then
      message = "ERR " .. message
    end
    is_explained = true
    return message .. " script: " .. digest .. ", on @" .. script_line() .. "."
  end)
  if is_done then
    return result
  end
  server.ask("rollback")
  return {err = is_explained and result or "ERR " .. result}
end

return library
