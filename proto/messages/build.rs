//! Generates the messages of the state machines' packages without protoc: protox parses, and prost-build
//! generates.

#![allow(clippy::disallowed_methods, reason = "only the library is pure")]

use std::error::Error;
use std::path::{Path, PathBuf};

use prost_build::{Config, Module};
use protox::prost_reflect::prost_types::FileDescriptorProto;
use protox::prost_reflect::prost_types::field_descriptor_proto::Label;

/// The files that, with their imports, make up the packages of this crate.
const FILES: [&str; 2] = ["kv_command.proto", "ctrl_command.proto"];
/// The directories that hold them. `proto` is a symbolic link, so that `cargo package` includes its files.
const DIRECTORIES: [&str; 2] = ["internal", "proto"];

/// A message field whose comment ends with this sentence is not an `Option` in Rust. It is always encoded,
/// and decodes as the default value if it is missing.
const ALWAYS_PRESENT: &str = "Always present.";

fn main() -> Result<(), Box<dyn Error>> {
    let mut config = Config::new();
    config.bytes([".flotilla.kv", ".flotilla.migration"]).btree_map(["."]);
    config.extern_path(".flotilla.ctrl.v1.ShardConfig", "::flotilla_types::ShardConfig");
    // These fields are large and rarely set, and their messages should stay small.
    config.boxed("CommandRequest.scan").boxed("Write.commit").boxed("Response.txn.committed");
    config.boxed("Chunk.last").boxed("Recover.step.begin").boxed("RestoreAction.standby");
    // These hold token hashes, which the `Debug` implementations in `ctrl/access.rs` keep out of logs.
    config.skip_debug(["TokenRecord", "NewUser", "NewToken", "AccessChange"]);
    for message in ["AttemptId", "IntentId", "Compensation", "Holder"] {
        config.message_attribute(message, "#[derive(PartialOrd, Ord)]");
    }
    derive_status_json(&mut config);
    config.field_attribute("Registry.fence", r#"#[serde(skip_serializing_if = "Option::is_none")]"#);

    let mut requests = Vec::new();
    for mut file in protox::compile(FILES, DIRECTORIES)?.file {
        let paths = DIRECTORIES.map(|directory| Path::new(directory).join(file.name()));
        if let Some(path) = paths.iter().find(|path| path.exists()) {
            println!("cargo:rerun-if-changed={}", path.display());
        }
        mark_required_fields(&mut file);
        // The registry is also shown as JSON.
        if file.name() == "registry.proto" {
            for message in &file.message_type {
                let path = format!(".{}.{}", file.package(), message.name());
                config.message_attribute(path, "#[derive(serde::Serialize)]");
            }
        }
        requests.push((Module::from_protobuf_package_name(file.package()), file));
    }

    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    for (module, code) in config.generate(requests)? {
        // prost-build omits `Eq` and `Hash` if a type contains a repeated message. The models hash commands.
        let code = code.replace("PartialEq, ::prost::", "PartialEq, Eq, Hash, ::prost::");
        std::fs::write(out.join(module.to_file_name_or("_")), code)?;
    }
    Ok(())
}

/// Derives `Serialize` for the parts of a node's status that `flotilla status --json` shows.
fn derive_status_json(config: &mut Config) {
    let shown = "DiskStatus ScrubStatus ReplicaStatus MemberStatus MoveProgress GroupStatus ShardStatus \
                 MoveStatus IntentStatus BusyKey";
    let omitted = "ReplicaStatus.diverged ReplicaStatus.mismatch ReplicaStatus.controller_time_ms \
                   ReplicaStatus.open_id ReplicaStatus.stall ReplicaStatus.stalled_ms MemberStatus.reverted \
                   MemberStatus.delay_ms GroupStatus.freezes GroupStatus.fenced ShardStatus.collection_pages";
    for message in shown.split(' ') {
        config.message_attribute(format!(".flotilla.kv.v1.{message}"), "#[derive(serde::Serialize)]");
    }
    for field in omitted.split(' ') {
        config.field_attribute(field, "#[serde(skip)]");
    }
    config.field_attribute("MemberStatus.address", r#"#[serde(rename = "peer_address")]"#);
    config.field_attribute(
        "ShardStatus.phase",
        r#"#[serde(serialize_with = "crate::kv::status::serialize_phase")]"#,
    );
}

/// Gives the fields that are [`ALWAYS_PRESENT`] the label `required`, for which proto3 has no syntax.
fn mark_required_fields(file: &mut FileDescriptorProto) {
    // The numbers of `FileDescriptorProto.message_type` and `DescriptorProto.field` in `descriptor.proto`.
    const MESSAGE: i32 = 4;
    const FIELD: i32 = 2;
    for location in file.source_code_info.iter().flat_map(|info| &info.location) {
        if let [MESSAGE, message, FIELD, field] = location.path[..]
            && location.leading_comments().trim_end().ends_with(ALWAYS_PRESENT)
        {
            file.message_type[message as usize].field[field as usize].set_label(Label::Required);
        }
    }
}
