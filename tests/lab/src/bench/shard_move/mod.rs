//! Measures the effect of shard moves on clients.
//!
//! ```text
//!   prefill the shard --> cooldown --> start the writers --> warm up --> for each move:
//!
//!   |------------------- move window --------------------|---- baseline window, equally long ----|
//!   request --> served by target --> settled --> cooldown
//! ```
//!
//! The shard alternates between two groups. Two open-loop [`Prober`]s write throughout, one to the moving
//! shard and one to all other shards. The report distinguishes:
//!
//! * The *handoff*: the time between the source group's last acknowledgement and the target group's first.
//! * The *pause*: the moving shard's longest gap between acknowledgements anywhere in the move window. It may
//!   have another cause than the handoff, such as a slow fsync.
//! * The *speed*: the shard's size divided by the time from the request to the target's first
//!   acknowledgement.
//!
//! The longest gap in a window grows with the window's length even without a move. Each move is therefore
//! compared with a baseline window of the same length. At the end, the watched keys and a sample of the
//! prefilled rows are read back and verified.

mod prober;
mod report;

use std::time::Duration;

use flotilla_client::{Client, ClientOptions};
use flotilla_env::Credentials;
use flotilla_proto::ctrl_v1::{GroupRecord, Registry};
use flotilla_types::{GroupId, ShardId, shard_of_key};
use tokio::time::{Instant, timeout};

pub use report::MoveReport;

use crate::bench::error::BenchError;
use crate::bench::fill::{FILL_VALUE_BYTES, fill, read_back};
use crate::bench::target::Target;
use prober::{Prober, Window};
use report::MoveStats;

/// The hashtag that places a key in the moving shard.
const TAG: &str = "{bench-move}";
/// The number of keys written in the other shards, and the minimum for the moving shard.
const KEYS_MIN: u32 = 1000;
/// The maximum number of keys written in the moving shard.
const KEYS_MAX: u32 = 10_000_000;
/// A move fails if it copies nothing for this long. There is no limit on its total time, because shards can
/// have any size.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// The interval at which the progress of a move is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The timeout of each write.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The parameters of a shard move benchmark.
#[derive(Clone, Debug)]
pub struct MovePlan {
    /// The addresses of the cluster's nodes.
    pub endpoints: Vec<String>,
    /// The credentials of an admin, for a secure cluster.
    pub credentials: Credentials,
    /// The number of moves.
    pub moves: u32,
    /// The amount of data with which the shard is prefilled.
    pub shard_bytes: u64,
    /// The writes per second to the moving shard.
    pub rate: f64,
    /// The total writes per second to the other shards.
    pub other_rate: f64,
    /// The time after a move has settled that still belongs to its window, to cover the compactions that it
    /// causes. This is also the wait after prefilling and the writers' warm-up.
    pub cooldown: Duration,
    /// Whether an earlier run has prefilled the shard.
    pub prefilled: bool,
    /// An id that distinguishes this process's values from those of earlier runs.
    pub run_id: u32,
    /// The timeout for connecting to the cluster.
    pub connect_timeout: Duration,
}

impl MovePlan {
    fn validate(&self) -> Result<(), BenchError> {
        let checks = [
            ((1..=10_000).contains(&self.moves), "--moves must be from 1 to 10000"),
            (self.shard_bytes <= 1 << 40, "--shard-bytes must be at most 1TiB"),
            (
                (0.0..=200_000.0).contains(&self.rate) && self.rate > 0.0,
                "--rate must be above 0 and at most 200000",
            ),
            (
                (0.0..=200_000.0).contains(&self.other_rate) && self.other_rate > 0.0,
                "--other-rate must be above 0 and at most 200000",
            ),
            (!self.cooldown.is_zero(), "--baseline must be above 0, to cover the cleanup after a move"),
        ];
        match checks.iter().find(|(is_valid, _)| !is_valid) {
            Some((_, message)) => Err(BenchError::InvalidPlan((*message).to_owned())),
            None => Ok(()),
        }
    }

    /// Returns the number of keys in the moving shard that receive writes. With few keys the change log stays
    /// small at any write rate, which makes the delta phase unrealistically easy.
    fn moving_keys(&self) -> u32 {
        let rows = u32::try_from(self.shard_bytes / FILL_VALUE_BYTES as u64).unwrap_or(KEYS_MAX);
        rows.clamp(KEYS_MIN, KEYS_MAX)
    }
}

