//! What clients see while a shard moves.
//!
//! ```text
//!   fill a shard, rest, let the writers warm up; then, over and over:
//!     the shard moves to the other of two groups  -->  until all is settled, and a while more  -->  as long a peace (the baseline)
//!   meanwhile, on a schedule: writes to the moving shard, and writes to all others
//! ```
//!
//! The hand-over is the time between the old owner's last acknowledgement and the new one's first; a pause is the longest time
//! without an acknowledgement in the whole of a move, which may be the disk's doing. The longer one waits, the longer the longest
//! pause: so the same is measured without a move, for as long. A move's speed counts from the request to the first
//! acknowledgement by the new owner. Every write is noted and read back in the end.

mod hiccups;
mod idle;
mod prober;
mod report;

use std::time::Duration;

use flotilla_client::{Client, ClientOptions};
use flotilla_env::Environment;
use flotilla_proto::ctrl_v1::{GroupRecord, Registry};
use flotilla_types::{GroupId, ShardId, shard_of_key};
use tokio::time::{Instant, timeout};

pub use idle::{IdleMoveReport, measure_idle_moves};
pub use report::MoveReport;

use crate::error::BenchError;
use crate::fill::{FillSpec, ValueContent, fill, read_back};
use crate::sampler::{ResourceSampler, UsageBaseline};
use crate::target::Target;
use hiccups::HiccupMeter;
use prober::{Prober, Window};
use report::MoveStats;

/// All keys of the moving shard carry this hashtag.
const TAG: &str = "{bench-move}";
/// How long the values are that fill the shard.
const FILL_VALUE_BYTES: usize = 8 * 1024;
/// So many keys are written at least, unless the plan says otherwise...
const KEYS_MIN: u32 = 1000;
/// ... and at most.
const KEYS_MAX: u32 = 10_000_000;
/// A move that copies nothing for so long has failed. One that goes on may take any time: shards have any size.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// How often to look whether a move is done.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// One write may take so long.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(10);

/// What to measure.
#[derive(Clone, Debug)]
pub struct MovePlan {
    /// Nodes of the cluster.
    pub endpoints: Vec<String>,
    /// How often the shard moves.
    pub moves: u32,
    /// How much it holds.
    pub shard_bytes: u64,
    /// Writes a second to the moving shard.
    pub rate: f64,
    /// On so many of its keys; none: as many as fill it.
    pub keys: Option<u32>,
    /// Writes a second to the others.
    pub other_rate: f64,
    /// How long each of these is.
    pub value_bytes: usize,
    /// How long after each move what clients see still counts as its doing, the rest before the first, and the writers' warm-up; without clients, before each.
    pub cooldown: Duration,
    /// Whether the shard was filled by an earlier run.
    pub filled: bool,
    /// Any number that no earlier process has used: tells its values from those that are there.
    pub run_id: u32,
    /// How long connecting may take.
    pub connect_timeout: Duration,
}

impl MovePlan {
    fn validate(&self) -> Result<(), BenchError> {
        let checks = [
            ((1..=10_000).contains(&self.moves), "--moves must be from 1 to 10000"),
            (self.shard_bytes <= 1 << 40, "--shard-bytes must be up to 1 TiB (1099511627776)"),
            (
                (0.0..=200_000.0).contains(&self.rate) && self.rate > 0.0,
                "--rate must be above 0, up to 200000",
            ),
            (
                (0.0..=200_000.0).contains(&self.other_rate) && self.other_rate > 0.0,
                "--other-rate must be above 0, up to 200000",
            ),
            (
                self.keys.is_none_or(|keys| (1..=KEYS_MAX).contains(&keys)),
                "--keys must be from 1 to 10000000",
            ),
            ((16..=1 << 20).contains(&self.value_bytes), "--value-size must be from 16 to 1048576"),
            (!self.cooldown.is_zero(), "--peace must be some time: tidying up belongs to a move"),
        ];
        match checks.iter().find(|(is_valid, _)| !is_valid) {
            Some((_, message)) => Err(BenchError::InvalidPlan((*message).to_owned())),
            None => Ok(()),
        }
    }

    /// What the shard holds. It does not compress, so that the speed of a move is that of its bytes.
    fn fill_spec(&self) -> FillSpec {
        FillSpec { bytes: self.shard_bytes, value_bytes: FILL_VALUE_BYTES, content: ValueContent::Random }
    }

