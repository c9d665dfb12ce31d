//! Scripted runs of clients that cannot reach advertised addresses. Simulated time counts only round trips,
//! fsyncs and timers, so the bounds hold whatever the load of the host.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Client, ClientOptions, Relay};
use flotilla_sim::host::Crash;
use flotilla_sim::net::{FIRST_CLIENT_HOST, address};
use flotilla_sim::world::World;
use tokio::time::{Instant, sleep};

use crate::scripted;

/// The nodes of the controller and of the only group.
const REPLICAS: [u64; 3] = [1, 2, 3];

/// Runs `script` on five nodes. Nodes 4 and 5 host nothing, so they serve only as endpoints.
fn simulate(script: impl AsyncFnOnce(Arc<World>)) {
    scripted::with_cluster(scripted::plan(5, 1, vec![(1, REPLICAS.to_vec())]), async |world, client| {
        client.put("key", "value").await.expect("a write");
        sleep(Duration::from_secs(3)).await;
        script(world).await;
    });
}

async fn connect(world: &World, number: u64, endpoints: &[u64], relay: Relay) -> Client {
    let options = ClientOptions::new(endpoints.iter().copied().map(address)).relay(relay);
    Client::connect_with(options, &world.client_env(number)).await.expect("the client connects")
}

/// Silently drops everything between client `number` and `nodes`.
fn black_hole(world: &World, number: u64, nodes: &[u64]) {
    scripted::separate(world, &[FIRST_CLIENT_HOST + number], nodes);
}

/// Returns the milliseconds that one append takes.
async fn append_ms(client: &Client) -> u128 {
    let started = Instant::now();
    client.append("log", "x").await.expect("a write");
    started.elapsed().as_millis()
}

fn relayed_streams(world: &World) -> u64 {
    world.counts().get("net_relayed_stream").copied().unwrap_or(0)
}

#[test]
fn first_write_behind_a_black_hole_takes_under_120_ms_unless_relays_are_forbidden() {
    simulate(async |world| {
        for (number, endpoints) in [(1, &[4][..]), (2, &[1, 2, 3, 4])] {
            black_hole(&world, number, &REPLICAS);
            let started = Instant::now();
            append_ms(&connect(&world, number, endpoints, Relay::Auto).await).await;
            assert!(started.elapsed().as_millis() < 120, "{:?} through {endpoints:?}", started.elapsed());
        }
        let options = ClientOptions::new([address(4)]).relay(Relay::Never);
        let forbidden = async { Client::connect_with(options, &world.client_env(1)).await?.get("key").await };
        let error = Box::pin(forbidden).await.expect_err("no replica is reachable");
        assert!(error.to_string().contains("--relay"), "{error}");
    });
}

#[test]
fn relay_is_used_only_when_needed_or_forced() {
    simulate(async |world| {
        append_ms(&connect(&world, 1, &[4], Relay::Auto).await).await;
        assert_eq!(relayed_streams(&world), 0);
        let forced = connect(&world, 2, &[4], Relay::Always).await;
        append_ms(&forced).await;
        sleep(Duration::from_secs(10)).await;
        black_hole(&world, 2, &REPLICAS);
        assert!(append_ms(&forced).await < 30 && relayed_streams(&world) > 0);
    });
}

#[test]
fn busy_client_moves_to_a_relay_and_back_and_applies_each_write_once() {
    simulate(async |world| {
        let client = connect(&world, 1, &[4, 5], Relay::Auto).await;
        let mut appends = 0;
        let mut slowest_ms = async |seconds| {
            let started = Instant::now();
            let mut slowest = 0;
            while started.elapsed() < Duration::from_secs(seconds) {
                slowest = slowest.max(append_ms(&client).await);
                appends += 1;
                sleep(Duration::from_millis(10)).await;
            }
            slowest
        };
        slowest_ms(1).await;
        black_hole(&world, 1, &REPLICAS);
        let to_relay = slowest_ms(3).await;
        assert!((300..1500).contains(&to_relay), "{to_relay} ms to find a relay");

        // One of the two endpoints is the relay.
        let mut to_other_relay = 0;
        for (lost, kept) in [(4, 5), (5, 4)] {
            world.net.heal(FIRST_CLIENT_HOST + 1, kept);
            world.net.heal(kept, FIRST_CLIENT_HOST + 1);
            black_hole(&world, 1, &[lost]);
            to_other_relay = to_other_relay.max(slowest_ms(3).await);
        }
        assert!((300..1500).contains(&to_other_relay), "{to_other_relay} ms to find another relay");

        world.net.heal_all();
        let returning = slowest_ms(5).await;
        black_hole(&world, 1, &[4, 5]);
        let direct = slowest_ms(1).await;
        assert!(returning < 30 && direct < 30, "{returning} ms while returning, then {direct} ms");
        let log = client.get("log").await.expect("a read").expect("the key exists");
        assert_eq!(log.value.len(), appends);
    });
}

#[test]
fn client_that_loses_its_link_to_its_only_endpoint_uses_another_node_as_the_relay() {
    simulate(async |world| {
        let leader = scripted::leader(&world, 1);
        let client = connect(&world, 1, &[leader], Relay::Auto).await;
        append_ms(&client).await;
        black_hole(&world, 1, &[leader]);
        assert!(append_ms(&client).await < 3000 && append_ms(&client).await < 30);
    });
}

#[test]
fn failover_from_a_dead_leader_is_as_fast_as_without_relays() {
    for crash in [Crash::Kill, Crash::PowerCut] {
        simulate(async |world| {
            black_hole(&world, 3, &REPLICAS);
            let never = connect(&world, 1, &[1, 2, 3, 4], Relay::Never).await;
            let auto = connect(&world, 2, &[1, 2, 3, 4], Relay::Auto).await;
            let relayed = connect(&world, 3, &[4], Relay::Auto).await;
            let all_ms = async || tokio::join!(append_ms(&never), append_ms(&auto), append_ms(&relayed));
            all_ms().await;
            assert!(world.crash(scripted::leader(&world, 1), crash));
            let times = Box::pin(all_ms()).await;
            // The clients differ by up to one backoff.
            assert!(times.1.max(times.2) <= times.0 + 400, "{times:?} ms, {crash:?}");

            let started = Instant::now();
            append_ms(&connect(&world, 4, &[1, 2, 3, 4], Relay::Auto).await).await;
            let limit_ms = if crash == Crash::Kill { 60 } else { 1200 };
            assert!(started.elapsed().as_millis() < limit_ms, "a new client took {:?}", started.elapsed());
        });
    }
}
