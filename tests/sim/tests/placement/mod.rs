//! Scripted runs in which replicas follow the disk space, and in which the target of a replica change fails.
//! A simulated disk is low on space below 192 KiB, and full below 128 KiB.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_proto::ctrl_v1::Registry;
use flotilla_sim::disk::Stall;
use flotilla_sim::host::Crash;
use flotilla_sim::liveness::key_in_shard;
use flotilla_sim::plan::SimPlan;
use flotilla_sim::world::World;
use tokio::time::sleep;

use crate::scripted::{self, place_leader};

const KIB: u64 = 1024;
const WATERMARK_BYTES: u64 = 192 * KIB;

/// Returns a plan with one shard for each group. Each group is on three consecutive nodes.
fn ring(nodes: u64, groups: u32) -> SimPlan {
    let members = |gid: u64| (gid, (0..3).map(|offset| (gid - 1 + offset) % nodes + 1).collect());
    let mut plan = scripted::plan(nodes, groups, (1..=groups.into()).map(members).collect());
    plan.settings.snapshot_log_entries = 10;
    plan
}

/// Writes a new key of `bytes` to every shard.
async fn write(world: &World, client: &Client, round: u64, bytes: usize) {
    for shard in 0..world.plan.shards {
        let key = key_in_shard(&format!("{round}-"), shard, world.plan.shards);
        let written = client.put(key, vec![7; bytes]).await;
        written.unwrap_or_else(|error| panic!("round {round}, shard {shard}: {error}"));
    }
}

/// Returns the number of shard groups on `node`.
fn hosted(registry: &Registry, node: u64) -> usize {
    registry.groups.iter().filter(|group| group.gid != 0 && group.has_replica_on(node)).count()
}

/// Waits for up to `seconds` until `is_done` holds and no replica change is in flight.
async fn settle(client: &Client, seconds: u64, is_done: impl Fn(&Registry) -> bool) -> Registry {
    let is_settled =
        |registry: &Registry| is_done(registry) && registry.groups.iter().all(|it| it.change.is_none());
    let registry = scripted::wait_for_registry(client, Duration::from_secs(seconds), is_settled).await;
    assert!(registry.groups.iter().all(|it| it.replicas.len() == 3), "{registry:?}");
    registry
}

#[test]
fn replicas_leave_a_full_disk_that_leads_and_return_when_it_has_space() {
    let mut plan = ring(5, 5);
    plan.settings.balance_replicas_after_ms = 60_000;
    scripted::with_cluster(plan, async |world, client| {
        write(&world, &client, 0, 10_000).await;
        for gid in [0, 1, 4] {
            place_leader(&world, &client, gid, 1).await;
        }
        world.host(1).disk.fill(8 * KIB);
        settle(&client, 15, |registry| hosted(registry, 1) == 0).await;
        write(&world, &client, 1, 10_000).await;
        assert_eq!(client.admin().scheduler_status().await.expect("a status").blockers, [""; 0]);

        world.host(1).disk.heal();
        settle(&client, 90, |registry| hosted(registry, 1) >= 2).await;
    });
}

#[test]
fn disk_that_another_program_fills_slowly_refuses_no_write() {
    scripted::with_cluster(ring(5, 5), async |world, client| {
        for round in 0..40 {
            world.host(2).disk.fill((260 - 4 * round) * KIB);
            write(&world, &client, round, 100).await;
            sleep(Duration::from_secs(1)).await;
        }
        settle(&client, 0, |registry| hosted(registry, 2) == 0).await;
    });
}

