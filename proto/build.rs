//! Compiles `proto/*.proto` without protoc: protox parses, tonic-prost-build generates.

use std::error::Error;
use std::path::{Path, PathBuf};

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
    erase_unary_message_types(&out)?;
    Ok(())
}

/// Rewrites the generated stubs in `dir` so that their unary methods use `src/unary.rs`. tonic has no option
/// for this.
fn erase_unary_message_types(dir: &Path) -> std::io::Result<()> {
    /// Every method creates its codec first, and then calls tonic.
    const CODEC: &str = "let codec = crate::codec::ReservingCodec::default();";
    const SERVE: &str = "grpc.unary(method, req)";
    const CALL: &str = "self.inner.unary(req, path, codec)";

    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_none_or(|extension| extension != "rs") {
            continue;
        }
        let generated = std::fs::read_to_string(&path)?;
        let mut methods = generated.split(CODEC);
        let mut code = methods.next().unwrap_or_default().to_owned();
        for method in methods {
            if method.contains(SERVE) {
                code += "let codec = crate::unary::ErasedCodec::for_method(&method);";
                code += &method.replace(SERVE, "grpc.unary(crate::unary::ErasedMethod::new(method), req)");
            } else if method.contains(CALL) {
                code += &method.replace(CALL, "crate::unary::call(&mut self.inner, req, path)");
            } else {
                code += CODEC;
                code += method;
            }
        }
        let is_complete = code.matches(".unary(").count() == code.matches("ErasedMethod").count();
        assert!(is_complete, "tonic's generated code has changed: update the patterns in build.rs");
        std::fs::write(path, code)?;
    }
    Ok(())
}
