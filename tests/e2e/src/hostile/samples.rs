//! Random well-formed requests for every gRPC method, built from the descriptors, and a mutator for fuzzing.
//!
//! None of the requests harms a cluster in which group 1 is `Live`. Those that would change the cluster refer
//! to groups, nodes, jobs and files that do not exist, and Raft messages carry the id of another cluster. A
//! new field needs an entry in `fixed_values` only if a random value would be harmful, or would get every
//! request refused before it reaches the code that handles it.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use flotilla_cloud_migration::Command;
use flotilla_cloud_migration::command::{Empty, Kind};
use flotilla_dump::{Digest, ManifestFile, Position, Sums};
use flotilla_proto::DESCRIPTORS;
use flotilla_proto::identity::PROTOCOL;
use flotilla_proto::kv_v1::recovery::{Pause, RecoveryStep, StepKind};
use flotilla_types::Wire;
use prost::{Message, encoding};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, RngCore};

use crate::raw_requests;

/// An id that no node or group has, even after one of its bits is flipped.
const UNUSED_ID: u64 = 900;
/// The depth below which no message is nested. An operation may be a transaction of further operations.
const DEPTH_MAX: usize = 7;

#[derive(Clone)]
enum Value {
    Number(u64),
    Bytes(Vec<u8>),
    Unset,
}

/// Returns the fields that are not random. The first name that ends a field's full name applies.
fn fixed_values() -> Vec<(&'static str, Value)> {
    use Value::{Number, Unset};
    let text = |text: &str| Value::Bytes(text.into());
    vec![
        // These would make group 1 read-only, start backups or replace the users.
        ("FreezeRequest.freeze", Unset),
        ("FreezeRequest.thaw", Unset),
        ("FreezeRequest.fence", Unset),
        ("ThawRequest.gid", Number(UNUSED_ID)),
        ("CutRequest.archive", Unset),
        ("CutRequest.drain_ms", Unset),
        ("CutRequest.pause_ms", Unset),
        ("StepRequest.open", Unset),
        ("StartRequest.skip_preflight", Unset),
        ("BackupSchedule.interval_ms", Number(u64::MAX)),
        ("BackupSchedule.point_interval_ms", Unset),
        ("ChangeCutoverRequest.state", Number(2)),
        ("AccessChange.import_rules", Unset),
        ("force", Unset),
        // The controller refuses to add group 1 again, and to change a group that does not exist.
        ("NewGroup.gid", Number(1)),
        ("Move.gid", Number(UNUSED_ID)),
        ("GroupLoadReport.gid", Number(UNUSED_ID)),
        ("Report.gid", Number(UNUSED_ID)),
        ("ChangeReplicas.gid", Number(UNUSED_ID)),
        ("FinishReplicaChange.gid", Number(UNUSED_ID)),
        ("TransferLeaderRequest.gid", Number(UNUSED_ID)),
        ("TransferLocalLeaderRequest.gid", Number(UNUSED_ID)),
        // The port is closed and the credentials file does not exist, so no data leaves the host.
        ("CheckDirectoryRequest.url", text("file:///etc/x")),
        ("url", text("http://127.0.0.1:1")),
        ("credentials", text("missing")),
        // These name another cluster, node or registry, and keep the log filter.
        ("Register.cluster", text(&"f".repeat(32))),
        ("cluster_high", Number(UNUSED_ID)),
        ("node", Number(UNUSED_ID)),
        ("revision", Number(UNUSED_ID)),
        ("filter", text("info,unused=warn")),
        // These pass the first checks.
        ("gid", Number(1)),
        ("incarnation", Number(1)),
        ("config", Number(1)),
        ("shard", Number(1)),
        ("kv.v1.ScanRequest.shards", Number(1)),
        ("primary", Number(1)),
        ("WatchRequest.key", Unset),
        ("WatchRequest.cursor", Unset),
        ("timeout_ms", Number(500)),
        ("key", text("wild")),
        ("protocol", Number(PROTOCOL.into())),
        ("issued_at_ms", Number(raw_requests::now_ms())),
        ("ProposeRequest.command", Value::Bytes(job_command())),
        ("recovery.v1.StepRequest.step", Value::Bytes(recovery_step())),
        ("ReadFileRequest.file", Value::Bytes(manifest_file())),
    ]
}

fn job_command() -> Vec<u8> {
    Command { id: UNUSED_ID, epoch: 1, kind: Some(Kind::Renew(Empty {})) }.to_bytes().into()
}

fn recovery_step() -> Vec<u8> {
    let pause = StepKind::Pause(Pause { lost_quorum: true });
    RecoveryStep { recovery: UNUSED_ID, now_ms: 0, kind: Some(pause) }.to_bytes().into()
}

fn manifest_file() -> Vec<u8> {
    let file = ManifestFile {
        key: "k".to_owned(),
        gid: 1,
        shard: 0,
        start: Position::START,
        end: None,
        length: 1,
        blake3: Digest([0; 32]),
        etag: String::new(),
        raw_bytes: 1,
        sums: Sums::default(),
    };
    file.to_json()
}

/// The descriptors, by full name.
#[derive(Default)]
struct Schema {
    methods: Vec<Method>,
    messages: BTreeMap<String, DescriptorProto>,
    enums: BTreeMap<String, EnumDescriptorProto>,
    fixed: BTreeMap<String, Value>,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(Schema::load);

/// A gRPC method.
pub struct Method {
    /// `/package.Service/Method`.
    pub path: String,
    /// The full name of the request's type.
    input: String,
}

/// Returns all methods of all services.
pub fn methods() -> &'static [Method] {
    &SCHEMA.methods
}

