-- The `cjson` library: keeps the settings and checks the arguments for json.rs, and raises its errors. Unlike
-- in Redis, a setting lasts only until the end of the script, because later scripts may run on other nodes.

local fail, native = ...

local INTEGER_MAX = 2 ^ 31 - 1
local DEFAULTS = {
    encode_max_depth = 1000,
    decode_max_depth = 1000,
    encode_number_precision = 14,
    encode_keep_buffer = true,
    encode_invalid_numbers = false,
    decode_invalid_numbers = true,
    -- An array with a larger index than `sparse_safe`, and than `sparse_ratio` times its elements, is an
    -- object if `sparse_convert` is set, and otherwise an error.
    sparse_convert = false,
    sparse_ratio = 2,
    sparse_safe = 10,
}
local SWITCHES = { [true] = true, [false] = false, on = true, off = false }

-- Raises an error of the library's function `name` that calls this. `argument` is the number of a bad one. As
-- in C, the position and the name are known only if the script is the caller, and not pcall.
local function raise(problem, name, argument)
    local is_direct = debug.info(3, "s") == "user_script"
    if argument then
        problem = string.format("bad argument #%d to '%s' (%s)", argument, is_direct and name or "?", problem)
    end
    if is_direct then
        fail("%s", problem)
    end
    error(problem, 0)
end

-- Returns what `value`, the argument at `index`, means for `setting`. Otherwise it returns nil, the problem,
-- and the number of the argument that Redis blames.
local function parse(setting, value, index)
    if type(DEFAULTS[setting]) == "number" then
        local least = string.find(setting, "^sparse") and 0 or 1
        local most = setting == "encode_number_precision" and 14 or INTEGER_MAX
        if not tonumber(value) then
            return nil, "number expected, got " .. type(value), index
        end
        value = math.modf(value)
        if value >= least and value <= most then
            return value
        end
        return nil, string.format("expected integer between %d and %d", least, most), 1
    elseif SWITCHES[value] ~= nil then
        return SWITCHES[value]
    elseif value == "null" and setting == "encode_invalid_numbers" then
        return value
    elseif type(value) == "string" or type(value) == "number" then
        return nil, "invalid option '" .. value .. "'", index
    end
    return nil, "string expected, got " .. type(value), index
end

-- Returns an instance of the library, which keeps its settings in `state.settings`.
local function new(state)
    local cjson = { null = native.null, _NAME = "cjson", _VERSION = "2.1.0" }

    -- Defines the function `name`, which changes and returns the `settings`.
    local function define(name, settings)
        cjson[name] = function(...)
            if select("#", ...) > #settings then
                raise("found too many arguments", name, #settings + 1)
            end
            local values = { ... }
            for index, setting in settings do
                if values[index] ~= nil then
                    local value, problem, argument = parse(setting, values[index], index)
                    if problem then
                        raise(problem, name, argument)
                    end
                    state.settings = table.clone(state.settings)
                    state.settings[setting] = value
                end
                values[index] = state.settings[setting]
            end
            return unpack(values, 1, #settings)
        end
    end

    define("encode_sparse_array", { "sparse_convert", "sparse_ratio", "sparse_safe" })
    for name in DEFAULTS do
        if not string.find(name, "^sparse") then
            define(name, { name })
        end
    end

    for name, convert in { encode = native.encode_json, decode = native.decode_json } do
        cjson[name] = function(...)
            local value = ...
            if select("#", ...) ~= 1 then
                raise("expected 1 argument", name, 1)
            elseif name == "decode" and type(value) ~= "string" and type(value) ~= "number" then
                raise("string expected, got " .. type(value), name, 1)
            end
            local result, problem = convert(state.settings, value)
            if problem then
                raise(problem)
            end
            return result
        end
    end

    function cjson.new()
        return new({ settings = DEFAULTS })
    end

    return cjson
end

local shared = { settings = DEFAULTS }

local function reset()
    shared.settings = DEFAULTS
end

-- Returns the name of a setting with which Redis would give later scripts another text than the defaults do.
-- The other settings only decide what is an error.
local function changed_format()
    local settings = shared.settings
    if settings.encode_number_precision ~= DEFAULTS.encode_number_precision then
        return "encode_number_precision"
    end
    local is_stricter = settings.sparse_ratio < DEFAULTS.sparse_ratio or settings.sparse_safe < DEFAULTS.sparse_safe
    return settings.sparse_convert and settings.sparse_ratio > 0 and is_stricter and "encode_sparse_array"
end

return new(shared), reset, changed_format
