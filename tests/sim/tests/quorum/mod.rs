//! Scripted partitions and crashes. What each replica reports about its quorum is compared with what the
//! network allows, and clients must be told the real cause of their failures.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Client, ClientError, ClientOptions};
use flotilla_proto::kv_v1::ReplicaStatus;
use flotilla_sim::host::Crash;
use flotilla_sim::net::address;
use flotilla_sim::world::World;
use flotilla_types::GroupId;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::scripted;

const NODES: [u64; 5] = [1, 2, 3, 4, 5];
/// Long enough for an election, and for a leader without a quorum to resume its heartbeats.
const SETTLE_TIME: Duration = Duration::from_secs(6);

/// Runs `script` on five nodes. The controller is on the first three, and group 1 on the first `replicas`.
fn simulate(replicas: usize, script: impl AsyncFnOnce(Arc<World>, Client)) {
    scripted::with_cluster(scripted::plan(5, 1, vec![(1, NODES[..replicas].to_vec())]), async |world, _| {
        let options = ClientOptions::new(NODES.map(address)).lanes(2).max_in_flight(2);
        let client = Client::connect_with(options, &world.client_env(1)).await.expect("a client");
        client.put("key", "value").await.expect("a write");
        sleep(Duration::from_secs(3)).await;
        script(world, client).await;
    });
}

fn replicas(world: &World, node: u64) -> Vec<ReplicaStatus> {
    world.host(node).with_node(|node| node.status().replicas).unwrap_or_default()
}

/// Returns the first `count` nodes, beginning with the leader of group 1.
fn leader_first(world: &World, count: usize) -> Vec<u64> {
    let leader = scripted::leader(world, 1);
    let mut nodes = NODES[..count].to_vec();
    nodes.sort_by_key(|node| *node != leader);
    nodes
}

fn partition(world: &World, sides: &[&[u64]]) {
    for side in sides {
        for other in NODES.into_iter().filter(|node| !side.contains(node)) {
            side.iter().for_each(|node| world.net.block(*node, other));
        }
    }
}

/// Compares every replica's report with `sides`, into which the nodes were split at `since`. Returns the
/// roles that it has seen.
fn check_reports(world: &World, sides: &[&[u64]], since: Instant) -> BTreeSet<String> {
    let mut roles = BTreeSet::new();
    for (side, node) in sides.iter().flat_map(|side| side.iter().map(move |node| (side, *node))) {
        for replica in replicas(world, node) {
            let context = format!("node {node}, {:?} after {sides:?}: {replica:?}", since.elapsed());
            let members = || replica.members.iter();
            let missing: Vec<u64> = members().map(|it| it.node).filter(|it| !side.contains(it)).collect();
            let has_quorum = 2 * missing.len() < members().len();
            assert_eq!((replica.has_quorum, replica.leader_node != 0), (has_quorum, has_quorum), "{context}");
            assert!(has_quorum || replica.role != "leader", "{context}");
            let expected_ms = if has_quorum { 0 } else { since.elapsed().as_millis() };
            assert!(expected_ms.abs_diff(replica.quorum_missing_ms.into()) < 1500, "{context}");

            let silent: Vec<u64> = members().filter(|it| it.silent_ms > 0).map(|it| it.node).collect();
            let asks = !has_quorum || replica.role == "leader";
            assert_eq!(silent, if asks { missing } else { Vec::new() }, "{context}");
            let is_timed = |ms: u64| ms == 0 || since.elapsed().as_millis().abs_diff(ms.into()) < 3000;
            assert!(members().all(|it| is_timed(it.silent_ms)), "{context}");
            roles.insert(replica.role);
        }
    }
    roles
}

#[test]
fn replicas_report_exactly_the_quorum_and_the_silent_members_of_their_side() {
    simulate(5, async |world, _| {
        let mut roles = BTreeSet::new();
        // The sizes of the sides. The leader is on the first one.
        for sizes in [&[1, 4][..], &[2, 3], &[3, 2], &[4, 1], &[2, 2, 1]] {
            let nodes = leader_first(&world, 5);
            let mut rest = &nodes[..];
            let sides: Vec<&[u64]> = sizes.iter().filter_map(|size| rest.split_off(..*size)).collect();
            for sides in [&sides[..], &[&NODES]] {
                world.net.heal_all();
                partition(&world, sides);
                let since = Instant::now();
                sleep(SETTLE_TIME).await;
                // The reports must stay right although a leader without a quorum sends no heartbeats.
                for _ in 0..if sides.len() > 1 { 30 } else { 1 } {
                    roles.extend(check_reports(&world, sides, since));
                    sleep(Duration::from_millis(200)).await;
                }
            }
        }
        assert!(["leader", "follower", "isolated"].iter().all(|role| roles.contains(*role)), "{roles:?}");
    });
}

#[test]
fn leader_reports_the_lag_of_a_member_that_gets_no_entries() {
    simulate(3, async |world, client| {
        let nodes = leader_first(&world, 3);
        let lags = || {
            let leader = replicas(&world, nodes[0]).into_iter().find(|it| it.gid == 1).expect("a replica");
            [nodes[1], nodes[2]].map(|node| leader.members.iter().find(|it| it.node == node)?.lag)
        };
        world.net.block(nodes[0], nodes[2]);
        for _ in 0..20 {
            client.put("key", "value").await.expect("a write");
        }
        sleep(SETTLE_TIME).await;
        assert!(lags()[0] == Some(0) && lags()[1] >= Some(20), "{:?}", lags());
        world.net.heal_all();
        sleep(SETTLE_TIME).await;
        assert_eq!(lags(), [Some(0); 2]);
    });
}