/// Moves a shard back and forth under write load and reports the effect on clients. `log` receives progress
/// messages.
///
/// # Errors
/// Fails if the plan is invalid, the cluster is unreachable or has fewer than two groups, a move is refused
/// or stalls, or the prefilled rows cannot be written or verified.
pub async fn measure_moves(plan: &MovePlan, log: &dyn Fn(&str)) -> Result<MoveReport, BenchError> {
    let mover = ShardMover::prepare(plan, log).await?;
    // Let the compactions caused by prefilling finish, so that they are not attributed to the first move.
    tokio::time::sleep(plan.cooldown).await;
    let client = &mover.client;
    let shard = mover.shard;
    let moving = Prober::start(client, plan, (plan.rate, plan.moving_keys()), TAG, None);
    let others = Prober::start(client, plan, (plan.other_rate, KEYS_MIN), "bench-other:", Some(shard));
    // Warm up the caches. Otherwise only the first move would see cold caches, and no baseline would.
    tokio::time::sleep(plan.cooldown).await;
    let mut move_stats = Vec::new();
    for number in 1..=plan.moves {
        let stats = measure_one_move(plan, &mover, [&moving, &others]).await;
        let stats = match stats {
            Ok(stats) => stats,
            Err(error) => {
                moving.finish().await;
                others.finish().await;
                return Err(error);
            }
        };
        log(&format!("move {number} of {}: {stats}", plan.moves));
        move_stats.push(stats);
    }
    let mut moving = moving.finish().await;
    let others = others.finish().await;
    // The moves have pinned the shard. If the release fails, `flotilla ctl query` lists the pin.
    drop(client.admin().release_shard(shard).await);
    moving.checks += read_back(client, TAG, plan.shard_bytes).await?;
    Ok(MoveReport::new(plan, &move_stats, [moving, others]))
}

/// Moves a prefilled shard between two groups.
struct ShardMover {
    client: Client,
    shard: ShardId,
    groups: [u64; 2],
}

impl ShardMover {
    async fn prepare(plan: &MovePlan, log: &dyn Fn(&str)) -> Result<Self, BenchError> {
        plan.validate()?;
        let client = connect(plan).await?;
        let shard = shard_of_key(TAG.as_bytes(), client.registry().shards);
        let groups = pick_two_groups(&client)?;
        if !plan.prefilled {
            fill(&client, TAG, plan.shard_bytes, log).await?;
        }
        Ok(Self { client, shard, groups })
    }

    /// Requests a move to the group that does not own the shard. Returns that gid and the new config's
    /// number.
    async fn request_move(&self) -> Result<(u64, u64), BenchError> {
        let Self { client, shard, groups } = self;
        let owner = client.config().shards.get(shard.get() as usize).copied().unwrap_or(0);
        let to = if owner == groups[0] { groups[1] } else { groups[0] };
        let move_error = |error| BenchError::Move(format!("shard {shard} cannot be moved: {error}"));
        Ok((to, client.admin().move_shard(*shard, GroupId(to)).await.map_err(move_error)?.config))
    }

    /// Waits until every `Live` group has settled `config` (finished all its shard moves up to it).
    async fn wait_settled(&self, config: u64) -> Result<(), BenchError> {
        let settled = || live_groups(&self.client.registry()).all(|group| group.settled >= config);
        self.wait_until("has not finished moving", settled).await
    }

    /// Waits until `is_done` returns true, or fails if the move stalls. `problem` goes into the error
    /// message.
    async fn wait_until(&self, problem: &str, is_done: impl Fn() -> bool) -> Result<(), BenchError> {
        if wait_while_progressing(is_done, || self.bytes_copied()).await {
            return Ok(());
        }
        let shard = self.shard;
        let seconds = STALL_TIMEOUT.as_secs();
        Err(BenchError::Move(format!(
            "shard {shard} {problem}, and no data was copied for {seconds} s: \
             run `flotilla status` to find the cause"
        )))
    }

    /// Returns the bytes copied so far, as the maximum over all replicas, or 0 if no replica reports a move.
    async fn bytes_copied(&self) -> u64 {
        let nodes = self.client.status().await.nodes.into_iter().filter_map(|node| node.response.ok());
        let groups = nodes.flat_map(|node| node.replicas).filter_map(|replica| replica.group);
        let replicas = groups.flat_map(|group| group.shards).filter(|shard| shard.shard == self.shard.get());
        replicas.filter_map(|shard| shard.moving).map(|moving| moving.bytes_done).max().unwrap_or(0)
    }
}

