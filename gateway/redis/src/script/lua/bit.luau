-- The `bit` library, as described at https://bitop.luajit.org/api.html. It differs from Luau's `bit32` in
-- that results are signed and shifts use only the low five bits of their count.

local function signed(number)
    return number >= 2 ^ 31 and number - 2 ^ 32 or number
end

local bit = {}

local plain = { tobit = "bor", bnot = "bnot", band = "band", bor = "bor", bxor = "bxor", bswap = "byteswap" }
for name, original in pairs(plain) do
    local operation = bit32[original]
    bit[name] = function(first, ...)
        return signed(operation(first, ...))
    end
end

local shifts = { lshift = "lshift", rshift = "rshift", arshift = "arshift", rol = "lrotate", ror = "rrotate" }
for name, original in pairs(shifts) do
    local operation = bit32[original]
    bit[name] = function(number, count)
        return signed(operation(number, bit32.band(count, 31)))
    end
end

function bit.tohex(number, digits)
    digits = bit.tobit(digits or 8)
    local text = string.format(digits < 0 and "%08X" or "%08x", bit32.bor(number))
    return string.sub(text, 9 - math.min(math.abs(digits), 8))
end

return bit
