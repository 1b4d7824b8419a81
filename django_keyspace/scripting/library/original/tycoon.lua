-- What files written for Kyoto Tycoon find as __kyototycoon__. Methods return nil or false when something is not possible, and
-- db:error() tells why.

local server = ...
local ask, attempt = server and server.ask, server and server.attempt
local text = _text
local NEVER <const> = 1099511627775  -- when a record expires that never does
local PAGE_ROWS_MAX <const> = 200

local Error = {
  SUCCESS = 0, NOIMPL = 1, INVALID = 2, NOREPOS = 3, NOPERM = 4, BROKEN = 5, DUPREC = 6, NOREC = 7, LOGIC = 8, SYSTEM = 9,
  MISC = 15,
}
local error_names <const> = {
  [0] = "success", "not implemented", "invalid operation", "no repository", "no permission", "broken file",
  "record duplication", "no record", "logical inconsistency", "system error", [15] = "miscellaneous error",
}
local error_methods = {}
local error_metatable = {
  __index = error_methods,
  __tostring = function(self) return self:name() .. ": " .. self:message() end,
}

function Error:new(code, message)
  return setmetatable({number = code or 0, sentence = message or "no error"}, error_metatable)
end

function error_methods:set(code, message)
  self.number, self.sentence = code, message
end

function error_methods:code() return self.number end
function error_methods:name() return error_names[self.number] or "miscellaneous error" end
function error_methods:message() return self.sentence end

local Visitor = {NOP = {}, REMOVE = {}}
local visitor_methods = {
  visit_full = function() return Visitor.NOP end,
  visit_empty = function() return Visitor.NOP end,
  visit_before = function() end,
  visit_after = function() end,
}

function Visitor:new()
  return setmetatable({}, {__index = visitor_methods})
end

-- --- Databases

local DB = {
  OREADER = 1, OWRITER = 2, OCREATE = 4, OTRUNCATE = 8, OAUTOTRAN = 16, OAUTOSYNC = 32, ONOLOCK = 64, OTRYLOCK = 128,
  ONOREPAIR = 256, MSET = 0, MADD = 1, MREPLACE = 2, MAPPEND = 3, XNOLOCK = 1, XNOCOMP = 256,
}
local methods = {}
local states = {}  -- of databases: their number, and the last error
local writes = 0  -- cursors keep rows that they have read until something is written

local function state_of(db)
  return states[db] or error("methods are called with a colon, as db:get(key)", 0)
end

local function fail(db, code, message)
  state_of(db).problem = Error:new(code, message)
end

-- A question about one database: its answer; nil if it was not possible.
local function query(db, name, ...)
  local state, answer, problem = state_of(db), nil, nil
  if state.number then
    answer, problem = attempt("within", state.number, name, ...)
  else
    answer, problem = attempt(name, ...)
  end
  if problem then
    fail(db, Error.LOGIC, problem)
  end
  return answer, problem
end

local function change(db, name, ...)
  writes = writes + 1
  return query(db, name, ...)
end

local function put(db, key, value, expires, presence, code)
  local is_done, problem = change(db, "put", text(key), text(value), tonumber(expires), presence)
  if is_done == false and not problem then
    fail(db, code, code == Error.DUPREC and "record duplication" or "no record")
  end
  return is_done or false
end

local function row_of(db, record)
  if not record then
    fail(db, Error.NOREC, "no record")
    return nil
  end
  return record[1], record[2]
end

function methods:set(key, value, expires) return put(self, key, value, expires, "always") end
function methods:add(key, value, expires) return put(self, key, value, expires, "absent", Error.DUPREC) end
function methods:replace(key, value, expires) return put(self, key, value, expires, "present", Error.NOREC) end
function methods:get(key) return row_of(self, query(self, "record", text(key))) end
function methods:seize(key) return row_of(self, change(self, "take", text(key))) end

function methods:append(key, value, expires)
  local record = query(self, "record", text(key))
  return put(self, key, (record and record[1] or "") .. text(value), expires, "always")
end

function methods:remove(key)
  local was_there = change(self, "remove", text(key))
  if not was_there then
    fail(self, Error.NOREC, "no record")
  end
  return was_there or false
end

function methods:check(key)
  local value = self:get(key)
  return value and #value or -1
end

