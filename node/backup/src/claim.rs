//! Proves that this cluster is the writer of its schedule's prefix, before it adds or deletes anything there.
//!
//! A *claim* is first recorded in the controller, and then created at the target. The cluster writes a new
//! one before each scheduled backup, and before the first point of each leadership. Two copies of the same
//! disks draw different tokens for the same claim, so one of them is refused from then on.
//! [`flotilla_objstore::Ownership`] has the rules.

use std::time::Duration;

use flotilla_cloud_migration::command::{Kind, ScheduleRefused};
use flotilla_cloud_migration::schedule::is_scheduled_name;
use flotilla_cloud_migration::{
    BackupSchedule, Backups, ClaimRecord, Command, JobFailure, JobState, JobTarget, PromotionRecord,
};
use flotilla_dump::Claim;
use flotilla_objstore::{ObjstoreError, Ownership, Target, Writer};
use flotilla_proto::migration_v1::ChangeCode;
use flotilla_raft_store::Group;
use flotilla_shardctrler::api::{RecoveredGroup, RecoveryAction, Registry};
use flotilla_types::cluster_version::THIRD;
use flotilla_types::mutants::{self, Mutant};
use tokio::time::{Instant, sleep_until};
use tracing::{debug, warn};

use super::job_client::JobRpcError;
use super::{archive, shared_directory, target};
use crate::BackupContext;

/// The number of times that the state is read in one call. A renewal takes two, and each race adds to them.
const STEPS_MAX: u32 = 10;
/// How often a node checks whether it leads the controller.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the leader checks the claim between two backups.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// Why a cluster may not write to its prefix now.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    #[error(
        "this cluster may not write to {url}: {reason}; choose another prefix. To go on from that backup \
         instead, run `flotilla backup schedule {url} --take-over`, which deletes nothing, on a cluster that \
         has restored it"
    )]
    Foreign { url: String, reason: String },
    #[error(transparent)]
    Target(#[from] ObjstoreError),
    #[error(transparent)]
    Controller(#[from] JobRpcError),
    #[error("{}", .0.message)]
    Directory(JobFailure),
    #[error("the claim on the backup's location keeps changing; retry")]
    Contended,
}

impl ClaimError {
    /// Returns the failure of the scheduled backup that this error prevents.
    pub fn to_failure(&self) -> JobFailure {
        let (code, retryable) = match self {
            Self::Target(error) => return target::job_failure(error, JobState::Init),
            Self::Directory(failure) => return failure.clone(),
            Self::Foreign { .. } => (Backups::FOREIGN_TARGET_CODE, false),
            Self::Controller(_) | Self::Contended => ("not_started", true),
        };
        JobFailure { code: code.to_owned(), message: self.to_string(), retryable, ..JobFailure::default() }
    }
}

/// What [`claim`] does besides checking the writer, and claiming a prefix that has no claim.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// Nothing.
    Check,
    /// It writes a new claim, which fences every copy of this cluster's disks.
    Renew,
    /// It replaces another writer. This needs cluster version 3.
    TakeOver,
}

/// Returns this cluster's claim on `target`, the prefix of `schedule`, or `None` if it shares the prefix.
///
/// # Errors
/// Returns [`ClaimError::Foreign`] if the prefix has another writer. Nothing has been written there then.
pub async fn claim(
    context: &BackupContext,
    target: &Target,
    schedule: &BackupSchedule,
    intent: Intent,
) -> Result<Option<Claim>, ClaimError> {
    if mutants::is_injected(Mutant::WriterKnownById) {
        return Ok(None);
    }
    let url = schedule.url();
    let token = context.env.random.next_u64().max(1);
    for _ in 0..STEPS_MAX {
        let writer = read_writer(context, schedule).await?;
        let claims = match intent {
            Intent::TakeOver => Box::pin(target.read_claims_for_takeover()).await?,
            Intent::Check | Intent::Renew => Box::pin(target.read_claims()).await?,
        };
        let records = writer.token != 0 || context.topology.current().config.cluster_version >= THIRD;
        let next =
            ClaimRecord { url: url.to_owned(), token, previous_token: claims.token(), ..Default::default() };
        let mut ownership = Box::pin(target.ownership(&claims, &writer)).await?;
        if let Ownership::Own(claim) = &ownership
            && intent == Intent::TakeOver
            && !Box::pin(target.is_newest_claim(claim)).await?
        {
            ownership = Ownership::Foreign("a later claim has another key".to_owned());
        }
        match ownership {
            Ownership::Shared if intent != Intent::TakeOver => return Ok(None),
            Ownership::Own(claim) if intent != Intent::Renew || claim.token == token => {
                return Ok(Some(claim));
            }
            Ownership::Own(_) if records => record(context, writer.token, next).await?,
            Ownership::Claimable if records && writer.token == 0 => {
                check_directory(context, schedule).await?;
                record(context, 0, next).await?;
            }
            Ownership::Own(_) | Ownership::Claimable => {
                if claims.newest.is_none() {
                    check_directory(context, schedule).await?;
                }
                let recovery = lossy_recovery(&context.topology.current().registry);
                let written = Box::pin(target.put_claim(&claims, &writer, token, recovery)).await?;
                if written.as_ref().is_some_and(|claim| intent != Intent::Renew || claim.token == token) {
                    return Ok(written);
                }
            }
            // The target may only have been ahead because this cluster has written to it since the read.
            Ownership::Foreign(_) if has_changed(&writer, &read_writer(context, schedule).await?) => {}
            Ownership::Foreign(reason) if intent != Intent::TakeOver => {
                return Err(ClaimError::Foreign { url: url.to_owned(), reason });
            }
            Ownership::Foreign(_) | Ownership::Shared => {
                record(context, writer.token, ClaimRecord { is_takeover: true, ..next }).await?;
                warn!(url, "taking over the backup's location from another writer");
            }
        }
    }
    Err(ClaimError::Contended)
}