/// The survivor is the leader or a follower, and the others refuse connections or do not answer at all.
#[test]
fn every_call_names_the_missing_nodes_even_if_it_waited_for_a_permit() {
    simulate(3, async |world, client| {
        for (survivor, crash) in
            [(0, Crash::Kill), (1, Crash::Kill), (0, Crash::PowerCut), (1, Crash::PowerCut)]
        {
            let mut down = leader_first(&world, 3);
            let survivor = down.remove(survivor);
            down.sort_unstable();
            down.iter().for_each(|node| assert!(world.crash(*node, crash)));
            sleep(Duration::from_secs(2)).await;
            let check = |group: &str, error: ClientError| {
                let text = error.to_string();
                let cause = format!("node {survivor} gets no answer from nodes {}, {}", down[0], down[1]);
                let parts = [&format!("{group} has had no quorum for "), &cause, "flotilla status"];
                assert!(parts.iter().all(|part| text.contains(part)), "{crash:?}: {text}");
                assert!(!text.contains("increase the timeout"), "{text}");
            };
            // There are more calls than lanes and permits, and the later ones time out first.
            let put =
                async |seconds| client.with_timeout(Duration::from_secs(seconds)).put("key", "new").await;
            for result in join_all([20, 20, 15, 15].map(put)).await {
                check("group 1", result.expect_err("there is no quorum"));
            }
            check("group 1", client.get("key").await.expect_err("there is no quorum"));
            let admin = client.with_timeout(Duration::from_secs(20)).admin();
            check("the controller", admin.query(None).await.expect_err("there is no quorum"));

            down.iter().for_each(|node| world.start(*node));
            sleep(2 * SETTLE_TIME).await;
            client.put("key", "value").await.expect("the quorum is back");
        }
    });
}

#[test]
fn write_that_no_leader_has_seen_is_reported_as_not_applied() {
    for crash in [Crash::Kill, Crash::PowerCut] {
        simulate(3, async |world, client| {
            leader_first(&world, 3)[..2].iter().for_each(|node| assert!(world.crash(*node, crash)));
            // The client's streams to those nodes break meanwhile.
            client.get("key").await.expect_err("there is no quorum");
            for timeout_ms in [300, 700, 1500, 2500, 10_000] {
                let client = client.with_timeout(Duration::from_millis(timeout_ms));
                let error = client.put("key", "new").await.expect_err("there is no quorum");
                assert!(!error.is_indeterminate(), "{crash:?}, {timeout_ms} ms: {error}");
            }
            let started = Instant::now();
            let error = client.put("key", "new").await.expect_err("there is no quorum");
            assert!(matches!(error, ClientError::Timeout { no_quorum: true, .. }), "{crash:?}: {error}");
            assert!(started.elapsed() < Duration::from_secs(6), "{crash:?}: {error}");
        });
    }
}

#[test]
fn replica_that_is_cut_off_does_not_fail_a_call_that_the_others_can_serve() {
    simulate(3, async |world, client| {
        let nodes = leader_first(&world, 5);
        partition(&world, &[&nodes[..1], &nodes[1..]]);
        sleep(SETTLE_TIME).await;
        // The client still takes the isolated node for the leader.
        client.put("key", "new").await.expect("the other two replicas are a quorum");

        NODES[..3].iter().for_each(|node| assert!(world.crash(*node, Crash::Kill)));
        let error = client.get("key").await.expect_err("no replica is left").to_string();
        assert!(error.contains("group 1 is on these nodes") && !error.contains("no quorum"), "{error}");
    });
}

#[test]
fn ttl_under_clock_skew_names_the_clock() {
    simulate(3, async |world, client| {
        world.host(leader_first(&world, 3)[0]).clock.jump(30_000);
        let written = client.put_with_ttl("key", "new", Duration::from_secs(60)).await;
        let error = written.expect_err("the leader's clock is wrong").to_string();
        assert!(error.contains("clock skew") && error.contains("NTP"), "{error}");
    });
}

/// Node 1 is replacing node 6. Only the first leader has the joint membership, so it needs the learner's
/// vote. The second leader reaches only the learner, which would refuse that vote if it had an entry from it.
#[test]
fn majority_elects_a_leader_after_losing_one_that_reached_only_the_learner() {
    scripted::with_cluster(scripted::plan(6, 1, vec![(1, vec![4, 5, 6])]), async |world, client| {
        scripted::place_leader(&world, &client, 1, 4).await;
        let replica = |node| world.host(node).with_node(|it| it.replicas().shard_group(GroupId(1))).flatten();
        let term = |node| replica(node)?.last_log_id().map(|(term, _)| term);
        let first = scripted::leader_replica(&world, 1);
        client.admin().change_replicas(GroupId(1), 1, 6).await.expect("a change");
        scripted::wait_until("the learner has the log", || term(1)).await;
        world.net.block(4, 6);
        client.put("key", "value").await.expect("a write");

        scripted::separate(&world, &[4], &[1, 5, 6]);
        let members = first.members();
        let all = members.voters.iter().chain(&members.learners);
        let voters = all.filter(|(_, peer)| peer.node.get() != 6).map(|(member, _)| *member).collect();
        drop(timeout(Duration::from_millis(100), first.change_members(voters)).await);
        let is_elected = || replica(5)?.is_leader().then_some(());
        scripted::poll_every(Duration::from_millis(1), "node 5 is elected", is_elected).await;
        world.net.block(5, 6);
        let follows = || (replica(1)?.watch().borrow().leader.as_ref()?.1.node.get() == 5).then_some(());
        scripted::wait_until("the learner follows node 5", follows).await;
        sleep(Duration::from_millis(500)).await;
        world.crash(5, Crash::PowerCut);
        world.net.heal_all();
        let found = client.with_timeout(scripted::WAIT_TIMEOUT).get("key").await.expect("a read");
        assert_eq!(found.expect("the key").value, "value");
    });
}
