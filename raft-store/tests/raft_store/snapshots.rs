//! Snapshots, log purging and retention, membership changes, and range GC.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use flotilla_raft_store::test_machine::{
    APPEND, MARK_GARBAGE, PUT, Query, QueryResponse, command, incompressible_bytes,
};
use flotilla_raft_store::{Disk, GroupLimits, RocksDisk, RocksOptions};
use flotilla_types::MemberId;

use crate::common::{
    Cluster, TEST_TIMEOUT, crash_image, eventually, found, replica, replica_dir, restart_single_node,
    start_single_node,
};

/// Returns limits that take a snapshot every 20 entries and keep only 5, so that tests exercise snapshots
/// often.
fn tiny_limits() -> GroupLimits {
    GroupLimits {
        snapshot_entries: 20,
        keep_entries: 5,
        entry_cache_bytes_max: 4096,
        ..GroupLimits::default()
    }
}

async fn write_keys(cluster: &Cluster, name: &str, count: usize, bytes: usize) {
    for n in 0..count {
        cluster.propose(command(PUT, &format!("{name}-{n}"), vec![b'v'; bytes])).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_behind_purged_log_gets_snapshot() {
    let mut cluster = Cluster::start(3, tiny_limits()).await;
    write_keys(&cluster, "before", 10, 100).await;
    let leader = cluster.leader().await.n;
    let lagging = *cluster.nodes.keys().find(|n| **n != leader).expect("a follower");
    cluster.kill(lagging).await;
    write_keys(&cluster, "big", 60, 100_000).await;
    let leader = cluster.leader().await;
    eventually("the log is purged", || leader.group.status().purged > Some(40)).await;
    cluster.start_node(lagging).await;
    cluster.wait_caught_up(lagging, cluster.leader().await.n).await;
    let node = &cluster.nodes[&lagging];
    eventually("the follower reports the snapshot", || node.group.status().snapshot > Some(40)).await;
    assert_eq!(node.group.read_local(Query::Count("big")), Ok(QueryResponse::Count(60)));
    assert_eq!(node.group.read_local(Query::Count("before")), Ok(QueryResponse::Count(10)));
    // The installed snapshot survives a restart, and replication continues from it.
    cluster.kill(lagging).await;
    cluster.start_node(lagging).await;
    cluster.propose(command(PUT, "after", "x")).await;
    cluster.wait_caught_up(lagging, cluster.leader().await.n).await;
    let node = &cluster.nodes[&lagging];
    assert_eq!(node.group.read_local(Query::Count("big")), Ok(QueryResponse::Count(60)));
    cluster.stop().await;
}

/// Starts three voters whose snapshots hold 2 MB of incompressible data, and a fourth node that is not a
/// member yet.
async fn filled_cluster_with_spare_node(limits: GroupLimits) -> Cluster {
    let mut cluster = Cluster::start(3, limits).await;
    for n in 0..20 {
        cluster.propose(command(PUT, &format!("big-{n}"), incompressible_bytes(n, 100_000))).await;
    }
    write_keys(&cluster, "small", 10, 10).await;
    for n in 1..=3 {
        cluster.wait_caught_up(n, cluster.leader().await.n).await;
        cluster.nodes[&n].group.snapshot_now().await.expect("a snapshot");
        eventually("the log is purged", || cluster.nodes[&n].group.status().purged > Some(0)).await;
    }
    cluster.start_node(4).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn new_member_catches_up_under_writes() {
    let cluster = filled_cluster_with_spare_node(tiny_limits()).await;
    // At this rate a snapshot transfer takes two seconds, during which the leader builds many newer
    // snapshots.
    cluster.nodes.values().for_each(|node| node.store.set_snapshot_rate_limit(1 << 20));
    let leader = cluster.leader().await;
    let new = &cluster.nodes[&4];
    leader.group.add_learner(MemberId(4), new.peer()).await.expect("a learner");
    let started = std::time::Instant::now();
    while new.group.machine().applied() + 10 < leader.group.machine().applied() {
        assert!(started.elapsed() < TEST_TIMEOUT, "the learner did not catch up: {:?}", new.group.status());
        cluster.propose(command(PUT, "again", "x")).await;
    }
    eventually("the log is short again", || {
        let status = leader.group.status();
        status.purged.map(|purged| purged + 50) > status.last_log
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_group_retains_log_for_briefly_offline_member() {
    let limits = GroupLimits { snapshot_log_bytes: 100_000, ..tiny_limits() };
    let mut cluster = Cluster::start(3, limits).await;
    for n in 0..40 {
        cluster.propose(command(PUT, &format!("big-{n}"), incompressible_bytes(n, 100_000))).await;
    }
    write_keys(&cluster, "before", 30, 10).await;
    let leader = cluster.leader().await.n;
    let offline = leader % 3 + 1;
    cluster.wait_caught_up(offline, leader).await;
    let last_index = cluster.nodes[&offline].group.status().last_log;
    let dir = replica_dir(&cluster.dir(offline), offline);
    let database = || std::fs::read(dir.join("CURRENT")).expect("read CURRENT");
    let before = database();
    cluster.kill(offline).await;
    write_keys(&cluster, "meanwhile", 100, 10).await;
    let group = cluster.nodes[&leader].group.clone();
    group.snapshot_now().await.expect("a snapshot");
    cluster.start_node(offline).await;
    cluster.wait_caught_up(offline, leader).await;
    assert_eq!(database(), before, "the member installed a snapshot instead of catching up from the log");
    eventually("the retained log is purged without another write", || {
        group.status().purged > last_index.map(|last_index| last_index + 70)
    })
    .await;
    drop(group);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn log_retention_for_slow_snapshot_is_bounded() {
    let cluster =
        filled_cluster_with_spare_node(GroupLimits { snapshot_log_bytes: 100_000, ..tiny_limits() }).await;
    cluster.nodes.values().for_each(|node| node.store.set_snapshot_rate_limit(1));
    let leader = cluster.leader().await;
    leader.group.add_learner(MemberId(4), cluster.nodes[&4].peer()).await.expect("a learner");
    eventually("a snapshot transfer is in progress", || leader.group.is_catching_up_member()).await;
    let sent = leader.group.status().snapshot;
    for _ in 0..150 {
        cluster.propose(command(PUT, "again", vec![b'v'; 100_000])).await;
    }
    eventually("the log is purged", || leader.group.status().purged > sent).await;
    assert_eq!(
        cluster.nodes[&4].group.machine().applied(),
        0,
        "the log must be purged before the learner has its snapshot"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_with_corrupt_snapshot_transfers_leadership() {
    let cluster = filled_cluster_with_spare_node(tiny_limits()).await;
    let corrupt = cluster.leader().await;
    let new = &cluster.nodes[&4];
    let dir = replica_dir(&cluster.dir(corrupt.n), corrupt.n);
    let list = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let large = |file: &PathBuf| file.metadata().is_ok_and(|file| file.len() > 500_000);
    let ssts =
        list(&dir).filter(|dir| dir.to_string_lossy().contains("/snapshot-")).flat_map(|dir| list(&dir));
    let sst = ssts.filter(|file| file.extension() == Some("sst".as_ref())).find(large).expect("an SST");
    let file = std::fs::File::options().write(true).open(sst).expect("opens");
    file.write_all_at(&[0; 64], 250_000).expect("writes");
    corrupt.group.add_learner(MemberId(4), new.peer()).await.expect("a learner");
    cluster.wait_caught_up(4, corrupt.n).await;
    assert_eq!(new.group.read_local(Query::Count("big")), Ok(QueryResponse::Count(20)));
    assert!(!corrupt.group.is_leader());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn log_is_never_purged_past_flushed_data() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = start_single_node(dir.path(), &tiny_limits()).await;
    for n in 0u64..250 {
        node.group.propose(command(APPEND, "a", "x")).await.expect("a write");
        if n % 50 == 49 {
            // A crash loses the unflushed data, so the log must still hold every entry after the last flush.
            let image = crash_image(dir.path());
            let restarted = restart_single_node(image.path(), &tiny_limits()).await;
            restarted.group.wait_for_leader(TEST_TIMEOUT).await.expect("a leader");
            let result = restarted.group.read(Query::Get("a")).await.expect("a read");
            assert_eq!(result, found(vec![b'x'; n as usize + 1]));
            restarted.stop().await;
        }
    }
    assert!(node.group.status().purged > Some(150), "{:?}", node.group.status());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn membership_change_replaces_leader_with_learner() {
    let mut cluster = Cluster::start(3, tiny_limits()).await;
    write_keys(&cluster, "initial", 50, 1000).await;
    cluster.start_node(4).await;
    let leader = cluster.leader().await;
    leader.group.add_learner(MemberId(4), cluster.nodes[&4].peer()).await.expect("a learner");
    assert!(leader.group.members().learners.contains_key(&MemberId(4)));
    eventually("the learner catches up", || {
        leader.group.lag().get(&MemberId(4)).copied().flatten() == Some(0)
    })
    .await;
    let removed = leader.n;
    let voters = (1..=4).filter(|n| *n != removed).map(MemberId).collect();
    leader.group.change_members(voters).await.expect("the change");
    let removed_node = cluster.nodes.remove(&removed).expect("the removed node");
    write_keys(&cluster, "later", 10, 1000).await;
    assert_eq!(cluster.read(Query::Count("later")).await, QueryResponse::Count(10));
    assert_ne!(cluster.leader().await.n, removed);
    let members = cluster.leader().await.group.members();
    assert_eq!(members.voters.len(), 3);
    assert!(members.learners.is_empty() && !members.is_joint, "{members:?}");
    cluster.wait_caught_up(4, cluster.leader().await.n).await;
    assert_eq!(cluster.nodes[&4].group.read_local(Query::Count("initial")), Ok(QueryResponse::Count(50)));
    removed_node.group.shutdown().await;
    removed_node.store.destroy_replica(replica(removed)).await.expect("destroy");
    assert_eq!(removed_node.store.replicas().expect("list"), []);
    assert!(!replica_dir(&cluster.dir(removed), removed).exists());
    removed_node.stop().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn range_gc_deletes_only_garbage() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = start_single_node(dir.path(), &GroupLimits::default()).await;
    let puts = |name: &str| (0..3000).map(|n| command(PUT, &format!("{name}/{n}"), "x")).collect();
    node.group.propose_many(puts("dead")).await.expect("writes");
    node.group.propose_many(puts("live")).await.expect("writes");
    assert_eq!(node.group.read(Query::Count("dead/")).await, Ok(QueryResponse::Count(3000)));
    node.group.propose(command(MARK_GARBAGE, "", "")).await.expect("mark as garbage");
    eventually("the garbage is deleted", || {
        node.group.read_local(Query::Count("dead/")) == Ok(QueryResponse::Count(0))
    })
    .await;
    assert_eq!(node.group.read(Query::Count("live/")).await, Ok(QueryResponse::Count(3000)));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn range_gc_is_staggered_on_large_replicas() {
    let limits = GroupLimits { staggered_gc_bytes_min: 0, ..GroupLimits::default() };
    let cluster = Cluster::start(3, limits).await;
    cluster.propose(command(PUT, "dead/1", "x")).await;
    cluster.wait_all_caught_up(cluster.leader().await.n).await;
    let marked_at = std::time::Instant::now();
    cluster.propose(command(MARK_GARBAGE, "", "")).await;
    for n in 1..=3 {
        let garbage = || cluster.nodes[&n].group.read_local(Query::Count("dead/"));
        eventually("the garbage is deleted", || garbage() == Ok(QueryResponse::Count(0))).await;
        assert!(marked_at.elapsed().as_secs() >= n, "member {n} skipped its stagger delay");
    }
    cluster.stop().await;
}

/// Returns the size of every file under `dir`, keyed by inode so that hard links count once.
fn files(dir: &Path) -> BTreeMap<u64, u64> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => found.extend(files(&entry.path())),
            Ok(metadata) => drop(found.insert(metadata.ino(), metadata.len())),
            // The file was deleted during the listing.
            Err(_) => {}
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn range_gc_frees_disk_space_on_idle_node() {
    const VALUE_BYTES: usize = 100_000;
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = start_single_node(dir.path(), &GroupLimits::default()).await;
    for iteration in 0..50 {
        let row = |n| command(PUT, &format!("dead/{n}"), incompressible_bytes(n, VALUE_BYTES));
        node.group
            .propose_many((iteration * 10..iteration * 10 + 10).map(row).collect())
            .await
            .expect("writes");
    }
    node.group.propose(command(PUT, "live", "x")).await.expect("a write");
    // The snapshot hard-links the same SSTs, so it must be replaced before the space is freed.
    node.group.snapshot_now().await.expect("a flush");
    let bytes = || files(&dir.path().join("data")).values().sum::<u64>();
    let before = bytes();
    assert!(before > 500 * VALUE_BYTES as u64, "{before} bytes");
    node.group.propose(command(MARK_GARBAGE, "", "")).await.expect("mark as garbage");
    eventually("the disk space is reclaimed", || bytes() < before / 10).await;
    assert_eq!(node.group.read(Query::Get("live")).await, Ok(found("x")));
    node.stop().await;
}

/// Counts the keys under `prefix` in the replica's live database, without replaying the Raft log.
fn keys_on_disk(node_dir: &Path, prefix: &str) -> usize {
    let replica_path = replica_dir(node_dir, 1);
    let data = RocksDisk::new(&RocksOptions::default()).open_data(&replica_path.join("db-1")).expect("open");
    let start = format!("k{prefix}").into_bytes();
    data.snapshot().scan(&start, &flotilla_types::engine::prefix_end(&start)).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn range_gc_is_not_durable_before_earlier_entries() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = start_single_node(dir.path(), &GroupLimits::default()).await;
    // Too few flushes to trigger a compaction, so all SSTs stay in L0 and only the range delete removes these
    // keys. `state/delete_files_in_range.rs` tests dropping whole SSTs.
    for iteration in 0..6 {
        let puts =
            (0..3000).map(|n| command(PUT, &format!("dead/{iteration}-{n}"), vec![b'x'; 100])).collect();
        node.group.propose_many(puts).await.expect("writes");
        node.group.snapshot_now().await.expect("a flush");
    }
    node.group.propose(command(APPEND, "dead/0-7", "y")).await.expect("a write");
    node.group.propose(command(MARK_GARBAGE, "", "")).await.expect("mark as garbage");
    let is_deleted = || node.group.read_local(Query::Count("dead/")) == Ok(QueryResponse::Count(0));
    eventually("the garbage is deleted", is_deleted).await;
    let image = crash_image(dir.path());
    // The keys must still be on disk, so that entries replayed after the crash read the same values as
    // before.
    assert_eq!(keys_on_disk(image.path(), "dead/"), 6 * 3000);
    let restarted = restart_single_node(image.path(), &GroupLimits::default()).await;
    restarted.group.read(Query::Get("a")).await.expect("a read");
    assert_eq!(restarted.group.machine(), node.group.machine());
    let is_deleted = || restarted.group.read_local(Query::Count("dead/")) == Ok(QueryResponse::Count(0));
    eventually("the garbage is deleted again", is_deleted).await;
    restarted.stop().await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn partially_removed_snapshot_is_cleaned_up_on_start() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = start_single_node(dir.path(), &GroupLimits::default()).await;
    node.group.propose(command(PUT, "a", "1")).await.expect("a write");
    node.group.snapshot_now().await.expect("a snapshot");
    let started = std::time::Instant::now();
    node.group.snapshot_now().await.expect("nothing to do");
    assert!(started.elapsed() < TEST_TIMEOUT, "a snapshot with no new entries must not block");
    node.stop().await;
    let replica_path = replica_dir(dir.path(), 1);
    let partial = replica_path.join("snapshot-1-1-1");
    std::fs::create_dir_all(&partial).expect("create");
    std::fs::write(partial.join("000007.sst"), "half").expect("write");
    let restarted = restart_single_node(dir.path(), &GroupLimits::default()).await;
    assert!(!partial.exists(), "the partial snapshot is removed");
    assert!(restarted.group.status().snapshot.is_some(), "the complete snapshot is kept");
    restarted.stop().await;
}
