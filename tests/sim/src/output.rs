//! Standard output.

use std::fmt::Display;
use std::io::{ErrorKind, Write as _};

/// Writes a line. If nobody can read it the process ends, with exit code 2: a run whose verdict is lost proves nothing.
pub fn line(text: impl Display) {
    let Err(error) = writeln!(std::io::stdout(), "{text}") else { return };
    // A reader that went away has what it wanted.
    if error.kind() != ErrorKind::BrokenPipe {
        eprintln!("cannot write to standard output: {error}");
    }
    std::process::exit(2);
}
