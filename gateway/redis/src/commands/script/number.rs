//! Makes Luau print numbers as Lua 5.1 does, with 14 significant digits.
//!
//! Luau prints up to 17, so `'total:' .. 0.1 + 0.2` would name another key than in Redis. It has no setting
//! for that, and the sandbox cannot wrap the operator `..`. But all conversions call `luai_num2str`, which is
//! alone in its object file of Luau's static library. The linker therefore takes the definition below.
//! Its symbol includes the parameters' types, so it cannot replace a function that takes others. If a linker
//! or a new version of Luau leaves it unused, `sandbox.luau` refuses to run any script.

#![allow(unsafe_code, reason = "replaces a function of a C++ library")]

use std::ffi::{c_char, c_int};

/// The size of Lua 5.1's buffer for a number. The longest text has 21 bytes, and Luau's buffer 48.
const BUFFER_BYTES: usize = 32;

unsafe extern "C" {
    fn snprintf(buffer: *mut c_char, size: usize, format: *const c_char, ...) -> c_int;
}

/// Writes `number` to `buffer`, and returns the end of the text.
///
/// # Safety
/// `buffer` must hold at least [`BUFFER_BYTES`].
#[unsafe(export_name = "_Z12luai_num2strPcd")]
unsafe extern "C" fn print_number(buffer: *mut c_char, number: f64) -> *mut c_char {
    // SAFETY: the format takes one double, and its text always fits into the buffer.
    unsafe {
        let length = snprintf(buffer, BUFFER_BYTES, c"%.14g".as_ptr(), number);
        buffer.add(usize::try_from(length).unwrap_or(0))
    }
}