local function count(db, question, key, number, origin, expires)
  number, origin = tonumber(number) or 0, tonumber(origin) or 0
  if origin == math.huge then
    db:remove(key)
    origin = 0
  elseif origin == -math.huge then
    origin = nil
  end
  return (change(db, question, text(key), number, origin, tonumber(expires)))
end

function methods:increment(key, number, origin, expires)
  return count(self, "count_up", key, number, origin, expires)
end

function methods:increment_double(key, number, origin, expires)
  return count(self, "count_up_float", key, number, origin, expires)
end

function methods:cas(key, old, new, expires)
  local value = self:get(key)
  if value ~= (old ~= nil and text(old) or nil) then
    fail(self, Error.LOGIC, "status conflict")
    return false
  elseif new ~= nil then
    return self:set(key, new, expires)
  end
  return value == nil or self:remove(key)
end

function methods:set_bulk(records, expires)
  local number = 0
  for key, value in pairs(records) do
    if not self:set(key, value, type(expires) == "number" and expires or nil) then
      return -1
    end
    number = number + 1
  end
  return number
end

function methods:remove_bulk(keys)
  local number = 0
  for _, key in ipairs(keys) do
    number = number + (self:remove(key) and 1 or 0)
  end
  return number
end

function methods:get_bulk(keys)
  local found = {}
  for _, key in ipairs(keys) do
    found[text(key)] = self:get(key)
  end
  return found
end

function methods:clear() return change(self, "clear") ~= nil end
function methods:count() return query(self, "count") or -1 end
function methods:size() return query(self, "size") or -1 end
function methods:path() return "database " .. (state_of(self).number or ask("about").number) end
function methods:error() return state_of(self).problem or Error:new() end

function methods:status()
  return {path = self:path(), count = tostring(self:count()), size = tostring(self:size()), type = "49", realtype = "49"}
end

