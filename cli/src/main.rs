//! The `flotilla` binary. The commands are in the library of this crate.

use std::process::ExitCode;

// jemalloc also replaces malloc, so RocksDB uses it too.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    flotilla_cli::main()
}
