//! Replays recorded commands through both state machines, and expects the recorded responses and digests.
//!
//! The commands are those that the state machines' own tests applied when the release was recorded. A
//! difference means that replicas of the two builds would diverge.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use bytes::{Buf, Bytes};
use flotilla_proto::kv_v1::command::TxnResult;
use flotilla_proto::{ctrl_v1 as ctrl, kv_v1 as kv};
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler_testkit::recording::DIRECTORY_VARIABLE;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::recovery::{RecoveryStep, StepKind};
use flotilla_types::cluster_version::SUPPORTED;
use flotilla_types::wire::decode_strict;
use flotilla_types::{
    ConfigNum, Engine, EngineError, GroupId, IndexedWriteBatch, MemEngine, Reader, StateMachine, Wire,
    WriteBatch,
};
use prost::encoding::{WireType, decode_key, encode_key};

use crate::{list, path_to_record, recorded};

/// The number of commands between two checkpoints.
const CHECKPOINT_INTERVAL: usize = 10;

type Numbers = BTreeMap<String, u64>;

#[derive(prost::Message)]
struct Logs {
    #[prost(message, repeated, tag = "1")]
    logs: Vec<Log>,
}

/// The commands of one replica that started empty.
#[derive(prost::Message)]
struct Log {
    /// The test that applied them.
    #[prost(string, tag = "1")]
    name: String,
    #[prost(btree_map = "string, uint64", tag = "2")]
    options: Numbers,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    commands: Vec<Bytes>,
    #[prost(message, repeated, tag = "4")]
    checkpoints: Vec<Checkpoint>,
    /// Whether the rows of moves and restores are sideloaded, as they are in large commands.
    #[prost(bool, tag = "5")]
    sideloads: bool,
}

#[derive(PartialEq, prost::Message)]
struct Checkpoint {
    /// The CRC32C of the responses since the previous checkpoint.
    #[prost(fixed32, tag = "1")]
    responses: u32,
    #[prost(fixed64, tag = "2")]
    digest: u64,
}

/// Returns the numeric fields in the `Debug` text of options, except for the build's cluster versions.
pub fn numbers(text: &str) -> Numbers {
    let fields = text.split([',', '{', '}']).filter_map(|field| field.trim().split_once(": "));
    let fields = fields.filter(|(name, _)| !["min", "max"].contains(name));
    let parse = |value: &str| value.trim_matches(|c: char| !c.is_ascii_digit()).parse::<u64>().ok();
    fields.filter_map(|(name, value)| Some((name.to_owned(), parse(value)?))).collect()
}

/// Sets those of the listed fields of `$target` that `$numbers` has.
macro_rules! set_fields {
    ($target:expr, $numbers:expr; $($field:ident)*) => {$(
        if let Some(value) = $numbers.get(stringify!($field)) {
            $target.$field = *value as _;
        }
    )*};
}

/// What the replay needs beyond [`StateMachine`].
trait Replayed: StateMachine<Options: std::fmt::Debug> {
    const NAME: &str;

    fn options_from(numbers: &Numbers) -> Self::Options;

    fn digest_of(&self, rows: &dyn Reader) -> u64;

    /// Removes the text for humans, which a release may reword.
    fn clear_messages(response: &mut Self::Response);

    /// Replaces the first cluster version, at which most tests run, by this release's own. The logs of the
    /// earlier releases cover the earlier versions.
    fn raise_version(command: &mut Self::Command);

    /// Asserts that `commands` include every kind.
    fn assert_complete(commands: Vec<Self::Command>);
}

impl Replayed for ShardKv {
    const NAME: &str = "shardkv";

    fn options_from(numbers: &Numbers) -> Self::Options {
        let incarnation = ConfigNum(numbers["incarnation"]);
        let mut options =
            flotilla_shardkv::Options::new(GroupId(numbers["gid"]), incarnation, numbers["shards"] as u32);
        set_fields!(options.limits, numbers;
            session_rows_max session_window_ms future_skew_max_ms idempotency_bytes_max
            idempotency_retention_ms idempotency_attempt_age_max_ms intents_max locks_max intent_bytes_max
            group_intent_bytes_max decisions_max seal_threshold_bytes delta_rounds_max expire_keys_max
            expire_bytes_max touched_bytes_max);
        options
    }

