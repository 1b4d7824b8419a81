-- Functions that files written for Tokyo Tyrant find. They return nil or false when something is not possible.

local server = ...
local ask, attempt = server and server.ask, server and server.attempt
local text = _text
local library = {}

local PAGE_ROWS <const> = 200

local function is_stored(key, value, presence)
  return ask("put", text(key), text(value), "keep", presence)
end

function library._put(key, value)
  return ask("put", text(key), text(value), nil, "always")
end

function library._putkeep(key, value)
  return ask("put", text(key), text(value), nil, "absent")
end

function library._putcat(key, value)
  local record = ask("record", text(key))
  return is_stored(key, (record and record[1] or "") .. text(value), "always")
end

function library._out(key)
  return ask("remove", text(key))
end

function library._get(key)
  local record = ask("record", text(key))
  return record and record[1]
end

function library._vsiz(key)
  local value = library._get(key)
  return value and #value or -1
end

function library._iterinit()
  ask("place", "")
  return true
end

function library._iternext()
  local place = ask("place")
  local row = place and ask("rows", "", place, place ~= "", true, 1).rows[1]
  ask("place", row and row[1])
  return row and row[1]
end

function library._fwmkeys(prefix, most)
  most = tonumber(most)
  return db:match_prefix(text(prefix), most and most >= 0 and math.floor(most) or nil)
end

function library._addint(key, number)
  return (attempt("count_up", text(key), math.tointeger(tonumber(number)), 0, "keep"))
end

function library._adddouble(key, number)
  return (attempt("count_up_float", text(key), tonumber(number), 0, "keep"))
end

function library._vanish()
  ask("clear")
  return true
end

function library._rnum()
  return ask("count")
end

function library._size()
  return ask("size")
end

function library._foreach(visit)
  local start, skip, found = "", false, nil
  repeat
    found = ask("rows", "", start, skip, true, PAGE_ROWS)
    for _, row in ipairs(found.rows) do
      if not visit(row[1], row[2]) then
        return true
      end
      start, skip = row[1], true
    end
  until not found.more
  return true
end

function library._mapreduce(map, reduce, keys)
  local values, order = {}, {}
  local function emit(key, value)
    key = text(key)
    if not values[key] then
      values[key], order[#order + 1] = {}, key
    end
    table.insert(values[key], text(value))
    return true
  end
  local is_done = true
  local function visit(key, value)
    is_done = map(key, value, emit)
    return is_done
  end
  if keys then
    for _, key in ipairs(keys) do
      local value = library._get(key)
      if value and not visit(key, value) then
        break
      end
    end
  else
    library._foreach(visit)
  end
  table.sort(order)
  for _, key in ipairs(order) do
    is_done = is_done and reduce(key, values[key])
  end
  return is_done and true or false
end

-- A script is atomic, so a lock has nobody to wait for.
local locked = {}

function library._lock(key)
  local is_free = not locked[text(key)]
  locked[text(key)] = true
  return is_free
end

function library._unlock(key)
  local was_locked = locked[text(key)] or false
  locked[text(key)] = nil
  return was_locked
end

function library._stashput(key, value)
  ask("stash_put", text(key), text(value))
  return true
end

function library._stashputkeep(key, value)
  return not ask("stash_get", text(key)) and library._stashput(key, value)
end

function library._stashputcat(key, value)
  return library._stashput(key, (ask("stash_get", text(key)) or "") .. text(value))
end

function library._stashout(key)
  return ask("stash_put", text(key), nil)
end

function library._stashget(key)
  return ask("stash_get", text(key))
end

function library._stashvanish()
  ask("stash_clear")
end

function library._stashforeach(visit)
  local skipped, rows = 0, nil
  repeat
    rows = ask("stash_rows", skipped)
    for _, row in ipairs(rows) do
      if not visit(row[1], row[2]) then
        return true
      end
    end
    skipped = skipped + #rows
  until #rows == 0
  return true
end

local function present(lists)
  local found = {}
  for position, list in ipairs(lists) do
    found[position] = {}
    for _, item in ipairs(list) do
      found[position][item] = true
    end
  end
  return found
end

function library._isect(...)
  local lists, common, seen = present({...}), {}, {}
  for _, item in ipairs((...) or {}) do
    local is_common = not seen[item]
    for _, list in ipairs(lists) do
      is_common = is_common and list[item]
    end
    if is_common then
      common[#common + 1], seen[item] = item, true
    end
  end
  return common
end

function library._union(...)
  local all, seen = {}, {}
  for _, list in ipairs({...}) do
    for _, item in ipairs(list) do
      if not seen[item] then
        all[#all + 1], seen[item] = item, true
      end
    end
  end
  return all
end

local levels <const> = {[0] = "debug", "info", "error", "system"}

function library._log(message, level)
  _write_log(levels[level or 1] or "info", message)
end

local function pairs_of(arguments, f)
  for position = 1, #arguments - 1, 2 do
    f(arguments[position], arguments[position + 1])
  end
  return {}
end

local function found(keys)
  local rows = {}
  for _, key in ipairs(keys) do
    local value = library._get(key)
    if value then
      rows[#rows + 1], rows[#rows + 2] = key, value
    end
  end
  return rows
end

local commands <const> = {
  put = function(arguments) return library._put(arguments[1], arguments[2]) and {} end,
  putkeep = function(arguments) return library._putkeep(arguments[1], arguments[2]) and {} end,
  putcat = function(arguments) return library._putcat(arguments[1], arguments[2]) and {} end,
  out = function(arguments) return library._out(arguments[1]) and {} end,
  get = function(arguments)
    local value = library._get(arguments[1])
    return value and {value}
  end,
  putlist = function(arguments) return pairs_of(arguments, library._put) end,
  outlist = function(arguments)
    for _, key in ipairs(arguments) do
      library._out(key)
    end
    return {}
  end,
  getlist = found,
  fwmkeys = function(arguments) return library._fwmkeys(arguments[1], arguments[2]) end,
  regex = function(arguments) return found(ask("match_regex", text(arguments[1]), tonumber(arguments[2]))) end,
  iterinit = function() return library._iterinit() and {} end,
  iternext = function()
    local key = library._iternext()
    return key and found({key})
  end,
  vanish = function() return library._vanish() and {} end,
}
for _, name in ipairs({"sync", "optimize", "cacheclear", "defrag"}) do
  commands[name] = function() return {} end  -- the store takes care of itself
end

function library._misc(name, arguments, ...)
  local command = commands[string.gsub(name, "^%$", "")]
  if not command then
    error("_misc has no " .. name .. " here", 0)
  end
  return command(type(arguments) == "table" and arguments or {arguments, ...}) or nil
end

for name, reason in pairs({
  _stat = "scripts have no files",
  _glob = "scripts have no files",
  _remove = "scripts have no files",
  _mkdir = "scripts have no files",
  _sleep = "scripts do not wait",
  _eval = "load files when the server starts",
}) do
  library[name] = function() _refuse(name, reason) end
end

return library
