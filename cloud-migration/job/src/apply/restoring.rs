//! Restores: opened, and then published or abandoned, each by one command.

use crate::apply::{Done, cut};
use crate::command::{Restore, RestoreStep};
use crate::limits;
use crate::refusal::{Refusal, Stop, Why, ensure};
use crate::restoring::{Outcome, Restoring};
use crate::store::JobStore;

/// One step of a restore. Answers the configuration it is at, and as count whether it is published. Repeats are
/// answered again.
pub(super) fn step(store: &mut impl JobStore, wish: &Restore, now_ms: u64) -> Result<Done, Stop> {
    let latest = store.restoring().cloned();
    let after = match RestoreStep::try_from(wish.step) {
        Ok(RestoreStep::Open) => open(store, wish, latest.as_ref(), now_ms)?,
        Ok(RestoreStep::Publish) => publish(wish, latest, now_ms)?,
        Ok(RestoreStep::Abandon) => abandon(store, wish, latest, now_ms)?,
        Err(_) => return Err(Refusal::invalid(format!("step: {} is unknown", wish.step)).into()),
    };
    let (token, count) = (after.config, u64::from(after.outcome() == Outcome::Published));
    if store.restoring() != Some(&after) {
        store.put_restoring(after);
    }
    Ok(Done { token, count, ..Done::default() })
}

fn open(
    store: &impl JobStore,
    wish: &Restore,
    latest: Option<&Restoring>,
    now_ms: u64,
) -> Result<Restoring, Refusal> {
    ensure(wish.restore != 0, || "restore: needs an id above 0".to_owned())?;
    let (url, most) = (&wish.url, limits::URL_BYTES_MAX);
    ensure(url.len() <= most, || format!("url: {} bytes, the limit is {most}", url.len()))?;
    match latest {
        Some(latest) if latest.outcome() == Outcome::Abandoned => {}
        Some(latest) if latest.id == wish.restore => return Ok(latest.clone()),
        Some(latest) => {
            let message = match latest.is_open() {
                true => format!(
                    "another restore is open, from {}; finish it, or give it up with --abandon",
                    latest.url
                ),
                false => {
                    format!("this cluster was restored from {}: restore into an empty cluster", latest.url)
                }
            };
            return Err(Refusal::new(Why::Conflict(0), message));
        }
        None => {}
    }
    if let Some(active) = store.records().values().find(|record| !record.state().is_terminal()) {
        let message = format!("migration {} is not over ({}); cancel it first", active.id, active.state());
        return Err(Refusal::new(Why::Conflict(active.id), message));
    }
    let cluster = store.cluster();
    if cluster.groups.is_empty() {
        return Err(Refusal::invalid("no group has joined: there is nowhere to restore to; join some first"));
    }
    if cluster.settled < cluster.config {
        let (config, settled) = (cluster.config, cluster.settled);
        let message =
            format!("configuration {config} is not settled by all yet, only {settled}; retry shortly");
        return Err(Refusal::refused(message));
    }
    Ok(Restoring {
        id: wish.restore,
        outcome: Outcome::Open.into(),
        config: cluster.config,
        fresh: 0,
        url: url.clone(),
        source: cut(&wish.source, limits::WORD_BYTES_MAX),
        why: String::new(),
        opened_ms: now_ms,
        ended_ms: 0,
    })
}

/// The restore that a step is about. An id of 0 means whichever is open. Whoever speaks of an earlier try of the same dump has not heard that
/// it was given up, and knows nothing of what is there now.
fn meant(wish: &Restore, latest: Option<Restoring>) -> Result<Restoring, Refusal> {
    let any = wish.restore == 0;
    let found = latest.filter(|latest| latest.id == wish.restore || (any && latest.is_open()));
    let found =
        found.ok_or_else(|| Refusal::new(Why::NotFound, "this restore is not open; start it again"))?;
    if any || wish.config == found.config {
        return Ok(found);
    }
    let message = "config: this restore was given up and begun anew; start it again to go on with that";
    Err(Refusal::new(Why::Fenced, message))
}

fn publish(wish: &Restore, latest: Option<Restoring>, now_ms: u64) -> Result<Restoring, Refusal> {
    let restoring = meant(wish, latest)?;
    match restoring.outcome() {
        Outcome::Open => Ok(Restoring { outcome: Outcome::Published.into(), ended_ms: now_ms, ..restoring }),
        Outcome::Published => Ok(restoring),
        Outcome::Abandoned => Err(Refusal::new(
            Why::Fenced,
            format!("this restore was given up ({}); start it again", restoring.why),
        )),
    }
}

fn abandon(
    store: &mut impl JobStore,
    wish: &Restore,
    latest: Option<Restoring>,
    now_ms: u64,
) -> Result<Restoring, Refusal> {
    let restoring = meant(wish, latest)?;
    match restoring.outcome() {
        Outcome::Open => Ok(Restoring {
            outcome: Outcome::Abandoned.into(),
            // Rows that came in are under the old number; under a new one there are none.
            fresh: store.new_config(),
            why: cut(&wish.why, limits::DETAIL_BYTES_MAX),
            ended_ms: now_ms,
            ..restoring
        }),
        Outcome::Abandoned => Ok(restoring),
        Outcome::Published => {
            Err(Refusal::new(Why::Fenced, "this restore is published: it cannot be given up"))
        }
    }
}

/// Refuses what cannot be while a restore is open.
pub(super) fn check_none_open(store: &impl JobStore) -> Result<(), Refusal> {
    match store.restoring().filter(|restoring| restoring.is_open()) {
        None => Ok(()),
        Some(open) => {
            let message = format!("a restore is open, from {}: retry when it is over", open.url);
            Err(Refusal::refused(message))
        }
    }
}