    /// How many keys of the moving shard are written. On few, a move has little to catch up with, however many writes there are.
    fn moving_keys(&self) -> u32 {
        let rows = u32::try_from(self.shard_bytes / FILL_VALUE_BYTES as u64).unwrap_or(KEYS_MAX);
        self.keys.unwrap_or(rows.clamp(KEYS_MIN, KEYS_MAX))
    }
}

/// Moves a shard to and fro and tells what clients saw; `log` is told what happens.
pub async fn measure_moves(plan: &MovePlan, log: &dyn Fn(&str)) -> Result<MoveReport, BenchError> {
    let mover = ShardMover::prepare(plan, log).await?;
    // What is tidied up after the filling is no move's doing.
    tokio::time::sleep(plan.cooldown).await;
    let (client, shard) = (&mover.client, mover.shard);
    let moving = Prober::start(client, plan, (plan.rate, plan.moving_keys()), TAG, None);
    let others = Prober::start(client, plan, (plan.other_rate, KEYS_MIN), "bench-other:", Some(shard));
    // Nor are the cold caches that writers meet at first: no baseline has them.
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
    let (mut moving, others) = (moving.finish().await, others.finish().await);
    moving.checks += read_back(client, TAG, plan.fill_spec()).await?;
    Ok(MoveReport::new(plan, &move_stats, [moving, others]))
}

/// A filled shard, and the two groups between which it moves.
struct ShardMover {
    client: Client,
    shard: ShardId,
    groups: [u64; 2],
    /// The nodes' memory since the shard is filled.
    memory: Option<(UsageBaseline, ResourceSampler)>,
}

impl ShardMover {
    async fn prepare(plan: &MovePlan, log: &dyn Fn(&str)) -> Result<Self, BenchError> {
        plan.validate()?;
        let client = connect(plan).await?;
        let shard = shard_of_key(TAG.as_bytes(), client.registry().shards);
        let groups = pick_two_groups(&client)?;
        if !plan.filled {
            fill(&client, TAG, plan.fill_spec(), log).await?;
        }
        let memory = ResourceSampler::start(&plan.endpoints).map(|sampler| (sampler.reset(), sampler));
        Ok(Self { client, shard, groups, memory })
    }

    /// Gives the shard to the group that does not have it: which that is, and by which configuration.
    async fn request_move(&self) -> Result<(u64, u64), BenchError> {
        let Self { client, shard, groups, .. } = self;
        let owner = client.config().shards.get(shard.get() as usize).copied().unwrap_or(0);
        let to = if owner == groups[0] { groups[1] } else { groups[0] };
        let move_error = |error| BenchError::Move(format!("shard {shard} cannot be moved: {error}"));
        Ok((to, client.admin().move_shard(*shard, GroupId(to)).await.map_err(move_error)?.config))
    }

    /// Waits until nobody owes anything of that configuration.
    async fn wait_settled(&self, config: u64) -> Result<(), BenchError> {
        let settled = || live_groups(&self.client.registry()).all(|group| group.settled >= config);
        self.wait_until("is not settled", settled).await
    }

    /// Waits until `done`; `problem` says what is wrong with the shard before.
    async fn wait_until(&self, problem: &str, is_done: impl Fn() -> bool) -> Result<(), BenchError> {
        if wait_while_progressing(is_done, || self.bytes_copied()).await {
            return Ok(());
        }
        let (shard, seconds) = (self.shard, STALL_TIMEOUT.as_secs());
        Err(BenchError::Move(format!(
            "shard {shard} {problem}, and nothing of it was copied for {seconds} s: see `flotilla status` for what holds it up"
        )))
    }

    /// How much of the shard its new owner has, by the replica that is furthest; 0 if none answers.
    async fn bytes_copied(&self) -> u64 {
        let nodes = self.client.status().await.nodes.into_iter().filter_map(|node| node.response.ok());
        let groups = nodes.flat_map(|node| node.replicas).filter_map(|replica| replica.group);
        let replicas = groups.flat_map(|group| group.shards).filter(|shard| shard.shard == self.shard.get());
        replicas.filter_map(|shard| shard.moving).map(|moving| moving.bytes_done).max().unwrap_or(0)
    }