function methods:match_prefix(prefix, most)
  local keys, start, skip, found = {}, "", false, nil
  most = tonumber(most)
  most = most and most >= 0 and most or math.huge
  while #keys < most do
    found = query(self, "page", text(prefix), start, skip, true, math.min(PAGE_ROWS_MAX, most - #keys) // 1 | 0, false)
    for _, key in ipairs(found and found.rows or {}) do
      keys[#keys + 1], start, skip = key, key, "after"
    end
    if not found or not found.more then
      break
    end
  end
  return keys
end

function methods:match_regex(pattern, most)
  return (query(self, "match_regex", text(pattern), tonumber(most)))
end

function methods:match_similar(origin, distance, by_character, most)
  return (query(self, "match_similar", text(origin), tonumber(distance) or 1, tonumber(most)))
end

-- --- Visitors

-- Show a record to a visitor, and do what it says.
local function visit(db, visitor, is_writable, key, value, expires)
  local result, new_expires
  if type(visitor) == "function" then
    result, new_expires = visitor(key, value, expires)
  elseif value ~= nil then
    result, new_expires = visitor:visit_full(key, value, expires)
  else
    result, new_expires = visitor:visit_empty(key)
  end
  if is_writable == false or result == nil or result == Visitor.NOP then
    return true
  elseif result == Visitor.REMOVE then
    return value == nil or db:remove(key)
  end
  return db:set(key, result, new_expires)
end

local function attend(visitor, moment)
  if type(visitor) == "table" and visitor[moment] then
    visitor[moment](visitor)
  end
end

function methods:accept(key, visitor, is_writable)
  return self:accept_bulk({key}, visitor, is_writable)
end

function methods:accept_bulk(keys, visitor, is_writable)
  local is_done = true
  attend(visitor, "visit_before")
  for _, key in ipairs(keys) do
    local value, expires = self:get(key)
    is_done = visit(self, visitor, is_writable, text(key), value, expires) and is_done
  end
  attend(visitor, "visit_after")
  return is_done
end

function methods:iterate(visitor, is_writable)
  local cursor, is_done = self:cursor(), true
  attend(visitor, "visit_before")
  cursor:jump()
  local key, value, expires = cursor:get(true)
  while key do
    is_done = visit(self, visitor, is_writable, key, value, expires) and is_done
    key, value, expires = cursor:get(true)
  end
  attend(visitor, "visit_after")
  return is_done
end

-- --- Cursors

local cursor_methods = {}
local cursor_metatable = {
  __index = cursor_methods,
  __tostring = function(self) return self:db():path() .. ": " .. (self:get_key() or "(none)") end,
  __call = function(self) return self:get(true) end,
}

function methods:cursor()
  return setmetatable({database = self, page_rows = 1}, cursor_metatable)
end

function methods:cursor_process(process)
  process(self:cursor())
end

function methods:pairs()
  local cursor = self:cursor()
  cursor:jump()
  return function()
    local key, value = cursor:get(true)
    return key, value
  end, self, nil
end

-- Read rows from a key on. The first pages are short: many cursors stand on one record only.
local function turn(cursor, start, skip, is_forward)
  local found = query(cursor.database, "rows", "", start, skip, is_forward, is_forward and cursor.page_rows or 1)
  cursor.rows, cursor.at, cursor.writes = found and found.rows or {}, 1, writes
  cursor.page_rows = math.min(cursor.page_rows * 6, PAGE_ROWS_MAX)
  cursor.key = cursor.rows[1] and cursor.rows[1][1]
  cursor.is_forward = is_forward
  return cursor.key ~= nil
end

-- The row that the cursor stands on. If it was deleted, the next one in the direction of the cursor's last move.
local function current(cursor)
  if cursor.key and cursor.writes ~= writes then
    cursor.page_rows = 1
    turn(cursor, cursor.key, false, cursor.is_forward)
  end
  if not cursor.key then
    fail(cursor.database, Error.NOREC, "no record")
    return nil
  end
  return cursor.rows[cursor.at]
end

function cursor_methods:jump(key) return turn(self, key and text(key) or "", false, true) end
function cursor_methods:jump_back(key) return turn(self, key and text(key) or "", false, false) end
function cursor_methods:step_back() return current(self) ~= nil and turn(self, self.key, true, false) end
function cursor_methods:disable() self.key = nil end
function cursor_methods:db() return self.database end
function cursor_methods:error() return self.database:error() end

function cursor_methods:step()
  if not current(self) then
    return false
  end
  local row = self.rows[self.at + 1]
  if not row then
    return turn(self, self.key, true, true)
  end
  self.at, self.key = self.at + 1, row[1]
  return true
end

function cursor_methods:get(steps)
  local row = current(self)
  if not row then
    return nil
  elseif steps then
    self:step()
  end
  return row[1], row[2], row[3]
end

function cursor_methods:get_key(steps)
  return (self:get(steps))
end

function cursor_methods:get_value(steps)
  local _, value = self:get(steps)
  return value
end

function cursor_methods:set_value(value, expires, steps)
  local row = current(self)
  return row ~= nil and self.database:set(row[1], value, expires) and (not steps or self:step() or true)
end

function cursor_methods:seize()
  local row = current(self)
  if not row then
    return nil
  end
  self.database:remove(row[1])
  return row[1], row[2], row[3]
end

function cursor_methods:remove()
  return self:seize() ~= nil
end

function cursor_methods:accept(visitor, is_writable, steps)
  local row = current(self)
  local is_done = row ~= nil and visit(self.database, visitor, is_writable, row[1], row[2], row[3])
  if is_done and steps then
    self:step()
  end
  return is_done
end

-- --- Transactions: the whole script is one, in which a part can be undone

function methods:begin_transaction()
  if not ask("begin") then
    fail(self, Error.LOGIC, "competition avoided")
    return false
  end
  return true
end

function methods:end_transaction(commits)
  writes = writes + 1
  return ask("finish", commits ~= false)
end

function methods:transaction(process)
  if not self:begin_transaction() then
    return false
  end
  local is_done, result = pcall(process)
  self:end_transaction(is_done and result == true)
  if not is_done then
    error(result, 0)
  end
  return result == true
end

function methods:synchronize(_, process) return self:occupy(true, process) end

function methods:occupy(_, process)
  if process == nil then
    return true
  elseif type(process) == "function" then
    return process(self:path(), self:count(), self:size())
  end
  return process:process(self:path(), self:count(), self:size())
end

function methods:mapreduce(map, reduce, _, _, _, _, _, log, process)
  local values, order = {}, {}
  local function emit(key, value)
    key = text(key)
    if not values[key] then
      values[key], order[#order + 1] = {}, key
    end
    table.insert(values[key], text(value))
    return true
  end
  local function notify(message, ...)
    if log then
      log(message)
    end
    return not process or process(...) ~= false
  end
  local is_done = notify("map", emit)
  for key, value in self:pairs() do
    is_done = is_done and map(key, value, emit)
  end
  is_done = is_done and notify("reduce", emit)
  table.sort(order)
  for _, key in ipairs(order) do
    local position = 0
    is_done = is_done and reduce(key, function()
      position = position + 1
      return values[key][position]
    end)
  end
  return is_done and notify("end") or false
end

for _, name in ipairs({"open", "close", "copy", "dump_snapshot", "load_snapshot", "merge"}) do
  methods[name] = function() _refuse("db:" .. name, "scripts have no files") end
end
for _, name in ipairs({"new", "new_ptr", "delete_ptr", "process"}) do
  DB[name] = function() _refuse("DB:" .. name, "there are the databases of kt.dbs") end
end

local database_metatable = {
  __index = function(self, key) return methods[key] or (self:get(key)) end,
  __newindex = function(self, key, value)
    if value == nil then
      self:remove(key)
    else
      self:set(key, value)
    end
  end,
  __tostring = function(self) return self:path() .. ": " .. self:count() .. " records" end,
}

local function database(number)
  local found = {}
  states[found] = {number = number}
  return setmetatable(found, database_metatable)
end

-- --- The server

local kt = {
  RVSUCCESS = 0, RVENOIMPL = 1, RVEINVALID = 2, RVELOGIC = 3, RVEINTERNAL = 4, thid = server and server.thread, db = database(),
  Error = Error, Visitor = Visitor, DB = DB, Cursor = {}, FileProcessor = {},
}

function kt.FileProcessor:new()
  return {process = function() return true end}
end

-- The number at the beginning of a text, 0 if there is none.
function kt.atoi(data)
  return math.tointeger(tonumber(string.match(text(data), "^%s*[+-]?%d+"))) or 0
end

local magnitudes <const> = {k = 10, m = 20, g = 30, t = 40, p = 50, e = 60}

function kt.atoix(data)
  local number, unit = string.match(text(data), "^%s*([+-]?%d+%.?%d*)%s*(%a?)")
  number = (tonumber(number) or 0) * 2.0 ^ (magnitudes[string.lower(unit or "")] or 0)
  return math.tointeger(number < 0 and math.ceil(number) or math.floor(number))
    or (number > 0 and math.maxinteger or math.mininteger)
end

function kt.atof(data)
  data = text(data)
  local number = string.match(data, "^%s*[+-]?%d+%.?%d*[eE][+-]?%d+") or string.match(data, "^%s*[+-]?%d*%.?%d*")
  return tonumber(number) or 0.0
end

local function hashed(method)
  -- As the original's numbers: without a sign, and rounded to 53 bits.
  return function(data)
    local sum = _hashes[method](text(data))
    return sum >= 0 and sum + 0.0 or (sum >> 1 | sum & 1) * 2.0
  end
end

kt.hash_fnv, kt.hash_murmur = hashed("fnv"), hashed("murmur")
kt.levdist, kt.time, kt.pack, kt.unpack, kt.split = _dist, _time, _pack, _unpack, _split
kt.codec, kt.bit, kt.strstr, kt.regex, kt.log = _codec, _bit, _strstr, _regex, _write_log
kt.arraydump, kt.arrayload, kt.mapdump, kt.mapload = _arraydump, _arrayload, _mapdump, _mapload

function kt.strfwm(data, pattern)
  return string.sub(text(data), 1, #text(pattern)) == text(pattern)
end

function kt.strbwm(data, pattern)
  return text(pattern) == "" or string.sub(text(data), -#text(pattern)) == text(pattern)
end

function kt.sleep()
  _refuse("kt.sleep", "scripts do not wait")
end

local function databases()
  local facts, found = ask("about"), {}
  for position, number in ipairs(facts.databases) do
    found[position] = number == facts.number and kt.db or database(number)
  end
  return found
end

setmetatable(kt, {__index = function(_, name)
  if name == "VERSION" then
    kt.VERSION = ask("about").version
  elseif name == "dbs" then
    kt.dbs = databases()
  end
  return rawget(kt, name)
end})

return {__kyototycoon__ = kt}
