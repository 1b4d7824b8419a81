-- The JSON module of Redis' scripts, with its default settings. Runs in Lua 5.1 and 5.4.

local server = ...
local byte, char, find, format, gsub, match, sub = string.byte, string.char, string.find, string.format, string.gsub, string.match, string.sub
local concat, floor, huge = table.concat, math.floor, math.huge

local DEPTH_MAX = 1000
local null = server and server.null or setmetatable({}, {__tostring = function() return "userdata: (nil)" end})
local cjson = {null = null}

local unescaped = {['"'] = '"', ["\\"] = "\\", ["/"] = "/", b = "\b", f = "\f", n = "\n", r = "\r", t = "\t"}
local escaped = {}
for letter, character in pairs(unescaped) do
  escaped[character] = "\\" .. letter
end

-- ------------------------------------------------------------------- encoding

local function escape(character)
  return escaped[character] or format("\\u%04x", byte(character))
end

local function cannot_serialise(value, reason)
  error("Cannot serialise " .. type(value) .. ": " .. reason, 0)
end

local function number_text(number)
  if number ~= number or number == huge or number == -huge then
    cannot_serialise(number, "must not be NaN or Inf")
  end
  return format("%.14g", number)
end

-- Return the length of a table whose keys are all positive integers, or else 0.
local function array_length(value)
  local count, highest = 0, 0
  for key in next, value do
    if type(key) ~= "number" or key < 1 or key ~= floor(key) then
      return 0
    end
    count, highest = count + 1, key > highest and key or highest
  end
  if highest > 10 and highest > 2 * count then
    cannot_serialise(value, "excessively sparse array")
  end
  return highest
end

local function encode(value, depth)
  local kind = type(value)
  if value == nil or rawequal(value, null) then
    return "null"
  elseif kind == "string" then
    return '"' .. gsub(value, '[%c"\\/]', escape) .. '"'
  elseif kind == "number" then
    return number_text(value)
  elseif kind == "boolean" then
    return value and "true" or "false"
  elseif kind ~= "table" then
    cannot_serialise(value, "type not supported")
  elseif depth > DEPTH_MAX then
    error("Cannot serialise, excessive nesting (" .. depth .. ")", 0)
  end
  local parts, length = {}, array_length(value)
  if length > 0 then
    for position = 1, length do
      parts[position] = encode(rawget(value, position), depth + 1)
    end
    return "[" .. concat(parts, ",") .. "]"
  end
  for key, item in next, value do
    if type(key) ~= "string" and type(key) ~= "number" then
      cannot_serialise(key, "table key must be a number or string")
    end
    parts[#parts + 1] = encode(type(key) == "number" and number_text(key) or key) .. ":" .. encode(item, depth + 1)
  end
  return "{" .. concat(parts, ",") .. "}"
end

function cjson.encode(...)
  if select("#", ...) ~= 1 then
    error("bad argument #1 to 'encode' (expected 1 argument)", 2)
  end
  return encode(..., 1)
end

-- ------------------------------------------------------------------- decoding

local function expected(what, at)
  error("Expected " .. what .. " but found invalid token at character " .. at, 0)
end

-- Return the next character that is not white space, and its position.
local function peek(text, at)
  at = match(text, "^[ \t\r\n]*()", at)
  return sub(text, at, at), at
end

local function utf8_of(code)
  local tail, first_max = "", 0x7F
  while code > first_max do
    first_max = tail == "" and 0x1F or floor(first_max / 2)
    tail, code = char(0x80 + code % 0x40) .. tail, floor(code / 0x40)
  end
  return char(tail == "" and code or 0xFE - 2 * first_max + code) .. tail
end

local function code_unit(text, at)
  local digits = match(text, "^\\u(%x%x%x%x)", at)
  return digits and tonumber(digits, 16) or expected("an escape code", at)
end

local function take_escape(text, at)
  local character = unescaped[sub(text, at + 1, at + 1)]
  if character then
    return character, at + 2
  end
  local code = code_unit(text, at)
  if code < 0xD800 or code > 0xDFFF then
    return utf8_of(code), at + 6
  end
  local second = code_unit(text, at + 6)
  if code > 0xDBFF or second < 0xDC00 or second > 0xDFFF then
    expected("a surrogate pair", at)
  end
  return utf8_of(0x10000 + (code - 0xD800) * 0x400 + second - 0xDC00), at + 12
end

local function take_string(text, at)
  local parts = {}
  while true do
    local stop = find(text, '["\\]', at) or expected("the end of a string", #text + 1)
    parts[#parts + 1] = sub(text, at, stop - 1)
    if sub(text, stop, stop) == '"' then
      return concat(parts), stop + 1
    end
    parts[#parts + 1], at = take_escape(text, stop)
  end
end

local words = {["true"] = true, ["false"] = false, null = null}

local function take(text, at, depth)
  local first
  first, at = peek(text, at)
  if first == '"' then
    return take_string(text, at + 1)
  elseif first ~= "[" and first ~= "{" then
    local word, after = match(text, "^([%w.+-]*)()", at)
    if words[word] ~= nil then
      return words[word], after
    end
    return tonumber(word) or expected("value", at), after
  elseif depth > DEPTH_MAX then
    error("Found too many nested data structures (" .. depth .. ") at character " .. at, 0)
  end
  local value, count, last = {}, 0, first == "[" and "]" or "}"
  local mark, mark_at = peek(text, at + 1)
  while mark ~= last do
    count = count + 1
    local key = count
    if first == "{" then
      mark, at = peek(text, at + 1)
      key, at = take_string(text, mark == '"' and at + 1 or expected("object key string", at))
      mark, at = peek(text, at)
      if mark ~= ":" then
        expected("colon", at)
      end
    end
    value[key], at = take(text, at + 1, depth + 1)
    mark, mark_at = peek(text, at)
    at = (mark == "," or mark == last) and mark_at or expected("comma or " .. last, mark_at)
  end
  return value, mark_at + 1
end

function cjson.decode(text)
  if type(text) ~= "string" and type(text) ~= "number" then
    error("bad argument #1 to 'decode' (string expected, got " .. type(text) .. ")", 2)
  end
  text = text .. ""
  if find(text, "\0", 1, true) then
    expected("value", find(text, "\0", 1, true))
  end
  local value, at = take(text, 1, 1)
  local rest, rest_at = peek(text, at)
  if rest ~= "" then
    expected("the end", rest_at)
  end
  return value
end

return {cjson = cjson}
