//! Runs openraft's storage conformance suite, and further storage tests, against the RocksDB log store and
//! state machine.

use std::sync::Arc;

use flotilla_env::Environment;
use flotilla_proto::raft_v1 as pb;
use flotilla_types::{ClusterId, ConfigNum, GroupId, MemberId, NodeId, Wire};
use futures::{StreamExt, stream};
use openraft::storage::RaftStateMachine;
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{RaftLogReader, StorageError};
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use crate::convert::vote_from_pb;
use crate::ids::ReplicaId;
use crate::log::replica_log::{ReplicaLog, read_log_record};
use crate::log::store::LogStore;
use crate::log::writer::Completion;
use crate::raft_types::{C, Commands, Entry, LogId, Payload, Runtime, SnapshotMeta};
use crate::state::dir::ReplicaDir;
use crate::state::snapshot::StoredSnapshot;
use crate::state::state_machine::RaftStateMachineImpl;
use crate::state::view::Replica;
use crate::store::{Store, StoreOptions};
use crate::test_machine::{PUT, TestKv, command};

struct TestStoreBuilder {
    entry_cache_bytes_max: usize,
    allows_gaps: bool,
}

/// A builder for openraft's suite, which leaves gaps in the log.
fn suite_builder(entry_cache_bytes_max: usize) -> TestStoreBuilder {
    TestStoreBuilder { entry_cache_bytes_max, allows_gaps: true }
}

const STRICT_BUILDER: TestStoreBuilder =
    TestStoreBuilder { entry_cache_bytes_max: 1 << 20, allows_gaps: false };

