//! [`Execution`]: runs batches on an overlay until a commit succeeds.
//!
//! This is optimistic concurrency control (H. T. Kung and J. T. Robinson, "On Optimistic Methods for
//! Concurrency Control", ACM TODS, 1981). Each *attempt* takes these steps:
//!
//! 1. Run the batches speculatively on an empty [`Overlay`], which guesses that a key does not exist until it
//!    is loaded. Load all such keys at once, and repeat the run unless every guess was right.
//! 2. Commit the writes in a transaction that compares all that the batches have observed.
//! 3. Only then release the outcomes. That includes errors and exceeded limits, because keys that were loaded
//!    at different times can show a script a state that never existed.
//!
//! After a failed comparison, the [retry policy](super::retry) chooses how the next attempt is made. Most
//! reserve their keys. A reservation may be lost at any time, and only the comparisons decide correctness.
//! Other users wait only briefly for a key that the caller may not write, so slow work can lose to them until
//! its deadline.
//!
//! Work that writes nothing only needs its keys to be as loaded at one instant, which may precede its last
//! run. Its retries therefore load atomically, and validate further keys as soon as they are loaded.
//!
//! A batch that exceeds the ordinary [limits](crate::overlay::limits) starts again by itself, as a large
//! request.
//!
//! An attempt keeps no value from an earlier one, and no batch joins after the first read. Every read is
//! therefore made between the request and the reply of each batch. The first attempt may instead take
//! [unconfirmed](crate::overlay::unconfirmed) keys from the node's replicas. If it fails, it does not count
//! as a loss.

mod commit;
mod load;

use std::collections::HashMap;
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_gateway::{Call, Error, KeyReservation, Reason, TIMEOUT_DEFAULT};
use flotilla_server::quota::MemoryPermit;
use futures::future::{try_join, try_join_all};
use tokio::time::{Instant, sleep};

use super::batch::{self, AtomicBatch, BatchOutcome};
use super::blocking::Served;
use super::executor::{Executor, Work};
use super::forwarding::{self, Receipts};
use super::large;
use super::lister::Lister;
use super::pubsub;
use super::retry::{
    self, Conflict, Failure, HORIZON_MAX, Losses, Retry, Step, contended, may_be_caused_by_one_part,
};
use crate::overlay::forecast::Forecast;
use crate::overlay::limits::{LARGE_TIME_MAX, Limits};
use crate::overlay::working_memory::Meter;
use crate::overlay::{Need, Overlay};

/// The runs after which an attempt halves its batches with each further run. A script that finds its keys one
/// by one then does not repeat the work of all others.
const SHARED_RUNS_MAX: usize = 8;
/// The runs of an attempt after which other tasks go first. Local loads and inline runs never suspend it.
const CONSECUTIVE_RUNS_MAX: usize = 2;
/// The runs of an attempt that may be followed by a validation. A long chain of keys would need too many.
const VALIDATED_RUNS_MAX: usize = 4;
/// The runs of an attempt after which a script that reads the time and still finds new keys needs a forecast.
const RUNS_BEFORE_FORECAST: usize = 8;
/// The shortest wait for keys to expire in a shard with a slower clock.
const LAG_PAUSE_MIN: Duration = Duration::from_millis(5);