    /// By how much any node's memory was above what it had when the shard was filled, at its peak since the last call.
    fn memory_mib(&self) -> Option<f64> {
        let (base, sampler) = self.memory.as_ref()?;
        let peak = sampler.usage_since(base).memory_mib();
        sampler.reset();
        Some(peak)
    }
}

/// Waits until `done`, for as long as `copied` grows. That is asked once in [`STALL_TIMEOUT`], so it disturbs no measurement.
async fn wait_while_progressing<F: Future<Output = u64>>(
    is_done: impl Fn() -> bool,
    copied: impl Fn() -> F,
) -> bool {
    let (mut last_polled, mut before) = (Instant::now(), 0);
    while !is_done() {
        if last_polled.elapsed() > STALL_TIMEOUT {
            let now = copied().await;
            if now <= before {
                return is_done();
            }
            (last_polled, before) = (Instant::now(), now);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

/// Millions of bytes a second.
fn mb_per_s(bytes: u64, elapsed: Duration) -> f64 {
    bytes as f64 / 1e6 / elapsed.as_secs_f64().max(f64::MIN_POSITIVE)
}

async fn connect(plan: &MovePlan) -> Result<Client, BenchError> {
    let writers = (prober::writer_count(plan.rate) + prober::writer_count(plan.other_rate)) as usize;
    let options = ClientOptions::new(plan.endpoints.iter().cloned()).timeout(OPERATION_TIMEOUT);
    let options = options.lanes(writers).max_in_flight(writers);
    let environment = Environment::real();
    let connecting =
        timeout(plan.connect_timeout, Box::pin(Client::connect_with(options, &environment))).await;
    let connected = match connecting {
        Ok(connected) => connected.map_err(|error| error.to_string()),
        Err(_) => Err(format!("no answer within {:?}", plan.connect_timeout)),
    };
    let endpoints = plan.endpoints.join(",");
    connected.map_err(|reason| BenchError::Connect { target: Target::Flotilla.name(), endpoints, reason })
}

/// Two groups between which the shard can move.
fn pick_two_groups(client: &Client) -> Result<[u64; 2], BenchError> {
    let registry = client.registry();
    let mut gids = live_groups(&registry).map(|group| group.gid);
    match (gids.next(), gids.next()) {
        (Some(first), Some(second)) => Ok([first, second]),
        _ => Err(BenchError::Move(
            "a shard needs two groups to move between: add one with `flotilla ctl join GID=NODE,NODE,NODE`"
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
    // The first acknowledgement tells who has the shard; without one there would be no hand-over.
    mover.wait_until("has acknowledged no write", || probers[0].served_by() != 0).await?;
    let (during, hiccup_meter) = (windows(), HiccupMeter::start());
    let start = Instant::now();
    let (to, config) = mover.request_move().await?;
    mover.wait_until("is not served by its new owner", || probers[0].served_by() == to).await?;
    let elapsed = start.elapsed();
    mover.wait_settled(config).await?;
    let settled_after = start.elapsed();
    let (cutover, writes) = (probers[0].cutover(), during[0].writes());
    // What is tidied up now is the move's doing, and is not to make the baseline worse.
    tokio::time::sleep(plan.cooldown).await;
    let (during, hiccups, observed_for) = (close(during), hiccup_meter.take(), start.elapsed());
    let (baseline, memory_mib) = (windows(), mover.memory_mib());
    tokio::time::sleep(observed_for).await;
    Ok(MoveStats {
        served_after: elapsed,
        settled_after,
        writes,
        cutover,
        baseline: close(baseline),
        during,
        hiccups,
        baseline_hiccups: hiccup_meter.take(),
        memory_mib,
        between_memory_mib: mover.memory_mib(),
    })
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wait_fails_only_when_the_copy_stalls() {
        // It would be done after 2.5 times the bound, and copies for so long.
        for (copies_for, completes) in
            [(STALL_TIMEOUT * 3, true), (STALL_TIMEOUT / 2, false), (Duration::ZERO, false)]
        {
            let start = Instant::now();
            let is_done = || start.elapsed() > STALL_TIMEOUT * 5 / 2;
            let copied = || ready(start.elapsed().min(copies_for).as_secs());
            assert_eq!(
                wait_while_progressing(is_done, copied).await,
                completes,
                "it copies for {copies_for:?}"
            );
        }
    }
}