    fn digest_of(&self, rows: &dyn Reader) -> u64 {
        match self.query(rows, flotilla_shardkv::api::Query::Digest) {
            Ok(flotilla_shardkv::api::QueryResult::Digest(digest)) => digest,
            other => panic!("expected a digest: {other:?}"),
        }
    }

    fn clear_messages(response: &mut Self::Response) {
        fn clear(reply: &mut kv::Reply) {
            reply.message.clear();
            // Like the message, it only explains a refusal, which is not stored.
            reply.cause = 0;
            reply.results.iter_mut().for_each(clear);
        }
        response.reply.iter_mut().for_each(clear);
        if let Some(TxnResult::Votes(votes)) = &mut response.txn {
            for vote in &mut votes.votes {
                clear(&mut vote.evaluation.then_reply);
                clear(&mut vote.evaluation.else_reply);
            }
        }
    }

    fn raise_version(command: &mut Self::Command) {
        let config = match &mut command.kind {
            Some(kv::command::Kind::Reconfigure(config)) => Some(config),
            Some(kv::command::Kind::Recovery(RecoveryStep {
                kind: Some(StepKind::Reset(reset)), ..
            })) => reset.config.as_mut(),
            _ => None,
        };
        config.into_iter().for_each(|config| raise(&mut config.cluster_version));
    }

    fn assert_complete(commands: Vec<Self::Command>) {
        let ops = commands.iter().filter_map(|command| match &command.kind {
            Some(kv::command::Kind::Write(write)) => write.op.clone(),
            _ => None,
        });
        assert_every_kind(ops.collect());
        assert_every_kind(commands);
    }
}

impl Replayed for ShardCtrler {
    const NAME: &str = "shardctrler";

    fn options_from(numbers: &Numbers) -> Self::Options {
        let mut options = flotilla_shardctrler::Options::default();
        set_fields!(options, numbers;
            retained_configs_min retained_configs_max cached_responses_max retained_torn_down_groups);
        options
    }

    fn digest_of(&self, rows: &dyn Reader) -> u64 {
        match self.query(rows, flotilla_shardctrler::Query::Digest) {
            Ok(flotilla_shardctrler::QueryResult::Digest(digest)) => digest,
            other => panic!("expected a digest: {other:?}"),
        }
    }

    fn clear_messages(response: &mut Self::Response) {
        response.message.clear();
    }

    fn raise_version(command: &mut Self::Command) {
        match &mut command.kind {
            Some(ctrl::command::Kind::Bootstrap(bootstrap)) => raise(&mut bootstrap.cluster_version),
            Some(ctrl::command::Kind::Register(register)) => raise(&mut register.cluster_version_max),
            _ => {}
        }
    }

    fn assert_complete(commands: Vec<Self::Command>) {
        let migrations = commands.iter().filter_map(|command| match &command.kind {
            Some(ctrl::command::Kind::Migration(migration)) => Some(migration.clone()),
            _ => None,
        });
        assert_every_kind(migrations.collect());
        assert_every_kind(commands);
    }
}

fn raise(version: &mut u32) {
    *version = SUPPORTED.max.max(*version);
}

/// Asserts that each case of the `oneof` of `T` occurs in `messages`. The cases are the fields that survive
/// decoding when they are empty.
fn assert_every_kind<T: Wire>(messages: Vec<T>) {
    let is_kind = |number: &u32| {
        let mut empty = Vec::new();
        encode_key(*number, WireType::LengthDelimited, &mut empty);
        empty.push(0);
        T::decode_from(empty.into()).is_ok_and(|message| message.bytes_len() > 0)
    };
    let mut missing: BTreeSet<u32> = (1..1000).filter(is_kind).collect();
    for mut encoded in messages.iter().map(Wire::to_bytes) {
        while let Ok((number, wire_type)) = decode_key(&mut encoded) {
            missing.remove(&number);
            prost::encoding::skip_field(wire_type, number, &mut encoded, Default::default())
                .expect("a field");
        }
    }
    assert!(missing.is_empty(), "no test applies the fields {missing:?} of {}", std::any::type_name::<T>());
}

fn apply<M: StateMachine>(
    machine: &mut M,
    engine: &MemEngine,
    mut command: M::Command,
    sideloads: bool,
) -> Result<M::Response, EngineError> {
    let view = engine.view();
    let mut writes = IndexedWriteBatch::new(&view);
    let mut sst = WriteBatch::default();
    if sideloads && let Some(sideloaded) = machine.split_sideloaded(&command, 1) {
        command = sideloaded.command;
        sideloaded.pairs.into_iter().for_each(|(key, row)| sst.put(key, row));
        writes.offer_sideloaded();
    }
    let response = machine.apply(&mut writes, command)?;
    machine.finish_batch(&mut writes);
    if writes.accepted_sideload_prefix().is_some() {
        engine.write(sst)?;
    }
    engine.write(writes.into_batch())?;
    Ok(response)
}