/// The attempts of batches that share an overlay and a commit.
pub(crate) struct Execution<'a> {
    /// The blocked clients that share the commit.
    pub served: Served,
    /// Whether the execution may end without outcomes, so that its batches are
    /// [forwarded](super::forwarding).
    pub may_move: bool,
    /// Whether keys may still be loaded from the node's own replicas.
    pub may_use_unconfirmed_keys: bool,
    /// Set once the execution waits or runs as a large request.
    pub has_become_large: Option<&'a AtomicBool>,
    /// Whether the latest load has found a key contended.
    has_found_contention: bool,
    /// The versions that the previous attempt has observed. A key that has another one now is contended.
    earlier_versions: HashMap<Bytes, u64>,
    executor: &'a Executor,
    /// The limits of its connection apply to all batches.
    first: &'a AtomicBatch,
    /// The batches that still take part. They are a prefix of the original ones, and never none.
    batches: &'a [Arc<AtomicBatch>],
    started: Instant,
    /// When it is too late to begin another attempt.
    deadline: Instant,
    overlay: Overlay,
    /// Counts the overlay's loaded keys and values against the connection's memory.
    memory: Vec<MemoryPermit>,
    /// Each run starts with a copy of it.
    meter: Meter,
    /// Whether the only batch has exceeded the ordinary limits.
    is_large: bool,
    reservation: Option<KeyReservation>,
    lister: Lister,
    /// Those of the forwarded windows that the latest run has written for.
    receipts: Receipts,
    losses: Losses,
    /// Whether the previous attempt wrote nothing, although its commands may write.
    was_read_only: bool,
    /// How long the current attempt has waited for reservations and for commits that failed.
    waited: Duration,
    /// The runs of the current attempt.
    runs: usize,
    /// Whether the latest run read the time, stopped early, and did not use all keys of earlier ones.
    has_changed_keys: bool,
    /// How long the latest run that found new keys took, with their load. `None` if this attempt had none.
    round_time: Option<Duration>,
}

impl<'a> Execution<'a> {
    /// Prepares the execution of at least one batch.
    pub fn new(executor: &'a Executor, batches: &'a [Arc<AtomicBatch>], deadline: Instant) -> Self {
        Self {
            served: Served::default(),
            may_move: false,
            may_use_unconfirmed_keys: false,
            has_become_large: None,
            has_found_contention: false,
            earlier_versions: HashMap::new(),
            executor,
            first: &batches[0],
            batches,
            started: Instant::now(),
            deadline,
            overlay: executor.new_overlay(),
            memory: Vec::new(),
            meter: Meter::new(executor.working_memory()),
            is_large: false,
            reservation: None,
            lister: Lister::default(),
            receipts: Receipts::default(),
            losses: Losses::default(),
            was_read_only: false,
            waited: Duration::ZERO,
            runs: 0,
            has_changed_keys: false,
            round_time: None,
        }
    }

    /// Makes all further loads reserve their keys, until the execution is dropped.
    pub fn reserve_keys(&mut self) {
        if self.reservation.is_none() {
            self.reservation = Some(self.executor.gateway().reservation(&self.first.call, self.started));
        }
    }

    /// Returns whether another writer has made an attempt fail, and keys had to be reserved.
    pub fn has_conflicted(&self) -> bool {
        self.losses.conflicts > 0 && self.reservation.is_some()
    }

    /// Returns the outcomes of the first batches, of which there is at least one unless [`Self::may_move`].
    /// The others had no effect.
    pub async fn finish(&mut self) -> Vec<BatchOutcome> {
        let mut outcomes = self.attempt_until_decided().await;
        // The queue and the reservation still hold back later writers, whose messages must follow these.
        pubsub::send_published(self.executor.outbox(), self.batches, &mut outcomes).await;
        outcomes
    }

    async fn attempt_until_decided(&mut self) -> Vec<BatchOutcome> {
        let error = loop {
            let started = Instant::now();
            let result = Box::pin(self.attempt()).await;
            self.may_use_unconfirmed_keys = false;
            let step = match result {
                Ok(Some(outcomes)) => {
                    if self.overlay.has_unconfirmed_keys() {
                        self.executor.local_loads().record_success();
                    }
                    return outcomes;
                }
                Ok(None) if self.overlay.has_unconfirmed_keys() => {
                    self.executor.count(Work::Conflict);
                    self.executor.local_loads().record_failure();
                    self.replace_overlay(self.overlay.for_retry(None));
                    continue;
                }
                Ok(None) => self.step_after_conflict(started),
                Err(error) => retry::after_error(error, self.failure(started.elapsed())),
            };
            match step {
                Step::Fail(error) => break error,
                Step::TimeOut => break self.timeout_error(),
                Step::BecomeLarge => {
                    if let Err(error) = Box::pin(self.become_large()).await {
                        break error;
                    }
                }
                Step::ServeNoOthers => {
                    self.served = Served::default();
                    self.replace_overlay(self.overlay.cleared());
                }
                Step::Halve => {
                    self.halve();
                    self.replace_overlay(self.overlay.cleared());
                }
                Step::Retry(retry) => self.prepare_retry(retry).await,
            }
        };
        vec![BatchOutcome::Failed(error); self.batches.len()]
    }

