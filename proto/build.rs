//! Compiles `proto/*.proto` without protoc: protox parses, tonic-prost-build generates.

use std::error::Error;
use std::path::PathBuf;

use prost::Message;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let mut files: Vec<PathBuf> =
        std::fs::read_dir("proto")?.map(|entry| entry.map(|entry| entry.path())).collect::<Result<_, _>>()?;
    files.retain(|path| path.extension().is_some_and(|ext| ext == "proto"));
    files.sort();
    let descriptors = protox::compile(&files, ["proto"])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let mut config = tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        .build_transport(false)
        .codec_path("crate::codec::ReservingCodec");
    // `flotilla-messages` generates the messages of these packages, which the state machines use too.
    for package in ["kv", "ctrl", "migration"] {
        config =
            config.extern_path(format!(".flotilla.{package}.v1"), format!("::flotilla_messages::{package}"));
    }
    config.compile_fds(descriptors)?;
    Ok(())
}
