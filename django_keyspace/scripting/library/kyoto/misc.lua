-- Functions about whole records.

local library = {}

-- First and last position, as Lua's, of what parameters start and stop cut out of `length` items: as Python's slices.
function library._slice(parameters, length)
  local function clip(index)
    if index < 0 then
      index = index + length
    end
    return math.max(0, math.min(index, length))
  end
  return clip(_integer(parameters, "start", 0)) + 1, clip(_integer(parameters, "stop", length))
end

-- Move a record with its expiry to another key.
function library.move(parameters)
  if not db:rename(_parameter(parameters, "src"), _parameter(parameters, "dest")) then
    error("there is nothing under the key src", 0)
  end
  return {}
end

-- Everything.
function library.list(parameters)
  local found = {}
  for key, value in db:each() do
    found[key] = value
  end
  return found
end

-- Records from key start to key stop, both included.
function library.get_range(parameters)
  local found, stop = {}, parameters.stop
  stop = stop ~= nil and tostring(stop) or nil
  for key, value in db:each("", parameters.start ~= nil and tostring(parameters.start) or "") do
    if stop and key > stop then
      break
    end
    found[key] = value
  end
  return found
end

-- A part of a value, cut as Python's slices.
function library.get_part(parameters)
  local value = db:get(_parameter(parameters, "key"))
  if value == nil then
    return {}
  end
  value = tostring(value)
  return {value = string.sub(value, _slice(parameters, #value))}
end

-- A number for a key: as decimal text, since it has 64 bits without a sign.
function library.hash(parameters)
  local method = _hashes[parameters.method or "fnv"]
  if not method then
    error("parameter method is fnv or murmur", 0)
  end
  return {num = library._unsigned(method(tostring(_parameter(parameters, "key"))))}
end

-- Decimal text of 64 bits without a sign.
function library._unsigned(number)
  if number >= 0 then
    return tostring(number)
  end
  local tenth = (number >> 1) // 5
  return tostring(tenth) .. tostring(number - tenth * 10)
end

return library
