//! A group leader's part in the cut of a continuous backup or an export: the write pause.
//!
//! Commands wait in the group's proposal queue with their timestamps, and keep their order. A waiting
//! renewal of a TTL therefore precedes every command that could expire its key. A transaction across groups
//! is refused instead, so the keys that it renews get a grace period if they need one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_env::Spawner;
use flotilla_proto::freeze_v1::ShardPosition;
use flotilla_proto::freeze_v1::cut_request::Step;
use flotilla_proto::kv_v1::command::Kind;
use flotilla_proto::kv_v1::{Archive, Code, Reply};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::export::ShardExportInfo;
use flotilla_types::{GroupId, Wire};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use crate::kv::reply::{commit, read_refusal, wrong_leader};

/// The longest time for which one step pauses writes. It is below the time that a proposal may be queued.
pub const PAUSE_LIMIT_MAX: Duration = Duration::from_secs(3);
/// How often a leader checks whether its intents have finished.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The write pauses of the groups that a node leads, and the node's metrics of cuts.
#[derive(Default)]
pub struct WritePauses {
    groups: Mutex<BTreeMap<GroupId, WritePause>>,
    /// How often groups have paused their proposals.
    pub count: AtomicU64,
    /// For how long they have done so.
    pub total_duration: Mutex<Duration>,
    /// The attempts of this node that have ended with a cut.
    pub valid_cuts: AtomicU64,
    /// Its other attempts.
    pub failed_cuts: AtomicU64,
}

struct WritePause {
    until: Instant,
    /// Dropping this resumes the group's proposals.
    _resume: oneshot::Sender<()>,
}

impl WritePauses {
    /// Checks that group `gid` may propose a `Prepare`. It must not wait, because its attempt may have
    /// intents that another group is waiting for.
    ///
    /// # Errors
    /// Returns `KeyReserved` during a write pause. The coordinator then releases its locks and retries.
    pub fn check_prepare(&self, gid: GroupId) -> Result<(), Reply> {
        if self.is_active(gid) {
            let message = "a continuous backup or an export is pausing transactions for a moment: retry";
            return Err(Reply { write_hold: true, ..Reply::refused(Code::KeyReserved, message) });
        }
        Ok(())
    }

    /// Ends the write pause of group `gid`, if it has one.
    pub fn end(&self, gid: GroupId) {
        self.groups.lock().remove(&gid);
    }

    fn is_active(&self, gid: GroupId) -> bool {
        self.groups.lock().get(&gid).is_some_and(|pause| pause.until > Instant::now())
    }

    /// Executes one step, and returns the archived shards that the group then serves.
    ///
    /// # Errors
    /// Fails if the replica does not lead, or the step is refused or does not finish within its limit.
    pub fn step<'a>(
        self: &'a Arc<Self>,
        group: &'a Group<ShardKv>,
        step: Step,
        spawner: &'a Spawner,
    ) -> BoxFuture<'a, Result<Vec<ShardPosition>, Reply>> {
        Box::pin(async move {
            let gid = group.id().gid;
            if !group.is_leader() || group.leader().is_none() {
                self.groups.lock().remove(&gid);
                return Err(wrong_leader(gid, group.leader()));
            }
            match step {
                Step::Archive(command) => archive(group, command).await?,
                Step::DrainMs(limit_ms) => {
                    let (until, _) = self.begin(gid, limit_ms);
                    timeout_at(until, drain(group)).await.map_err(|_| pause_ended())?;
                }
                // Nothing would end a `Pause` that arrives after its `Confirm`.
                Step::PauseMs(_) if !self.is_active(gid) => return Err(pause_ended()),
                Step::PauseMs(limit_ms) => self.pause(group, limit_ms, spawner).await?,
                Step::Confirm(_) => {
                    let confirmed = group.read_barrier().await;
                    let machine = group.machine();
                    self.groups.lock().remove(&gid);
                    return confirmed.map(|()| positions(&machine)).map_err(|error| read_refusal(gid, error));
                }
            }
            Ok(positions(&group.machine()))
        })
    }

    // Replaces the group's write pause. Returns its deadline, and a channel that closes if it ends earlier.
    fn begin(&self, gid: GroupId, limit_ms: u64) -> (Instant, oneshot::Receiver<()>) {
        let now = Instant::now();
        let until = now + Duration::from_millis(limit_ms).min(PAUSE_LIMIT_MAX);
        let (resume, ended) = oneshot::channel();
        let mut groups = self.groups.lock();
        groups.retain(|_, pause| pause.until > now);
        groups.insert(gid, WritePause { until, _resume: resume });
        (until, ended)
    }

    async fn pause(
        self: &Arc<Self>,
        group: &Group<ShardKv>,
        limit_ms: u64,
        spawner: &Spawner,
    ) -> Result<(), Reply> {
        let started = Instant::now();
        let (until, ended) = self.begin(group.id().gid, limit_ms);
        let (on_paused, paused) = oneshot::channel();
        let group = group.clone();
        let pauses = self.clone();
        spawner.spawn(async move {
            tokio::select! {
                biased;
                _ = timeout_at(until, ended) => {}
                () = group.pause_proposals(on_paused) => {}
            }
            pauses.count.fetch_add(1, Ordering::Relaxed);
            *pauses.total_duration.lock() += started.elapsed();
        });
        paused.await.map_err(|_| pause_ended())
    }
}

fn pause_ended() -> Reply {
    Reply::refused(Code::NotReady, "the write pause ended before the writes in flight had finished: retry")
}

async fn drain(group: &Group<ShardKv>) {
    group.wait_for_proposals().await;
    let has_intents = || group.machine().open_intents().next().is_some();
    while has_intents() {
        sleep(DRAIN_POLL_INTERVAL).await;
    }
}

async fn archive(group: &Group<ShardKv>, command: Archive) -> Result<(), Reply> {
    group.read_barrier().await.map_err(|error| read_refusal(group.id().gid, error))?;
    let stop = command.stop;
    if group.machine().is_changed_by(&command) && !(stop && group.machine().is_frozen()) {
        commit(group, Kind::Archive(command)).await?;
    }
    if stop && group.machine().archives().next().is_some() {
        return Err(Reply::refused(Code::NotReady, "an archived shard is frozen or moving: retry"));
    }
    Ok(())
}

fn positions(machine: &ShardKv) -> Vec<ShardPosition> {
    let mut oldest_intents = BTreeMap::new();
    for open in machine.open_intents() {
        oldest_intents.entry(open.intent.shard).or_insert(open.intent.number);
    }
    let served = machine.archives().filter(|(shard, _)| machine.serves(*shard));
    let positions = served.filter_map(|(shard, archive)| {
        let ShardExportInfo { counter, time_ms, floor_ms, clock, bytes, sessions, .. } =
            machine.export_info(shard)?;
        Some(ShardPosition {
            shard: shard.get(),
            counter,
            time_ms,
            floor_ms,
            clock: clock.to_bytes(),
            bytes,
            sessions,
            oldest_intent: oldest_intents.get(&shard.get()).copied(),
            archived: archive.archived,
            backlog_bytes: archive.bytes,
        })
    });
    positions.collect()
}
