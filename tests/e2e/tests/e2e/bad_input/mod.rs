//! Invalid input, through the CLI and directly over gRPC. Each case must give a clear message and the right
//! exit code, and must leave the cluster unchanged.

mod directories;
mod requests;
