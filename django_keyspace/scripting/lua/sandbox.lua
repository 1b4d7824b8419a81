-- What a script finds: functions that compute, and `db`. Then the order itself.

local environment = {db = db, _VERSION = _VERSION}

for name in gmatch(
  "assert error getmetatable ipairs next pairs pcall rawequal rawget rawlen rawset select tonumber tostring type xpcall",
  "%S+"
) do
  environment[name] = _G[name]
end

local function copy(library, names)
  local found = {}
  for name, member in next, library do
    if not names or find(names, " " .. name .. " ", 1, true) then
      found[name] = member
    end
  end
  return found
end

environment.math, environment.table = copy(math), copy(table)
environment.utf8, environment.coroutine = copy(utf8), copy(coroutine)
environment.os = copy(os, " clock date difftime time ")
environment.string = copy(string)
environment.string.dump = nil
environment._G = environment

-- Lua's own seed is the second and an address, which repeat from call to call.
local randomseed = math.randomseed
randomseed(seed)
environment.math.randomseed = function(...)
  if select("#", ...) == 0 then
    return randomseed(environment.math.random(0))
  end
  return randomseed(...)
end

-- Finalizers run when a state is closed, behind a script's back and its limits.
environment.setmetatable = function(value, metatable)
  if type(metatable) == "table" and rawget(metatable, "__gc") ~= nil then
    error("a metatable for scripts has no __gc", 2)
  end
  return setmetatable(value, metatable)
end

local string_metatable = getmetatable("")
string_metatable.__index, string_metatable.__metatable = environment.string, false

local globals = _G
for name in next, globals do
  globals[name] = nil
end

local failure  -- what went wrong in the host's words, if the script itself could not be begun

local function fail(kind, message)
  failure = kind
  error(message, 0)
end

local initial = copy(environment)
local loaded = {}  -- functions of the library that were looked for

local server = {ask = ask, attempt = attempt, thread = 1, is_loading = true}  -- the argument of each library file

local function library_function(library, name, scope)
  if loaded[name] ~= nil then
    return loaded[name]
  end
  local _, at = find(index, "\n" .. library .. "." .. name .. " ", 1, true)
  if not at then
    return nil
  end
  local path = match(index, "^[^\n]+", at + 1)
  for each, member in next, load(fetch(path), path, "b", scope or environment)(server) do
    loaded[each] = member
  end
  return loaded[name]
end

-- Names that files of Kyoto Tycoon and Tokyo Tyrant find, and those of their Lua 5.1. What defines them sees no global of a
-- script.

local untouched

local function original(name)
  if type(name) ~= "string" then
    return nil
  end
  if not untouched then
    untouched = copy(initial)
    setmetatable(untouched, {__index = function(_, wanted)
      local found = original(wanted)
      rawset(untouched, wanted, found)  -- helpers are looked up once for each item of a list or hash
      return found
    end})
  end
  return library_function("original", name, untouched)
end

for _, library in ipairs({"math", "table", "string"}) do
  setmetatable(environment[library], {__index = function(_, name)
    return type(name) == "string" and original(library .. "." .. name) or nil
  end, __metatable = false})
end

-- Files that name __kyototycoon__ have globals of their own: most of them call something else db.
local tycoon

local function scope_for(source)
  if not find(source, "__kyototycoon__", 1, true) then
    return environment
  end
  if not tycoon then
    tycoon = copy(initial)
    tycoon._G, tycoon.db = tycoon, nil
    setmetatable(tycoon, {__index = function(_, name) return original(name) end, __metatable = false})
  end
  return tycoon
end

local scope_of = {}  -- of functions by name: where the source that was loaded last has defined them

