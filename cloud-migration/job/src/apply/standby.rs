//! The state of a restore from a continuous backup.
//!
//! ```text
//!   loading the base --Begin--> staging --Commit--> holds a point --Publish--> published
//!          ^                       ^                  |       |     (only at `stop_point`)
//!          |                       `------Begin-------'       |
//!          `---------------------Reload-----------------------'
//! ```
//!
//! Each step of the controller's leader is a compare-and-set on the revision. A round thus has one sender,
//! and no round begins, nor is the restore published, on the word of a sender that has missed a commit.

use flotilla_messages::ctrl::access::Origin;

use crate::apply::{ApplyResult, restore, truncate_utf8};
use crate::refusal::{CommandError, Refusal, RefusalKind, ensure};
use crate::restore::{Promotion, RestoreOutcome, StagedPoint, StandbyAction, StandbyStep};
use crate::store::JobStore;
use crate::{JobFailure, Standby, StandbyBase, limits, validate_credentials_name};

/// Returns the state in which the requested restore starts.
pub(super) fn initial(request: &Standby) -> Result<Standby, Refusal> {
    let Standby { credentials, follows, at_ms, base, stop_point, .. } = request.clone();
    validate_credentials_name(&credentials)?;
    validate_base(&base)?;
    Ok(Standby { credentials, follows, at_ms, base, stop_point, ..Standby::default() })
}

fn validate_base(base: &StandbyBase) -> Result<(), Refusal> {
    let max = limits::URL_BYTES_MAX;
    ensure(base.url.len() <= max, || {
        format!("base: its URL has {} bytes, the limit is {max}", base.url.len())
    })?;
    ensure(base.after < base.first, || "base: its points are out of order".to_owned())
}

pub(super) fn apply_step(
    store: &mut impl JobStore,
    request: &StandbyAction,
    clock_ms: u64,
    now_ms: u64,
) -> Result<ApplyResult, CommandError> {
    let step = request.step.as_ref().ok_or_else(|| Refusal::invalid("step: it is missing"))?;
    let missing = || Refusal::new(RefusalKind::NotFound, "this standby was abandoned; see `flotilla status`");
    let latest = store.latest_restore().filter(|latest| latest.id == request.restore);
    let mut record =
        latest.filter(|latest| latest.outcome() != RestoreOutcome::Abandoned).cloned().ok_or_else(missing)?;
    let mut standby = record.standby.take().ok_or_else(missing)?;
    match step {
        StandbyStep::Promote(promotion) => {
            promote(&mut standby, promotion)?;
            if !record.is_open() {
                return Ok(ApplyResult::default());
            }
        }
        _ if !record.is_open() || request.revision != standby.revision => {
            return Err(Refusal::new(RefusalKind::Fenced, "revision: the standby has changed").into());
        }
        StandbyStep::Progress(bytes) => {
            standby.base_bytes = *bytes;
            standby.failure = None;
        }
        StandbyStep::Failing(failure) => standby.failure = Some(truncated(failure)),
        StandbyStep::Abandon(failure) => {
            standby.failure = Some(truncated(failure));
            record = restore::abandon(store, record, &failure.message, now_ms)?;
        }
        StandbyStep::Begin(()) => {
            standby.base_loaded = true;
            standby.base_bytes = standby.base.bytes;
            standby.revision += 1;
        }
        StandbyStep::Commit(staged) => commit(&mut standby, staged)?,
        StandbyStep::Reload(base) => {
            ensure(standby.stop_point == 0, || "base: the point to publish is already chosen".to_owned())?;
            // Each group derives the new config from its own, so it must not have missed a Finalize.
            let cluster = store.cluster();
            if cluster.config > record.config && cluster.settled < cluster.config {
                return Err(Refusal::refused("the groups are adopting a new cluster version; retry").into());
            }
            let revision = standby.revision + 1;
            let empty = initial(&Standby { base: base.clone(), ..standby })?;
            record.config = store.new_config();
            standby = Standby { revision, reload_config: record.config, ..empty };
        }
        StandbyStep::Publish(()) => {
            ensure(standby.is_complete(), || "step: the point to publish is not committed".to_owned())?;
            standby.failure = None;
            // Versions and fencing tokens must exceed the source's even if this cluster's clock is behind.
            let ended_ms = if clock_ms == 0 { 0 } else { clock_ms.max(standby.point_ms) };
            record = restore::publish(record, ended_ms)?;
        }
    }
    record.standby = Some(standby);
    store.set_latest_restore(record);
    Ok(ApplyResult::default())
}

fn commit(standby: &mut Standby, staged: &StagedPoint) -> Result<(), Refusal> {
    let point = staged.point;
    // An earlier point than `first` would lack changes of which the base already has some.
    ensure(standby.base_loaded && point > standby.point && point >= standby.base.first, || {
        format!("point: {point} does not follow the base and point {}", standby.point)
    })?;
    ensure(standby.stop_point == 0 || point <= standby.stop_point, || {
        format!("point: the restore stops at {}, before {point}", standby.stop_point)
    })?;
    standby.point = point;
    standby.point_ms = staged.time_ms;
    if let Some(rules) = &staged.access {
        standby.access_digest = rules.digest();
        standby.secured = (rules.origin() != Origin::Unspecified).then(|| rules.was_secured());
    }
    standby.committed_round = standby.revision;
    standby.revision += 1;
    standby.failure = None;
    Ok(())
}

fn promote(standby: &mut Standby, promotion: &Promotion) -> Result<(), Refusal> {
    let Promotion { chain, min_point, .. } = *promotion;
    ensure(standby.follows, || "this restore is not a standby; it ends by itself".to_owned())?;
    ensure(standby.point != 0, || {
        "the standby is still loading its base and holds no point; see `flotilla status`".to_owned()
    })?;
    ensure(standby.has_reached(chain, min_point), || {
        format!("the standby does not hold point {min_point} of chain {chain} yet; retry when it does")
    })?;
    // No point is committed after this command, so these are the users that are published.
    let enable_users = !promotion.access_digest.is_empty();
    ensure(!enable_users || promotion.access_digest == standby.access_digest, || {
        "the backup's users and roles are not the source's; check who can write to the bucket, run `flotilla \
         restore --abandon --force` on the standby, and cancel the cutover"
            .to_owned()
    })?;
    standby.stop_point = standby.point;
    standby.enable_users |= enable_users;
    standby.failure = None;
    Ok(())
}

fn truncated(failure: &JobFailure) -> JobFailure {
    JobFailure {
        code: truncate_utf8(&failure.code, limits::IDENTIFIER_BYTES_MAX),
        message: truncate_utf8(&failure.message, limits::MESSAGE_BYTES_MAX),
        ..*failure
    }
}
