-- Queues. The key of a queue holds the number that was given last; each item has a record of its own, whose key is that of
-- the queue, a tab and the number in 12 digits: so the order of keys is the order of the queue.

local server = ...
local library = {}

local PAGE_ROWS <const> = 200

local function prefix(parameters)
  return tostring(_parameter(parameters, "queue")) .. "\t"
end

local function append(queue, data)
  local number = db:increment(queue)
  db:set(string.format("%s\t%012d", queue, number), data)
  return number
end

-- num: the number of the item.
function library.queue_add(parameters)
  local queue = tostring(_parameter(parameters, "queue"))
  return {num = append(queue, _parameter(parameters, "data"))}
end

-- Items in parameters "0", "1" ... num: how many.
function library.queue_madd(parameters)
  local queue, number = tostring(_parameter(parameters, "queue")), 0
  while parameters[tostring(number)] ~= nil do
    append(queue, parameters[tostring(number)])
    number = number + 1
  end
  return {num = number}
end

-- Return the keys and values of up to `limit` items from either end (all if negative), or of those that equal `data`.
-- Reading stops at the last match, so that the call neither pays for the rest of the queue nor conflicts with writes to it.
local function find(parameters, is_reverse, limit, data)
  local keys, values, start, skip, more = {}, {}, "", false, true
  local rows = limit > 0 and math.min(limit, PAGE_ROWS) or PAGE_ROWS
  while more and #keys ~= limit do
    local page = server.ask("page", prefix(parameters), start, skip, not is_reverse, rows, true)
    for _, row in ipairs(page.rows) do
      if #keys ~= limit and (data == nil or tostring(row[2]) == data) then
        keys[#keys + 1], values[#values + 1] = row[1], row[2]
      end
      start, skip = row[1], "after"
    end
    more, rows = page.more, math.min(4 * rows, PAGE_ROWS)
  end
  return keys, values
end

local function peek(parameters, is_reverse)
  local keys, values = find(parameters, is_reverse, math.max(_integer(parameters, "n", 1), 0))
  return _numbered(values), keys
end

local function pop(parameters, is_reverse)
  local items, keys = peek(parameters, is_reverse)
  db:remove_bulk(keys)
  return items
end

function library.queue_pop(parameters)
  return pop(parameters, false)
end

function library.queue_rpop(parameters)
  return pop(parameters, true)
end

function library.queue_peek(parameters)
  return (peek(parameters, false))
end

function library.queue_rpeek(parameters)
  return (peek(parameters, true))
end

function library.queue_size(parameters)
  return {num = db:count(prefix(parameters))}
end

-- Remove items that are equal to data: at most n of them, all if n is negative.
local function remove(parameters, is_reverse)
  local keys = find(parameters, is_reverse, _integer(parameters, "n", -1), tostring(_parameter(parameters, "data")))
  return {num = db:remove_bulk(keys)}
end

function library.queue_remove(parameters)
  return remove(parameters, false)
end

function library.queue_rremove(parameters)
  return remove(parameters, true)
end

-- Remove all items, and begin to count anew. num: how many there were.
function library.queue_clear(parameters)
  local number = db:prune(prefix(parameters))
  db:remove(tostring(parameters.queue))
  return {num = number}
end

return library