/// Waits until `is_done` returns true. Returns false if `copied` stops growing first. `copied` is called only
/// once per [`STALL_TIMEOUT`], so that it does not disturb the measurement.
async fn wait_while_progressing<F: Future<Output = u64>>(
    is_done: impl Fn() -> bool,
    copied: impl Fn() -> F,
) -> bool {
    let mut last_polled = Instant::now();
    let mut before = 0;
    while !is_done() {
        if last_polled.elapsed() > STALL_TIMEOUT {
            let now = copied().await;
            if now <= before {
                return is_done();
            }
            last_polled = Instant::now();
            before = now;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

/// Returns a speed in MB/s (10^6 bytes).
fn mb_per_s(bytes: u64, elapsed: Duration) -> f64 {
    bytes as f64 / 1e6 / elapsed.as_secs_f64().max(f64::MIN_POSITIVE)
}

async fn connect(plan: &MovePlan) -> Result<Client, BenchError> {
    let writers = (prober::writer_count(plan.rate) + prober::writer_count(plan.other_rate)) as usize;
    let options = ClientOptions::new(plan.endpoints.iter().cloned()).timeout(OPERATION_TIMEOUT);
    let options = options.lanes(writers).max_in_flight(writers);
    let environment = plan.credentials.environment();
    let connecting = timeout(plan.connect_timeout, Client::connect_with(options, &environment)).await;
    let connected = match connecting {
        Ok(connected) => connected.map_err(|error| error.to_string()),
        Err(_) => Err(format!("no response within {:?}", plan.connect_timeout)),
    };
    let endpoints = plan.endpoints.join(",");
    connected.map_err(|reason| BenchError::Connect { target: Target::Flotilla.name(), endpoints, reason })
}

/// Returns the gids of the first two `Live` groups.
fn pick_two_groups(client: &Client) -> Result<[u64; 2], BenchError> {
    let registry = client.registry();
    let mut gids = live_groups(&registry).map(|group| group.gid);
    match (gids.next(), gids.next()) {
        (Some(first), Some(second)) => Ok([first, second]),
        _ => Err(BenchError::Move(
            "moving a shard requires two groups: add one with `flotilla ctl join GID=NODE,NODE,NODE`"
                .to_owned(),
        )),
    }
}

fn live_groups(registry: &Registry) -> impl Iterator<Item = &GroupRecord> {
    registry.groups.iter().filter(|group| group.gid != 0 && group.leave_config == 0)
}

async fn measure_one_move(
    plan: &MovePlan,
    mover: &ShardMover,
    probers: [&Prober; 2],
) -> Result<MoveStats, BenchError> {
    let windows = || probers.map(Prober::open_window);
    let close = |windows: [Window; 2]| windows.map(Window::close);
    // The handoff is timed from the source's last acknowledgement, so there must be one before the move.
    mover.wait_until("has acknowledged no write", || probers[0].served_by() != 0).await?;
    let during = windows();
    let start = Instant::now();
    let (to, config) = mover.request_move().await?;
    mover.wait_until("is not served by the target group", || probers[0].served_by() == to).await?;
    let elapsed = start.elapsed();
    mover.wait_settled(config).await?;
    let settled_after = start.elapsed();
    let handoff = probers[0].handoff();
    let writes = during[0].writes();
    // The cleanup after a move belongs to the move window, and must not inflate the baseline.
    tokio::time::sleep(plan.cooldown).await;
    let during = close(during);
    let observed_for = start.elapsed();
    let baseline = windows();
    tokio::time::sleep(observed_for).await;
    Ok(MoveStats { served_after: elapsed, settled_after, writes, handoff, baseline: close(baseline), during })
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wait_fails_only_when_the_copy_stalls() {
        // The move needs 2.5 times the stall timeout, but makes progress only during `copies_for`.
        for (copies_for, completes) in
            [(STALL_TIMEOUT * 3, true), (STALL_TIMEOUT / 2, false), (Duration::ZERO, false)]
        {
            let start = Instant::now();
            let is_done = || start.elapsed() > STALL_TIMEOUT * 5 / 2;
            let copied = || ready(start.elapsed().min(copies_for).as_secs());
            assert_eq!(
                wait_while_progressing(is_done, copied).await,
                completes,
                "the copy progresses for {copies_for:?}"
            );
        }
    }
}
