//! Reads and prints numbers as C does, and makes Luau print them as Lua 5.1 does, with 14 significant digits.
//!
//! Luau prints up to 17, so `'total:' .. 0.1 + 0.2` would name another key than in Redis. It has no setting
//! for that, and the sandbox cannot wrap the operator `..`. But all conversions call `luai_num2str`, which is
//! alone in its object file of Luau's static library. The linker therefore takes the definition below.
//! Its symbol includes the parameters' types, so it cannot replace a function that takes others. If a linker
//! or a new version of Luau leaves it unused, `sandbox.luau` refuses to run any script.

#![allow(unsafe_code, reason = "calls the C library, and replaces a function of a C++ library")]

use std::ffi::{c_char, c_int};
use std::ptr;

/// The significant digits that Lua 5.1 prints.
const LUA_DIGITS: u8 = 14;

/// Lua 5.1's buffer for a number. The longest text has 21 bytes, and Luau's buffer 48.
pub(super) type Buffer = [u8; 32];

unsafe extern "C" {
    fn snprintf(buffer: *mut c_char, size: usize, format: *const c_char, ...) -> c_int;
    fn strtod(text: *const c_char, end: *mut *mut c_char) -> f64;
}

/// Returns `number` in C's format `%g`, with up to 14 significant `digits`.
pub(super) fn format(number: f64, digits: u8, buffer: &mut Buffer) -> &[u8] {
    let digits = digits.min(LUA_DIGITS);
    let integer = number as i64;
    // Most numbers are integers, for which C is ten times slower. Comparing the bits leaves it -0.
    if (integer as f64).to_bits() == number.to_bits() && integer.unsigned_abs() < 10_u64.pow(digits.into()) {
        let mut integers = itoa::Buffer::new();
        let text = integers.format(integer).as_bytes();
        buffer[..text.len()].copy_from_slice(text);
        return &buffer[..text.len()];
    }
    // SAFETY: the format takes an int and a double, and no more than the buffer's size is written.
    let length = unsafe {
        snprintf(buffer.as_mut_ptr().cast(), buffer.len(), c"%.*g".as_ptr(), c_int::from(digits), number)
    };
    &buffer[..usize::try_from(length).unwrap_or(0)]
}

/// Returns the number with which `text` starts, and its length. The last byte of `text` must be 0.
pub(super) fn parse_prefix(text: &[u8]) -> Option<(f64, usize)> {
    assert_eq!(text.last(), Some(&0), "the text is not a C string");
    let mut end = ptr::null_mut();
    // SAFETY: the text ends with a zero byte.
    let number = unsafe { strtod(text.as_ptr().cast(), &raw mut end) };
    let length = end.addr() - text.as_ptr().addr();
    (length > 0).then_some((number, length))
}

/// Writes `number` to `buffer`, and returns the end of the text.
///
/// # Safety
/// `buffer` must be as large as a [`Buffer`].
#[unsafe(export_name = "_Z12luai_num2strPcd")]
unsafe extern "C" fn print_number(buffer: *mut c_char, number: f64) -> *mut c_char {
    let mut own = Buffer::default();
    let text = format(number, LUA_DIGITS, &mut own);
    // SAFETY: the text is no larger than the caller's buffer.
    unsafe {
        ptr::copy_nonoverlapping(text.as_ptr().cast(), buffer, text.len());
        buffer.add(text.len())
    }
}