local function defined(scope, before)
  local names = {}
  for name, value in next, scope do
    if type(name) == "string" and type(value) == "function" and value ~= before[name] then
      names[#names + 1] = name
    end
  end
  sort(names)
  return names
end

local function find_function(library, name, is_list)
  local first = match(name, "^[^.]*")
  local scope = not is_list and scope_of[first] or environment
  local value = rawget(scope, first) or library_function(library, first)
  for part in gmatch(sub(name, #first + 1), "[^.]+") do
    value = type(value) == "table" and value[part] or nil
  end
  return type(value) == "function" and value or nil, tycoon and scope == tycoon
end

-- A number as Lua 5.1 writes it: without a point if it is whole.
local function text_of(value)
  if type(value) == "number" then
    return math_type(value) == "integer" and tostring(value) or format("%.14g", value)
  end
  return value
end

local function texts_of(values)
  local found = {}
  for name, value in next, values do
    found[text_of(name)] = text_of(value)
  end
  return found
end

local codes = {"RVENOIMPL", "RVEINVALID", "RVELOGIC", "RVEINTERNAL"}

-- Kyoto Tycoon's functions get two tables, and return a code.
local function call_tycoon(f, name, arguments)
  local results = {}
  local code = f(texts_of(arguments), results)
  if code ~= nil and code ~= 0 then
    error(name .. " returned " .. (codes[code] or tostring(code)), 0)
  end
  return texts_of(results)
end

local function run_source(source)
  local scope = scope_for(source[2])
  local before = copy(scope)
  local chunk, message = load(source[2], "=" .. source[1], "t", scope)
  if not chunk then
    fail("syntax", message)
  end
  chunk()
  local names = defined(scope, before)
  for _, name in ipairs(names) do
    scope_of[name] = scope
  end
  return names
end

local function carry_out()
  local request, at = take(order, 1)
  local sources, library, name = request[1], request[2], request[3]
  local names
  setmetatable(environment, {
    __index = function(_, wanted)
      return type(wanted) == "string" and library_function(library, wanted) or original(wanted)
    end,
    __metatable = false,
  })
  server.thread = name == "" and 0 or 1
  for _, source in ipairs(sources) do
    names = run_source(source)
  end
  if name == "" then
    return names or {}  -- of the last source
  end
  local is_list = byte(order, at) == 65  -- A: one by one, nil among them
  local f, is_tycoon = find_function(library, name, is_list)
  if not f or initial[name] == f then
    fail("unknown", name)
  end
  local begin = library == "tokyo" and rawget(environment, "_begin")
  if type(begin) == "function" then
    begin()
  end
  server.is_loading = false
  local arguments = take(order, at)
  if is_list then
    return f(unpack_table(arguments, 1, (unpack("<I4", order, at + 1))))
  end
  if is_tycoon or getlocal(f, 1) == "inmap" and getlocal(f, 2) == "outmap" then
    return call_tycoon(f, name, arguments)
  end
  return f(arguments)
end

local function explain(problem)
  local kind = type(problem)
  if kind == "number" then
    problem = tostring(problem)
  elseif kind ~= "string" then
    problem = "the error is a " .. kind .. ", not a message"
  end
  if #problem > 2000 then
    problem = sub(problem, 1, 2000) .. "..."
  end
  local lines = {}
  if not failure then
    for line in gmatch(traceback("", 2), "[^\n]+") do
      -- Only the script's own lines: those of this file say nothing to its author.
      if #lines < 10 and #line < 300 and find(line, "^\t[^%[(]") and sub(line, 2, 10) ~= "original/" then
        lines[#lines + 1] = line
      end
    end
  end
  return {message = problem, trace = concat(lines, "\n")}
end

if order == "N" then
  return "RN"  -- the worker warms up
end

local is_done, result = xpcall(function()
  return encode((carry_out()))
end, explain)
if is_done then
  return "R" .. result
end
if type(result) ~= "table" then  -- no memory to explain anything in
  return "Xlimit\0" .. tostring(result)
end
return "X" .. (failure or "failed") .. "\0" .. result.message .. "\0" .. result.trace