    /// Describes the attempt that has just failed after `duration`.
    fn failure(&self, duration: Duration) -> Failure {
        Failure {
            has_several_batches: self.batches.len() > 1,
            is_large: self.is_large,
            serves_blocked_clients: !self.served.is_empty(),
            serves_other_keys: self.served.needs_other_keys(),
            duration,
        }
    }

    fn needs_large_limits(&self, error: &Error) -> bool {
        retry::needs_large_limits(error, self.failure(Duration::ZERO))
    }

    /// Waits for the memory of a large request, and prepares its first attempt.
    async fn become_large(&mut self) -> Result<(), Error> {
        if self.first.forwarded.is_some() {
            // Its sender would abort it before it ends.
            return Err(forwarding::declined());
        }
        self.has_become_large.inspect(|it| it.store(true, Ordering::Relaxed));
        // The request that runs now may be waiting for what this one holds.
        self.served.reset();
        self.reservation = None;
        self.meter = Meter::new(self.executor.working_memory());
        self.replace_overlay(self.overlay.cleared());
        self.meter = self.executor.admit_large_request(&self.first.call).await?;
        self.overlay.limits = Limits::large(self.executor.gateway());
        self.is_large = true;
        self.losses = Losses::default();
        self.deadline = Instant::now() + LARGE_TIME_MAX;
        // A busy queue would make the first attempt conflict, and that costs seconds.
        if batch::may_write(self.batches) {
            self.reserve_keys();
        }
        Ok(())
    }

    fn step_after_conflict(&mut self, attempt_started: Instant) -> Step {
        self.executor.count(Work::Conflict);
        if batch::may_write(self.batches) {
            self.earlier_versions = self.overlay.observed_versions().collect();
        }
        retry::after_conflict(self.losses, &self.conflict(attempt_started))
    }

    /// Describes the attempt that has just conflicted.
    fn conflict(&self, attempt_started: Instant) -> Conflict {
        let overlay = &self.overlay;
        Conflict {
            has_several_batches: self.batches.len() > 1,
            may_write: batch::may_write(self.batches),
            is_script_that_only_read: batch::has_script(self.batches) && self.has_no_writes_or_watches(),
            has_stale_pages: overlay.has_stale_pages(),
            // A forecast may count a key as absent that is alive by a slower clock. Only holds wait for it.
            has_lost_to_expiry: overlay.has_seen_overdue_key()
                || overlay.forecast().is_some_and(Forecast::expects_expiry)
                || overlay.has_key_expiring_within(attempt_started.elapsed()),
            must_hold_keys: self.must_hold_keys(),
            has_read_time: overlay.has_observed_time(),
            is_behind_time: self.is_behind_time(),
            round_time: self.round_time,
            suggested_horizon: overlay.forecast().map(Forecast::next_horizon),
            waited: self.waited,
            elapsed: self.started.elapsed(),
            time_left: self.deadline.saturating_duration_since(Instant::now()),
        }
    }

