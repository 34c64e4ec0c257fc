-- Builds the sandbox: replaces the globals with those that Redis offers, and makes them read-only.
--
-- There is no checkpoint inside a C function. A C function that is exposed directly must therefore take time linear
-- in the size of the heap, and must not call a function that the script supplies.

local host, bit, cjson, cmsgpack, struct, function_flags = ...

local error, getmetatable, next, pcall, rawget, rawlen = error, getmetatable, next, pcall, rawget, rawlen
local select, setmetatable, tonumber, tostring, type, xpcall = select, setmetatable, tonumber, tostring, type, xpcall
local insert, rawset = table.insert, rawset
local concat, freeze, sort, unpack = table.concat, table.freeze, table.sort, table.unpack
local find, gmatch, gsub, match, sub = string.find, string.gmatch, string.gsub, string.match, string.sub
local assert, lower, setfenv = assert, string.lower, setfenv
local byte, gcinfo, len, max, min, modf = string.byte, gcinfo, string.len, math.max, math.min, math.modf

-- In Lua 5.1, a function must return fewer values than this. The limit is kept because applications probe for it.
local MAX_RESULTS = 8000
-- C functions convert an index to 32 bits, so a larger index would bypass the range checks.
local MAX_INDEX = 2 ^ 31 - 1
-- The limit on the string length multiplied by the pattern length, for matches that may take that many steps.
local MAX_MATCH_STEPS = 2 ^ 26

local function pick(source, names)
    local picked = {}
    for name in gmatch(names, "%S+") do
        picked[name] = source[name]
    end
    return picked
end

local globals = pick(_G, "getmetatable ipairs next pairs rawequal rawget rawset select setmetatable tonumber type")
globals._G, globals._VERSION, globals.loadstring = _G, "Lua 5.1", host.loadstring
globals.bit, globals.cjson, globals.cmsgpack, globals.struct = bit, cjson, cmsgpack, struct
globals.os = { clock = host.clock }

function globals.collectgarbage(option)
    return option == "count" and gcinfo() or 0
end

-- Errors

-- What the script has passed to `error` or `assert`, until it is caught.
local raised

