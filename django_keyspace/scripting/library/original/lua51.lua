-- Functions that Lua 5.1 had and Lua 5.4 has not.

local library = {unpack = table.unpack}

-- The original servers are often built with LuaJIT, and files tell its version.
library.jit = {version = _VERSION}

-- Lua 5.1 writes whole numbers without a point.
local function whole(number)
  return math.tointeger(number) or number
end

library["math.pow"] = function(base, exponent)
  return whole(base ^ exponent)
end

library["math.ldexp"] = function(number, exponent)
  return whole(number * 2.0 ^ exponent)
end

library["math.log10"] = function(number)
  return whole(math.log(number, 10))
end

library["math.mod"] = math.fmod

library["string.gfind"] = string.gmatch

library["table.getn"] = function(list)
  return #list
end

library["table.maxn"] = function(list)
  local highest = 0
  for key in pairs(list) do
    if type(key) == "number" and key > highest then
      highest = key
    end
  end
  return highest
end

library["table.foreach"] = function(list, f)
  for key, value in pairs(list) do
    local result = f(key, value)
    if result ~= nil then
      return result
    end
  end
end

library["table.foreachi"] = function(list, f)
  for position, value in ipairs(list) do
    local result = f(position, value)
    if result ~= nil then
      return result
    end
  end
end

return library