fn has_changed(before: &Writer, after: &Writer) -> bool {
    (before.token, before.point) != (after.token, after.point)
}

/// Releases the claim on `url`, because `chain` has writes there that the groups lack, and returns the
/// refusal. Without that, the groups' own writes would hide the difference in the end.
pub async fn renounce(context: &BackupContext, url: &str, chain: u64) -> ClaimError {
    let renounce = async {
        let backups = context.job_client.backups().await?.backups.unwrap_or_default();
        // A recovery that has begun meanwhile loses writes too, and has ended the chain.
        if !backups.is_scheduled_to(url) || backups.chain.as_ref().is_none_or(|record| record.id != chain) {
            return Err(ClaimError::Contended);
        }
        if let Some(own) = backups.claim(url) {
            let token = context.env.random.next_u64().max(1);
            record(context, own.token, ClaimRecord { url: url.to_owned(), token, ..Default::default() })
                .await?;
        }
        Ok(())
    };
    let refusal = || ClaimError::Foreign { url: url.to_owned(), reason: Writer::OLD_COPY.to_owned() };
    renounce.await.err().unwrap_or_else(refusal)
}

/// Returns the id of the latest recovery that may have lost writes, or 0.
pub fn lossy_recovery(registry: &Registry) -> u64 {
    let may_lose = |group: &RecoveredGroup| group.gid != 0 && group.action() != RecoveryAction::Keep;
    registry.recoveries.iter().rfind(|it| it.groups.iter().any(may_lose)).map_or(0, |it| it.id)
}

/// Checks the prefix on the controller's leader until the node stops. A cluster is thus unhealthy within
/// seconds if the prefix has another writer, or if a standby was promoted from it.
pub async fn watch(context: &BackupContext) {
    let mut check_at = Instant::now();
    loop {
        sleep_until(context.store.aligned_deadline(POLL_INTERVAL)).await;
        let leader = context.replicas.controller().filter(Group::is_leader);
        let Some(backups) = leader.map(|group| group.machine().backups().clone()) else {
            check_at = Instant::now();
            continue;
        };
        // The standby of a cutover takes the prefix over.
        let is_needed = !backups.cutover_state().needs_fence();
        if let Some(schedule) = backups.schedule.as_ref().filter(|_| is_needed && check_at <= Instant::now())
        {
            if let Err(error) = Box::pin(check_prefix(context, &backups, schedule)).await {
                debug!(%error, "cannot check the claim on the backup's location; will retry");
            }
            check_at = Instant::now() + CHECK_INTERVAL;
        }
    }
}

async fn check_prefix(
    context: &BackupContext,
    backups: &Backups,
    schedule: &BackupSchedule,
) -> Result<(), ClaimError> {
    let target = archive::open(&context.env, schedule)?;
    let claimed = Box::pin(claim(context, &target, schedule, Intent::Check)).await;
    let own = claimed.as_ref().ok().and_then(Option::as_ref);
    let promotion = Box::pin(report_promotion(context, &target, backups, schedule.url(), own)).await;
    match claimed {
        // The claim of a cluster that has taken the prefix over may have another key. A schedule that is
        // failing already checks with each retry.
        Err(error @ (ClaimError::Foreign { .. } | ClaimError::Target(ObjstoreError::Key(_))))
            if backups.last_failure.is_none() =>
        {
            let failure = error.to_failure();
            warn!(event = "migration_failed", code = failure.code, "cannot back up: {}", failure.message);
            fail_schedule(context, backups, failure).await?;
            promotion
        }
        other => other.and(promotion),
    }
}

