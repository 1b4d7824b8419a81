-- Functions on numbers and texts that Kyoto Tycoon and Tokyo Tyrant have in common, under Tokyo Tyrant's names.

local server = ...
local library = {}

-- What these servers store for a value.
function library._text(value)
  if type(value) == "number" then
    return math.type(value) == "integer" and tostring(value) or string.format("%.14g", value)
  elseif type(value) ~= "string" then
    error("a key or value is a string or a number, not a " .. type(value), 0)
  end
  return value
end

local text = library._text

-- Each conversion character: the format of string.pack, and whether it is an integer.
local formats <const> = {
  c = "<i1", C = "<I1", s = "<i2", S = "<I2", i = "<i4", I = "<I4", l = "<i8", L = "<I8", n = ">I2", N = ">I4", M = ">I8",
  f = "<f", d = "<d",
}

local function truncated(number)
  number = tonumber(number) or 0
  return math.tointeger(number) or math.tointeger(number < 0 and math.ceil(number) or math.floor(number)) or 0
end

-- A number as 7 bits a byte, the highest first, with 0x80 in all but the last byte.
function library._pack_varying(number)
  local bytes = string.char(number & 0x7f)
  number = number >> 7
  while number > 0 do
    bytes = string.char(number & 0x7f | 0x80) .. bytes
    number = number >> 7
  end
  return bytes
end

local function pack_one(letter, number)
  if letter == "w" then
    return library._pack_varying(truncated(number))
  elseif letter == "f" or letter == "d" then
    return string.pack(formats[letter], tonumber(number) or 0)
  end
  local unsigned = string.upper(formats[letter])
  local bits = 8 * string.packsize(unsigned)
  return string.pack(unsigned, bits == 64 and truncated(number) or truncated(number) & (1 << bits) - 1)
end

local function conversions(format)
  local matches = string.gmatch(format, "(%a)(%*?)(%d*)")
  return function()
    local letter, is_rest, count = matches()
    if letter and letter ~= "w" and not formats[letter] then
      error("there is no conversion character " .. letter .. " for numbers", 0)
    end
    return letter, is_rest == "*" and math.huge or tonumber(count) or 1
  end
end

function library._pack(format, numbers, ...)
  local all, parts, at = {}, {}, 1
  for _, number in ipairs(type(numbers) == "table" and numbers or {numbers}) do
    all[#all + 1] = number
  end
  for _, number in ipairs({...}) do
    all[#all + 1] = number
  end
  for letter, count in conversions(format) do
    while count > 0 and at <= #all do
      parts[at] = pack_one(letter, all[at])
      at, count = at + 1, count - 1
    end
  end
  return table.concat(parts)
end

-- Such a number and where the next one begins; nil if the text is over.
function library._unpack_varying(data, at)
  local number = 0
  while true do
    local byte = string.byte(data, at)
    if not byte then
      return nil
    end
    at, number = at + 1, number << 7 | byte & 0x7f
    if byte < 0x80 then
      return number, at
    end
  end
end

function library._unpack(format, data)
  local numbers, at = {}, 1
  data = data or ""
  for letter, count in conversions(format) do
    while count > 0 do
      local number
      if letter == "w" then
        number, at = library._unpack_varying(data, at)
      elseif at + string.packsize(formats[letter]) - 1 <= #data then
        number, at = string.unpack(formats[letter], data, at)
      end
      if not number then
        return numbers
      end
      numbers[#numbers + 1], count = number, count - 1
    end
  end
  return numbers
end

function library._split(data, delimiters)
  local parts, begin = {}, 1
  data, delimiters = text(data), delimiters or "\0"
  for position = 1, #data do
    if string.find(delimiters, string.sub(data, position, position), 1, true) then
      parts[#parts + 1], begin = string.sub(data, begin, position - 1), position + 1
    end
  end
  parts[#parts + 1] = string.sub(data, begin)
  return parts
end

function library._codec(mode, data)
  return server.ask("codec", mode, text(data))
end

function library._hash(mode, data)
  return server.ask("digest", mode, text(data))
end

function library._regex(data, pattern, other)
  return server.ask("regex", text(data), pattern, other and text(other))
end

function library._strstr(data, pattern, other)
  data, pattern = text(data), text(pattern)
  if not other then
    return string.find(data, pattern, 1, true) or 0
  end
  local parts, at = {}, 1
  while pattern ~= "" do
    local first, last = string.find(data, pattern, at, true)
    if not first then
      break
    end
    parts[#parts + 1] = string.sub(data, at, first - 1)
    parts[#parts + 1] = text(other)
    at = last + 1
  end
  parts[#parts + 1] = string.sub(data, at)
  return table.concat(parts)
end

local bits <const> = 0xffffffff
local operators <const> = {
  ["and"] = function(number, other) return number & other end,
  ["or"] = function(number, other) return number | other end,
  xor = function(number, other) return number ~ other end,
  ["not"] = function(number) return ~number end,
  left = function(number, other) return number << other end,
  right = function(number, other) return number >> other end,
}

function library._bit(mode, number, other)
  local operator = operators[mode] or error("there is no operator " .. tostring(mode) .. " for bits", 0)
  return operator(truncated(number) & bits, truncated(other)) & bits
end

function library._ucs(data)
  if type(data) == "table" then
    return utf8.char(table.unpack(data))
  end
  local codes = {}
  for _, code in utf8.codes(text(data)) do
    codes[#codes + 1] = code
  end
  return codes
end

-- Characters if the text is UTF-8 and they are wanted, otherwise bytes.
local function letters(data, by_character)
  data = text(data)
  return by_character and utf8.len(data) and library._ucs(data) or {string.byte(data, 1, -1)}
end

-- The number of letters to insert, delete or replace.
function library._dist(one, other, by_character)
  one, other = letters(one, by_character), letters(other, by_character)
  local row = {}
  for column = 0, #other do
    row[column] = column
  end
  for line = 1, #one do
    local diagonal = row[0]
    row[0] = line
    for column = 1, #other do
      local above = row[column]
      row[column] = math.min(above + 1, row[column - 1] + 1, diagonal + (one[line] == other[column] and 0 or 1))
      diagonal = above
    end
  end
  return row[#other]
end

function library._time()
  return server.ask("time")
end

-- Lines of files that are being loaded are for the log only when a node starts, not for each call.
function library._write_log(kind, message)
  if server.thread == 0 or not server.is_loading then
    server.ask("log", kind, text(message))
  end
end

-- Say that there is no such thing here.
function library._refuse(name, reason)
  error(name .. " does not exist here: " .. reason, 0)
end

return library