    async fn prepare_retry(&mut self, retry: Retry) {
        self.losses = retry.losses;
        if !retry.serves_blocked_clients {
            self.served = Served::default();
        }
        self.lister.add_databases_of(self.overlay.loaded_keys());
        self.was_read_only = !self.overlay.has_writes();
        if retry.reserves_keys || self.is_large {
            self.reserve_keys();
        }
        let mut overlay = self.overlay.for_retry(retry.horizon.map(Forecast::new));
        if self.losses.keys_keep_expiring() {
            if let Some(reservation) = &mut self.reservation {
                reservation.pause_clocks();
            }
            // The commit needs these at the same time as the others, so they must be held too.
            overlay.prefetch_stored(self.overlay.written_keys().cloned(), Need::Metadata);
        }
        self.replace_overlay(overlay);
        if let Some(reservation) = &mut self.reservation {
            reservation.back_off(self.deadline).await;
        }
    }

    /// Returns the error for work whose last attempt has failed.
    fn timeout_error(&self) -> Error {
        let message = if self.is_behind_time() {
            format!(
                "the script reads TIME, did not find and load its keys within {} seconds, and had no \
                 effect: retry, or pass the keys in KEYS",
                HORIZON_MAX.as_secs()
            )
        } else if self.losses.keys_keep_expiring() && self.overlay.has_observed_time() {
            "the request reads TIME, its keys were busy or did not expire on time for 10 seconds, and it had \
             no effect: retry, and look for clock skew or a frozen group"
                .to_owned()
        } else {
            return contended();
        };
        Error::new(Reason::Overloaded, message)
    }

    /// Returns whether the only batch reads the time, and has not found the keys for that time soon enough.
    fn is_behind_time(&self) -> bool {
        // Without guesses, even a script whose keys do not depend on the time needs a run for each.
        let has_guessed_wrong = self.overlay.may_guess() && !self.overlay.is_run_valid();
        let keeps_finding_keys =
            self.runs >= RUNS_BEFORE_FORECAST && (has_guessed_wrong || self.has_changed_keys);
        // A forecast would fail a large request that merely has many keys to find.
        let is_slow = self.is_large && self.round_time.is_some_and(|time| time > HORIZON_MAX / 32);
        let keeps_finding_keys = keeps_finding_keys && !is_slow;
        self.batches.len() == 1
            && self.overlay.has_observed_time()
            && self.overlay.forecast().map_or(keeps_finding_keys, Forecast::is_late)
    }

    fn must_hold_keys(&self) -> bool {
        self.is_large && large::must_hold_keys(&self.overlay, self.losses, self.started)
    }

    /// Makes one attempt. Returns `None` after a conflict.
    async fn attempt(&mut self) -> Result<Option<Vec<BatchOutcome>>, Error> {
        if self.lister.has_scanned() {
            // It could wait for the reservation of all keys, and its holds would delay the scans.
            self.reservation = None;
        }
        self.lister.begin_attempt().await?;
        if self.losses.keys_keep_expiring() && self.reservation.is_none() {
            self.reservation = self.lister.holding_reservation(self.executor.gateway(), self.started);
        }
        match self.run_and_commit().await {
            Ok(None) => {}
            Err(error) if self.needs_large_limits(&error) => return Err(error),
            // What the batch has tried to load or to write depends on what it has read.
            Err(error) if self.batches.len() == 1 && may_be_caused_by_one_part(&error) => {
                self.overlay.discard_writes();
                self.receipts = Receipts::default();
                if self.commit(&[]).await? {
                    return Err(error);
                }
            }
            result => return result,
        }
        // The commit does not say which comparison failed. One of `WATCH` that has failed fails for ever.
        let mut checks = Vec::new();
        for batch in self.batches.iter().filter(|batch| !batch.watches.is_empty()) {
            checks.push(self.check_watches(batch));
        }
        let receipts = self.receipts.check(self.executor.gateway(), self.call());
        try_join(try_join_all(checks), Box::pin(receipts)).await?;
        let have_all_failed = self.batches.iter().all(|batch| batch.has_failed_watch.load(Ordering::Relaxed));
        Ok(have_all_failed.then(|| vec![BatchOutcome::WatchFailed; self.batches.len()]))
    }

