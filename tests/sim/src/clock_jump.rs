//! Clock jumps: all nodes' clocks jump hours ahead for a few seconds, and an operator then resets the
//! cluster's time while the other faults and the shard moves continue.
//!
//! The history checkers find an expired key that returns, or a replayed write that is applied twice. The
//! final reads find a TTL that no longer expires.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_types::clock::clock_jump_ms;
use tokio::time::{Instant, sleep, timeout};

use crate::host::Crash;
use crate::run::RunError;
use crate::stale_replay;
use crate::world::World;
use flotilla_env::Rng;

/// The sizes of a jump: below and above the default retry window. Two of them must not add up to the
/// workload's long TTL.
const JUMP_MS: [u64; 3] = [300_000, 2 * 3_600_000, 10 * 3_600_000];
/// How long a healed cluster may take to accept a reset of everything.
const RESET_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// Runs up to two clock jumps that start before `deadline`, and returns with the clocks corrected.
pub async fn run(world: Arc<World>, client: Client, deadline: Instant) {
    let rng = world.rng.fork("excursions", 0);
    let replays = stale_replay::replay_writes(world.clone(), rng.fork("late writes", 0), deadline);
    let clock_jumps = async {
        for _ in 0..rng.range(1, 2) {
            sleep(rng.millis(1_000, 5_000)).await;
            if Instant::now() >= deadline {
                return;
            }
            jump_and_return(&world, &rng, deadline).await;
            sleep(rng.millis(0, 2_000)).await;
            let _ = tokio::time::timeout_at(deadline, reset(&world, &client)).await;
        }
    };
    tokio::join!(replays, clock_jumps);
}

async fn jump_and_return(world: &Arc<World>, rng: &Rng, deadline: Instant) {
    let at_ns = world.stopwatch.now_ns();
    let nodes = world.host_ids();
    let by_ms = rng.one_of(&JUMP_MS).cast_signed();
    nodes.iter().for_each(|id| world.host(*id).clock.jump(by_ms));
    // A running node distrusts the jump for longer than it lasts. A node that restarts cannot notice it.
    let restarts = rng.permille(800);
    if restarts {
        let killed: Vec<_> = nodes.iter().filter(|id| world.crash(**id, Crash::Kill)).collect();
        sleep(rng.millis(20, 200)).await;
        killed.into_iter().for_each(|id| world.start(*id));
    }
    sleep(rng.millis(2_000, 8_000).min(deadline.saturating_duration_since(Instant::now()))).await;
    nodes.iter().for_each(|id| world.host(*id).clock.jump(-by_ms));
    let detail = format!("{by_ms} ms ahead, {} restarts", if restarts { "with" } else { "without" });
    world.record_fault(at_ns, "clock_jump", &nodes, &detail, "clocks changed");
}

/// Repeats the reset until it has reached the controller and every shard.
pub async fn reset(world: &World, client: &Client) {
    loop {
        let resets = Box::pin(flotilla_admin::reset_clock(&client.admin())).await;
        for reset in resets.iter().filter(|reset| reset.result.as_ref().is_ok_and(|ahead| !ahead.is_zero())) {
            world.count(
                if reset.shard.is_some() { "shard_clock_resets" } else { "controller_clock_resets" },
                1,
            );
        }
        if resets.iter().all(|reset| reset.result.is_ok()) {
            return;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// If the plan has clock jumps, resets a healed cluster and checks that every group's leader is back at the
/// present and accepts write ids from correct clocks.
pub(crate) async fn reset_and_check(world: &World, client: &Client) -> Result<(), RunError> {
    if !world.plan.clock_jumps {
        return Ok(());
    }
    let finished = timeout(RESET_TIMEOUT, reset(world, client)).await;
    finished.map_err(|_| RunError::new("liveness", "the clock reset did not succeed after healing"))?;
    for node in Box::pin(client.status()).await.nodes.into_iter().filter_map(|node| node.response.ok()) {
        for leader in node.replicas.iter().filter(|replica| replica.role == "leader") {
            let shards = leader.group.iter().flat_map(|group| &group.shards);
            let times = shards.map(|shard| shard.time_ms.max(shard.id_time_ms));
            let latest_ms = times.fold(leader.controller_time_ms, u64::max);
            if let Some(ahead_ms) = clock_jump_ms(latest_ms, node.clock_ms) {
                let message = format!("group {} is {ahead_ms} ms ahead after the clock reset", leader.gid);
                return Err(RunError::new("liveness", message));
            }
        }
    }
    Ok(())
}
