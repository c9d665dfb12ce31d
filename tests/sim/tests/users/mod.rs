//! Access rules in the simulator: seeds with the workload of `user_workload.rs`, and scripted faults.

use std::sync::Arc;
use std::time::Duration;

use flotilla_admin::users;
use flotilla_client::access::Change;
use flotilla_client::{Client, ClientOptions, Relay, ScanRange, WatchOptions};
use flotilla_proto::v1::WatchRequest;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_sim::host::Crash;
use flotilla_sim::net::{address, connect};
use flotilla_sim::plan::{Overrides, SimPlan};
use flotilla_sim::user_workload::admits;
use flotilla_sim::world::World;
use tokio::time::{sleep, timeout};

use crate::scripted;

/// Simulated time in which every node notices a change.
const SETTLE: Duration = Duration::from_secs(10);
/// The node without a replica, which learns the rules from other nodes.
const NODE: u64 = 4;

fn assert_seeds_reach(seeds: std::ops::RangeInclusive<u64>, flags: &str, names: &[&str]) {
    crate::assert_seeds_reach(seeds, &format!("--users --clients 1 --admins 1 {flags}"), names);
}

#[test]
fn confirmed_access_changes_hold_under_faults_and_survive_a_restore() {
    let flags =
        "--with crash,partition,disk,corruption,wipe --migrates true --restores true --faults-ms 10000";
    let names = [
        "revoked_tokens_probed",
        "valid_tokens_probed",
        "access_changes_unconfirmed",
        "users_restored",
        "certificate_cutoffs_checked",
    ];
    assert_seeds_reach(1..=6, flags, &names);
}

/// Runs `script` on four nodes, with the tokens of the users `kept` and `doomed`.
fn simulate(script: impl AsyncFnOnce(Arc<World>, Client, [String; 2])) {
    let plan = SimPlan::from_seed(1, &Overrides { no_faults: true, users: true, ..Overrides::default() });
    let plan = SimPlan { nodes: NODE, controllers: 3, shards: 1, groups: vec![(1, vec![1, 2, 3])], ..plan };
    scripted::with_cluster(plan, async |world, client| {
        let add = async |name| users::add_user(&client.admin(), name, &[]).await.expect("a new user").0;
        let tokens = [add("kept").await, add("doomed").await];
        assert_eq!(answers(&world, &tokens).await, [Some(true); 2], "a change is in force when it returns");
        script(world, client, tokens).await;
    });
}

async fn answers(world: &World, [kept, doomed]: &[String; 2]) -> [Option<bool>; 2] {
    [admits(world, NODE, kept).await, admits(world, NODE, doomed).await]
}

/// Deletes the user `doomed`, and returns the nodes that have not confirmed that.
async fn revoke(client: &Client) -> Vec<u64> {
    let update = users::change_access(&client.admin(), Change::DeleteUser("doomed".to_owned())).await;
    update.expect("a revocation").unconfirmed_nodes
}

fn isolate(world: &World) {
    scripted::separate(world, &[NODE], &[1, 2, 3]);
}

/// Cuts the node's power, and starts it where it reaches no other node.
async fn restart_alone(world: &Arc<World>) {
    world.crash(NODE, Crash::PowerCut);
    isolate(world);
    world.start(NODE);
    sleep(SETTLE).await;
}

#[test]
fn node_without_the_controller_keeps_its_rules_through_a_power_cut() {
    simulate(async |world, client, tokens| {
        assert_eq!(revoke(&client).await, [0; 0]);
        restart_alone(&world).await;
        assert_eq!(answers(&world, &tokens).await, [Some(true), Some(false)]);
    });
}

#[test]
fn node_that_misses_a_revocation_is_named_and_catches_up() {
    simulate(async |world, client, tokens| {
        isolate(&world);
        assert_eq!(revoke(&client).await, [NODE]);
        assert_eq!(
            answers(&world, &tokens).await,
            [Some(true); 2],
            "it enforces the last rules that it knows"
        );
        world.net.heal_all();
        sleep(SETTLE).await;
        assert_eq!(answers(&world, &tokens).await, [Some(true), Some(false)]);
        // The scheduler may just have moved the controller's leadership, and a new leader has to hear from
        // every node first.
        sleep(SETTLE / 4).await;
        let report = users::access_rules(&client.admin()).await.expect("the rules");
        assert_eq!((report.status.enforced, report.status.unconfirmed_nodes), (true, vec![]));
    });
}

