//! Generates the messages and their descriptors without protoc: protox parses, and prost-build generates.

#![allow(clippy::disallowed_methods, reason = "only the library is pure")]

use std::error::Error;
use std::path::PathBuf;

use prost::Message;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let mut descriptors = protox::compile(["keyspace.proto", "lock.proto", "election.proto"], ["proto"])?;
    prost_build::Config::new().bytes(["."]).compile_fds(descriptors.clone())?;
    descriptors.file.iter_mut().for_each(|file| file.source_code_info = None);
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    Ok(())
}
