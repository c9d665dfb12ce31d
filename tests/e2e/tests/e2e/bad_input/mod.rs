//! Bad input, through the real binary and straight over gRPC: each a clear message and exit code, nothing lost, nothing
//! half-done.

mod directories;
mod endpoints;
mod requests;