/// Yields the checkpoints of `log` as this build computes them. The replica restarts after each.
fn replay<M: Replayed>(log: &Log) -> impl Iterator<Item = Result<Checkpoint, EngineError>> {
    let options = M::options_from(&log.options);
    let engine = MemEngine::default();
    log.commands.chunks(CHECKPOINT_INTERVAL).map(move |commands| {
        let mut machine = M::open(&options, &engine.view())?;
        let mut responses = 0;
        for command in commands {
            let mut response = apply(&mut machine, &engine, decode_strict(command.clone())?, log.sideloads)?;
            M::clear_messages(&mut response);
            responses = crc32c::crc32c_append(responses, &response.to_bytes());
        }
        Ok(Checkpoint { responses, digest: machine.digest_of(&engine.view()) })
    })
}

/// Turns the files of the test kits into logs with checkpoints.
fn record<M: Replayed>() -> Logs {
    let dir = std::env::var_os(DIRECTORY_VARIABLE).expect("a release is being recorded");
    let mut seen = BTreeSet::new();
    let mut logs = Vec::new();
    for path in list(Path::new(&dir)) {
        let mut contents = Bytes::from(fs::read(&path).expect("the file is readable"));
        if path.extension().is_none_or(|extension| extension != M::NAME) || !seen.insert(contents.to_vec()) {
            continue;
        }
        let header = contents.iter().position(|byte| *byte == b'\n').expect("a line with the options");
        let options = numbers(&String::from_utf8_lossy(&contents.split_to(header + 1)));
        assert_eq!(numbers(&format!("{:?}", M::options_from(&options))), options, "extend options_from");
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let mut log = Log { name, options, sideloads: logs.len() % 2 == 0, ..Log::default() };
        while contents.has_remaining() {
            let len = contents.get_u32() as usize;
            let mut command = M::Command::decode_from(contents.split_to(len)).expect("a recorded command");
            M::raise_version(&mut command);
            log.commands.push(command.to_bytes());
        }
        // The log of a test that pretends to be a later release ends where this release would stop.
        log.checkpoints = loop {
            match replay::<M>(&log).collect::<Result<Vec<_>, _>>() {
                Ok(checkpoints) => break checkpoints,
                Err(error) => assert!(error.needs_upgrade(), "{}: {error:?}", log.name),
            }
            log.commands.pop();
        };
        logs.push(log);
    }
    let commands = logs.iter().flat_map(|log| log.commands.clone());
    M::assert_complete(
        commands.map(|command| Wire::decode_from(command).expect("it was replayed")).collect(),
    );
    Logs { logs }
}

fn assert_reproduced<M: Replayed>() {
    let file = format!("{}.log.zst", M::NAME);
    if let Some(path) = path_to_record(&file) {
        let compressed = zstd::encode_all(&record::<M>().to_bytes()[..], 19).expect("it is in memory");
        fs::write(path, compressed).expect("the file is writable");
    }
    for path in recorded(&file) {
        let encoded = zstd::decode_all(fs::File::open(&path).expect("the file is readable")).expect("zstd");
        for log in Logs::decode_from(encoded.into()).expect("recorded logs").logs {
            let expected = log.commands.chunks(CHECKPOINT_INTERVAL).zip(&log.checkpoints);
            for (actual, (commands, expected)) in replay::<M>(&log).zip(expected) {
                assert!(
                    actual.as_ref().is_ok_and(|actual| actual == expected),
                    "this build diverges from {} in the log {}: {actual:?} instead of {expected:?}. Make the \
                     change depend on the cluster version. It affects one of these commands: {:?}",
                    path.display(),
                    log.name,
                    Vec::from_iter(commands.iter().cloned().map(M::Command::decode_from)),
                );
            }
        }
    }
}

#[test]
fn shard_group_reproduces_the_recorded_logs() {
    assert_reproduced::<ShardKv>();
}

#[test]
fn controller_reproduces_the_recorded_logs() {
    assert_reproduced::<ShardCtrler>();
}
