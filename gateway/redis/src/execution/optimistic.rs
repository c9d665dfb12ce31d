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
//! therefore made between the request and the reply of each batch.

use std::collections::HashMap;
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Code, Reply};
use flotilla_gateway::{Call, Error, KeyReservation, Reason, TIMEOUT_DEFAULT};
use flotilla_proto::kv_v1::op::{Get, Kind};
use flotilla_resources::blocking::{blocking_if, poll_blocking_if};
use flotilla_server::quota::{ClientQuota, MemoryPermit};
use flotilla_types::limits::TXN_OPS_MAX;
use futures::future::try_join_all;
use futures::stream::{self, StreamExt};
use tokio::time::{Instant, sleep};

use super::batch::{self, AtomicBatch, BatchOutcome};
use super::blocking::Served;
use super::executor::Work;
use super::executor::{Executor, contended, is_worth_splitting, may_be_caused_by_one_part};
use super::large;
use super::lister::Lister;
use super::pubsub;
use super::retry::{Conflict, EXPIRIES_BEFORE_PAUSE, HORIZON_MAX, Losses, Retry, Step, next_step};
use crate::overlay::forecast::Forecast;
use crate::overlay::limits::{LARGE_TIME_MAX, Limits};
use crate::overlay::working_memory::Meter;
use crate::overlay::{Need, Overlay, txn};

/// The runs after which an attempt halves its batches with each further run. A script that finds its keys one
/// by one then does not repeat the work of all others.
const SHARED_RUNS_MAX: usize = 8;
/// The runs of an attempt that may be followed by a validation. A long chain of keys would need too many.
const VALIDATED_RUNS_MAX: usize = 4;
/// The runs of an attempt after which a script that reads the time and still finds new keys needs a forecast.
const RUNS_BEFORE_FORECAST: usize = 8;
/// The pages of one read, and the keys of one read of a large request. More would take long at the leader.
const READ_KEYS_MAX: usize = 4096;
/// How many such reads are in flight.
const CONCURRENT_READS_MAX: usize = 2;
/// The shortest wait for keys to expire in a shard with a slower clock.
const LAG_PAUSE_MIN: Duration = Duration::from_millis(5);

