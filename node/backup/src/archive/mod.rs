//! The archiver, which runs a continuous backup on the controller's leader. One round adds one point:
//!
//! 1. Check the claim on the prefix, and read the chain's last point from it. If that point is not recorded
//!    yet, only record it. While the target is down, no write is paused.
//! 2. Take a cut. It comes second, so that it is not older than that point.
//! 3. Have the nodes upload the rows that changed in between (`increment`, [`writer`]).
//! 4. Write the point, create-only. This commits it, and fences a deposed leader.
//! 5. If a scheduled dump had ended before the cut, write the object that makes it a base.
//! 6. Record the point in the controller, and let the groups delete its changes.
//!
//! If the cut cannot continue the chain, it becomes point 0 of a new one, and the schedule takes a dump.

mod increment;
pub mod writer;

use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::command::{Empty, Kind, RecordPoint};
use flotilla_cloud_migration::{BackupSchedule, Backups, ChainRecord, Command, CutoverState};
use flotilla_dump::{Base, Claim, ManifestAccess, Point, PointSource};
use flotilla_env::Environment;
use flotilla_node_data::replica::reconciler::ActionError;
use flotilla_objstore::{ObjstoreError, Target, TargetAddress, WriteMode};
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::Registry;
use flotilla_types::Wire;
use flotilla_types::mutants::{self, Mutant};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, info, warn};

use self::increment::Increment;
use super::claim::{self, ClaimError, Intent};
use super::cut::{Cut, Cutter};
use super::dump_file::shard_metadata;
use super::job_client::JobRpcError;
use super::shared_directory::check_on_all_nodes;
use super::target;
use crate::BackupContext;

/// How often a node without a continuous backup to run checks for one.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the archiver checks whether a point is due. A cutover waits for this.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The longest time between points while a cutover is prepared, which keeps its last increment small.
const CUTOVER_POINT_INTERVAL: Duration = Duration::from_millis(500);
/// The delay after a failed round. It doubles with each further one, up to 16-fold.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How far the clock may be behind the last point before a new chain starts.
const CLOCK_SETBACK_MS_MAX: u64 = 60_000;

