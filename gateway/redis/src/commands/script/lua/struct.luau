-- The `struct` library, as described at https://valkey.io/topics/lua-api/, without the alignment option `!`.

local fail = ...

local SIZES =
    { b = 1, B = 1, h = 2, H = 2, i = 4, I = 4, l = 8, L = 8, T = 8, f = 4, d = 8, x = 1, c = 1, s = 0 }
local INTEGER_BYTES_MAX = 32

-- Returns the fields of `format`: each one's option, size in bytes and byte order.
local function parse(format)
    local fields, order = {}, "<"
    for option, digits in string.gmatch(format, "(%S)(%d*)") do
        local size = tonumber(digits) or SIZES[option]
        if option == "<" or option == ">" then
            order = option
        elseif not SIZES[option] or digits ~= "" and not string.find("iIc", option, 1, true) then
            fail("invalid format option '%s'", option .. digits)
        elseif option ~= "c" and size > INTEGER_BYTES_MAX then
            fail("integral size %d is larger than limit of %d", size, INTEGER_BYTES_MAX)
        else
            table.insert(fields, { option = option, size = size, order = order })
        end
    end
    return fields
end

local function pack_field(field, value)
    local option, size = field.option, field.size
    if option == "s" then
        return value .. "\0"
    elseif option == "c" then
        if string.len(value) < size then
            fail("bad argument to 'pack' (string too short)")
        end
        return string.sub(value, 1, size == 0 and -1 or size)
    elseif option == "f" or option == "d" then
        return string.pack(field.order .. option, value)
    end
    local bytes, number = {}, math.modf(value)
    for index = 1, size do
        bytes[index], number = number % 256, number // 256
    end
    local packed = string.char(unpack(bytes))
    return field.order == "<" and packed or string.reverse(packed)
end

local function unpack_number(field, bytes)
    if field.option == "f" or field.option == "d" then
        return (string.unpack(field.order .. field.option, bytes))
    end
    bytes = field.order == ">" and bytes or string.reverse(bytes)
    local number = string.find(field.option, "%l") and bytes >= "\x80" and -1 or 0
    for index = 1, #bytes do
        number = number * 256 + string.byte(bytes, index)
    end
    return number
end

local struct = {}

function struct.pack(format, ...)
    local parts, values, used = {}, { ... }, 0
    for index, field in ipairs(parse(format)) do
        if field.option == "x" then
            parts[index] = "\0"
        else
            used += 1
            parts[index] = pack_field(field, values[used])
        end
    end
    return table.concat(parts)
end

-- Returns the values, and then the position after the last one.
function struct.unpack(format, data, at)
    local values = {}
    at = at or 1
    if at < 1 then
        fail("bad argument #3 to 'unpack' (offset must be 1 or greater)")
    end
    for _, field in ipairs(parse(format)) do
        local option, size = field.option, field.size
        if option == "s" then
            size = (string.find(data, "\0", at, true) or fail("unfinished string in data")) - at + 1
        elseif option == "c" and size == 0 then
            size = tonumber(table.remove(values) or "") or fail("format 'c0' needs a previous size")
        end
        if size < 0 or at + size > #data + 1 then
            fail("bad argument #2 to 'unpack' (data string too short)")
        end
        local bytes = string.sub(data, at, at + size - (option == "s" and 2 or 1))
        if option ~= "x" then
            table.insert(values, (option == "s" or option == "c") and bytes or unpack_number(field, bytes))
        end
        at += size
    end
    table.insert(values, at)
    return unpack(values)
end

function struct.size(format)
    local size = 0
    for _, field in ipairs(parse(format)) do
        if field.option == "s" or field.option == "c" and field.size == 0 then
            fail("bad argument #1 to 'size' (options 'c0' - 's' have undefined sizes)")
        end
        size += field.size
    end
    return size
end

return struct