    async fn run_and_commit(&mut self) -> Result<Option<Vec<BatchOutcome>>, Error> {
        let Some(outcomes) = self.run().await? else { return Ok(None) };
        if outcomes.is_empty() {
            return Ok(Some(outcomes));
        }
        self.batches = &self.batches[..outcomes.len()];
        if self.skip_abandoned()? {
            return Ok(None);
        }
        self.served.begin_commit();
        let result = self.commit(&outcomes).await;
        self.served.end_commit(&result);
        if result.as_ref().is_err_and(|error| !error.is_outcome_unknown())
            && (self.skip_abandoned()? || self.served.has_abandoned_client())
        {
            return Ok(None);
        }
        Ok(result?.then_some(outcomes))
    }

    /// Keeps only the batches before the first abandoned one, and returns whether there is one. The later
    /// ones return to their queue, which skips the abandoned ones. Fails the first batch if it is abandoned.
    fn skip_abandoned(&mut self) -> Result<bool, Error> {
        // A large request can take longer than its client waits, and would then never take effect.
        let abandoned = batch::first_abandoned(self.batches).filter(|_| !self.is_large);
        let Some(index) = abandoned else { return Ok(false) };
        self.batches = &self.batches[..index.max(1)];
        self.receipts = Receipts::default();
        if index == 0 { Err(contended()) } else { Ok(true) }
    }

    /// Asks for the keys that the first run is likely to need, and chooses how it guesses others.
    fn prepare_overlay(&mut self) {
        let keys = batch::stored_keys(self.batches, |action| action.script.is_some());
        self.overlay.prefetch_stored(keys, Need::Value);
        if self.losses.conflicts == 0 && self.has_undeclared_writer() {
            self.overlay.use_hints(self.first.call.caller.account());
        }
    }

    fn has_undeclared_writer(&self) -> bool {
        let mut scripts = batch::actions(self.batches).filter_map(|action| action.script.as_ref());
        scripts.any(|script| script.undeclared_writer().is_some())
    }

    /// Loads keys and runs the batches until a run is complete and its guesses are right. Returns `None` if
    /// the attempt must be aborted, and no outcomes if the batches move to another node.
    async fn run(&mut self) -> Result<Option<Vec<BatchOutcome>>, Error> {
        self.prepare_overlay();
        let mut deadline = Instant::now() + TIMEOUT_DEFAULT;
        if self.is_large {
            // Each of its runs takes seconds, and longer on a busy host.
            deadline = deadline.max(self.deadline);
        }
        let mut outcomes: Option<Vec<BatchOutcome>> = None;
        let mut run_started: Option<Instant> = None;
        self.runs = 0;
        self.waited = Duration::ZERO;
        self.round_time = None;
        self.receipts = Receipts::default();
        loop {
            let has_found_keys = self.overlay.has_missing_keys();
            let started = Instant::now();
            match Box::pin(self.load()).await {
                // A load that finds data is progress, and its time does not count.
                Ok(0) => {}
                Ok(_) => deadline += started.elapsed(),
                Err(error) if self.needs_large_limits(&error) => return Err(error),
                Err(error) if error.reason == Reason::TooLarge && self.may_have_loaded_unneeded_keys() => {
                    self.replace_overlay(self.overlay.without_guesses());
                }
                Err(error) => return Err(error),
            }
            if take(&mut self.has_found_contention)
                && self.may_move
                && self.executor.route(self.batches).is_some()
            {
                return Ok(Some(Vec::new()));
            }
            if has_found_keys {
                self.round_time = run_started.as_ref().map(Instant::elapsed);
            }
            if self.is_behind_time() || self.overlay.has_stale_pages() || self.must_hold_keys() {
                return Ok(None);
            }
            if outcomes.is_some() && self.overlay.is_run_valid() && self.overlay.reload_unconfirmed_keys() {
                self.may_use_unconfirmed_keys = false;
                continue;
            }
            if let Some(outcomes) = outcomes.take().filter(|_| self.overlay.is_run_valid()) {
                if self.overlay.reload_lagging_keys() {
                    sleep(LAG_PAUSE_MIN.max(self.started.elapsed() / 4)).await;
                    continue;
                }
                // Otherwise a forwarded window is declined, and the others run again without it.
                if let Some(receipts) = Receipts::of_run(self.batches, &outcomes, &self.served) {
                    self.receipts = receipts;
                    return Ok(Some(outcomes));
                }
            }
            // A failure decides nothing, because the next run may not need the same keys.
            if (1..=VALIDATED_RUNS_MAX).contains(&self.runs)
                && self.overlay.forecast().is_none()
                && !self.overlay.listing.is_observed
                && self.only_reads()
                && matches!(self.commit(&[]).await, Ok(true))
            {
                self.overlay.mark_validated();
            }
            if self.runs > 0 {
                self.executor.count(Work::Rerun);
            }
            self.runs += 1;
            if self.runs > SHARED_RUNS_MAX {
                self.halve();
            }
            if self.runs > CONSECUTIVE_RUNS_MAX {
                tokio::task::yield_now().await;
            }
            run_started = Some(Instant::now());
            outcomes = self.run_with_memory(deadline).await?;
            if let Some([BatchOutcome::Failed(error)]) = outcomes.as_deref()
                && error.reason == Reason::TooLarge
                && !self.is_large
            {
                self.batches = &self.batches[..1];
                return Err(error.clone());
            }
            self.has_changed_keys =
                outcomes.is_none() && self.overlay.has_observed_time() && self.overlay.has_unused_keys();
            if !self.overlay.receivers.validate(|messages| self.executor.outbox().send(messages)).await {
                outcomes = None;
            }
        }
    }