/// Why a round added no point.
#[derive(Debug, thiserror::Error)]
enum RoundError {
    #[error(transparent)]
    Target(#[from] ObjstoreError),
    #[error(transparent)]
    Controller(#[from] JobRpcError),
    #[error(transparent)]
    Cluster(#[from] ActionError),
    #[error(transparent)]
    Claim(#[from] ClaimError),
    #[error("a shard has dropped changes that were not backed up yet, so a new chain starts")]
    Compacted,
    #[error("the clock of the controller's leader differs from its followers'; correct it")]
    Clock,
    #[error("the controller's leader has changed or has no quorum")]
    NotLeader,
}

/// Runs until the node stops.
pub async fn run(context: &BackupContext) {
    loop {
        sleep_until(context.store.aligned_deadline(IDLE_POLL_INTERVAL)).await;
        let Some(state) = leader_state(context) else { continue };
        let cutter = || Cutter::new(context.peers.clone(), context.topology.clone(), &context.replicas);
        let backups = state.backups().clone();
        drop(state);
        if let Some(schedule) = backups.schedule.as_ref().filter(|_| backups.chain.is_some()) {
            let replaced = async {
                while leader_state(context).is_some_and(|state| state.backups().schedule == backups.schedule)
                {
                    sleep_until(context.store.aligned_deadline(IDLE_POLL_INTERVAL)).await;
                }
            };
            let archiver = Archiver {
                context,
                schedule,
                cutter: cutter(),
                target: None,
                claim: None,
                has_renewed: false,
                pending: None,
                cut_at: None,
            };
            tokio::select! {
                biased;
                () = replaced => {}
                () = Box::pin(archiver.run()) => {}
            }
        } else if backups.must_stop_archiving
            && let Err(error) = Box::pin(stop_archiving(context, cutter())).await
        {
            debug!(%error, "cannot stop archiving; will retry");
        }
    }
}

/// Opens the location of `schedule`, with a single retry for each request.
pub(crate) fn open(env: &Environment, schedule: &BackupSchedule) -> Result<Target, ObjstoreError> {
    target::open_fail_fast(env, schedule.target.clone().unwrap_or_default())
}

/// Returns the controller's state if this node leads it, and no recovery is changing the groups' data.
fn leader_state(context: &BackupContext) -> Option<Arc<ShardCtrler>> {
    let group = context.replicas.controller().filter(|it| it.is_leader() && it.has_applied_current_term())?;
    Some(group.machine()).filter(|state| state.registry().blocking_recovery().is_none())
}

/// Keeps a deposed leader from pausing writes, and from stopping the chain of its successor.
async fn confirm_leadership(context: &BackupContext) -> Result<(), RoundError> {
    let group = context.replicas.controller().ok_or(RoundError::NotLeader)?;
    group.confirm_leadership().await.then_some(()).ok_or(RoundError::NotLeader)
}

async fn stop_archiving(context: &BackupContext, cutter: Cutter) -> Result<(), RoundError> {
    confirm_leadership(context).await?;
    cutter.stop().await?;
    let kind = Some(Kind::ArchivingStopped(Empty {}));
    context.job_client.propose(Command { id: 0, epoch: 0, kind }).await?;
    info!("continuous backup stopped");
    Ok(())
}

/// Returns the id of the cutover that has fenced all groups, or 0.
fn fenced_cutover(backups: &Backups) -> u64 {
    let is_fenced = matches!(backups.cutover_state(), CutoverState::Fenced | CutoverState::Committed);
    backups.cutover.as_ref().filter(|_| is_fenced).map_or(0, |cutover| cutover.id)
}

/// A point whose cut is taken. It outlives a failed round, so that a retry neither pauses writes again nor
/// repeats uploads.
struct PendingPoint {
    increment: Increment,
    /// The dump that becomes a base with this point.
    base: Option<Base>,
}

/// Runs one schedule during one leadership.
struct Archiver<'a> {
    context: &'a BackupContext,
    schedule: &'a BackupSchedule,
    cutter: Cutter,
    /// Kept for its connections. After a failure it is opened again, with the current credentials.
    target: Option<Target>,
    /// The newest claim on the prefix when it was last checked.
    claim: Option<Claim>,
    /// Whether this archiver has written a claim, which it does before its first point.
    has_renewed: bool,
    pending: Option<PendingPoint>,
    /// When the last cut began.
    cut_at: Option<Instant>,
}

impl Archiver<'_> {
    async fn run(mut self) {
        let mut failures = 0_u32;
        while let Some(state) = leader_state(self.context) {
            let backups = state.backups();
            let is_current = backups.schedule.as_ref() == Some(self.schedule);
            let Some(chain) = backups.chain.as_ref().filter(|_| is_current) else { return };
            if failures == 0 && !self.is_due(backups, chain) {
                sleep(POLL_INTERVAL).await;
            } else if let Err(error) = Box::pin(self.round(&state, chain)).await {
                self.report(chain, error.to_string()).await;
                sleep(RETRY_DELAY * (1 << failures.min(4))).await;
                failures = failures.saturating_add(1);
            } else {
                failures = 0;
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    fn is_due(&self, backups: &Backups, chain: &ChainRecord) -> bool {
        let mut interval = Duration::from_millis(self.schedule.point_interval_ms);
        if backups.cutover_state() == CutoverState::Preparing {
            interval = interval.min(CUTOVER_POINT_INTERVAL);
        }
        match fenced_cutover(backups) {
            0 => backups.next_base().is_some() || self.cut_at.is_none_or(|at| at.elapsed() >= interval),
            cutover => cutover != chain.cutover,
        }
    }

    /// Adds one point. `state` was read before the round, and therefore before any cut that it takes.
    async fn round(&mut self, state: &ShardCtrler, chain: &ChainRecord) -> Result<(), RoundError> {
        let target = self.target.take().map_or_else(|| open(&self.context.env, self.schedule), Ok)?;
        self.check_claim(&target).await?;
        // If the prefix was emptied, a cluster of release 0.2.0 may have a chain with the same id there.
        let last = last_point(&target, chain).await?.filter(|last| last.cluster == state.registry().cluster);
        // The target is thus never more than one point ahead of the record, unless another cluster writes to
        // it.
        if let Some(last) = last.as_ref().filter(|last| last.number > chain.number) {
            let base = self.pending.take().filter(|it| it.increment.point == *last).and_then(|it| it.base);
            if let Some(base) = &base {
                target.put_base(base).await?;
            }
            self.record(chain, record_of(last, base)).await?;
            self.target = Some(target);
            return Ok(());
        }
        let next = last.as_ref().map(|last| (last.chain, last.number + 1));
        let is_next = |it: &PendingPoint| Some((it.increment.point.chain, it.increment.point.number)) == next;
        let mut pending = match self.pending.take().filter(is_next) {
            Some(pending) => pending,
            None => Box::pin(self.begin_point(&target, state, last)).await?,
        };
        if let Err(error) = Box::pin(self.commit(&target, &mut pending)).await {
            self.pending = Some(pending).filter(|_| !matches!(error, RoundError::Compacted));
            return Err(error);
        }
        let point = pending.increment.point;
        self.record(chain, record_of(&point, pending.base)).await?;
        if point.number == 0 {
            info!(chain = point.chain, "continuous backup started a chain");
        }
        if let Err(error) = self.cutter.release(point.shards.iter().map(|it| it.counter).collect()).await {
            debug!(%error, "cannot release archived changes; the next point will");
        }
        self.target = Some(target);
        Ok(())
    }

    async fn check_claim(&mut self, target: &Target) -> Result<(), RoundError> {
        if let Some(claim) = &self.claim
            && target.is_newest_claim(claim).await?
        {
            return Ok(());
        }
        self.claim = None;
        self.claim = Box::pin(claim::claim(self.context, target, self.schedule, Intent::Check)).await?;
        Ok(())
    }

    /// Takes the cut of the point after `last`, or of the first point of a new chain.
    async fn begin_point(
        &mut self,
        target: &Target,
        state: &ShardCtrler,
        last: Option<Point>,
    ) -> Result<PendingPoint, RoundError> {
        if last.is_none() {
            // The cut makes the groups keep their changes, so first make sure that these can be uploaded.
            target.probe_write().await?;
            // A leader whose mount is missing must not replace the chain with one on its own disk.
            if matches!(target.address(), TargetAddress::Directory { .. }) {
                let checked = check_on_all_nodes(self.context, self.schedule.url());
                Box::pin(checked).await.map_err(|failure| ActionError(failure.message))?;
            }
        }
        confirm_leadership(self.context).await?;
        self.now_ms().await?;
        self.cut_at = Some(Instant::now());
        let cut = self.cutter.take_cut(self.schedule.backlog_bytes_max()).await?;
        let now_ms = self.now_ms().await?;
        if let Some(last) = last.as_ref().filter(|last| lacks_writes(last, &cut)) {
            self.claim = None;
            return Err(Box::pin(claim::renounce(self.context, self.schedule.url(), last.chain))
                .await
                .into());
        }
        // A new chain replaces the backup for every restore, so it does not rely on an earlier check.
        if !self.has_renewed || last.is_none() {
            self.claim = Box::pin(claim::claim(self.context, target, self.schedule, Intent::Renew)).await?;
            self.has_renewed = true;
        }
        let recovery = claim::lossy_recovery(state.registry());
        let mut point = Point {
            cluster: state.registry().cluster.clone(),
            history: self.claim.as_ref().map_or(0, |claim| claim.history(recovery)),
            source: Some(source_of(state.registry())),
            // Rounded up, so that a restore to some time never includes a later write.
            time_ms: now_ms + 1,
            interval_ms: self.schedule.point_interval_ms,
            shards: cut.shards.iter().map(|shard| shard_metadata(shard.info.clone())).collect(),
            cutover: fenced_cutover(state.backups()),
            ..Point::default()
        };
        if let Some(last) = last {
            let Some(reason) = why_broken(&last, &cut, now_ms) else {
                return Ok(continue_chain(self.context, state, &last, &cut, point));
            };
            // A leader that wrote the next point has released its changes, which looks like a gap.
            if target.get_point(last.chain, last.number + 1).await?.is_some() {
                return Err(RoundError::NotLeader);
            }
            warn!(chain = last.chain, "the chain of the continuous backup has ended: {reason}");
        }
        point.chain = target.next_chain().await?;
        let newest = state.backups().newest_chain;
        if point.chain <= newest {
            // A cluster of release 0.2.0 that starts a chain here now would use the target's next id.
            target.put_point(&point).await?;
            point.chain = newest.saturating_add(1);
        }
        Ok(PendingPoint { increment: Increment::new(point, &[], &cut), base: None })
    }

    async fn commit(&self, target: &Target, pending: &mut PendingPoint) -> Result<(), RoundError> {
        pending.increment.upload(self, target).await?;
        if mutants::is_injected(Mutant::PointOverwritten) {
            let point = &pending.increment.point;
            let key = Point::key(point.chain, point.number);
            target.put(&key, point.to_json().into(), WriteMode::Overwrite).await?;
        }
        target.put_point(&pending.increment.point).await.map_err(|error| match error {
            ObjstoreError::Exists { .. } => RoundError::NotLeader,
            error => error.into(),
        })?;
        if let Some(base) = &pending.base {
            target.put_base(base).await?;
        }
        Ok(())
    }

    async fn now_ms(&self) -> Result<u64, RoundError> {
        let group = self.context.replicas.controller().ok_or(RoundError::NotLeader)?;
        match group.command_timestamp().await {
            0 if group.is_leader() => Err(RoundError::Clock),
            0 => Err(RoundError::NotLeader),
            now_ms => Ok(now_ms),
        }
    }

    async fn report(&self, chain: &ChainRecord, error: String) {
        if error == chain.error {
            return;
        }
        info!(error, "continuous backup cannot add a point; will retry");
        if let Err(error) = self.record(chain, RecordPoint { error, ..RecordPoint::default() }).await {
            debug!(%error, "cannot record the failure of a point");
        }
    }

    async fn record(&self, chain: &ChainRecord, record: RecordPoint) -> Result<(), JobRpcError> {
        let kind = Some(Kind::RecordPoint(RecordPoint { target: self.schedule.target.clone(), ..record }));
        self.context.job_client.propose(Command { id: 0, epoch: chain.id, kind }).await.map(drop)
    }
}

/// Reads the last point of `chain`. Returns `None` if it has none that a further point could follow.
async fn last_point(target: &Target, chain: &ChainRecord) -> Result<Option<Point>, ObjstoreError> {
    if chain.id == 0 {
        return Ok(None);
    }
    match target.last_point(chain.id, chain.number).await {
        Err(error) if error.is_damage() => {
            warn!(chain = chain.id, "the chain of the continuous backup has ended: {error}");
            Ok(None)
        }
        other => other.map(Some),
    }
}

fn record_of(point: &Point, base: Option<Base>) -> RecordPoint {
    RecordPoint {
        chain: point.chain,
        number: point.number,
        time_ms: point.time_ms,
        cutover: point.cutover,
        base: base.map_or(0, |base| base.job),
        ..RecordPoint::default()
    }
}

fn source_of(registry: &Registry) -> PointSource {
    let mut nodes: Vec<_> = registry.nodes.iter().collect();
    nodes.sort_by_key(|node| {
        !registry.group(0).is_some_and(|controller| controller.has_replica_on(node.node))
    });
    let addresses = nodes.into_iter().take(PointSource::ADDRESSES_MAX).map(|node| node.address.clone());
    PointSource { addresses: addresses.collect() }
}

/// Returns whether `last` has writes that the later `cut` lacks, so that the groups run on old disks.
fn lacks_writes(last: &Point, cut: &Cut) -> bool {
    let mut shards = last.shards.iter().zip(&cut.shards);
    shards.any(|(last, now)| now.info.counter < last.counter)
        && !mutants::is_injected(Mutant::WriterKnownById)
}

/// Returns why `cut` cannot follow `last` in one chain, if it cannot.
fn why_broken(last: &Point, cut: &Cut, now_ms: u64) -> Option<&'static str> {
    let mut shards = last.shards.iter().zip(&cut.shards);
    let is_covered = shards.all(|(last, now)| (now.archived..=now.info.counter).contains(&last.counter));
    if !is_covered && !mutants::is_injected(Mutant::ChainIgnoresGap) || last.shards.len() != cut.shards.len()
    {
        return Some("a shard dropped its backlog, because of its size, a full disk or a clock reset");
    }
    (last.time_ms.saturating_sub(now_ms) > CLOCK_SETBACK_MS_MAX).then_some("the clock was set back")
}

/// Makes `point` the successor of `last`. `state` is from before `cut`.
fn continue_chain(
    context: &BackupContext,
    state: &ShardCtrler,
    last: &Point,
    cut: &Cut,
    mut point: Point,
) -> PendingPoint {
    let rules =
        state.access().for_backup(context.options.enforce_access, state.latest_config().cluster_version);
    point.chain = last.chain;
    point.number = last.number + 1;
    point.history = last.history;
    point.previous_ms = last.time_ms;
    point.time_ms = point.time_ms.max(last.time_ms + 1);
    point.access = rules.map(|rules| ManifestAccess::new(&rules.to_bytes()));
    let base = state.backups().next_base().map(|dump| Base {
        chain: point.chain,
        job: dump.job,
        name: dump.url.rsplit('/').next().unwrap_or_default().to_owned(),
        after: dump.after_point,
        first: if mutants::is_injected(Mutant::PointBelowBase) { dump.after_point + 1 } else { point.number },
        first_ms: point.time_ms,
    });
    PendingPoint { increment: Increment::new(point, &last.shards, cut), base }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chain_ends_when_the_clock_is_set_back_by_over_a_minute() {
        let last = Point { time_ms: 100_000, ..Point::default() };
        let cut = Cut { shards: Vec::new() };
        let is_broken = [u64::MAX, 40_000, 39_999].map(|now_ms| why_broken(&last, &cut, now_ms).is_some());
        assert_eq!(is_broken, [false, false, true]);
    }
}
