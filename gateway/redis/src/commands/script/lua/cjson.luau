-- The `cjson` library, with the interface and the error texts of Lua CJSON 2.1. Unlike in Redis, a setting
-- lasts only until the end of the script, because later scripts may run on other nodes.

local fail, null = ...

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
-- Those of the instance whose `encode` or `decode` is running.
local settings

local UNESCAPED =
    { b = "\b", f = "\f", n = "\n", r = "\r", t = "\t", ['"'] = '"', ["\\"] = "\\", ["/"] = "/" }
local ESCAPED = { ["\127"] = "\\u007f" }
for code = 0, 31 do
    ESCAPED[string.char(code)] = string.format("\\u%04x", code)
end
for letter, character in pairs(UNESCAPED) do
    ESCAPED[character] = "\\" .. letter
end

local function encode_string(text)
    return '"' .. string.gsub(text, '[%c"\\/]', ESCAPED) .. '"'
end

local function encode_number(number)
    if number ~= number or math.abs(number) == math.huge then
        if not settings.encode_invalid_numbers then
            fail("Cannot serialise number: must not be NaN or Inf")
        end
        return settings.encode_invalid_numbers == "null" and "null" or number ~= number and "nan" or tostring(number)
    end
    return string.format("%." .. settings.encode_number_precision .. "g", number)
end

-- Returns the length of a table that is encoded as an array, or 0 for an object.
local function array_length(value)
    local length, count = 0, 0
    for key in next, value do
        if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then
            return 0
        end
        length, count = math.max(length, key), count + 1
    end
    local ratio = settings.sparse_ratio
    if ratio > 0 and length > count * ratio and length > settings.sparse_safe then
        return settings.sparse_convert and 0 or fail("Cannot serialise table: excessively sparse array")
    end
    return length
end

local function encode(value, depth)
    local kind = type(value)
    if kind == "string" then
        return encode_string(value)
    elseif kind == "number" then
        return encode_number(value)
    elseif kind == "boolean" then
        return tostring(value)
    elseif value == nil or value == null then
        return "null"
    elseif kind ~= "table" then
        fail("Cannot serialise %s: type not supported", kind)
    elseif depth > settings.encode_max_depth then
        fail("Cannot serialise, excessive nesting (%d)", depth)
    end
    local parts, length = {}, array_length(value)
    if length > 0 then
        for index = 1, length do
            parts[index] = encode(rawget(value, index), depth + 1)
        end
        return "[" .. table.concat(parts, ",") .. "]"
    end
    for key, element in next, value do
        if type(key) ~= "string" and type(key) ~= "number" then
            fail("Cannot serialise %s: table key must be a number or string", type(key))
        end
        local name = encode_string(type(key) == "number" and encode_number(key) or key)
        table.insert(parts, name .. ":" .. encode(element, depth + 1))
    end
    return "{" .. table.concat(parts, ",") .. "}"
end

local function encode_argument(...)
    if select("#", ...) ~= 1 then
        fail("bad argument #1 to 'encode' (expected 1 argument)")
    end
    return encode(..., 1)
end

local PUNCTUATION = {
    ["{"] = "T_OBJ_BEGIN",
    ["}"] = "T_OBJ_END",
    ["["] = "T_ARR_BEGIN",
    ["]"] = "T_ARR_END",
    [":"] = "T_COLON",
    [","] = "T_COMMA",
    [""] = "T_END",
}

-- Reads the `\u` escape at `at`, or the two that form a surrogate pair. Returns the code point and the next
-- position, or nil.
local function read_code_point(text, at)
    local high = tonumber(string.match(text, "^\\u(%x%x%x%x)", at) or "", 16)
    if high == nil or high < 0xD800 or high > 0xDFFF then
        return high, at + 6
    end
    local low = tonumber(string.match(text, "^\\u([dD][c-fC-F]%x%x)", at + 6) or "", 16)
    return low and high < 0xDC00 and 0x10000 + (high - 0xD800) * 0x400 + low - 0xDC00 or nil, at + 12
end

-- Reads the string whose first character is at `at`. Returns it and the next position, or nil, the position
-- of the problem and its description.
local function read_string(text, at)
    local parts = {}
    while true do
        local plain, stop = string.match(text, '^([^"\\]*)()', at)
        table.insert(parts, plain)
        local letter = string.sub(text, stop + 1, stop + 1)
        if stop > #text then
            return nil, stop, "unexpected end of string"
        elseif string.sub(text, stop, stop) == '"' then
            return table.concat(parts), stop + 1
        elseif letter == "u" then
            local code
            code, at = read_code_point(text, stop)
            if not code then
                return nil, stop, "invalid unicode escape code"
            end
            table.insert(parts, utf8.char(code))
        elseif UNESCAPED[letter] then
            table.insert(parts, UNESCAPED[letter])
            at = stop + 2
        else
            return nil, stop, "invalid escape code"
        end
    end
