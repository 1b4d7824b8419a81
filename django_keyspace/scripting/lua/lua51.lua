-- Runs a Redis client's script in Lua 5.1, the version that Redis has. Later versions differ silently: they write 10 / 2
-- as "5.0", and their integers wrap. This file replaces values.lua and sandbox.lua, which need Lua 5.4.

local ask_host, fetch, _, order, seed = ...

local type, next, error, pcall, loadstring, setfenv, unpack, math = type, next, error, pcall, loadstring, setfenv, unpack, math
local byte, char, sub, concat, floor, abs = string.byte, string.char, string.sub, table.concat, math.floor, math.abs

-- ------------------------------------------------------------------- the part of values.py's format that Redis needs

local function word(number)
  return char(number % 256, floor(number / 2^8) % 256, floor(number / 2^16) % 256, floor(number / 2^24) % 256)
end

local function put(value, out)
  if type(value) == "string" then
    out[#out + 1] = "S" .. word(#value)
    out[#out + 1] = value
  elseif type(value) == "number" then
    out[#out + 1] = "I" .. word(value) .. word(floor(value / 2^32))
  elseif not value then
    out[#out + 1] = "F"
  elseif value.err or value.ok then
    out[#out + 1] = "M" .. word(1)
    put(value.err and "err" or "ok", out)
    put(value.err or value.ok, out)
  else
    out[#out + 1] = "A" .. word(#value)
    for position = 1, #value do
      put(value[position], out)
    end
  end
  return out
end

local function word_at(data, at)
  local a, b, c, d = byte(data, at, at + 3)
  return a + b * 2^8 + c * 2^16 + d * 2^24
end

local constants = {T = true, F = false}

local function take(data, at)
  local letter = sub(data, at, at)
  if letter == "T" or letter == "F" or letter == "N" then
    return constants[letter], at + 1
  end
  local number = word_at(data, at + 1)
  at = at + 5
  if letter == "S" then
    return sub(data, at, at + number - 1), at + number
  elseif letter == "I" then
    local high = word_at(data, at)
    return (high < 2^31 and high or high - 2^32) * 2^32 + number, at + 4
  end
  local value = {}
  for position = 1, number do
    local key = position
    if letter == "M" then
      key, at = take(data, at)
    end
    value[key], at = take(data, at)
  end
  return value, at
end

local server = {null = newproxy(true)}

function server.attempt(...)
  local answer = ask_host(concat(put({...}, {})))
  if sub(answer, 1, 1) == "E" then
    return nil, sub(answer, 2)
  end
  return (take(answer, 1))
end

server.ask = server.attempt

-- ------------------------------------------------------------------- what a script finds

local environment = {math = math, table = table, string = string, coroutine = coroutine, _VERSION = _VERSION}
environment.os = {clock = os.clock, date = os.date, difftime = os.difftime, time = os.time}
environment._G = environment
for name in string.gmatch(
  "assert error getmetatable ipairs next pairs pcall rawequal rawget rawset select setmetatable tonumber tostring type xpcall",
  "%S+"
) do
  environment[name] = _G[name]
end
string.dump = nil
getmetatable("").__metatable = false
local null_metatable = getmetatable(server.null)
null_metatable.__tostring, null_metatable.__metatable = function() return "userdata: (nil)" end, false

-- The C function returns fewer than 8,000 values, and can crash if the length of the range overflows.
-- Longer ranges take quadratic time here. They need a limit too, because scripts probe for one.
local spread

function environment.unpack(list, first, last)
  first, last = (first or 1) + 0, (last or #list) + 0
  if not (abs(first) < 2^30 and abs(last) < 2^30 and last - first < 100000) then
    error("too many results to unpack", 2)
  elseif last - first < 7000 then
    return unpack(list, first, last)
  elseif not spread then
    local items = {}
    for offset = 0, 199 do
      items[offset + 1] = "list[at + " .. offset .. "], "
    end
    spread = loadstring("local rest, list, at, last = ... return " .. concat(items) .. "rest(list, at + 200, last)")
  end
  return spread(environment.unpack, list, first, last)
end
table.unpack = environment.unpack

-- Lua 5.1 would ignore or refuse these arguments of later versions.
local format, rep, select, tostring, xpcall = string.format, string.rep, select, tostring, xpcall

function string.format(template, ...)
  local values, count = {...}, select("#", ...)
  for at = 1, count do
    values[at] = type(values[at]) == "number" and values[at] or tostring(values[at])
  end
  return format(template, unpack(values, 1, count))
end

function string.rep(text, count, separator)
  return separator and count + 0 >= 1 and rep(text .. separator, count - 1) .. text or rep(text, count)
end

function environment.xpcall(f, handler, ...)
  local arguments, count = {...}, select("#", ...)
  return xpcall(function() return f(unpack(arguments, 1, count)) end, handler)
end

-- Lua 5.1 does not collect garbage when an allocation fails, and by default only once its memory has doubled.
collectgarbage("setpause", 125)
collectgarbage("setstepmul", 400)

-- Redis' generator is rand48, so a script that sets a seed draws the same numbers here. The state has two halves of 24 bits.
local high, low = floor(seed / 2^24), seed % 2^24

function math.randomseed(number)
  number = (number - math.fmod(number, 1)) % 2^32
  high, low = floor(number / 2^8), number % 2^8 * 2^16 + 0x330E
end

function math.random(first, last)
  local product = low * 0xECE66D + 11
  high, low = (high * 0xECE66D + low * 0x5DE + floor(product / 2^24)) % 2^24, product % 2^24
  local fraction = (high * 2^7 + floor(low / 2^17)) % (2^31 - 1) / (2^31 - 1)
  if first == nil then
    return fraction
  elseif last == nil then
    first, last = 1, first
  end
  first, last = math.modf(first), (math.modf(last))
  if first > last then
    error("bad argument to 'random' (interval is empty)", 2)
  end
  return floor(fraction * (last - first + 1)) + first
end

local function library(name)
  return setfenv(loadstring(fetch("redis/" .. name .. ".lua")), environment)(server)
end

setmetatable(environment, {__metatable = false, __index = function(_, name)
  if name == "cjson" then
    environment.cjson = library("cjson").cjson
    return environment.cjson
  end
end})

local globals = _G
for name in next, globals do
  globals[name] = nil
end

-- ------------------------------------------------------------------- the order

if order == "N" then
  return "RN"  -- the worker warms up
end

local request, at = take(order, 1)
local sources, arguments = request[1], take(order, at)
local name, source = unpack(sources[#sources])
-- The space keeps loadstring from taking the source for bytecode.
local chunk, message = loadstring(" " .. source, "=" .. name)
if not chunk then
  return "Xsyntax\0" .. message
end
local is_done, result = pcall(function()
  local redis = library("redis")
  environment.redis = redis.redis
  setfenv(chunk, environment)()
  return concat(put(redis._redis_eval(unpack(arguments)), {}))
end)
if is_done then
  return "R" .. result
end
return "Xfailed\0" .. (type(result) == "string" and sub(result, 1, 2000) or "the error is not a message")
