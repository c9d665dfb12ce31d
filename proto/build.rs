//! Compiles `proto/*.proto` without protoc: protox parses, tonic-prost-build generates.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write;
use std::path::{Path, PathBuf};

use prost::Message;
use protox::prost_reflect::{DescriptorPool, Kind, MessageDescriptor};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let mut files: Vec<PathBuf> =
        std::fs::read_dir("proto")?.map(|entry| entry.map(|entry| entry.path())).collect::<Result<_, _>>()?;
    files.retain(|path| path.extension().is_some_and(|ext| ext == "proto"));
    files.sort();
    let descriptors = protox::compile(&files, ["proto"])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let pool = DescriptorPool::from_file_descriptor_set(descriptors.clone())?;
    std::fs::write(out.join("schemas.rs"), generate_schemas(&pool)?)?;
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

/// Generates the table of `src/schema.rs`, and implements its trait and those of `src/rpc.rs` for the
/// messages of every RPC.
fn generate_schemas(pool: &DescriptorPool) -> Result<String, std::fmt::Error> {
    let indexes: BTreeMap<String, usize> =
        pool.all_messages().map(|message| message.full_name().to_owned()).zip(0..).collect();
    let mut code = "static SCHEMAS: &[Schema] = &[\n".to_owned();
    for message in pool.all_messages() {
        write!(code, "Schema {{ name: {:?}, fields: &[", message.full_name())?;
        for number in 0..=message.fields().map(|field| field.number()).max().unwrap_or(0) {
            match message.get_field(number).map(|field| field.kind()) {
                None => code += "Field::Unknown,",
                Some(Kind::Message(nested)) => {
                    write!(code, "Field::Message({}),", indexes[nested.full_name()])?
                }
                Some(Kind::Enum(values)) => {
                    let values: Vec<i32> = values.values().map(|value| value.number()).collect();
                    write!(code, "Field::Enum(&{values:?}),")?;
                }
                Some(_) => code += "Field::Scalar,",
            }
        }
        code += "] },\n";
    }
    code += "];\n";

    let methods: Vec<_> = pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()).collect();
    for (index, message) in pool.all_messages().enumerate() {
        let is_request = methods.iter().any(|method| method.input() == message);
        if is_request || methods.iter().any(|method| method.output() == message) {
            writeln!(code, "impl RpcMessage for {} {{", rust_path(&message))?;
            writeln!(code, "const SCHEMA: Option<usize> = {:?}; }}", is_request.then_some(index))?;
        }
    }
    for method in methods.iter().filter(|method| !method.is_client_streaming()) {
        let kind = if method.is_server_streaming() { "ServerStreaming" } else { "Unary" };
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        writeln!(code, "impl crate::rpc::{kind} for {} {{", rust_path(&method.input()))?;
        writeln!(code, "type Response = {};", rust_path(&method.output()))?;
        writeln!(code, "const PATH: &'static str = {path:?}; }}")?;
    }
    Ok(code)
}

fn rust_path(message: &MessageDescriptor) -> String {
    let module = message.package_name().trim_start_matches("flotilla.").replace('.', "_");
    format!("crate::{module}::{}", message.name())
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
