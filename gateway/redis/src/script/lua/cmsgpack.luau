-- The `cmsgpack` library. The format is at https://github.com/msgpack/msgpack/blob/master/spec.md.

local fail = ...

-- Tables that are nested deeper are packed as nil, which also ends cycles.
local DEPTH_MAX = 16

-- For each first byte that a number follows: the number's format, and what it is the length of, if anything.
local FORMATS = {
    [0xc4] = { ">I1", "string" },
    [0xc5] = { ">I2", "string" },
    [0xc6] = { ">I4", "string" },
    [0xca] = { ">f" },
    [0xcb] = { ">d" },
    [0xcc] = { ">I1" },
    [0xcd] = { ">I2" },
    [0xce] = { ">I4" },
    [0xcf] = { ">I8" },
    [0xd0] = { ">i1" },
    [0xd1] = { ">i2" },
    [0xd2] = { ">i4" },
    [0xd3] = { ">i8" },
    [0xd9] = { ">I1", "string" },
    [0xda] = { ">I2", "string" },
    [0xdb] = { ">I4", "string" },
    [0xdc] = { ">I2", "array" },
    [0xdd] = { ">I4", "array" },
    [0xde] = { ">I2", "map" },
    [0xdf] = { ">I4", "map" },
}

local function tagged(tag, number)
    return string.char(tag) .. string.pack(FORMATS[tag][1], number)
end

-- Returns 0, 1, 2 or 3 if `number` needs 1, 2, 4 or 8 bytes.
local function width(number)
    return number < 2 ^ 8 and 0 or number < 2 ^ 16 and 1 or number < 2 ^ 32 and 2 or 3
end

local function pack_number(number)
    if number % 1 ~= 0 or number >= 2 ^ 63 or number < -2 ^ 63 then
        return tagged(string.unpack("f", string.pack("f", number)) == number and 0xca or 0xcb, number)
    elseif number >= -32 and number < 128 then
        return string.char(number % 256)
    end
    return tagged(number > 0 and 0xcc + width(number) or 0xd0 + width(-2 * number - 1), number)
end

local function pack(parts, value, depth)
    local kind = type(value)
    if kind == "number" then
        table.insert(parts, pack_number(value))
    elseif kind == "boolean" then
        table.insert(parts, value and "\xc3" or "\xc2")
    elseif kind == "string" then
        local size = #value
        table.insert(parts, size < 32 and string.char(0xa0 + size) or tagged(0xd9 + width(size), size))
        table.insert(parts, value)
    elseif kind ~= "table" or depth >= DEPTH_MAX then
        table.insert(parts, "\xc0")
    else
        local count, is_array = 0, true
        for _ in next, value do
            count += 1
            is_array = is_array and rawget(value, count) ~= nil
        end
        local short = is_array and 0x90 or 0x80
        local long = (is_array and 0xdc or 0xde) + (count < 2 ^ 16 and 0 or 1)
        table.insert(parts, count < 16 and string.char(short + count) or tagged(long, count))
        if is_array then
            for index = 1, count do
                pack(parts, value[index], depth + 1)
            end
        else
            for key, element in next, value do
                pack(parts, key, depth + 1)
                pack(parts, element, depth + 1)
            end
        end
    end
end

local function need(data, at, length)
    if at + length > #data + 1 then
        fail("Missing bytes in input.")
    end
end

-- Returns the value at position `at`, and the position after it.
local function unpack_value(data, at)
    local tag, number, kind = string.byte(data, at) or need(data, at, 1), nil, nil
    at += 1
    if tag < 0x80 or tag >= 0xe0 then
        return tag < 0x80 and tag or tag - 256, at
    elseif tag < 0xa0 then
        number, kind = tag % 16, tag < 0x90 and "map" or "array"
    elseif tag < 0xc0 then
        number, kind = tag % 32, "string"
    elseif tag == 0xc0 then
        return nil, at
    elseif tag == 0xc2 or tag == 0xc3 then
        return tag == 0xc3, at
    else
        local format = FORMATS[tag] or fail("Bad data format in input.")
        need(data, at, string.packsize(format[1]))
        kind, number, at = format[2], string.unpack(format[1], data, at)
    end
    if kind == nil then
        return number, at
    elseif kind == "string" then
        local last = at + number - 1
        return last <= #data and string.sub(data, at, last) or need(data, at, number), last + 1
    end
    local result = {}
    for index = 1, number do
        local key, element = index, nil
        if kind == "map" then
            key, at = unpack_value(data, at)
        end
        element, at = unpack_value(data, at)
        result[key] = element
    end
    return result, at
end

local cmsgpack = {}

function cmsgpack.pack(...)
    local parts, values, count = {}, { ... }, select("#", ...)
    if count == 0 then
        fail("bad argument #0 to 'pack' (MessagePack pack needs input.)")
    end
    for index = 1, count do
        pack(parts, values[index], 0)
    end
    return table.concat(parts)
end

-- Returns the offset after the last value, or -1 at the end of `data`, and then up to `limit` values.
function cmsgpack.unpack_limit(data, limit, offset)
    offset = offset or 0
    if type(data) ~= "string" then
        fail("bad argument #1 to 'unpack' (string expected, got %s)", type(data))
    elseif offset < 0 or limit < 0 then
        fail("Invalid request to unpack with offset of %d and limit of %d.", offset, limit)
    elseif offset > #data then
        fail("Start offset %d greater than input length %d.", offset, #data)
    end
    local values, count, at = {}, 0, offset + 1
    while at <= #data and count < limit do
        count += 1
        values[count], at = unpack_value(data, at)
    end
    return at > #data and -1 or at - 1, unpack(values, 1, count)
end

function cmsgpack.unpack_one(data, offset)
    return cmsgpack.unpack_limit(data, 1, offset)
end

function cmsgpack.unpack(data)
    return select(2, cmsgpack.unpack_limit(data, math.huge))
end

return cmsgpack