#[test]
fn node_without_rules_admits_no_user_and_takes_none_from_a_stale_replica() {
    simulate(async |world, client, tokens| {
        world.crash(3, Crash::Kill);
        assert_eq!(revoke(&client).await, [3]);
        [1, 2, NODE].into_iter().for_each(|node| assert!(world.crash(node, Crash::Kill)));
        world.host(NODE).disk.wipe();
        [3, NODE].into_iter().for_each(|node| world.start(node));
        sleep(SETTLE).await;
        assert_eq!(admits(&world, 3, &tokens[1]).await, Some(true), "node 3 has the rules from before");
        assert_eq!(answers(&world, &tokens).await, [None; 2]);
        world.start(1);
        sleep(SETTLE).await;
        assert_eq!(answers(&world, &tokens).await, [Some(true), Some(false)]);
    });
}

#[test]
fn full_disk_neither_blocks_a_revocation_nor_undoes_it() {
    for (has_space_before_restart, expected) in [(false, [None; 2]), (true, [Some(true), Some(false)])] {
        simulate(async |world, client, tokens| {
            // The node frees its ballast once, so fill the disk again.
            for _ in 0..2 {
                world.host(NODE).disk.fill(0);
                sleep(SETTLE).await;
            }
            assert_eq!(revoke(&client).await, [0; 0]);
            assert_eq!(answers(&world, &tokens).await, [Some(true), Some(false)]);
            world.host(NODE).disk.heal();
            if has_space_before_restart {
                sleep(SETTLE).await;
            }
            restart_alone(&world).await;
            assert_eq!(answers(&world, &tokens).await, expected);
        });
    }
}

#[test]
fn watches_and_relayed_calls_count_against_the_limits_of_the_node() {
    simulate(async |world, _, _| {
        let held = |resource: &str| {
            let shares =
                world.host(NODE).with_node(flotilla_node::Node::share_usages).expect("the node runs");
            shares.iter().find(|usage| usage.resource == resource).map_or(0, |usage| usage.held)
        };
        // The status shows only what ordinary users hold.
        let token = "flotilla_harness-a".parse().expect("a valid token");
        let env = world.anonymous_env(1).with_credentials(None, Some(&token));
        let service = connect(&env, &address(NODE));
        // The simulated network buffers the responses of this method, so the call does not return.
        let at_gateway = async || KvClient::new(service.clone()).watch(WatchRequest::default()).await;
        let relayed = async {
            let options = ClientOptions::new([address(NODE)]).relay(Relay::Always);
            let client = Client::connect_with(options, &env).await.expect("a client");
            let mut watch = client.watch(ScanRange::All, WatchOptions::default()).await.expect("a watch");
            while watch.next().await.is_ok() {}
        };
        let mut calls = Box::pin(async { tokio::join!(at_gateway(), at_gateway(), relayed) });
        assert!(timeout(Duration::from_secs(2), &mut calls).await.is_err(), "the watches have ended");
        assert_eq!((held("watches"), held("relayed_calls") > 0), (2, true));
    });
}

#[test]
fn replayed_write_of_a_user_applies_once() {
    let flags = "--users --classes network --with network --migrates false --faults-ms 5000 --txn-clients 0 \
                 --watchers 0 --partial-failure false";
    crate::assert_seeds_reach(10..=13, flags, &["late_writes"]);
}

mod full {
    use super::*;

    #[test]
    fn recovery_keeps_the_access_changes_that_a_survivor_confirmed() {
        assert_seeds_reach(
            1..=4,
            "--loses-quorum --migrates false --faults-ms 1000",
            &["access_rules_recovered"],
        );
    }
}