    /// Runs the batches, and repeats that with more working memory until they have enough.
    async fn run_with_memory(&mut self, deadline: Instant) -> Result<Option<Vec<BatchOutcome>>, Error> {
        let memory = self.executor.working_memory();
        loop {
            let page_bytes = self.overlay.page_bytes();
            self.overlay.meter = self.meter.clone();
            self.served.reset();
            let outcomes;
            let run = self.executor.runner().run(
                take(&mut self.overlay),
                take(&mut self.served),
                self.batches,
                deadline,
            );
            (self.overlay, self.served, outcomes) = run.await?;
            self.count_memory(self.overlay.page_bytes() - page_bytes);
            let Some(bytes) = take(&mut self.overlay.meter).shortage() else { return Ok(outcomes) };
            // Executions that kept their memory while they wait for more could deadlock.
            drop(outcomes);
            self.overlay.discard_writes();
            self.meter = Meter::new(memory);
            let account = self.first.call.caller.account();
            self.meter = Box::pin(Meter::acquire(memory, account, bytes, deadline)).await?;
        }
    }

    /// Returns whether neither the previous attempt nor the latest run had writes or watches.
    fn only_reads(&self) -> bool {
        self.was_read_only && self.has_no_writes_or_watches()
    }

    fn has_no_writes_or_watches(&self) -> bool {
        !self.overlay.has_writes() && self.batches.iter().all(|batch| batch.watches.is_empty())
    }

    /// Returns whether the only batch may not need all that it has asked for: a script may read other keys,
    /// and a command other pages once the earlier ones have taken effect.
    fn may_have_loaded_unneeded_keys(&self) -> bool {
        let may_guess_pages = self.first.actions.len() > 1 && self.overlay.has_missing_pages();
        self.overlay.may_guess()
            && self.batches.len() == 1
            && (may_guess_pages || batch::has_script(self.batches))
    }

    fn call(&self) -> &Call {
        let reserved = self.reservation.as_ref().map(KeyReservation::call);
        reserved.or_else(|| self.lister.call()).unwrap_or(&self.first.call)
    }

    fn halve(&mut self) {
        self.batches = &self.batches[..self.batches.len().div_ceil(2)];
    }

    fn replace_overlay(&mut self, overlay: Overlay) {
        self.overlay = overlay;
        self.memory.clear();
    }
}
