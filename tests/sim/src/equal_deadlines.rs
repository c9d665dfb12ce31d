//! Checks that no Redis request sees only some of the keys with one deadline as expired.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Client, Ops};
use flotilla_env::Clock;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::time::{sleep, timeout};

use crate::net::{HostId, address};
use crate::run::RunError;
use crate::world::World;

/// Commands without their keys. Each reply begins with the number of live keys.
const COMMANDS: [&str; 5] = [
    "KEYS twin?*",
    "EXISTS",
    "DEL",
    "EVAL \"return redis.call('exists', unpack(KEYS))\"",
    "EVAL \"redis.call('psetex', 'twin', 1, 1) return redis.call('exists', unpack(KEYS))\"",
];
const KEYS_PER_DEADLINE: u64 = 3;
/// The time between two deadlines, which is less than a request takes.
const INTERVAL_MS: u64 = 3;
/// The time from the writes to the first deadline.
const DELAY_MS: u64 = 50;
/// The difference between the clocks of consecutive nodes.
const SKEW_MS: u64 = 7;
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs each command while a series of `deadlines` passes. Returns how many keys each has found, or `None`
/// if a request failed, as it may after clock faults. All keys have expired by then.
///
/// # Errors
/// Fails if a command has seen a part of the keys of one deadline.
pub async fn check(
    world: &Arc<World>,
    client: &Client,
    deadlines: u64,
) -> Result<Vec<Option<u64>>, RunError> {
    let mut counts = Vec::new();
    let node = world.hosts().find(|(_, host)| host.is_running()).map(|(id, _)| id);
    let Some(node) = node else { return Ok(counts) };
    for (id, host) in world.hosts() {
        host.clock.reset_skew();
        host.clock.jump(i64::try_from(id % 4 * SKEW_MS).unwrap_or(0));
    }
    for command in COMMANDS {
        let counting = Box::pin(count_live_keys(world, client, node, command, deadlines));
        let count = timeout(REPLY_TIMEOUT, counting).await.ok().flatten();
        if let Some(count) = count.filter(|count| !count.is_multiple_of(KEYS_PER_DEADLINE)) {
            let message =
                format!("{command} found {count} keys, but they expire in sets of {KEYS_PER_DEADLINE}");
            return Err(RunError::new("equal-deadlines", message));
        }
        world.count("redis_equal_deadlines", u64::from(count.is_some()));
        counts.push(count);
        sleep(Duration::from_millis(2 * DELAY_MS + deadlines * INTERVAL_MS)).await;
    }
    world.hosts().for_each(|(_, host)| host.clock.reset_skew());
    Ok(counts)
}

async fn count_live_keys(
    world: &Arc<World>,
    client: &Client,
    node: HostId,
    command: &str,
    deadlines: u64,
) -> Option<u64> {
    let mut socket = BufReader::new(world.clone().connect_redis(node, address(node)).await.ok()?);
    let first_ms = world.host(node).clock.now_ms() + DELAY_MS;
    let first_deadline = sleep(Duration::from_millis(DELAY_MS));
    let keys: Vec<_> = (0..deadlines * KEYS_PER_DEADLINE).map(|index| format!("twin{index}")).collect();
    let puts = keys.iter().zip(0_u64..).fold(Ops::new(), |ops, (key, index)| {
        ops.put_until(key.clone(), "", first_ms + index / KEYS_PER_DEADLINE * INTERVAL_MS)
    });
    client.txn(puts).await.ok()?;
    first_deadline.await;
    let request = match command.split(' ').next() {
        Some("KEYS") => format!("{command}\r\n"),
        Some("EVAL") => format!("{command} {} {}\r\n", keys.len(), keys.join(" ")),
        _ => format!("{command} {}\r\n", keys.join(" ")),
    };
    socket.write_all(request.as_bytes()).await.ok()?;
    let mut reply = String::new();
    socket.read_line(&mut reply).await.ok()?;
    reply.trim_end().strip_prefix([':', '*'])?.parse().ok()
}