impl Method {
    /// Returns a random encoded request.
    pub fn request(&self, rng: &mut StdRng) -> Vec<u8> {
        SCHEMA.message(&self.input, 0, rng)
    }
}

impl Schema {
    fn load() -> Self {
        let mut schema = Self::default();
        for file in FileDescriptorSet::decode(DESCRIPTORS).expect("valid descriptors").file {
            schema.add_types(&format!(".{}", file.package()), &file.message_type, &file.enum_type);
            for service in &file.service {
                schema.methods.extend(service.method.iter().map(|method| Method {
                    path: format!("/{}.{}/{}", file.package(), service.name(), method.name()),
                    input: method.input_type().to_owned(),
                }));
            }
        }
        let mut names = Vec::new();
        let is_map_entry = |message: &DescriptorProto| message.options.iter().any(|it| it.map_entry());
        for (name, message) in schema.messages.iter().filter(|(_, message)| !is_map_entry(message)) {
            names.extend(message.field.iter().map(|field| format!("{name}.{}", field.name())));
        }
        for (suffix, value) in fixed_values() {
            let matching: Vec<_> =
                names.iter().filter(|name| name.ends_with(&format!(".{suffix}"))).collect();
            assert!(!matching.is_empty(), "no field is named {suffix}");
            for name in matching {
                schema.fixed.entry(name.clone()).or_insert(value.clone());
            }
        }
        schema
    }

    fn add_types(&mut self, scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) {
        self.enums.extend(enums.iter().map(|it| (format!("{scope}.{}", it.name()), it.clone())));
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add_types(&name, &message.nested_type, &message.enum_type);
            self.messages.insert(name, message.clone());
        }
    }

    /// Encodes a message with one field of each oneof, one or two elements of each list, and most others.
    fn message(&self, name: &str, depth: usize, rng: &mut StdRng) -> Vec<u8> {
        let fields = &self.messages[name].field;
        let mut chosen = BTreeMap::new();
        let mut encoded = Vec::new();
        for field in fields {
            let fixed = self.fixed.get(&format!("{name}.{}", field.name()));
            let count = match field.oneof_index.filter(|_| !field.proto3_optional()) {
                Some(oneof) => {
                    let cases: Vec<_> = fields.iter().filter(|it| it.oneof_index == Some(oneof)).collect();
                    let case = chosen.entry(oneof).or_insert_with(|| cases.choose(rng).copied());
                    usize::from(*case == Some(field))
                }
                None if field.label() == Label::Repeated => rng.random_range(1..=2),
                None => usize::from(fixed.is_some() || rng.random_ratio(3, 4)),
            };
            for _ in 0..count {
                let value = fixed.cloned().unwrap_or_else(|| self.random_value(field, depth, rng));
                encode(field, value, &mut encoded);
            }
        }
        encoded
    }

    fn random_value(&self, field: &FieldDescriptorProto, depth: usize, rng: &mut StdRng) -> Value {
        match field.r#type() {
            Type::Message if depth == DEPTH_MAX => Value::Unset,
            Type::Message => Value::Bytes(self.message(field.type_name(), depth + 1, rng)),
            Type::String | Type::Bytes => Value::Bytes("wild".into()),
            Type::Bool => Value::Number(1),
            Type::Enum => {
                let value = self.enums[field.type_name()].value.choose(rng).expect("an enum has a value");
                Value::Number(value.number() as u64)
            }
            // The controller would answer a repeated id as a retry.
            _ if field.name() == "request_id" => Value::Number(rng.random()),
            // A long wait or lease would stall the attack or the well-behaved client.
            _ if field.name().ends_with("_ms") => Value::Number(9),
            _ => Value::Number([UNUSED_ID, u64::MAX, rng.random()][rng.random_range(0..3)]),
        }
    }
}

fn encode(field: &FieldDescriptorProto, value: Value, out: &mut Vec<u8>) {
    let tag = field.number() as u32;
    match (value, field.r#type()) {
        (Value::Unset, _) => {}
        (Value::Bytes(bytes), _) => encoding::bytes::encode(tag, &bytes, out),
        (Value::Number(number), Type::Fixed64) => encoding::fixed64::encode(tag, &number, out),
        (Value::Number(number), Type::Fixed32) => encoding::fixed32::encode(tag, &(number as u32), out),
        (Value::Number(number), _) => encoding::uint64::encode(tag, &number, out),
    }
}

/// Applies one to five random mutations: truncation, an inserted byte, a repeated suffix, an inserted run of
/// `0xff`, a random suffix, or a bit flip.
pub fn mutate(request: &[u8], rng: &mut StdRng) -> Vec<u8> {
    let mut out = request.to_vec();
    for _ in 0..rng.random_range(1..6) {
        let index = rng.random_range(0..=out.len());
        match rng.random_range(0..6) {
            0 => out.truncate(index),
            1 => out.insert(index, rng.random()),
            2 => out.extend_from_within(index..),
            3 => out.splice(index..index, [255; 9]).for_each(drop),
            4 => {
                let mut noise = vec![0; rng.random_range(0..64)];
                rng.fill_bytes(&mut noise);
                out.splice(index.., noise).for_each(drop);
            }
            _ => out.iter_mut().skip(index).take(1).for_each(|byte| *byte ^= 1 << rng.random_range(0..8)),
        }
    }
    out
}
