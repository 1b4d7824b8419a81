-- Hashes, lists and sets are single records. A set is a hash with empty values.

local function read(key)
  local data = db:get(key)
  if data ~= nil and type(data) ~= "string" then
    error("the value under the key is a " .. type(data) .. ", not a hash, list or set", 0)
  end
  return data
end

local library = {}

-- A named parameter, as a string or number.
function library._parameter(parameters, name)
  local value = parameters[name]
  if value == nil then
    error("parameter " .. name .. " is missing", 0)
  end
  return value
end

-- A named parameter as an integer; the default if it is not given.
function library._integer(parameters, name, default)
  local value = parameters[name]
  if value == nil and default ~= nil then
    return default
  end
  local number = math.tointeger(tonumber(value))
  if not number then
    error("parameter " .. name .. " must be an integer", 0)
  end
  return number
end

-- The hash under a key: a table, and the names of its fields in their order; nil if the key is missing.
function library._read_hash(key)
  local data = read(key)
  if data == nil then
    return nil
  end
  return _mapload(data)
end

-- Write a hash. Fields that `names` lacks come behind, in byte order; those that the hash lacks are left out.
function library._write_hash(key, hash, names)
  db:set(key, _mapdump(hash, names), "keep", "bytes")
end

-- The list under a key, nil if the key is missing.
function library._read_list(key)
  local data = read(key)
  return data and _arrayload(data)
end

function library._write_list(key, list)
  db:set(key, _arraydump(list), "keep", "bytes")
end

-- A list as a table of results: keys "0", "1" ...
function library._numbered(list)
  local result = {}
  for position, item in ipairs(list) do
    result[tostring(position - 1)] = item
  end
  return result
end

return library
