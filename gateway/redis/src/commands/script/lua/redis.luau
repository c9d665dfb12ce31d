-- The `redis` library, as described at https://valkey.io/topics/lua-api/.

local native = ...

-- The state of the current run.
local call, is_allowed, protocol

local redis = {
    LOG_DEBUG = 0,
    LOG_VERBOSE = 1,
    LOG_NOTICE = 2,
    LOG_WARNING = 3,
    REPL_NONE = 0,
    REPL_AOF = 1,
    REPL_SLAVE = 2,
    REPL_REPLICA = 2,
    REPL_ALL = 3,
    REDIS_VERSION = "7.2.4",
    REDIS_VERSION_NUM = 0x070204,
}

local function failure(message)
    return { err = "ERR " .. message }
end

local function is_text(value)
    return type(value) == "string" or type(value) == "number"
end

function redis.pcall(...)
    return call({ ... }, select("#", ...), protocol)
end

function redis.call(...)
    local reply = call({ ... }, select("#", ...), protocol)
    if type(reply) == "table" and reply.err then
        error(reply)
    end
    return reply
end

function redis.acl_check_cmd(...)
    local answer = is_allowed({ ... }, select("#", ...))
    if type(answer) == "table" then
        error(answer)
    end
    return answer
end

function redis.error_reply(...)
    local text = ...
    if select("#", ...) ~= 1 or type(text) ~= "string" then
        return failure("wrong number or type of arguments")
    end
    text = string.match(text, "^%-?(.*[^\r\n])") or ""
    -- The first of several words is the error's code.
    return string.find(text, " ", 1, true) and { err = text } or failure(text)
end

function redis.status_reply(...)
    local text = ...
    if select("#", ...) ~= 1 or type(text) ~= "string" then
        return failure("wrong number or type of arguments")
    end
    return { ok = text }
end

function redis.sha1hex(...)
    local text = ...
    if select("#", ...) ~= 1 then
        error(failure("wrong number of arguments"))
    end
    return native.sha1hex(is_text(text) and tostring(text) or "")
end

function redis.log(...)
    local arguments, count = { ... }, select("#", ...)
    local level = tonumber(arguments[1])
    if count < 2 then
        error(failure("server.log() requires two arguments or more."))
    elseif not level then
        error(failure("First argument must be a number (log level)."))
    elseif level < redis.LOG_DEBUG or level > redis.LOG_WARNING then
        error(failure("Invalid log level."))
    end
    local words = {}
    for index = 2, count do
        if is_text(arguments[index]) then
            table.insert(words, arguments[index])
        end
    end
    native.log(table.concat(words, " "))
end

function redis.setresp(...)
    if select("#", ...) ~= 1 then
        error(failure("server.setresp() requires one argument."))
    end
    local version = tonumber((...))
    if version ~= 2 and version ~= 3 then
        error(failure("RESP version must be 2 or 3."))
    end
    protocol = version
end

-- Every write is replicated, so these two have no effect.
function redis.set_repl(...)
    if select("#", ...) ~= 1 then
        error(failure("server.set_repl() requires one argument."))
    end
    local flags = tonumber((...)) or 0
    if flags < redis.REPL_NONE or flags > redis.REPL_ALL then
        error(failure("Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE."))
    end
end

function redis.replicate_commands()
    return true
end

-- These two behave as in Redis when no debugger is attached.
function redis.breakpoint()
    return false
end

function redis.debug() end

local function reset(run_call, run_is_allowed)
    call, is_allowed, protocol = run_call, run_is_allowed, 2
end

return redis, reset, function()
    return protocol
end
