-- Builds the globals that scripts see, and the function that runs a script. It runs once in each VM.
--
-- Scripts never reach the VM's own globals. They get the frozen tables below, which name every function that
-- is allowed. A function of Luau's library is wrapped if it could run for long without an interrupt, or if it
-- could hide that the memory ran out.

local native, load_library = ...

-- See number.rs.
assert(tostring(0.1 + 0.2) == "0.3", "this build does not print numbers as Redis does: report it as a bug")

-- The most that the lengths of a text and a pattern may multiply to. A search takes up to that many steps
-- between two interrupts.
local SEARCH_STEPS_MAX = 2 ^ 30
-- A longer search needs a blocking thread.
local INLINE_SEARCH_STEPS_MAX = 2 ^ 21

local function pick(library, names)
    local picked = {}
    for name in string.gmatch(names, "%S+") do
        picked[name] = assert(library[name], name)
    end
    return picked
end

-- Returns the line at which the script is running, or nil.
local function script_line()
    local level = 2
    while true do
        local source, line = debug.info(level, "sl")
        if source == nil or source == "user_script" then
            return line
        end
        level += 1
    end
end

-- Raises an error at the script's position, as a library that is written in C does.
local function fail(format, ...)
    error(string.format("user_script:%d: " .. format, script_line() or 0, ...), 0)
end

local globals = pick(_G, [[
    assert error gcinfo getmetatable ipairs next pairs rawequal rawget rawset select setmetatable
    tonumber tostring type unpack
]])
globals._G, globals._VERSION, globals.os = globals, "Lua 5.1", pick(os, "clock")

function globals.collectgarbage(option)
    return option == "count" and gcinfo() or 0
end

function globals.loadstring()
    return nil, "scripts cannot load code"
end

-- Ends the run if `problem` means that the memory ran out. The gateway's functions raise userdata, and only
-- for that reason or because the run has ended already.
local function check_memory(problem)
    if problem == "not enough memory" or type(problem) == "userdata" and problem ~= native.null then
        native.out_of_memory()
    end
end

local function check_outcome(is_ok, ...)
    if not is_ok then
        check_memory((...))
    end
    return is_ok, ...
end

-- As in Redis, pcall returns the text of an error reply rather than its table.
local function unwrap_error(is_ok, ...)
    local problem = ...
    if not is_ok and type(problem) == "table" and type(problem.err) == "string" then
        return false, problem.err
    end
    return is_ok, ...
end

function globals.pcall(...)
    return unwrap_error(check_outcome(pcall(...)))
end

function globals.xpcall(body, handler)
    return check_outcome(xpcall(body, function(problem)
        check_memory(problem)
        -- Luau would replace an error of the handler with one that does not tell the cause.
        local _, result = check_outcome(pcall(handler, problem))
        return result
    end))
end

globals.coroutine = pick(coroutine, "create running status yield")

function globals.coroutine.resume(...)
    return check_outcome(coroutine.resume(...))
end

local function raise_or_return(is_ok, ...)
    if not is_ok then
        error((...), 0)
    end
    return ...
end

function globals.coroutine.wrap(body)
    local thread = coroutine.create(body)
    return function(...)
        return raise_or_return(check_outcome(coroutine.resume(thread, ...)))
    end
end

-- A position in a string has 64 bits in Lua 5.1, and 32 in Luau. Beyond 64 bits, the CPU decides in both.
local function position(value)
    local number = tonumber(value)
    return number and number >= 2 ^ 31 and number < 2 ^ 63 and 2 ^ 31 - 1 or value
end

globals.string = pick(string, "char format len lower rep reverse upper")
for name, slice in pairs(pick(string, "byte sub")) do
    globals.string[name] = function(text, first, last)
        return slice(text, position(first), position(last))
    end
