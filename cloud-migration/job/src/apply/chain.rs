//! The controller's record of a continuous backup.
//!
//! A point is committed at the target, and recorded here afterwards. The log thereby orders points and jobs:
//! a job that starts after a point was recorded dumps a state that is at least as recent in every shard.

use crate::apply::{ApplyResult, truncate_utf8};
use crate::command::RecordPoint;
use crate::refusal::{CommandError, Refusal, RefusalKind, ensure};
use crate::store::JobStore;
use crate::{Backups, ChainRecord, PromotionRecord, limits};

/// Turns continuous backup on or off, after the schedule of `old` has been replaced with that of `new`.
pub(super) fn follow_schedule(old: &Backups, new: &mut Backups, now_ms: u64) {
    let is_on = new.schedule.as_ref().is_some_and(|schedule| schedule.point_interval_ms > 0);
    let fresh = || ChainRecord { since_ms: now_ms, ..ChainRecord::default() };
    new.chain = is_on.then(|| new.chain.take().unwrap_or_else(fresh));
    new.newest_chain = old.newest_chain;
    new.claims.clone_from(&old.claims);
    new.promotion.clone_from(&old.promotion);
    new.must_stop_archiving = !is_on && (old.chain.is_some() || old.must_stop_archiving);
    // A chain has one encryption key, so that the previous key can be retired with its backups.
    let key_id = |backups: &Backups| Some(backups.schedule.as_ref()?.target.as_ref()?.key_id.clone());
    if key_id(old) != key_id(new) {
        new.end_chain();
    }
}

/// Records a point or a failure, unless the chain is no longer `expected_chain`.
pub(super) fn record_point(
    store: &mut impl JobStore,
    expected_chain: u64,
    point: &RecordPoint,
) -> Result<ApplyResult, CommandError> {
    let mut backups = store.backups();
    let stale = || Refusal::new(RefusalKind::Fenced, "the continuous backup has changed; read it again");
    let is_same_target = backups.schedule.as_ref().is_some_and(|schedule| schedule.target == point.target);
    let chain = backups.chain.as_mut().filter(|chain| is_same_target && chain.id == expected_chain);
    let chain = chain.ok_or_else(stale)?;
    if point.error.is_empty() {
        if (point.chain, point.number) < (chain.id, chain.number) {
            return Err(stale().into());
        }
        let was_failing = !chain.error.is_empty();
        if point.chain != chain.id {
            // The dumps and the standbys of an earlier chain with this id would lack the changes in between.
            if point.chain <= backups.newest_chain {
                return Err(stale().into());
            }
            backups.newest_chain = point.chain;
            *chain = ChainRecord { id: point.chain, ..chain.ended() };
        }
        let url = point.target.as_ref().map_or("", |target| target.url.trim_end_matches('/'));
        if let Some(claim) = backups.claims.iter_mut().find(|claim| claim.url == url) {
            claim.chain = point.chain;
            claim.point = point.number;
        }
        chain.number = point.number;
        chain.time_ms = point.time_ms;
        chain.cutover = point.cutover;
        chain.base = chain.base.max(point.base);
        if chain.base > 0 {
            chain.restorable_ms = point.time_ms;
        } else if was_failing
            && backups.last_failure.as_ref().is_some_and(|it| it.code.starts_with("target_"))
        {
            // The target works again, and nothing can be restored until the next dump, so end its backoff.
            backups.retry_ms = 0;
        }
    }
    chain.error = truncate_utf8(&point.error, limits::MESSAGE_BYTES_MAX);
    store.set_backups(backups);
    Ok(ApplyResult::default())
}

/// Records that no group keeps changes for a continuous backup any more.
pub(super) fn record_stop(store: &mut impl JobStore) -> ApplyResult {
    store.set_backups(Backups { must_stop_archiving: false, ..store.backups() });
    ApplyResult::default()
}

/// Records that a standby was promoted. A promotion that is known, and perhaps dismissed, changes nothing.
pub(super) fn record_promotion(
    store: &mut impl JobStore,
    found: &PromotionRecord,
    now_ms: u64,
) -> Result<ApplyResult, CommandError> {
    ensure(found.url.len() <= limits::URL_BYTES_MAX, || "url: it is too long".to_owned())?;
    let backups = store.backups();
    if backups.is_new_promotion(found.chain, found.point) {
        let promotion = Some(PromotionRecord { found_ms: now_ms, is_dismissed: false, ..found.clone() });
        store.set_backups(Backups { promotion, ..backups });
    }
    Ok(ApplyResult::default())
}

/// Dismisses the recorded promotion, if there is one.
pub(super) fn dismiss_promotion(store: &mut impl JobStore) -> ApplyResult {
    let mut backups = store.backups();
    if let Some(promotion) = &mut backups.promotion {
        promotion.is_dismissed = true;
        store.set_backups(backups);
    }
    ApplyResult::default()
}
