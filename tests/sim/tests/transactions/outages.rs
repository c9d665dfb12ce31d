//! A transaction that waits for an unavailable participant does not hold up the users of its other keys.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{GroupId, Ops, ShardId};
use flotilla_node::code_probe;
use flotilla_sim::host::Crash;
use flotilla_sim::world::World;
use tokio::time::{sleep, timeout};

use super::fixture::{Fixture, PARTICIPANT, PRIMARY, SPARE, keys, simulate};
use crate::redis::keyspace::Connection;

/// Shorter than the first attempt of a client, whose end would release the locks too.
const WAIT_MAX: Duration = Duration::from_millis(1200);
const PAUSE: Duration = Duration::from_millis(100);
const ROUNDS: usize = 10;

fn kill_participant(world: &World) {
    for node in PARTICIPANT.nodes {
        world.crash(*node, Crash::Kill);
    }
}

/// Increments `keys` in one Redis transaction, and returns the reply for the first.
async fn increment(world: &Arc<World>, keys: &[&String]) -> String {
    let mut connection = Connection::open(world, 1).await;
    assert_eq!(connection.run("MULTI").await, "+OK");
    for key in keys {
        assert_eq!(connection.run(&format!("INCR {key}")).await, "+QUEUED");
    }
    assert_eq!(connection.run("EXEC").await, format!("*{}", keys.len()));
    connection.read_line().await
}

/// The shard of [`PARTICIPANT`] must be unavailable.
async fn assert_other_shards_serve(fixture: &Fixture) {
    let world = &fixture.world;
    let [stable, unavailable, primary] = keys("shared");
    let others = async {
        for round in 1..=ROUNDS {
            sleep(PAUSE).await;
            let read = timeout(WAIT_MAX, Box::pin(fixture.client.get(stable.clone()))).await;
            read.expect("the key is unlocked").expect("a read");
            let written = timeout(WAIT_MAX, increment(world, &[&stable, &primary])).await;
            assert_eq!(written.expect("the write has a queue of its own"), format!(":{round}"));
        }
        fixture.heal("shared").await;
    };
    let all = [&stable, &unavailable, &primary];
    let (delayed, ()) = tokio::join!(Box::pin(increment(world, &all)), Box::pin(others));
    assert_eq!(delayed, format!(":{}", ROUNDS + 1));
}

#[test]
fn participant_without_a_quorum_delays_only_the_requests_that_need_it() {
    simulate(async |fixture| {
        kill_participant(&fixture.world);
        assert_other_shards_serve(&fixture).await;
    });
}

/// The shard moves to the primary's group, so all transactions need the same groups.
#[test]
fn stalled_handoff_delays_only_the_requests_that_need_its_shard() {
    simulate(async |fixture| {
        let world = Arc::downgrade(&fixture.world);
        fixture.world.failpoints.on_probe(move |probe| {
            if probe == code_probe::MOVE_SEALED
                && let Some(world) = world.upgrade()
            {
                kill_participant(&world);
            }
        });
        let admin = fixture.client.admin();
        Box::pin(admin.move_shard(ShardId(PARTICIPANT.shard), GroupId(PRIMARY.gid))).await.expect("a move");
        sleep(Duration::from_secs(2)).await;
        assert_other_shards_serve(&fixture).await;
    });
}

/// Only the coordinator's search for a suspect finds the source, and the next attempt must use that route.
#[test]
fn transaction_commits_at_the_source_while_the_target_of_a_move_is_down() {
    simulate(async |fixture| {
        let admin = fixture.client.admin();
        kill_participant(&fixture.world);
        Box::pin(admin.move_shard(ShardId(SPARE.shard), GroupId(PARTICIPANT.gid))).await.expect("a move");
        sleep(Duration::from_secs(2)).await;
        let [moving, _, primary] = keys("moving");
        let ops = Ops::new().put(moving, "x").put(primary, "x");
        Box::pin(fixture.client.txn(ops)).await.expect("a commit");
    });
}