end
for name, search in pairs(pick(string, "find gmatch gsub match")) do
    globals.string[name] = function(text, pattern, ...)
        local steps = type(text) == "string" and type(pattern) == "string" and #text * #pattern or 0
        if steps > SEARCH_STEPS_MAX then
            fail("the lengths of a text and a pattern may multiply to at most %d", SEARCH_STEPS_MAX)
        elseif steps > INLINE_SEARCH_STEPS_MAX then
            native.begin_long_work()
        end
        local start, is_plain = ...
        -- Lua 5.1 has no class %g, and reads it as the letter.
        if type(pattern) == "string" and not (name == "find" and is_plain) and string.find(pattern, "%%[gG]") then
            pattern = string.gsub(pattern, "%%(.)", { g = "g", G = "G" })
        end
        if name == "gsub" then
            local replacement, count = ...
            -- In a replacement, it drops a % before any other character. At the end, that is a zero byte.
            if type(replacement) == "string" and string.find(replacement, "%", 1, true) then
                replacement = string.gsub(replacement, "%%(.?)", function(character)
                    return character == "" and "\0" or string.match(character, "[^%d%%]")
                end)
            end
            return search(text, pattern, replacement, count)
        elseif tonumber(start) and tonumber(start) > string.len(text) then
            -- It also moves a start beyond the text to its end.
            return search(text, pattern, string.len(text) + 1, is_plain)
        end
        return search(text, pattern, ...)
    end
end
globals.string.gfind = globals.string.gmatch
getmetatable("").__index = globals.string
table.freeze(getmetatable(""))

globals.table = pick(table, "concat getn insert maxn remove")

-- Luau interrupts only functions that are written in Lua, so every comparison goes through one.
function globals.table.sort(list, is_less)
    table.sort(list, function(a, b)
        if is_less then
            return is_less(a, b)
        end
        return a < b
    end)
end

for name, each in pairs(pick(table, "foreach foreachi")) do
    globals.table[name] = function(list, visit)
        return each(list, function(key, value)
            return visit(key, value)
        end)
    end
end

globals.math = pick(math, [[
    abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log10 max min modf pi pow
    rad sin sinh sqrt tan tanh
]])
globals.math.mod = math.fmod

-- Lua 5.1 ignores a base.
function globals.math.log(number)
    return math.log(number)
end

function globals.math.random(low, high)
    if low == nil then
        return native.random()
    elseif high == nil then
        low, high = 1, low
    end
    low, high = math.modf(low), (math.modf(high))
    if low > high then
        fail("bad argument to 'random' (interval is empty)")
    end
    return math.floor(native.random() * (high - low + 1)) + low
end

function globals.math.randomseed(seed)
    native.seed((math.modf(seed)))
end

local reset_cjson, changed_cjson_format, reset_redis, protocol
globals.bit = load_library("bit")
globals.cjson, reset_cjson, changed_cjson_format = load_library("cjson", fail, native)
globals.cmsgpack = load_library("cmsgpack", fail, native)
globals.struct = load_library("struct", fail)
globals.redis, reset_redis, protocol = load_library("redis", native)
globals.server = globals.redis

setmetatable(globals, table.freeze({
    __index = function(_, name)
        fail("Script attempted to access nonexistent global variable '%s'", tostring(name))
    end,
}))
for _, value in next, globals do
    if type(value) == "table" and not table.isfrozen(value) then
        table.freeze(value)
    end
end

-- What the code that dialect.rs inserts into a script calls.
local dialect = table.freeze(setmetatable({ pack = table.pack }, table.freeze({
    __pow = function(_, value)
        if type(value) ~= "table" and type(value) ~= "string" then
            fail("attempt to get length of a %s value", type(value))
        end
        return rawlen(value)
    end,
})))

local error_line

local function on_error(problem)
    check_memory(problem)
    error_line = script_line()
    return problem
end

-- Runs a script. Returns whether it succeeded, its result or error, the line of the error, and whether the
-- script has selected RESP3.
local function run(script, keys, arguments, call, is_allowed)
    error_line = nil
    reset_cjson()
    reset_redis(call, is_allowed)
    local is_ok, result = xpcall(script, on_error, keys, arguments, dialect)
    check_outcome(is_ok, result)
    local setting = is_ok and changed_cjson_format()
    if setting then
        native.abort("ERR cjson." .. setting .. " cannot apply to later scripts, and nothing was written: "
            .. "restore its default before the script returns")
    end
    return is_ok, result, error_line, protocol() == 3
end

return globals, run