/// Records `failure` for the schedule of `backups`, if the cluster version allows that.
///
/// # Errors
/// Fails if the controller is unreachable, or if the schedule or its claim has changed since `backups`.
pub async fn fail_schedule(
    context: &BackupContext,
    backups: &Backups,
    failure: JobFailure,
) -> Result<(), JobRpcError> {
    if let Some(schedule) = &backups.schedule
        && context.topology.current().config.cluster_version >= THIRD
    {
        let epoch = backups.claim(schedule.url()).map_or(0, |claim| claim.token);
        let kind = Some(Kind::ScheduleRefused(ScheduleRefused { url: schedule.url().to_owned(), failure }));
        context.job_client.propose(Command { id: 0, epoch, kind }).await?;
    }
    Ok(())
}

/// Records a promotion from one of this cluster's chains at `url`. `own` is its claim, if it still has one.
///
/// The cluster goes on serving. It cannot tell a failover from a drill, and a fence would let anyone who can
/// write to the bucket stop it.
async fn report_promotion(
    context: &BackupContext,
    target: &Target,
    backups: &Backups,
    url: &str,
    own: Option<&Claim>,
) -> Result<(), ClaimError> {
    let claimed = backups.claim(url).map_or(0, |claim| claim.chain);
    let latest = backups.chain.as_ref().map_or(0, |chain| chain.id).max(claimed);
    let chains = own.map_or(latest..=latest, |claim| claim.first_chain..=backups.newest_chain);
    if *chains.end() == 0 {
        return Ok(());
    }
    let found = target.last_promotion(chains).await?;
    let Some((chain, point)) = found.filter(|(chain, point)| backups.is_new_promotion(*chain, *point)) else {
        return Ok(());
    };
    warn!(url, chain, point, "a standby of this cluster was promoted, so both may be accepting writes");
    if context.topology.current().config.cluster_version >= THIRD {
        let found = PromotionRecord { url: url.to_owned(), chain, point, ..PromotionRecord::default() };
        let kind = Some(Kind::RecordPromotion(found));
        context.job_client.propose(Command { id: 0, epoch: 0, kind }).await?;
    }
    Ok(())
}

/// Returns what this cluster knows of the prefix of `schedule`, by a linearizable read.
async fn read_writer(context: &BackupContext, schedule: &BackupSchedule) -> Result<Writer, ClaimError> {
    let backups = context.job_client.backups().await?.backups.unwrap_or_default();
    let registry = context.topology.current().registry;
    if registry.bootstrap == 0 {
        return Err(JobRpcError::Unreachable("this node has not received the registry yet".to_owned()).into());
    }
    let url = schedule.url();
    let name_of = |backup_url: &str| {
        let name = backup_url.strip_prefix(url)?.strip_prefix('/')?;
        is_scheduled_name(name).then(|| name.to_owned())
    };
    let jobs = context.jobs.current();
    let job_urls = jobs.jobs.values().filter_map(|job| Some(&job.target.as_ref()?.url));
    let mut urls = backups.kept.iter().chain(&backups.last_good).map(|it| &it.url).chain(job_urls);
    let record = backups.claim(url);
    let chain = backups.chain.as_ref().filter(|_| backups.is_scheduled_to(url));
    let point = record.map(|it| (it.chain, it.point)).or(chain.map(|it| (it.id, it.number)));
    let newest_kept = backups.kept.last().filter(|_| schedule.point_interval_ms == 0);
    Ok(Writer {
        cluster: registry.cluster.clone(),
        bootstrap: registry.bootstrap,
        token: record.map_or(0, |it| it.token),
        previous_token: record.map_or(0, |it| it.previous_token),
        is_takeover: record.is_some_and(|it| it.is_takeover),
        point: point.filter(|(chain, _)| *chain > 0),
        newest_chain: backups.newest_chain,
        has_scheduled: urls.any(|backup_url| name_of(backup_url).is_some()),
        periodic_backup: newest_kept.and_then(|it| name_of(&it.url)),
    })
}

/// Records `claim`, unless the recorded token is no longer `token`. The caller reads the state again.
async fn record(context: &BackupContext, token: u64, claim: ClaimRecord) -> Result<(), JobRpcError> {
    let command = Command { id: 0, epoch: token, kind: Some(Kind::RecordClaim(claim)) };
    match context.job_client.propose(command).await {
        Err(JobRpcError::Refused { code: ChangeCode::Fenced, .. }) => Ok(()),
        other => other.map(drop),
    }
}

/// Keeps a leader whose mount is missing from claiming a directory on its own disk.
async fn check_directory(context: &BackupContext, schedule: &BackupSchedule) -> Result<(), ClaimError> {
    if schedule.target.as_ref().is_some_and(JobTarget::is_directory) {
        let checked = shared_directory::check_on_all_nodes(context, schedule.url());
        Box::pin(checked).await.map_err(ClaimError::Directory)?;
    }
    Ok(())
}
