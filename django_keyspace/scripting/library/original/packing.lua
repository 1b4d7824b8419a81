-- Lists and maps as Kyoto Tycoon's functions write them into one text, and its hash functions. A list has each item's length and
-- the item; a map the lengths of key and value, the key, the value.

local library = {}

local function take(data, at, length)
  if not length or at + length - 1 > #data then
    error("the value is not a hash, list or set", 0)
  end
  return string.sub(data, at, at + length - 1), at + length
end

function library._arraydump(list)
  local parts = {}
  for position, item in ipairs(list) do
    item = _text(item)
    parts[position] = _pack_varying(#item) .. item
  end
  return table.concat(parts)
end

function library._arrayload(data)
  local list, at, length = {}, 1, nil
  while at <= #data do
    length, at = _unpack_varying(data, at)
    list[#list + 1], at = take(data, at, length)
  end
  return list
end

-- Keys that `order` lacks come after the others, in byte order.
function library._mapdump(map, order)
  local parts, is_known, others = {}, {}, {}
  local function add(name)
    if map[name] ~= nil then
      local key, value = _text(name), _text(map[name])
      parts[#parts + 1] = _pack_varying(#key) .. _pack_varying(#value) .. key .. value
    end
  end
  for _, name in ipairs(order or {}) do
    is_known[name] = true
    add(name)
  end
  for name in pairs(map) do
    if not is_known[name] then
      others[#others + 1] = name
    end
  end
  table.sort(others, function(one, other) return _text(one) < _text(other) end)
  for _, name in ipairs(others) do
    add(name)
  end
  return table.concat(parts)
end

-- The map, and its keys in their order.
function library._mapload(data)
  local map, order, at = {}, {}, 1
  while at <= #data do
    local key_length, value_length, key
    key_length, at = _unpack_varying(data, at)
    value_length, at = _unpack_varying(data, at or #data + 1)
    key, at = take(data, at, key_length)
    if map[key] == nil then
      order[#order + 1] = key
    end
    map[key], at = take(data, at, value_length)
  end
  return map, order
end

local function fnv(text)  -- FNV-1a, 64 bits
  local sum = 0xcbf29ce484222325
  for position = 1, #text do
    sum = (sum ~ string.byte(text, position)) * 0x100000001b3
  end
  return sum
end

local function murmur(text)  -- MurmurHash64A with seed 0
  local multiplier <const> = 0xc6a4a7935bd1e995
  local sum, at = #text * multiplier, 1
  while at + 7 <= #text do
    local part = string.unpack("<i8", text, at) * multiplier
    part = (part ~ part >> 47) * multiplier
    sum = (sum ~ part) * multiplier
    at = at + 8
  end
  if at <= #text then
    local rest = string.sub(text, at)
    sum = (sum ~ string.unpack("<i8", rest .. string.rep("\0", 8 - #rest))) * multiplier
  end
  sum = (sum ~ sum >> 47) * multiplier
  return sum ~ sum >> 47
end

library._hashes = {fnv = fnv, murmur = murmur}

return library
