//! A snapshot resumes where it was interrupted. Node 1 sends it to node 4, a new learner.

use flotilla_proto::raft_v1 as pb;
use flotilla_proto::raft_v1::snapshot_frame::Frame;
use flotilla_raft_store::code_probe::{SNAPSHOT_INSTALLED, SNAPSHOT_RESUMED};
use flotilla_raft_store::test_machine::{PUT, Query, QueryResponse, command, incompressible_bytes};
use flotilla_types::MemberId;
use tokio::time::sleep;

use super::cluster::{Cluster, MS, SECOND, peer, route, wait_until};

const VALUES: u64 = 30;
const VALUE_BYTES: usize = 100_000;

/// Starts a copy that takes about 30 s.
async fn start_copy() -> Cluster {
    let mut cluster = Cluster::start(1).await;
    for n in 0..VALUES {
        let put = command(PUT, &format!("big-{n}"), incompressible_bytes(n, VALUE_BYTES));
        cluster.replica(1).propose(put).await.expect("a write");
    }
    write_and_purge(&cluster).await;
    cluster.start_node(4).await;
    cluster.net.limit_bandwidth(1, 4, Some(100_000));
    cluster.replica(1).add_learner(MemberId(4), peer(4)).await.expect("a learner");
    cluster
}

/// Takes a second, in which the leader replaces its snapshot and purges what it can.
async fn write_and_purge(cluster: &Cluster) {
    cluster.write_all("new").await;
    cluster.replica(1).snapshot_now().await.expect("a snapshot");
    sleep(SECOND).await;
}

fn has_caught_up(cluster: &Cluster) -> bool {
    cluster.replica(4).machine().applied() == cluster.replica(1).machine().applied()
}

fn assert_sent_once(cluster: &Cluster) {
    let sent = cluster.net.messages.totals()["InstallSnapshot"].bytes;
    let size = VALUES * VALUE_BYTES as u64;
    assert!(sent < size + size / 10, "{sent} bytes were sent for {size}");
    assert_eq!(cluster.hits(SNAPSHOT_INSTALLED), 1);
    assert_eq!(cluster.replica(4).read_local(Query::Count("big")), Ok(QueryResponse::Count(30)));
}

fn has_files(cluster: &Cluster, node: u64, dir_prefix: &str) -> bool {
    cluster.disks[&node].paths().iter().any(|path| path.contains(&format!("/{dir_prefix}")))
}

#[tokio::test(start_paused = true)]
async fn copy_over_unreliable_link_sends_each_byte_once_while_the_log_is_purged() {
    for silent_seconds in [5, 40] {
        let cluster = start_copy().await;
        let mut second = 0;
        while !has_caught_up(&cluster) {
            assert!(second < 200, "the copy does not finish");
            match second % (15 + silent_seconds) {
                0 => [(1, 4), (4, 1)].into_iter().for_each(|(from, to)| cluster.net.heal(from, to)),
                15 => cluster.isolate(4),
                // A few streams would outlast the short silence.
                19 => cluster.net.reset(1, 4),
                _ => {}
            }
            write_and_purge(&cluster).await;
            second += 1;
            if cluster.hits(SNAPSHOT_INSTALLED) == 0 && second > 2 {
                assert!(cluster.replica(1).is_catching_up_member(), "the scheduler may move the leader");
                assert_eq!(cluster.replica(4).apply_lag(), None);
            }
        }
        assert!(cluster.hits(SNAPSHOT_RESUMED) > 0);
        assert_sent_once(&cluster);
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_whose_reply_is_lost_is_not_sent_again() {
    let cluster = start_copy().await;
    wait_until("the snapshot is installed", 60 * SECOND, || cluster.hits(SNAPSHOT_INSTALLED) == 1).await;
    cluster.net.reset(1, 4);
    write_and_purge(&cluster).await;
    wait_until("node 4 catches up", 5 * SECOND, || has_caught_up(&cluster)).await;
    assert_sent_once(&cluster);
}

#[tokio::test(start_paused = true)]
async fn both_ends_release_a_copy_that_stays_interrupted() {
    let cluster = start_copy().await;
    let index = cluster.replica(1).status().snapshot;
    let dir_prefix = format!("snapshot-{}-", index.expect("a snapshot"));
    let held = || {
        let leader = cluster.replica(1);
        let files = [has_files(&cluster, 1, &dir_prefix), has_files(&cluster, 4, "tmp-")];
        (files, leader.status().purged <= index, leader.is_catching_up_member())
    };
    sleep(10 * SECOND).await;
    cluster.isolate(4);
    write_and_purge(&cluster).await;
    sleep(50 * SECOND).await;
    assert_eq!(held(), ([true, true], true, true));
    sleep(40 * SECOND).await;
    write_and_purge(&cluster).await;
    assert_eq!(held(), ([false, false], false, false));
    cluster.net.heal_all();
    wait_until("node 4 catches up", 10 * SECOND, || has_caught_up(&cluster)).await;
}

#[tokio::test(start_paused = true)]
async fn only_the_same_transfer_continues_a_partial_copy() {
    let mut cluster = Cluster::start(1).await;
    cluster.start_node(4).await;
    let members = vec![pb::Member { member: 1, peer: Some(pb::Peer { node: 1, address: peer(1).address }) }];
    let membership = Some(pb::Membership { configs: vec![pb::MemberSet { members: vec![1] }], members });
    let meta = pb::SnapshotMeta {
        last_log_id: Some(pb::LogId { term: 1, index: 9 }),
        membership: Some(pb::StoredMembership { log_id: None, membership }),
    };
    let begin = |transfer_id| pb::SnapshotBegin {
        route: Some(route(1, 4)),
        vote: Some(pb::Vote { term: 1, member: 1, committed: true }),
        meta: Some(meta.clone()),
        files: vec![pb::SnapshotFile { name: "MANIFEST".into(), bytes: 100 }],
        transfer_id,
    };
    let call = async |frames: Vec<Frame>| {
        let frames = frames.into_iter().map(|frame| pb::SnapshotFrame { frame: Some(frame) });
        cluster.connect(4).install_snapshot(futures::stream::iter(frames)).await
    };
    let received =
        async |id| call(vec![Frame::Query(begin(id))]).await.expect("a reply").get_ref().received_bytes;
    // Each step sends one byte and ends the stream.
    let steps = [(7, 0, [1, 0]), (7, 1, [2, 0]), (7, 1, [2, 0]), (8, 2, [0, 0]), (8, 0, [0, 1])];
    for (id, offset, expected) in steps {
        let chunk = pb::SnapshotChunk { file: 0, offset, data: "a".into(), checksum: crc32c::crc32c(b"a") };
        call(vec![Frame::Begin(begin(id)), Frame::Chunk(chunk)]).await.expect_err("no end frame");
        sleep(10 * MS).await;
        assert_eq!([received(7).await, received(8).await], expected, "transfer {id} at {offset}");
        assert_eq!(has_files(&cluster, 4, "tmp-"), expected != [0, 0]);
    }
}