impl StoreBuilder<C, LogStore, RaftStateMachineImpl, (TempDir, Arc<Store>)> for TestStoreBuilder {
    async fn build(
        &self,
    ) -> Result<((TempDir, Arc<Store>), LogStore, RaftStateMachineImpl), StorageError<C>> {
        let dir = tempfile::tempdir().expect("temporary directory");
        let options = StoreOptions::new(dir.path(), ClusterId(7), NodeId(1));
        let store = Store::open(options, &Environment::real()).expect("store");
        let id = ReplicaId { gid: GroupId(1), incarnation: ConfigNum(1), member: MemberId(1) };
        let log = ReplicaLog::open(id, store.log.clone(), store.writer.clone(), self.entry_cache_bytes_max);
        let (replica_dir, db) = ReplicaDir::open(store.replica_path(id), store.disk.clone()).expect("data");
        let mut replica = Replica::<TestKv>::open(id, (), replica_dir, db).expect("replica");
        replica.allows_gaps = self.allows_gaps;
        let log = Arc::new(log.expect("log"));
        let log_store = LogStore { log: log.clone(), replica_for_invariants: None };
        let memory = store.memory().pool(flotilla_resources::memory::Share::Applies).clone();
        Ok(((dir, store), log_store, RaftStateMachineImpl { replica: Arc::new(replica), log, memory }))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_storage_suite_passes_with_entry_cache() {
    Runtime::scope(1, Suite::test_all(suite_builder(1 << 20))).await.expect("suite");
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_storage_suite_passes_without_entry_cache() {
    Runtime::scope(1, Suite::test_all(suite_builder(0))).await.expect("suite");
}

fn entry(index: u64) -> Entry {
    let leader_id = openraft::alias::CommittedLeaderIdOf::<C>::new(1);
    Entry { log_id: LogId::new(leader_id, index), payload: Payload::Blank }
}

#[tokio::test(flavor = "multi_thread")]
async fn log_gap_is_neither_read_nor_applied() {
    let (_store, mut log, mut machine) = STRICT_BUILDER.build().await.expect("build");
    log.log.append([entry(0)], Completion::None);
    log.log.append([entry(2), entry(3)], Completion::None);
    let read: Vec<_> = log.entries_stream(0..4).await.collect().await;
    assert!(matches!(&read[..], [Err(_)]), "{read:?}");
    assert!(log.limited_get_log_entries(1, 4).await.is_err());
    let apply = |indexes: &[u64]| {
        stream::iter(indexes.iter().map(|index| Ok((entry(*index), None))).collect::<Vec<_>>())
    };
    machine.apply(apply(&[0, 1])).await.expect("no gap");
    let error = machine.apply(apply(&[2, 4])).await.expect_err("a gap");
    assert!(error.to_string().contains("a gap: entry 4"), "{error}");
    assert_eq!(machine.applied_state().await.expect("state").0, Some(entry(1).log_id));
}

/// openraft holds all entries of the stream in memory, however far apply is behind.
#[tokio::test(flavor = "multi_thread")]
async fn entries_that_wait_for_apply_hold_no_commands() {
    let (_store, mut log, mut machine) = suite_builder(0).build().await.expect("build");
    let put = |index| {
        let commands = vec![command(PUT, &format!("key-{index}"), vec![7; 300_000]).to_bytes()];
        let commands = Commands { batch: pb::CommandBatch { commands }.to_bytes(), ..Commands::default() };
        Entry { payload: Payload::Normal(commands), ..entry(index) }
    };
    let entries = (0..12).map(|index| if index % 4 == 0 { entry(index) } else { put(index) });
    log.log.append(entries.collect::<Vec<_>>(), Completion::None);
    let waiting: Vec<_> = log.entries_stream(0..11).await.map(|it| it.expect("an entry")).collect().await;
    assert!(waiting.iter().all(|it| !matches!(&it.payload, Payload::Normal(commands) if commands.len() > 0)));

    machine.apply(stream::iter(waiting).map(|it| Ok((it, None)))).await.expect("apply");
    let db = machine.replica.db();
    let stored = db.engine.snapshot();
    let is_stored = |index: &u64| stored.get(format!("kkey-{index}").as_bytes()).expect("a read").is_some();
    assert_eq!((0..12).filter(is_stored).collect::<Vec<_>>(), [1, 2, 3, 5, 6, 7, 9, 10]);
}

#[tokio::test(flavor = "multi_thread")]
async fn vote_is_synced_and_committed_flag_is_written_with_next_batch() {
    let (store, log, _machine) = STRICT_BUILDER.build().await.expect("build");
    let id = ReplicaId { gid: GroupId(1), incarnation: ConfigNum(1), member: MemberId(1) };
    let vote = |committed| pb::Vote { term: 2, member: 3, committed };
    let stored = || read_log_record(&*store.1.log, id).expect("readable log").and_then(|state| state.vote);
    for committed in [false, true] {
        log.log.save_vote(vote_from_pb(&vote(committed))).await.expect("saved");
        assert_eq!(stored(), Some(vote(false)));
        assert_eq!(log.log.bounds().vote, Some(vote_from_pb(&vote(committed))));
    }
    log.log.append([entry(0)], Completion::None);
    // Waiting for an empty write also waits for all writes queued before it.
    store.1.writer.write(Vec::new()).await.expect("written");
    assert_eq!(stored(), Some(vote(true)));
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_rejects_mismatched_or_incomplete_snapshot() {
    let (_store, _log, mut machine) = suite_builder(0).build().await.expect("build");
    machine.apply(stream::iter([Ok((entry(0), None))])).await.expect("apply");
    let snapshot = machine.replica.build_snapshot().expect("a snapshot");
    machine.replica.verify_snapshot(&snapshot, &CancellationToken::new()).expect("an intact snapshot");
    let copy = |name: &str, meta| {
        let path = machine.replica.dir().path().join(name);
        crate::state::dir::copy_database(&crate::files::OsFileSystem, snapshot.path(), &path).expect("copy");
        StoredSnapshot { meta, guard: machine.replica.dir().guard(path) }
    };
    let other =
        copy("tmp-other", SnapshotMeta { last_log_id: Some(entry(1).log_id), ..snapshot.meta.clone() });
    assert!(machine.replica.verify_snapshot(&other, &CancellationToken::new()).is_err(), "log id mismatch");
    let corrupt = copy("tmp-corrupt", snapshot.meta.clone());
    std::fs::remove_file(corrupt.path().join("CURRENT")).expect("remove");
    assert!(machine.replica.verify_snapshot(&corrupt, &CancellationToken::new()).is_err(), "incomplete");
}