-- Every caught error passes through here, so running out of memory always stops the script. Luau reports its limits
-- only as text, so the script's own messages are set aside first.
local function caught(problem)
    local own = raised
    raised = nil
    -- Raising a message adds a position to it, which can itself run out of memory.
    if type(own) == "string" and type(problem) == "string" and (#problem >= 256 or sub(problem, -#own) == own) then
        return problem
    end
    if problem == "not enough memory" or problem == "error in error handling" then
        host.out_of_memory()
    end
    problem = type(problem) == "userdata" and host.describe(problem) or problem
    -- C functions report a failure to grow the stack as an ordinary error, which quotes no name from the script.
    if type(problem) == "string" and #problem < 256 and host.is_low_on_memory() and not find(problem, "'", 1, true)
        and (find(problem, "stack", 1, true) or find(problem, "too many results", 1, true)) then
        host.out_of_memory()
    end
    -- Redis has tail calls, and its matcher has no limit on its depth.
    if type(problem) == "string" and #problem < 256
        and (find(problem, "stack overflow$") or find(problem, "pattern too complex$")) then
        host.too_deep()
    end
    return problem
end

function globals.error(problem, level)
    local depth = level == nil and 1 or tonumber(level)
    raised = problem
    -- The script does not count this function as a level.
    error(problem, depth and depth >= 1 and depth + 1 or level)
end

function globals.assert(...)
    local holds, message = ...
    if holds then
        return ...
    end
    if type(message) ~= "string" then
        message = caught((select(2, pcall(assert, ...))))
    end
    raised = message
    error(message, 2)
end

local function reply_error(problem)
    local message = type(problem) == "table" and rawget(problem, "err")
    return type(message) == "string" and message
end

local function finish_pcall(succeeded, ...)
    if succeeded then
        return true, ...
    end
    local problem = caught((...))
    return false, reply_error(problem) or problem
end

function globals.pcall(...)
    return finish_pcall(pcall(...))
end

-- The handler runs after the stack has been unwound, so that it cannot disguise a memory error.
local function finish_xpcall(handler, succeeded, ...)
    if succeeded then
        return true, ...
    end
    return false, (handler(caught((...))))
end

function globals.xpcall(body, handler, ...)
    return finish_xpcall(handler, pcall(body, ...))
end

-- Strings and numbers

-- Luau prints an object as its address, which would help to exploit a memory bug. Each call of a script numbers its
-- objects instead. The built-in `tostring` and `%*` must never see an object that has no `__tostring` metamethod.
local PRIMITIVE = { ["nil"] = true, boolean = true, number = true, string = true }
local WEAK_KEYS, format_name = { __mode = "k" }, string.format
local names, name_count

local function display(...)
    local value = ...
    local kind = type(value)
    if PRIMITIVE[kind] then
        return tostring(...)
    end
    -- The metamethod is called from here, because the collector could remove it from a weak metatable in the meantime.
    local metamethod = kind == "table" and host.tostring_metamethod(value)
    if metamethod then
        local text = metamethod(value)
        if type(text) ~= "string" and type(text) ~= "number" then
            error("'__tostring' must return a string", 2)
        end
        return tostring(text)
    end
    names = names or setmetatable({}, WEAK_KEYS)
    local name = names[value]
    if not name then
        name_count = name_count + 1
        name = format_name("%s: 0x%016x", kind, name_count)
        names[value] = name
    end
    return name
end
globals.tostring = display

-- Wraps a function that may parse each of its arguments, all of which could be the same long string.
local function variadic(body)
    return function(...)
        if select("#", ...) > 4 then
            host.check_arguments(...)
        end
        return body(...)
    end
end

local function is_large(text, pattern)
    return type(pattern) == "string" and (type(text) == "string" and #text or 32) * #pattern > MAX_MATCH_STEPS
end

local LETTERS = { g = "g", G = "G" }

-- In Lua 5.1, a pattern ends at a zero byte, and `%g` is just a letter.
local function old_pattern(pattern)
    if type(pattern) ~= "string" or not find(pattern, "[%zgG]") then
        return pattern
    end
    return (gsub(match(pattern, "^%Z*"), "%%(.)", LETTERS))
end

-- Lua 5.1 has 64 bits for a position in a string.
local function clamp(index)
    return index and max(min(index, MAX_INDEX), -MAX_INDEX)
end

-- In Lua 5.1, a search that would start beyond the end starts at the end.
local function old_start(text, start)
    return start and clamp(min(start, len(text) + 1))
end

-- The matcher has checkpoints, except while it tests a run of characters against a set.
local function matcher(body)
    return function(text, pattern, ...)
        if is_large(text, pattern) and find(pattern, "[", 1, true) then
            host.pattern_too_expensive()
        end
        return body(text, old_pattern(pattern), ...)
    end
end

local strings = pick(string, "len lower rep reverse upper")
globals.string = strings
strings.char = variadic(string.char)
strings.gmatch = matcher(gmatch)

local function old_escape(character)
    return character == "" and "\0" or not find(character, "[%d%%]") and character
end

strings.gsub = matcher(function(text, pattern, replacement, count)
    -- In Lua 5.1, `%` in a replacement may precede any character, or the end.
    if type(replacement) == "string" and find(replacement, "%", 1, true) then
        replacement = gsub(replacement, "%%(.?)", old_escape)
    end
    return gsub(text, pattern, replacement, count and bit.tobit((modf(count))))
end)
strings.match = matcher(function(text, pattern, start)
    return match(text, pattern, old_start(text, start))
end)
strings.gfind = strings.gmatch

local format_all = variadic(string.format)

-- Lua 5.1 ends each converted value at its first zero byte, except for a long string without a precision.
local function format(template, ...)
    local text = format_all(template, ...)
    if not find(text, "\0", 1, true) then
        return text
    end
    local arguments, index = { ... }, 0
    return (gsub(template, "%%[-+ #%d.]*.", function(conversion)
        if conversion == "%%" then
            return "%"
        end
        index = index + 1
        local item = format_all(conversion, arguments[index])
        local is_whole = find(conversion, "^[^.]*[s*]$") and len(item) >= 100
        return is_whole and item or match(item, "^%Z*")
    end))
end

-- Luau's `%*`, which string interpolation also uses, works like the built-in `tostring`. Convert the objects here
-- instead, which also makes each call of a `__tostring` metamethod reach a checkpoint.
function strings.format(template, ...)
    if type(template) ~= "string" or not find(template, "%*", 1, true) then
        return format(template, ...)
    end
    local count, arguments = select("#", ...), { ... }
    for index = 1, count do
        if not PRIMITIVE[type(arguments[index])] then
            arguments[index] = display(arguments[index])
        end
    end
    return format(template, unpack(arguments, 1, count))
end

function strings.sub(text, first, last)
    if type(first) == "number" and first < MAX_INDEX and first > -MAX_INDEX
        and (last == nil or type(last) == "number" and last < MAX_INDEX and last > -MAX_INDEX) then
        return sub(text, first, last)
    end
    return sub(text, clamp(first), clamp(last))
end

function strings.byte(text, first, last)
    first, last = clamp(first), clamp(last)
    if last and len(text) >= MAX_RESULTS then
        local function position(index)
            return index < 0 and len(text) + index + 1 or index
        end
        first, last = max(position(modf(first or 1)), 1), min(position(modf(last)), len(text))
        if first > last then
            return
        elseif not (last - first + 1 < MAX_RESULTS) then
            error("string slice too long", 2)
        end
    end
    return byte(text, first, last)
end

-- The built-in search for a plain string takes quadratic time.
function strings.find(text, pattern, start, plain)
    start = old_start(text, start)
    -- Lua 5.1 looks for special characters only up to a zero byte.
    plain = plain or type(pattern) == "string" and not find(pattern, "^[^%z%^$*+?.(%[%%%-]*[%^$*+?.(%[%%%-]")
    if is_large(text, pattern) then
        if plain then
            return host.find_plain(text, pattern, start)
        elseif find(pattern, "[", 1, true) then
            host.pattern_too_expensive()
        end
    end
    return find(text, plain and pattern or old_pattern(pattern), start, plain)
end

local maths = pick(math, "abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log10 "
    .. "modf pi pow rad sin sinh sqrt tan tanh")
globals.math = maths
maths.max, maths.min, maths.mod = variadic(math.max), variadic(math.min), math.fmod
maths.random, maths.randomseed = host.random, host.randomseed

-- Lua 5.1 ignores a base.
local log = math.log
function maths.log(number)
    return log(number)
end

-- Tables

local tables = pick(table, "concat getn maxn remove")
globals.table = tables

function tables.insert(list, position, ...)
    if select("#", ...) == 1 and position + 0 < 1 then
        -- Lua 5.1 moves the elements up for any position before them.
        for index = rawlen(list), modf(position), -1 do
            rawset(list, index + 1, rawget(list, index))
        end
    end
    insert(list, position, ...)
end

function globals.unpack(list, first, last)
    if type(list) ~= "table" then
        error("bad argument #1 to 'unpack' (table expected, got " .. type(list) .. ")", 2)
    end
    first, last = first or 1, last or rawlen(list)
    if last - first <= -1 then
        return
    elseif not (last - first + 1 < MAX_RESULTS and first + 0 >= -MAX_INDEX - 1 and last + 0 <= MAX_INDEX) then
        error("too many results to unpack", 2)
    end
    return unpack(list, first, last)
end

local function less(left, right)
    return left < right
end

-- Each comparison calls a Lua function, and therefore reaches a checkpoint.
function tables.sort(list, compare)
    sort(list, compare and function(left, right)
        return compare(left, right)
    end or less)
end

function tables.foreach(source, visit)
    for key, value in next, source do
        local result = visit(key, value)
        if result ~= nil then
            return result
        end
    end
end

function tables.foreachi(list, visit)
    for index = 1, rawlen(list) do
        local result = visit(index, rawget(list, index))
        if result ~= nil then
            return result
        end
    end
end

-- The redis table

local redis = {
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
    REDIS_VERSION = "7.4.0", REDIS_VERSION_NUM = 0x070400, SERVER_NAME = "catstore",
    VALKEY_VERSION = "7.2.5", VALKEY_VERSION_NUM = 0x070205,
}
-- Scripts that were written for Valkey say `server`.
globals.redis, globals.server = redis, redis
redis.call, redis.pcall = host.call, host.pcall

local function raise(message)
    error({ err = "ERR " .. message })
end

function redis.error_reply(message)
    if type(message) ~= "string" then
        return { err = "ERR wrong number or type of arguments" }
    end
    if sub(message, 1, 1) == "-" then
        message = sub(message, 2)
    end
    return { err = find(message, " ", 1, true) and message or "ERR " .. message }
end

function redis.status_reply(message)
    return type(message) == "string" and { ok = message } or { err = "ERR wrong number or type of arguments" }
end

function redis.sha1hex(...)
    if select("#", ...) ~= 1 then
        raise("wrong number of arguments")
    end
    local text = ...
    return host.sha1hex((type(text) == "string" or type(text) == "number") and text or "")
end

function redis.log(level, ...)
    if select("#", ...) == 0 then
        raise("redis.log() requires two arguments or more.")
    elseif not tonumber(level) then
        raise("First argument must be a number (log level).")
    elseif tonumber(level) < 0 or tonumber(level) > 3 then
        raise("Invalid debug level.")
    end
    local words = {}
    for _, word in next, { ... } do
        if type(word) == "string" or type(word) == "number" then
            words[#words + 1] = word
        end
    end
    host.log(concat(words, " "))
end

function redis.setresp(version)
    version = tonumber(version or 0)
    if version ~= 2 and version ~= 3 then
        raise("RESP version must be 2 or 3.")
    end
    host.set_resp3(version == 3)
end

-- All effects of a script are always replicated.
function redis.replicate_commands()
    return true
end

function redis.set_repl(flags)
    if flags ~= 0 and flags ~= 1 and flags ~= 2 and flags ~= 3 then
        raise("Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")
    end
end

-- There is no debugger.
function redis.breakpoint()
    return false
end

function redis.debug() end

-- Libraries of functions

-- What the library that is being loaded has registered, in order and by name.
local registered, is_registered

local function text_argument(value, which)
    if type(value) ~= "string" and type(value) ~= "number" then
        raise(which .. " to redis.register_function must be a string")
    end
    return tostring(value)
end

local function flag_bits(flags)
    if type(flags) ~= "table" then
        raise("flags argument to redis.register_function must be a table representing function flags")
    end
    local bits = 0
    for index = 1, rawlen(flags) do
        local flag = rawget(flags, index)
        bits = bit.bor(bits, type(flag) == "string" and function_flags[lower(flag)] or raise("unknown flag given"))
    end
    return bits
end

local function named_arguments(arguments)
    if type(arguments) ~= "table" then
        raise("calling redis.register_function with a single argument is only applicable to Lua table "
            .. "(representing named arguments).")
    end
    local entry = { flags = 0 }
    for key, value in next, arguments do
        if type(key) ~= "string" and type(key) ~= "number" then
            raise("named argument key given to redis.register_function is not a string")
        end
        local name = lower(key)
        if name == "function_name" or name == "description" then
            entry[name] = text_argument(value, name .. " argument given")
        elseif name == "flags" then
            entry.flags = flag_bits(value)
        elseif name ~= "callback" then
            raise("unknown argument given to redis.register_function")
        elseif type(value) ~= "function" then
            raise("callback argument given to redis.register_function must be a function")
        else
            entry.callback = value
        end
    end
    if not entry.function_name then
        raise("redis.register_function must get a function name argument")
    elseif not entry.callback then
        raise("redis.register_function must get a callback argument")
    end
    return entry
end

local function positional_arguments(name, callback)
    name = text_argument(name, "first argument")
    if type(callback) ~= "function" then
        raise("second argument to redis.register_function must be a function")
    end
    return { function_name = name, callback = callback, flags = 0 }
end

-- What `redis` is while a library is being loaded.
local loader = pick(redis, "log LOG_DEBUG LOG_VERBOSE LOG_NOTICE LOG_WARNING REDIS_VERSION REDIS_VERSION_NUM "
    .. "SERVER_NAME VALKEY_VERSION VALKEY_VERSION_NUM")

function loader.register_function(...)
    local count = select("#", ...)
    if not registered then
        raise("redis.register_function can only be called on FUNCTION LOAD command")
    elseif count < 1 or count > 2 then
        raise("wrong number of arguments to redis.register_function")
    end
    local entry = count == 1 and named_arguments(...) or positional_arguments(...)
    local name = entry.function_name
    if name == "" or find(name, "[^%w_]") then
        raise("Library names can only contain letters, numbers, or underscores(_) and must be at least one character long")
    elseif is_registered[name] then
        raise("Function already exists in the library")
    end
    is_registered[name] = true
    registered[#registered + 1] = entry
end

-- Installation. From here on, this file must not read any global.

local environment, string_metatable = _G, getmetatable("")
string_metatable.__index = strings
freeze(string_metatable)
for name in next, environment do
    environment[name] = nil
end
for name, value in next, globals do
    environment[name] = value
    if type(value) == "table" and value ~= environment and name ~= "server" then
        freeze(value)
    end
end
local STRICT = freeze({
    __index = function(_, name)
        error("Script attempted to access nonexistent global variable '" .. display(name) .. "'", 2)
    end,
})
freeze(setmetatable(environment, STRICT))
freeze(setmetatable(loader, STRICT))

-- The globals of a library are an empty table that leads to `load_globals` or to `environment`. While it is being loaded, it sees neither
-- data, time nor random numbers.
local load_globals = freeze(setmetatable({ redis = loader, server = loader }, STRICT))
local phase = { __index = environment }
local library_globals = freeze(setmetatable({}, phase))

-- Runs the body of a library, and returns what it has registered. It must be called through `run`.
local function register(body)
    registered, is_registered, phase.__index = {}, {}, load_globals
    setfenv(body, library_globals)()
    return registered
end

local line

local function locate(problem)
    line = host.current_line()
    return problem
end

-- Runs a script. Returns true and its result, or false, what it raised, an error message and a line number.
local function run(script, ...)
    line, names, name_count = nil, nil, 0
    raised, registered, is_registered, phase.__index = nil, nil, nil, environment
    local succeeded, result = xpcall(script, locate, ...)
    if succeeded then
        return true, result
    end
    result = caught(result)
    local message = reply_error(result)
    if not message then
        local is_text = type(result) == "string" or type(result) == "number"
        message = "ERR " .. (is_text and sub(result, 1, 65536) or "unknown error")
        message = gsub(message, "attempt to modify a readonly table$", "Attempt to modify a readonly table")
    end
    return false, result, message, line
end

return run, register