end

-- Reads the next token into `reader`: its kind or the description of a problem, its position, and its value
-- if it is a scalar. Returns the kind.
local function advance(reader)
    local text = reader.text
    local start, first = string.match(text, "^[ \t\r\n]*()(.?)", reader.at)
    local kind, at, value = PUNCTUATION[first], start + 1, nil
    if first == '"' then
        value, at, kind = read_string(text, at)
        kind, start = kind or "T_STRING", kind and at or start
    elseif not kind then
        local word = string.match(text, "^[-+.%w]*", start)
        at = start + #word
        if word == "true" or word == "false" then
            kind, value = "T_BOOLEAN", word == "true"
        elseif word == "null" then
            kind, value = "T_NULL", null
        else
            -- JSON has no plus sign, leading zero, hexadecimal number, infinity or NaN.
            local is_allowed = settings.decode_invalid_numbers
                or string.find(word, "^%-?%d") and not string.find(word, "^%-?0[%dxX]")
            value = is_allowed and tonumber(word) or nil
            kind = value and "T_NUMBER" or string.find(first, "[-%d]") and "invalid number" or "invalid token"
        end
    end
    reader.kind, reader.start, reader.at, reader.value = kind, start, at, value
    return kind
end

local function expect(reader, is_met, expected)
    if not is_met then
        fail("Expected %s but found %s at character %d", expected, reader.kind, reader.start)
    end
end

-- Decodes the value that begins with the reader's current token.
local function decode(reader, depth)
    local is_object = reader.kind == "T_OBJ_BEGIN"
    if not is_object and reader.kind ~= "T_ARR_BEGIN" then
        expect(reader, reader.value ~= nil, "value")
        return reader.value
    elseif depth > settings.decode_max_depth then
        fail("Found too many nested data structures (%d) at character %d", depth, reader.start)
    end
    local result, last = {}, is_object and "T_OBJ_END" or "T_ARR_END"
    if advance(reader) == last then
        return result
    end
    while true do
        local key = #result + 1
        if is_object then
            expect(reader, reader.kind == "T_STRING", "object key string")
            key = reader.value
            expect(reader, advance(reader) == "T_COLON", "colon")
            advance(reader)
        end
        result[key] = decode(reader, depth + 1)
        if advance(reader) == last then
            return result
        end
        expect(reader, reader.kind == "T_COMMA", is_object and "comma or object end" or "comma or array end")
        advance(reader)
    end
end

local function decode_argument(text)
    if type(text) ~= "string" and type(text) ~= "number" then
        fail("bad argument #1 to 'decode' (string expected, got %s)", type(text))
    end
    local reader = { text = tostring(text), at = 1 }
    advance(reader)
    local value = decode(reader, 1)
    expect(reader, advance(reader) == "T_END", "the end")
    return value
end

-- Returns an instance of the library, which keeps its settings in `state.settings`.
local function new(state)
    local cjson = { null = null, _NAME = "cjson", _VERSION = "2.1.0" }

    local function setting(name, value)
        if value ~= nil then
            if name == "encode_number_precision" and not (math.floor(value) >= 1 and math.floor(value) <= 14) then
                fail("bad argument #1 to '%s' (expected integer between 1 and 14)", name)
            end
            state.settings = table.clone(state.settings)
            if type(DEFAULTS[name]) == "number" then
                state.settings[name] = math.floor(value)
            else
                state.settings[name] = value ~= "off" and value
            end
        end
        return state.settings[name]
    end

    for name in pairs(DEFAULTS) do
        if not string.find(name, "^sparse") then
            cjson[name] = function(value)
                return setting(name, value)
            end
        end
    end

    function cjson.encode_sparse_array(convert, ratio, safe)
        return setting("sparse_convert", convert), setting("sparse_ratio", ratio), setting("sparse_safe", safe)
    end

    for name, convert in pairs({ encode = encode_argument, decode = decode_argument }) do
        cjson[name] = function(...)
            settings = state.settings
            return convert(...)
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
    settings = shared.settings
    if settings.encode_number_precision ~= DEFAULTS.encode_number_precision then
        return "encode_number_precision"
    end
    local is_stricter = settings.sparse_ratio < DEFAULTS.sparse_ratio or settings.sparse_safe < DEFAULTS.sparse_safe
    return settings.sparse_convert and settings.sparse_ratio > 0 and is_stricter and "encode_sparse_array"
end

return new(shared), reset, changed_format
