//! The protocol, the replicated limits and the settings file may grow, but nothing in them may change.

use std::collections::BTreeSet;
use std::fs;

use flotilla_e2e::cluster::binary;
use prost::Message;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};

use crate::{path_to_record, recorded};

/// Fields that are not stored, and that no release sends which can run beside this one.
const RETIRED_FIELDS: [&str; 3] =
    [".PollKeyRequest.holder = ", ".PollKeyRequest.is_shared = ", ".PollKeyResponse.is_shared = "];

/// Asserts that `current` still has every line that a release recorded in the file `name`.
fn assert_lines_are_kept(name: &str, current: &BTreeSet<String>) {
    if let Some(path) = path_to_record(name) {
        fs::write(path, Vec::from_iter(current.clone()).join("\n") + "\n").expect("the file is writable");
    }
    for path in recorded(name) {
        let text = fs::read_to_string(&path).expect("the file is readable");
        let is_retired = |line: &str| RETIRED_FIELDS.iter().any(|field| line.contains(field));
        let lost: Vec<_> =
            text.lines().filter(|line| !current.contains(*line) && !is_retired(line)).collect();
        assert!(
            lost.is_empty(),
            "this build changes or removes these lines of {}: {lost:#?}",
            path.display()
        );
    }
}

fn describe(scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) -> Vec<String> {
    let mut lines = Vec::new();
    for item in enums {
        for value in &item.value {
            lines.push(format!("{scope}.{}.{} = {}", item.name(), value.name(), value.number()));
        }
    }
    for message in messages {
        let scope = format!("{scope}.{}", message.name());
        for field in &message.field {
            let kind = field.type_name.as_deref().unwrap_or(field.r#type().as_str_name());
            let label = match field.oneof_index {
                Some(index) => format!("oneof {}", message.oneof_decl[index as usize].name()),
                None => field.label().as_str_name().to_owned(),
            };
            lines.push(format!("{scope}.{} = {} {kind} {label}", field.name(), field.number()));
        }
        lines.extend(describe(&scope, &message.nested_type, &message.enum_type));
    }
    lines
}

#[test]
fn no_method_field_or_enum_value_has_changed() {
    let stream = |is_stream| if is_stream { "stream " } else { "" };
    let mut lines = BTreeSet::new();
    for file in FileDescriptorSet::decode(flotilla_proto::DESCRIPTORS).expect("valid descriptors").file {
        lines.extend(describe(file.package(), &file.message_type, &file.enum_type));
        for service in &file.service {
            for method in &service.method {
                let name = format!("{}.{}/{}", file.package(), service.name(), method.name());
                let request = [stream(method.client_streaming()), method.input_type()].concat();
                let response = [stream(method.server_streaming()), method.output_type()].concat();
                lines.insert(format!("{name}({request}) returns ({response})"));
            }
        }
    }
    assert_lines_are_kept("protocol.txt", &lines);
}

/// The recorded logs are too short to reach most of these limits.
#[test]
fn no_limit_of_a_state_machine_has_changed() {
    use flotilla_types::limits::{KEY_BYTES_MAX, TXN_BYTES_MAX, TXN_OPS_MAX, VALUE_BYTES_MAX};
    let defaults = (flotilla_shardkv::KvLimits::default(), flotilla_shardctrler::Options::default());
    let text = format!(
        "{defaults:?}, key_bytes_max: {KEY_BYTES_MAX}, value_bytes_max: {VALUE_BYTES_MAX}, \
         txn_ops_max: {TXN_OPS_MAX}, txn_bytes_max: {TXN_BYTES_MAX}"
    );
    let limits = crate::replay::numbers(&text).into_iter().map(|(name, value)| format!("{name} = {value}"));
    assert_lines_are_kept("limits.txt", &limits.chain(keyspace_limits()).collect());
}

fn keyspace_limits() -> Vec<String> {
    use flotilla_etcd_messages::DEFAULT_QUOTA_BYTES;
    use flotilla_keyspace::limits::*;
    macro_rules! lines {
        ($($name:ident)*) => { vec![$(format!("keyspace {} = {}", stringify!($name), $name)),*] };
    }
    lines!(
        DEFAULT_QUOTA_BYTES REQUEST_BYTES_MAX KEY_BYTES_MAX LEASE_SECONDS_MIN LEASE_SECONDS_MAX
        TXN_OPS_MAX TXN_DEPTH_MAX TXN_TOTAL_OPS_MAX TXN_READ_ROWS_MAX TXN_SCANS_MAX TXN_READ_BYTES_MAX
        TXN_RESPONSE_BYTES_MAX DELETED_KEYS_MAX DELETED_KEY_BYTES_MAX
        IMPORT_BYTES_MAX IMPORT_VALUE_BYTES_MAX IMPORT_ITEMS_MAX
    )
}

#[tokio::test]
async fn settings_file_with_every_key_is_accepted() {
    if let Some(path) = path_to_record("settings.toml") {
        let lines = include_str!("../../../../deploy/flotilla.toml").lines();
        let lines = lines.map(|line| line.trim_start_matches('#'));
        let lines: Vec<_> = lines.filter(|line| !line.is_empty() && !line.starts_with(' ')).collect();
        fs::write(path, lines.join("\n") + "\n").expect("the file is writable");
    }
    for path in recorded("settings.toml") {
        // The missing certificates stop the node after all other checks, and before it creates anything.
        let certs = "/nonexistent/certs";
        let path = path.to_str().expect("UTF-8");
        binary::run(&["node", "--certs-dir", certs, "--settings", path]).await.expect(2, &[certs]);
    }
}