/// The attempts of batches that share an overlay and a commit.
pub(crate) struct Execution<'a> {
    /// The blocked clients that share the commit.
    pub served: Served,
    /// Whether the execution may end without outcomes, so that its batches are
    /// [forwarded](super::forwarding).
    pub may_move: bool,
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
    /// Set once the only batch has exceeded the ordinary limits.
    is_large: bool,
    reservation: Option<KeyReservation>,
    lister: Lister,
    losses: Losses,
    /// Whether the previous attempt wrote nothing, although its commands may write.
    was_read_only: bool,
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
            losses: Losses::default(),
            was_read_only: false,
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
            match Box::pin(self.attempt()).await {
                Ok(Some(outcomes)) => return outcomes,
                Ok(None) => match self.step_after_conflict(started) {
                    Step::TimeOut => break self.timeout_error(),
                    Step::Halve => {
                        self.halve();
                        self.replace_overlay(self.overlay.cleared());
                    }
                    Step::Retry(retry) => self.prepare_retry(retry).await,
                },
                Err(error) if self.needs_large_limits(&error) => {
                    if let Err(error) = Box::pin(self.become_large()).await {
                        break error;
                    }
                }
                Err(error) if self.batches.len() > 1 && is_worth_splitting(&error, started) => {
                    self.halve();
                    self.replace_overlay(self.overlay.cleared());
                }
                Err(error) if self.may_be_caused_by_blocked_client(&error, started) => {
                    self.served = Served::default();
                    self.replace_overlay(self.overlay.cleared());
                }
                Err(error) => break error,
            }
        };
        vec![BatchOutcome::Failed(error); self.batches.len()]
    }

    fn needs_large_limits(&self, error: &Error) -> bool {
        error.reason == Reason::TooLarge && self.batches.len() == 1 && !self.is_large
    }

    /// Waits for the memory of a large request, and prepares its first attempt.
    async fn become_large(&mut self) -> Result<(), Error> {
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

    fn may_be_caused_by_blocked_client(&self, error: &Error, attempt_started: Instant) -> bool {
        !self.served.is_empty()
            && !error.is_outcome_unknown()
            && (self.served.needs_other_keys() || is_worth_splitting(error, attempt_started))
    }

    fn step_after_conflict(&mut self, attempt_started: Instant) -> Step {
        self.executor.count(Work::Conflict);
        if batch::may_write(self.batches) {
            self.earlier_versions = self.overlay.observed_versions().collect();
        }
        next_step(self.losses, &self.conflict(attempt_started))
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
            has_read_time: overlay.has_observed_time(),
            is_behind_time: self.is_behind_time(),
            round_time: self.round_time,
            suggested_horizon: overlay.forecast().map(Forecast::next_horizon),
            elapsed: self.started.elapsed(),
            time_left: self.deadline.saturating_duration_since(Instant::now()),
        }
    }

    async fn prepare_retry(&mut self, retry: Retry) {
        self.losses = retry.losses;
        if self.must_hold_keys() {
            self.losses.expiries = EXPIRIES_BEFORE_PAUSE;
        }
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
        try_join_all(checks).await?;
        let have_all_failed = self.batches.iter().all(|batch| batch.has_failed_watch.load(Ordering::Relaxed));
        Ok(have_all_failed.then(|| vec![BatchOutcome::WatchFailed; self.batches.len()]))
    }

    async fn check_watches(&self, batch: &AtomicBatch) -> Result<(), Error> {
        // Each check counts against its own connection.
        let call = Call { quota: batch.call.quota.clone(), ..self.call().clone() };
        let reply = self.executor.send_txn(&call, txn(batch.watches.clone(), Vec::new())).await?;
        batch.has_failed_watch.fetch_or(reply.code() == Code::CompareFailed, Ordering::Relaxed);
        Ok(())
    }

    async fn run_and_commit(&mut self) -> Result<Option<Vec<BatchOutcome>>, Error> {
        let Some(outcomes) = self.run().await? else { return Ok(None) };
        if outcomes.is_empty() {
            return Ok(Some(outcomes));
        }
        self.batches = &self.batches[..outcomes.len()];
        self.served.begin_commit();
        let result = self.commit(&outcomes).await;
        self.served.end_commit(&result);
        Ok(result?.then_some(outcomes))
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
        let mut outcomes = None;
        let mut run_started: Option<Instant> = None;
        self.runs = 0;
        self.round_time = None;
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
            if let Some(outcomes) = outcomes.take().filter(|_| self.overlay.is_run_valid()) {
                if !self.overlay.reload_lagging_keys() {
                    return Ok(Some(outcomes));
                }
                sleep(LAG_PAUSE_MIN.max(self.started.elapsed() / 4)).await;
                continue;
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
            let run = self.executor.run_batches(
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

    /// Loads the keys that the overlay misses, and returns the size of their values.
    async fn load(&mut self) -> Result<usize, Error> {
        self.overlay.check_load_limit()?;
        let prefixes = self.overlay.listing.take_missing();
        if !prefixes.is_empty() {
            let Overlay { listing, limits, .. } = &mut self.overlay;
            let (gateway, call) = (self.executor.gateway(), &self.first.call);
            let before = listing.memory_bytes();
            Box::pin(self.lister.scan(gateway, call, prefixes, listing, limits, self.deadline)).await?;
            self.count_memory(self.overlay.listing.memory_bytes() - before);
        }
        let missing = self.overlay.take_missing_keys();
        if missing.is_empty() {
            return Ok(0);
        }
        self.count_memory(missing.iter().map(|(key, _)| key.len()).sum());
        let executor = self.executor;
        let call = self.call_for_load();
        // The metadata row stands for the pages of a collection, in reservations and in validations.
        let keys = missing.iter().filter(|(_, need)| !matches!(need, Need::Page(_)));
        let keys: Vec<Bytes> = keys.map(|(key, _)| key.clone()).collect();
        let key_count = keys.len();
        executor.count(Work::Load);
        if let Some(reservation) = self.reservation.as_mut().filter(|_| key_count > 0) {
            match self.is_large {
                true => large::reserve(reservation, keys, self.losses, self.deadline).await,
                false => reservation.acquire(keys, self.deadline).await,
            }
        }
        let is_small = missing.len() <= TXN_OPS_MAX;
        if key_count > 1 && is_small && (self.was_read_only || !batch::may_write(self.batches)) {
            // One atomic read costs less than a load from each group and a validation, and cannot conflict.
            let gets =
                missing.iter().map(|(key, _)| Kind::Get(Get { key: key.clone(), any_type: true })).collect();
            match executor.send_txn(&call, txn(Vec::new(), gets)).await {
                Ok(reply) => return self.add(missing.into_iter().zip(reply.results).collect()),
                Err(error) if error.reason == Reason::TooLarge => {}
                Err(error) => return Err(error),
            }
        }
        let mut bytes = 0;
        let gateway = executor.gateway();
        let mut reads = if missing.len() <= READ_KEYS_MAX || key_count == missing.len() && !self.is_large {
            gateway.load(&call, missing)
        } else {
            let parts: Vec<_> =
                missing.chunks(READ_KEYS_MAX).map(|it| gateway.load(&call, it.to_vec())).collect();
            stream::iter(parts).flatten_unordered(CONCURRENT_READS_MAX).boxed()
        };
        while let Some(gets) = reads.next().await {
            bytes += self.add(gets?)?;
        }
        Ok(bytes)
    }

    /// Adds the results of one atomic read to the overlay, and returns the size of the values that it keeps.
    fn add(&mut self, mut gets: Vec<((Bytes, Need), Reply)>) -> Result<usize, Error> {
        self.overlay.apply_forecast(gets.iter_mut().map(|(_, reply)| reply), self.executor.now_ms());
        for ((key, _), reply) in &gets {
            let version = reply.value.as_ref().map_or(0, |_| reply.version);
            let has_changed = self.earlier_versions.remove(key).is_some_and(|earlier| earlier != version);
            if has_changed || reply.polling_node != 0 {
                self.executor.forwarding().mark(key, reply.polling_node);
                self.has_found_contention = true;
            }
        }
        let bytes = self.overlay.load(gets)?;
        self.count_memory(bytes);
        Ok(bytes)
    }

    /// Counts `bytes` against the connection, unless the permit of a large request covers them.
    fn count_memory(&mut self, bytes: usize) {
        if !self.is_large {
            self.memory.extend(self.first.call.quota.acquire_memory(bytes));
        }
    }

    /// A large request has its memory, so its reads must not wait for that of its connection.
    fn call_for_load(&self) -> Call {
        let call = self.call().clone();
        if self.is_large { Call { quota: ClientQuota::standalone(), ..call } } else { call }
    }

    /// Commits the overlay, and returns whether its comparisons held. This has a time limit of its own,
    /// because running out of time would leave its outcome unknown. It compares the watches of all batches
    /// but those whose watches have failed according to `outcomes`.
    async fn commit(&mut self, outcomes: &[BatchOutcome]) -> Result<bool, Error> {
        // The comparisons would miss this if the key is held, or if there are none.
        if self.overlay.has_seen_overdue_key() {
            return Ok(false);
        }
        if let Some(forecast) = self.overlay.forecast()
            && !Box::pin(self.wait_for(forecast)).await
        {
            return Ok(false);
        }
        let mut watches = if self.overlay.listing.is_observed { self.lister.compares() } else { Vec::new() };
        for (index, batch) in self.batches.iter().enumerate() {
            if outcomes.get(index) != Some(&BatchOutcome::WatchFailed) {
                watches.extend_from_slice(&batch.watches);
            }
        }
        let random = &*self.executor.gateway().env().random;
        let txn = blocking_if(self.is_large, || self.overlay.to_txn(&watches, random));
        let Some(mut txn) = txn else { return Ok(true) };
        if self.executor.gateway().topology().config.cluster_version
            >= flotilla_types::cluster_version::SECOND
        {
            self.overlay.mark_consuming_puts(&mut txn);
        }
        if self.has_undeclared_writer() {
            self.overlay.record_hints(&txn, self.first.call.caller.account());
        }
        if !self.is_large {
            return self.executor.commit(self.call(), txn).await;
        }
        self.executor.gateway().mark_as_large(&mut txn);
        poll_blocking_if(true, Box::pin(self.executor.commit(self.call(), txn))).await
    }

    /// Waits for the time of `forecast`, and advances the holds to it. Returns false if the clock went back.
    async fn wait_for(&self, forecast: &Forecast) -> bool {
        loop {
            let remaining = forecast.remaining(self.executor.now_ms());
            if remaining.is_zero() {
                break;
            }
            if remaining > forecast.horizon() {
                return false;
            }
            sleep(remaining).await;
        }
        if let Some(reservation) = &self.reservation
            && let Some(time_ms) = forecast.shard_time_ms()
        {
            let keys: Vec<Bytes> = self.overlay.loaded_keys().cloned().collect();
            reservation.advance_holds(keys, time_ms, self.deadline).await;
        }
        true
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
