-- The `cmsgpack` library: checks the arguments for msgpack.rs, and raises its errors.

local fail, native = ...

local cmsgpack = { _NAME = "cmsgpack", _VERSION = "lua-cmsgpack 0.4.0" }

function cmsgpack.pack(...)
    local count = select("#", ...)
    if count == 0 then
        fail("bad argument #0 to 'pack' (MessagePack pack needs input.)")
    end
    return native.pack({ ... }, count)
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
    local values = {}
    local count, unread, problem = native.unpack(data, offset, limit, values)
    if problem then
        fail("%s", problem)
    end
    return unread == 0 and -1 or #data - unread, unpack(values, 1, count)
end

function cmsgpack.unpack_one(data, offset)
    return cmsgpack.unpack_limit(data, 1, offset)
end

function cmsgpack.unpack(data)
    return select(2, cmsgpack.unpack_limit(data, math.huge))
end

return cmsgpack
