-- The sandbox for scripts. It offers Redis's API, without functions that load code, reach other
-- scripts, or run for a long time on short input (such as `string.rep`).
--
-- The engine can stop a script only between two Lua instructions, and not in a callback of a C
-- function. A C function whose time can exceed one pass over the script's memory is therefore
-- replaced, or wrapped so that its work is divided among instructions.
--
-- All scripts share these tables. Each one is therefore exposed through an empty proxy table that
-- rejects writes.
local null, host = ...
local error, pcall, rawget, tonumber, type = error, pcall, rawget, tonumber, type
local yield, number_type, raw_tostring = coroutine.yield, math.type, tostring
local select, to_integer, is_below_unsigned = select, math.tointeger, math.ult
-- Lua's own searches get only the patterns of this file, which take linear time unless noted.
local format, gmatch, gsub, sub = string.format, string.gmatch, string.gsub, string.sub

-- Returns the script's current line in the format of `error`: `user_script:1: `.
local function position()
  for level = 4, 12 do
    local _, text = pcall(error, '', level)
    if sub(text, 1, 12) == 'user_script:' then return text end
  end
  return ''
end

-- Adds the script position to an error message, and rewrites it in the wording of Lua 5.1. This
-- must run where the error is raised, because the position is lost afterwards.
local named = { field = true, global = true, ['local'] = true, method = true, upvalue = true }
local function describe(raised)
  if type(raised) == 'userdata' and raised ~= null then raised = host.message_of(raised) end
  if type(raised) ~= 'string' then return raised end
  raised = gsub(raised, '^environment:%d+: ', position())
  -- These patterns can take quadratic time. A long message comes from the script itself anyway.
  if #raised > 500 then return raised end
  raised = gsub(raised, "(a %l+ value) %(([%l ]+) ('.*')%)$", function(value, kind, name)
    return named[kind] and kind .. ' ' .. name .. ' (' .. value .. ')' or value
  end)
  return (gsub(raised, "attempt to %l+ a '(%l+)' with a '(%l+)'$", function(left, right)
    local culprit = (left == 'number' or left == 'string') and right or left
    if culprit == 'number' then culprit = 'string' end
    return 'attempt to perform arithmetic on a ' .. culprit .. ' value'
  end))
end

-- Post-processes the result of `pcall`. Out of memory aborts the script instead of being caught.
local function caught(succeeded, ...)
  if succeeded then return true, ... end
  local raised = ...
  yield(raised == 'not enough memory' and 'memory' or 'caught')
  return false, type(raised) == 'table' and rawget(raised, 'err') or raised
end

local function tostring(value)
  if number_type(value) == 'float' then return format('%.14g', value) end
  return raw_tostring(value)
end

local function pick(library, names)
  local picked = {}
  for name in gmatch(names, '%w+') do picked[name] = library[name] end
  return picked
end

local function read_only(content)
  return setmetatable({}, {
    __index = content,
    __newindex = function() error('Attempt to modify a readonly table') end,
  })
end

-- A table can claim a length of 2^63 - 1 with 64 entries, and Lua's own checks of a position overflow
-- at that length. A C function therefore gets no range that these wrappers have not checked.
local CHUNK, UNREHEARSED_MAX = 256, 4096
local concat, insert, remove, list_unpack = table.concat, table.insert, table.remove, table.unpack

