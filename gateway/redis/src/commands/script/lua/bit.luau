-- The `bit` library, as described at https://bitop.luajit.org/api.html. It differs from Luau's `bit32` in
-- that arguments are rounded, results are signed, and shifts use only the low five bits of their count.

local function signed(number)
    return number >= 2 ^ 31 and number - 2 ^ 32 or number
end

-- Converts an argument as the C library does. The addition moves the integer into the low bits of the double.
local function tobit(number)
    return (string.unpack("<i4", string.pack("<d", number + (2 ^ 52 + 2 ^ 51))))
end

local bit = { tobit = tobit }

local plain = { bnot = "bnot", band = "band", bor = "bor", bxor = "bxor", bswap = "byteswap" }
for name, original in pairs(plain) do
    local operation = bit32[original]
    bit[name] = function(first, ...)
        local others = { ... }
        for index = 1, select("#", ...) do
            others[index] = tobit(others[index])
        end
        return signed(operation(tobit(first), unpack(others)))
    end
end

local shifts = { lshift = "lshift", rshift = "rshift", arshift = "arshift", rol = "lrotate", ror = "rrotate" }
for name, original in pairs(shifts) do
    local operation = bit32[original]
    bit[name] = function(number, count)
        return signed(operation(tobit(number), bit32.band(tobit(count), 31)))
    end
end

function bit.tohex(number, digits)
    digits = tobit(digits or 8)
    local text = string.format(digits < 0 and "%08X" or "%08x", bit32.bor(tobit(number)))
    return string.sub(text, 9 - math.min(math.abs(digits), 8))
end

return bit
