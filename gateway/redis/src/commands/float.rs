//! The arithmetic of `INCRBYFLOAT`.
//!
//! Redis computes with C's `long double` and prints 17 decimal places. Applications depend on the result: 0.1
//! plus 0.2 is `0.3`, where an `f64` would give `0.30000000000000004`. This module reproduces the x87 format
//! that Redis has on x86-64, with a significand of 64 bits, on every platform. It computes exactly in
//! integers, and rounds to nearest with ties to even.

use num_bigint::{BigInt, BigUint, Sign};

const SIGNIFICAND_BITS: u64 = 64;
/// The bits below the smallest subnormal number, 2^-16445, which decide how a parsed number is rounded.
const GUARD_BITS: u64 = 2;
const FRACTION_BITS: u64 = 16_445 + GUARD_BITS;
/// All finite numbers are below 2^16384.
const BITS_MAX: u64 = FRACTION_BITS + 16_384;
const TEXT_BYTES_MAX: usize = 5 * 1024 - 1;
/// The powers of ten and of two beyond which any digits overflow or underflow.
const DECIMAL_EXPONENT_MAX: u32 = 10_500;
const BINARY_EXPONENT_MAX: u32 = 40_000;
const DECIMAL_PLACES: u32 = 17;

/// An x87 extended-precision number other than NaN.
pub(crate) enum LongDouble {
    /// The number times 2^`FRACTION_BITS`.
    Finite(BigInt),
    Infinite,
}

impl LongDouble {
    /// Parses the syntax of C's `strtold`. Returns `None` for anything else, for white space and NaN, and for
    /// a number that overflows or that underflows to zero.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let text =
            std::str::from_utf8((text.len() <= TEXT_BYTES_MAX).then_some(text)?).ok()?.to_ascii_lowercase();
        let sign = if text.starts_with('-') { Sign::Minus } else { Sign::Plus };
        let text = text.strip_prefix(['-', '+']).unwrap_or(&text);
        if matches!(text, "inf" | "infinity") {
            return Some(Self::Infinite);
        }
        // A hexadecimal number has a binary exponent, in which each of its digits counts four.
        let (text, radix, marker, base, weight, exponent_max) = match text.strip_prefix("0x") {
            Some(text) => (text, 16, 'p', 2_u32, 4, BINARY_EXPONENT_MAX),
            None => (text, 10, 'e', 10, 1, DECIMAL_EXPONENT_MAX),
        };
        let (digits, exponent) = text.split_once(marker).unwrap_or((text, "0"));
        let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
        let digits = [whole, fraction].concat();
        let exponent_digits = exponent.strip_prefix(['-', '+']).unwrap_or(exponent);
        let is_number =
            |text: &str, radix| !text.is_empty() && text.chars().all(|digit| digit.is_digit(radix));
        if !is_number(&digits, radix) || !is_number(exponent_digits, 10) {
            return None;
        }
        let digits = BigUint::parse_bytes(digits.as_bytes(), radix)?;
        if digits == BigUint::ZERO {
            return Some(Self::Finite(BigInt::ZERO));
        }
        let exponent =
            exponent.parse::<i32>().ok()?.checked_sub(weight * i32::try_from(fraction.len()).ok()?)?;
        let power = BigUint::from(base).pow(Some(exponent.unsigned_abs()).filter(|it| *it <= exponent_max)?);
        let scaled = digits << FRACTION_BITS;
        let exact = if exponent >= 0 {
            scaled * power
        } else {
            // The lowest bit records a remainder, so that it is not mistaken for a tie.
            let mut quotient = &scaled / &power;
            if &quotient * power != scaled {
                quotient.set_bit(0, true);
            }
            quotient
        };
        let rounded = round(&exact).filter(|rounded| *rounded != BigUint::ZERO)?;
        Some(Self::Finite(BigInt::from_biguint(sign, rounded)))
    }

    /// Returns the sum with 17 decimal places, without trailing zeros. Returns `None` if it is not finite.
    pub fn format_sum(&self, other: &Self) -> Option<String> {
        let (Self::Finite(left), Self::Finite(right)) = (self, other) else { return None };
        let (sign, sum) = (left + right).into_parts();
        let unit = BigUint::from(10_u32).pow(DECIMAL_PLACES);
        let units = shift_rounding(&(round(&sum)? * &unit), FRACTION_BITS);
        let sign = if sign == Sign::Minus && units != BigUint::ZERO { "-" } else { "" };
        let whole = &units / &unit;
        let fraction = &units % &unit;
        let places = DECIMAL_PLACES as usize;
        let text = format!("{sign}{whole}.{fraction:0places$}");
        Some(text.trim_end_matches('0').trim_end_matches('.').to_owned())
    }
}

/// Rounds a magnitude to the nearest one that the format can hold. Returns `None` if it overflows.
fn round(exact: &BigUint) -> Option<BigUint> {
    let dropped_bits = exact.bits().saturating_sub(SIGNIFICAND_BITS).max(GUARD_BITS);
    Some(shift_rounding(exact, dropped_bits) << dropped_bits).filter(|rounded| rounded.bits() <= BITS_MAX)
}

/// Divides by 2^`bits`, which must be at least 2, and rounds to nearest with ties to even.
fn shift_rounding(number: &BigUint, bits: u64) -> BigUint {
    let is_tie = number.trailing_zeros() == Some(bits - 1);
    let rounds_up = number.bit(bits - 1) && (!is_tie || number.bit(bits));
    (number >> bits) + u32::from(rounds_up)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(left: &str, right: &str) -> Option<String> {
        let parse = |text: &str| LongDouble::parse(text.as_bytes()).expect(text);
        parse(left).format_sum(&parse(right))
    }

    /// The results are those of `strtold` and `printf("%.17Lf")` with glibc on x86-64.
    #[test]
    fn sums_equal_those_of_x87_long_doubles() {
        let cases = [
            ("0.1", "0.2", "0.3"),
            ("10.50", "0.1", "10.6"),
            ("5.0e3", "2.0E2", "5200"),
            ("1", "-1.1", "-0.1"),
            ("1000.1", "0.1", "1000.19999999999999996"),
            ("-0", "-1e-30", "0"),
            ("0x1.8p1", ".5", "3.5"),
            ("+1.", "0e99999999999", "1"),
            ("18446744073709551616", "1", "18446744073709551616"),
            ("18446744073709551616", "3", "18446744073709551620"),
            ("18446744073709551617.00001", "0", "18446744073709551618"),
            ("1e30", "1", "1000000000000000000024696061952"),
            ("1e-4950", "100", "100"),
            ("-123456.789", "0.000003814697265625", "-123456.78899618530273585"),
        ];
        for (left, right, expected) in cases {
            assert_eq!(sum(left, right).as_deref(), Some(expected), "{left} + {right}");
        }
    }

    #[test]
    fn infinite_sums_have_no_text() {
        for (left, right) in [("1", "+Inf"), ("infinity", "-inf"), ("1e4932", "1e4932")] {
            assert_eq!(sum(left, right), None, "{left} + {right}");
        }
    }

    #[test]
    fn malformed_and_out_of_range_numbers_are_refused() {
        let long = "0".repeat(TEXT_BYTES_MAX + 1);
        let malformed =
            ["", " 1", "1 ", ".", "1e", "e1", "--1", "1_0", "1.2.3", "0x", "nan", "1\0", "\u{663}", &long];
        for text in malformed.into_iter().chain(["1e4933", "1e-4952", "1e99999999999", "1e-2147483648"]) {
            assert!(LongDouble::parse(text.as_bytes()).is_none(), "{text:?}");
        }
    }
}