-- Returns both bounds as integers if they are valid and more than `distance` apart.
local function long_range(list, first, last, distance)
  if type(list) ~= 'table' then return end
  first, last = to_integer(first or 1), to_integer(last or #list)
  if first and last and first < last and is_below_unsigned(distance, last - first) then return first, last end
end

-- Reads a long range in chunks. If the script's budget lasts for that, a C function that visits the
-- same range in one call cannot exceed the budget by much.
local function rehearse(list, first, last)
  first, last = long_range(list, first, last, UNREHEARSED_MAX)
  if not first then return end
  for at = first, last - CHUNK, CHUNK do list_unpack(list, at, at + CHUNK - 1) end
end

-- Returns true if the list has a nil at `first` or behind it. This copies the elements onto themselves,
-- which takes no instruction for each of them.
local move, RAISES_AT_HOLE = table.move, { __index = error }
local function has_holes(list, first)
  local is_complete = pcall(move, setmetatable(list, RAISES_AT_HOLE), first, #list, first)
  setmetatable(list, nil)
  return not is_complete
end

-- A list with holes is shifted in small chunks. Each write into a hole can rehash the whole table, and
-- that takes milliseconds if its keys collide.
local SHIFT_CHUNK <const> = 16
local tables = {}
function tables.getn(list) return #list end
function tables.insert(list, ...)
  if select('#', ...) ~= 2 then return insert(list, ...) end
  local first = type(list) == 'table' and to_integer((...))
  if first then
    if first < 1 then error("bad argument #2 to 'insert' (position out of bounds)") end
    if #list - first > SHIFT_CHUNK and has_holes(list, first) then
      for at = #list, first, -SHIFT_CHUNK do
        local from = at - first < SHIFT_CHUNK and first or at - SHIFT_CHUNK + 1
        move(list, from, at, from + 1)
      end
      list[first] = select(2, ...)
      return
    end
  end
  return insert(list, ...)
end
function tables.remove(list, at)
  local first = at and type(list) == 'table' and to_integer(at)
  if first then
    -- As in Lua 5.1, a position outside the list is not an error.
    if first < 1 or first > #list then return nil end
    if #list - first > SHIFT_CHUNK and has_holes(list, first) then
      local removed, last = list[first], #list
      for from = first + 1, last, SHIFT_CHUNK do
        move(list, from, last - from < SHIFT_CHUNK and last or from + SHIFT_CHUNK - 1, from - 1)
      end
      list[last] = nil
      return removed
    end
  end
  return remove(list, at)
end
-- A rehearsal would miss the cost of converting numbers: near the memory limit, each conversion can
-- start a full garbage collection.
function tables.concat(list, separator, first, last)
  if first == nil and last == nil and type(list) == 'table' and #list <= CHUNK then return concat(list, separator) end
  local from, to = long_range(list, first, last, CHUNK)
  if not from then return concat(list, separator, first, last) end
  local chunks = {}
  for at = from, to, CHUNK do
    chunks[#chunks + 1] = concat(list, separator, at, is_below_unsigned(to - at, CHUNK) and to or at + CHUNK - 1)
  end
  -- Unlike `concat`, the operator needs no buffer, which would be a third copy of the result.
  local joined = remove(chunks, 1)
  while chunks[1] do joined = joined .. (separator or '') .. remove(chunks, 1) end
  return joined
end

local strings = pick(string, 'byte len lower reverse sub upper')
getmetatable('').__index = strings

-- Converts the arguments one by one, because each of them can be a long string of digits.
function strings.char(...)
  local codes = table.pack(...)
  for at = 1, codes.n do
    local code = codes[at]
    if type(code) == 'string' then codes[at] = tonumber(code) or code end
  end
  return string.char(list_unpack(codes, 1, codes.n))
end

-- As in Lua 5.1, integer formats such as `%d` truncate floats, and `%s` omits a trailing `.0`.
local integer_formats = { c = true, d = true, i = true, o = true, u = true, x = true, X = true }
local DIRECTIVE = '(%%[-+ #0-9.]*(.?))'
function strings.format(text, ...)
  if type(text) ~= 'string' then return format(text) end
  local values, at, rewritten = table.pack(...), 0, {}
  for directive, kind in gmatch(text, DIRECTIVE) do
    if kind ~= '%' then
      at = at + 1
      local value = values[at]
      if kind == 's' and value then values[at] = tostring(value) end
      if integer_formats[kind] and tonumber(value) then values[at] = math.modf(value) end
      if kind == 'u' then rewritten[directive] = sub(directive, 1, -2) .. 'd' end
      -- A rehearsal, because each directive can scan a long string. An error is raised below.
      pcall(format, directive, values[at])
    end
  end
  if next(rewritten) then text = gsub(text, DIRECTIVE, rewritten) end
  return format(text, list_unpack(values, 1, values.n))
end

local next_for_gmatch, next_for_gsub = host.next_for_gmatch, host.next_for_gsub
strings.find, strings.match = host.find, host.match

function strings.gmatch(text, pattern, start)
  -- Lua's own function only checks the arguments. Its iterator would do the search.
  gmatch(text, pattern, start)
  local state = { false }
  return function() return next_for_gmatch(text, pattern, start, state) end
end

function strings.gsub(text, pattern, replacement, count_max)
  if type(replacement) ~= 'function' then return host.gsub(text, pattern, replacement, count_max) end
  -- This call replaces nothing. It checks the arguments, and converts a number to a string.
  text = host.gsub(text, pattern, '', 0)
  count_max = count_max == nil and math.huge or to_integer(count_max)
    or error("bad argument #4 to 'gsub' (number expected, got " .. type(count_max) .. ')')
  local pieces, count, copied, previous_end = {}, 0, 0, nil
  local function replace(first, last, ...)
    if not first then return false end
    previous_end = last
    local value = replacement(...)
    if not value then return true end
    if type(value) == 'number' then value = tostring(value) end
    if type(value) ~= 'string' then error('invalid replacement value (a ' .. type(value) .. ')') end
    pieces[#pieces + 1] = sub(text, copied + 1, first - 1) .. value
    copied = last
    return true
  end
  while count < count_max and replace(next_for_gsub(text, pattern, previous_end)) do
    count = count + 1
  end
  pieces[#pieces + 1] = sub(text, copied + 1)
  return concat(pieces), count
end

local redis = { LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3 }
function redis.call(...)
  local reply, failed = yield('call', ...)
  if failed then error(reply) end
  return reply
end
function redis.pcall(...)
  return (yield('call', ...))
end
function redis.sha1hex(...)
  if select('#', ...) ~= 1 then error({ err = 'ERR wrong number of arguments' }) end
  local text = ...
  if type(text) ~= 'string' and type(text) ~= 'number' then text = '' end
  return (yield('sha1hex', tostring(text)))
end
function redis.status_reply(text)
  if type(text) ~= 'string' then return { err = 'ERR wrong number or type of arguments' } end
  return { ok = text }
end
function redis.error_reply(text)
  if type(text) ~= 'string' then return { err = 'ERR wrong number or type of arguments' } end
  text = gsub(text, '^%-', '')
  return { err = string.find(text, ' ', 1, true) and text or 'ERR ' .. text }
end
function redis.setresp(version)
  if version ~= 2 then error({ err = 'ERR scripts get replies as in RESP2 here' }) end
end
-- Old scripts call this to enable effect replication, which is always on.
function redis.replicate_commands() return true end
-- A no-op, so that clients cannot flood the node's log output.
function redis.log() end

-- Some clients store JSON in the value of a lock.
local cjson = { null = null }
for _, name in next, { 'decode', 'encode' } do
  cjson[name] = function(...)
    if select('#', ...) ~= 1 then error("bad argument #1 to '" .. name .. "' (expected 1 argument)") end
    local result, failed = yield('cjson.' .. name, ...)
    if failed then error(result) end
    return result
  end
end

-- Redisson packs the fields of a permit into one string. The formats map to those of `string.pack`,
-- except for strings: `c0` takes its length from the preceding number.
local struct, kinds = {}, { B = 'B', b = 'b', H = 'I2', h = 'i2', L = 'I8', l = 'i8', f = 'f', d = 'd' }
local pack, unpack, modf = string.pack, string.unpack, math.modf
local function parts(form)
  local order, next_part = '<', gmatch(tostring(form), '([<>=]?)(.)(%d*)')
  return function()
    local sign, kind, size = next_part()
    if not kind then return end
    if sign ~= '' then order = sign end
    local number = kinds[kind] or (kind == 'I' or kind == 'i') and kind .. (size == '' and 4 or size)
    if not number and not (kind == 'c' or kind == 's' or kind == 'x') then error("invalid format option '" .. kind .. "'") end
    return kind, number and order .. number, tonumber(size) or 1
  end
end
function struct.pack(form, ...)
  local packed, at = {}, 0
  for kind, number, size in parts(form) do
    at = at + (kind == 'x' and 0 or 1)
    local value = select(at, ...)
    if number then
      value = tonumber(value) or error('bad argument #' .. at + 1 .. " to 'pack' (number expected)")
      if kind ~= 'f' and kind ~= 'd' then value = math.tointeger((modf(value))) or error('a number is too large') end
      packed[#packed + 1] = pack(number, value)
    elseif kind == 'x' then
      packed[#packed + 1] = '\0'
    else
      local text = tostring(value)
      if kind == 'c' and #text < size then error("bad argument #" .. at + 1 .. " to 'pack' (string too short)") end
      packed[#packed + 1] = kind == 's' and text .. '\0' or size == 0 and text or sub(text, 1, size)
    end
  end
  return table.concat(packed)
end
function struct.unpack(form, text, from)
  local values, count, at = {}, 0, tonumber(from) or 1
  for kind, number, size in parts(form) do
    if kind == 'c' and size == 0 then
      size, count = tonumber(values[count]) or error("format 'c0' needs a previous size"), count - 1
    end
    if kind == 'x' then
      at = at + 1
    else
      count = count + 1
      values[count], at = unpack(number or kind == 's' and 'z' or 'c' .. size, text, at)
    end
  end
  values[count + 1] = at
  return table.unpack(values, 1, count + 1)
end

local globals = pick(_G, 'error next select tonumber type')
local numbers = pick(math, 'abs acos asin atan ceil cos cosh deg exp floor fmod frexp huge ldexp log '
  .. 'log10 modf pi pow rad random sin sinh sqrt tan tanh')
function numbers.randomseed() end
-- The Lua 5.4 versions reject numeric strings such as `ARGV[1]`, and compare other strings, which
-- takes a pass over a string for each argument.
for name, choose in next, pick(math, 'max min') do
  numbers[name] = function(...)
    local values = table.pack(...)
    for at = 1, values.n do
      values[at] = tonumber(values[at])
        or error('bad argument #' .. at .. " to '" .. name .. "' (number expected, got " .. type(values[at]) .. ')')
    end
    return choose(table.unpack(values, 1, values.n))
  end
end
globals.math, globals.cjson, globals.struct = read_only(numbers), read_only(cjson), read_only(struct)
globals.redis, globals.string, globals.table = read_only(redis), read_only(strings), read_only(tables)
globals.tostring = tostring
-- Converts the start or the step of a numeric loop. See `loops.rs`.
function globals._FOR(value) return to_integer(tonumber(value)) or value end
local function unpack_range(list, first, last)
  if first or last or #list > UNREHEARSED_MAX then rehearse(list, first, last) end
  -- Lua takes the name in an error message from the variable.
  local unpack = list_unpack
  return unpack(list, first, last)
end
for name, walk in next, { ipairs = ipairs, pairs = pairs, unpack = unpack_range } do
  globals[name] = function(list, ...)
    if type(list) == 'table' then return walk(list, ...) end
    error("bad argument #1 to '" .. name .. "' (table expected, got " .. type(list) .. ')')
  end
end
function globals.assert(value, message, ...)
  if value then return value, message, ... end
  error(message or 'assertion failed!')
end
function globals.pcall(action, ...)
  return caught(xpcall(action, describe, ...))
end
setmetatable(globals, {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'")
  end,
})
local environment = read_only(globals)
globals._G = environment

-- Error handler for a script. Returns the message and the position of the error.
local function report(raised)
  local described = describe(raised)
  if described == 'not enough memory' then return described end
  local text = type(raised) == 'table' and (rawget(raised, 'err') or 'ERR unknown error')
  return { text or 'ERR ' .. tostring(described), position() }
end

local function finish(succeeded, result)
  if succeeded then return 'return', result end
  if result == 'not enough memory' then return 'memory' end
  if type(result) ~= 'table' then return 'error', 'ERR ' .. tostring(result), '' end
  return 'error', result[1], result[2]
end

local function start(script) return finish(xpcall(script, report)) end

return environment, globals, start
