//! Printing to standard output without panicking on a closed pipe.

use std::fmt::Display;
use std::io::{ErrorKind, Write as _};

/// Prints a line. If that fails, exits with code 2, so that a run whose result is lost cannot count as
/// passed.
pub fn line(text: impl Display) {
    let Err(error) = writeln!(std::io::stdout(), "{text}") else { return };
    // A closed pipe, as in `flotilla-sim | head`, needs no message.
    if error.kind() != ErrorKind::BrokenPipe {
        eprintln!("cannot write to standard output: {error}");
    }
    std::process::exit(2);
}