/// Starts a copy of about a minute that replaces the replica on node 6, which is drained or lost, by one on
/// node 4.
async fn start_slow_copy(world: &Arc<World>, client: &Client, is_lost: bool) {
    for round in 0..30 {
        write(world, client, round, 20_000).await;
    }
    (1..=3).for_each(|node| world.net.limit_bandwidth(node, 4, Some(10_000)));
    if is_lost {
        client.admin().configure("node-lost-after", "60s").await.expect("the setting exists");
        world.crash(6, Crash::Kill);
    } else {
        client.admin().drain(6).await.expect("a drain");
    }
    while hosted(&client.admin().registry().await.expect("the registry"), 4) == 0 {
        sleep(Duration::from_millis(500)).await;
    }
    sleep(Duration::from_secs(3)).await;
}

/// Returns a plan in which group 1 is on nodes 2, 3 and 6, and nodes 4 and 5 are empty.
fn one_group() -> SimPlan {
    SimPlan { groups: vec![(1, vec![2, 3, 6])], ..ring(6, 1) }
}

#[test]
fn change_gets_another_target_if_its_own_dies_stalls_or_fills_up() {
    for (is_lost, fault) in [(false, "dies"), (false, "stalls"), (false, "fills up"), (true, "dies")] {
        println!("the target {fault}");
        scripted::with_cluster(one_group(), async |world, client| {
            // A simulated stall does not block the files of a snapshot, so it must come first.
            if fault == "stalls" {
                world.host(4).disk.stall(Stall::Everything);
            }
            start_slow_copy(&world, &client, is_lost).await;
            match fault {
                "dies" => assert!(world.crash(4, Crash::PowerCut)),
                "fills up" => world.host(4).disk.fill(100 * KIB),
                _ => {}
            }
            settle(&client, 40, |registry| hosted(registry, 5) == 1).await;
            write(&world, &client, 100, 100).await;
        });
    }
}

#[test]
fn copy_keeps_a_target_that_is_silent_for_5_seconds_in_every_20() {
    scripted::with_cluster(one_group(), async |world, client| {
        start_slow_copy(&world, &client, false).await;
        for _ in 0..3 {
            scripted::separate(&world, &[4], &world.host_ids());
            sleep(Duration::from_secs(5)).await;
            for other in world.host_ids() {
                world.net.heal(4, other);
                world.net.heal(other, 4);
            }
            sleep(Duration::from_secs(15)).await;
        }
        world.net.heal_all();
        settle(&client, 90, |registry| hosted(registry, 4) == 1).await;
    });
}

mod full {
    use super::*;

    #[test]
    fn disks_of_different_sizes_fill_evenly_as_the_data_grows() {
        let capacities = [1, 1, 2, 2, 3, 3].map(|size| size * 1024 * KIB);
        let mut plan = ring(6, 12);
        plan.settings.balance_replicas_after_ms = 10_000;
        scripted::with_cluster(plan, async |world, client| {
            (1..)
                .zip(capacities)
                .for_each(|(node, bytes)| world.host(node).disk.fill(bytes + WATERMARK_BYTES));
            sleep(Duration::from_secs(1)).await;
            let fills = || {
                let fill = |(node, capacity): (u64, u64)| {
                    let disk = world.host(node).with_node(|it| it.status().disk_status).flatten();
                    100 * (capacity + WATERMARK_BYTES - disk.expect("a status").free_bytes) / capacity
                };
                (1..).zip(capacities).map(fill).collect::<Vec<u64>>()
            };
            // By number, the small disks would be full long before the largest are half full.
            for round in 0.. {
                if fills()[4..].iter().all(|fill| *fill >= 55) {
                    break;
                }
                assert!(round < 100, "{:?}", fills());
                write(&world, &client, round, 4000).await;
                sleep(Duration::from_secs(3)).await;
            }
            sleep(Duration::from_secs(40)).await;
            let settled = settle(&client, 0, |_| true).await;
            assert!(fills().iter().all(|fill| (45..=80).contains(fill)), "{:?}", fills());
            sleep(Duration::from_secs(30)).await;
            assert_eq!(
                settle(&client, 0, |_| true).await.revision,
                settled.revision,
                "a replica moved again"
            );
        });
    }
}
