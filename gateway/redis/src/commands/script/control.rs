//! [`Control`]: the limits of a run, and the means to end it early.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_env::pausable_process::Process;
use flotilla_gateway::{Error, Reason};
use flotilla_server::auth::Caller;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

use crate::overlay::Stop;
use crate::overlay::limits::Limits;
use crate::overlay::working_memory::INLINE_STEPS_MAX;
use crate::resp::value::Value;

/// The CPU time that one run of a script may use besides what it earns. Redis calls a script busy then.
pub(super) const RUN_TIME_MAX: Duration = Duration::from_secs(5);
/// How long a script must have run before `SCRIPT KILL` ends it. The short scripts that happen to run at that
/// moment are not meant.
const KILLABLE_AFTER: Duration = Duration::from_millis(100);
/// How often a run checks that its user may still run scripts.
const PERMISSION_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The steps for which a run may go on after a guess, at least, for each key that it may read.
const SPECULATIVE_STEPS_PER_KEY: u64 = 6;
/// The most steps between two checks of the limits. The [watchdog](super::watchdog) adds checks by the time.
const STEPS_PER_CHECK: u64 = 1024;
/// A run that lasts longer is too long to be inline, however few steps it takes.
const INLINE_TIME_MAX: Duration = Duration::from_millis(3);

/// Returns the reply of a script that `SCRIPT KILL` has stopped.
pub(super) fn killed() -> Value {
    Value::error("ERR Script killed by user with SCRIPT KILL...")
}

/// Returns the end of a run that has exceeded a limit on a size.
pub(super) fn exceeded(what: &str, bytes_max: usize) -> Stop {
    let mib = bytes_max >> 20;
    let message = format!(
        "the script exceeded the limit of {mib} MiB for {what}, and nothing was written: split its work"
    );
    Stop::Exceeded(Error::new(Reason::TooLarge, message))
}

/// The state of a VM's current run, which the VM shares with its callbacks and with `SCRIPT KILL`.
#[derive(Default)]
pub(super) struct Control {
    /// The number of steps so far, which measures the run's work. Only the run's thread uses it.
    steps: AtomicU64,
    /// The number from which on each step calls [`Self::enforce`].
    next_check: AtomicU64,
    run: Mutex<Option<Run>>,
}

struct Run {
    caller: Caller,
    process: Process,
    /// This is real time, because it limits the use of a real thread.
    started: Instant,
    /// The CPU time of the run's thread at its first check, which a short run never reaches.
    cpu_time_at_start: Option<Duration>,
    /// For how long the thread is known to have been off the CPU, as on a busy host or in a paused process.
    stalled: Duration,
    time_max: Duration,
    /// What the progress of the run has added to `time_max`.
    earned_time: Duration,
    limits: Limits,
    is_inline: bool,
    /// The number of steps at which the run is stopped, if it is inline or depends on a guess.
    steps_max: u64,
    /// Whether it has done something that no inline run may do.
    is_long: bool,
    /// How long the run had lasted when its permission was last checked.
    checked_after: Duration,
    /// The state of `math.random`, of which the low 48 bits count.
    random: u64,
    /// Why the run must end. Once this is set, every interrupt raises an error, so a script that catches one
    /// meets the next before it can loop, call or return.
    stop: Option<Stop>,
}

impl Run {
    /// Returns whether the run has used up its CPU time after `elapsed`. Reading that clock takes a system
    /// call, so it is read only when it can have reached the limit.
    fn has_exceeded_time(&mut self, elapsed: Duration) -> bool {
        let cpu_time_at_start = *self.cpu_time_at_start.get_or_insert_with(thread_cpu_time);
        let limit = self.time_max + self.earned_time;
        if elapsed <= limit + self.stalled {
            return false;
        }
        let used = thread_cpu_time().saturating_sub(cpu_time_at_start);
        self.stalled = elapsed.saturating_sub(used);
        used > limit
    }
}

pub(super) fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

impl Control {
    /// Starts a run, which must stay on this thread. An inline one has `inline_steps`.
    pub fn begin(
        &self,
        caller: Caller,
        seed: u64,
        time_max: Duration,
        limits: Limits,
        inline_steps: Option<u64>,
    ) {
        let steps_max = inline_steps.unwrap_or(u64::MAX);
        self.steps.store(0, Ordering::Relaxed);
        self.next_check.store(steps_max.min(STEPS_PER_CHECK), Ordering::Relaxed);
        *self.run.lock() = Some(Run {
            caller,
            process: Process::current(),
            started: Instant::now(),
            cpu_time_at_start: None,
            stalled: Duration::ZERO,
            time_max,
            earned_time: Duration::ZERO,
            limits,
            is_inline: inline_steps.is_some(),
            steps_max,
            is_long: false,
            checked_after: Duration::ZERO,
            random: seed,
            stop: None,
        });
    }

    /// Ends the run. Returns why it was stopped if it was, and its steps up to [`INLINE_STEPS_MAX`]. A run
    /// that was long in another way counts as that many.
    pub fn end(&self) -> (Option<Stop>, u64) {
        let Some(run) = self.run.lock().take() else { return (None, 0) };
        // An inline run that has come to its end is worth keeping, even if the host has stalled it.
        let is_slow = !run.is_inline && run.process.real_elapsed(run.started) > INLINE_TIME_MAX;
        let steps = if run.is_long || is_slow { u64::MAX } else { self.steps.load(Ordering::Relaxed) };
        (run.stop, steps.min(INLINE_STEPS_MAX))
    }

    /// Returns the limits of the current run.
    pub fn limits(&self) -> Limits {
        self.run.lock().as_ref().map_or(Limits::ORDINARY, |run| run.limits)
    }

    /// Returns the end of a run that has exceeded its memory.
    pub fn out_of_memory(&self) -> Stop {
        exceeded("its memory", self.limits().script_bytes)
    }

    /// Extends the time limit of the run by `earned_time` in all.
    pub fn extend_time(&self, earned_time: Duration) {
        if let Some(run) = self.run.lock().as_mut() {
            run.earned_time = run.earned_time.max(earned_time);
        }
    }

    /// Limits the rest of the run, because it depends on a guess, and a wrong one may make it loop for ever.
    /// It may at least double its work, so a long script needs few runs.
    pub fn speculate(&self) {
        if let Some(run) = self.run.lock().as_mut() {
            let least = SPECULATIVE_STEPS_PER_KEY * run.limits.txn.keys as u64;
            run.steps_max = run.steps_max.min(2 * self.steps.load(Ordering::Relaxed) + least);
            self.next_check.fetch_min(run.steps_max, Ordering::Relaxed);
        }
    }

    /// Precedes work that takes too long for an inline run, and cannot be interrupted. Fails in such a run.
    pub fn begin_long_work(&self) -> mlua::Result<()> {
        if let Some(run) = self.run.lock().as_mut() {
            run.is_long = true;
        }
        self.enforce()
    }

    /// Counts a step. Returns whether the caller must call [`Self::enforce`].
    #[inline]
    pub fn count_step(&self) -> bool {
        let steps = self.steps.load(Ordering::Relaxed) + 1;
        self.steps.store(steps, Ordering::Relaxed);
        steps >= self.next_check.load(Ordering::Relaxed)
    }

    /// Counts a step of a function that is written in Rust, and enforces the limits if that is due.
    #[inline]
    pub fn check(&self) -> mlua::Result<()> {
        if self.count_step() { self.enforce() } else { Ok(()) }
    }

    /// Makes the next step enforce the limits. Any thread may call this.
    pub fn request_check(&self) {
        self.next_check.store(0, Ordering::Relaxed);
    }

    /// Fails if the run was stopped, has exceeded its steps or its time, or has lost its permission.
    pub fn enforce(&self) -> mlua::Result<()> {
        let mut run = self.run.lock();
        let Some(run) = run.as_mut() else { return Ok(()) };
        let steps = self.steps.load(Ordering::Relaxed);
        let elapsed = run.process.real_elapsed(run.started);
        run.is_long |= elapsed > INLINE_TIME_MAX;
        if steps >= run.steps_max || run.is_inline && run.is_long {
            run.stop.get_or_insert(Stop::Missing);
        }
        if run.stop.is_none() && elapsed > run.checked_after + PERMISSION_CHECK_INTERVAL {
            run.checked_after = elapsed;
            run.stop =
                run.caller.check_script().err().map(|denial| Stop::Abort(crate::resp::error::reply(denial)));
        }
        if run.stop.is_none() && !run.is_inline && run.has_exceeded_time(elapsed) {
            run.stop = Some(Stop::AtLimit(format!(
                "the script exceeded the time limit of {:?}, and nothing was written: split its work",
                run.time_max
            )));
        }
        if run.stop.is_some() {
            self.request_check();
            return Err(stopped());
        }
        self.next_check.store(run.steps_max.min(steps + STEPS_PER_CHECK), Ordering::Relaxed);
        Ok(())
    }

    /// Stops the run unless it was stopped before, and returns the error that unwinds the script.
    pub fn stop(&self, stop: Stop) -> mlua::Error {
        if let Some(run) = self.run.lock().as_mut() {
            run.stop.get_or_insert(stop);
            self.request_check();
        }
        stopped()
    }

    /// Stops a long run if it is `killer`'s own or `killer` is an admin. Returns whether it did.
    pub fn kill(&self, killer: &Caller) -> bool {
        let is_admin = killer.is_admin();
        let mut run = self.run.lock();
        let Some(run) = run.as_mut() else { return false };
        let is_killed = run.process.real_elapsed(run.started) >= KILLABLE_AFTER
            && (is_admin || run.caller.name() == killer.name());
        if is_killed {
            run.stop = Some(Stop::Abort(killed()));
            self.request_check();
        }
        is_killed
    }

    /// Returns the run's next random number, which is at least 0 and less than 1. The generator is POSIX's
    /// `lrand48`, so a script that sets a seed gets the same numbers as in Redis.
    pub fn random(&self) -> f64 {
        const MULTIPLIER: u64 = 0x5_DEEC_E66D;
        const INCREMENT: u64 = 11;
        const MAX: u64 = (1 << 31) - 1;
        self.run.lock().as_mut().map_or(0.0, |run| {
            run.random = run.random.wrapping_mul(MULTIPLIER).wrapping_add(INCREMENT);
            (((run.random >> 17) & MAX) % MAX) as f64 / MAX as f64
        })
    }

    /// Restarts the run's random numbers from `seed`, as `srand48` does.
    pub fn seed(&self, seed: i64) {
        if let Some(run) = self.run.lock().as_mut() {
            run.random = (seed.cast_unsigned() << 16) | 0x330E;
        }
    }
}

fn stopped() -> mlua::Error {
    mlua::Error::runtime("the script was stopped")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_off_the_cpu_does_not_count_against_a_script() {
        let limit = Duration::from_millis(200);
        let control = Control::default();
        control.begin(Caller::unrestricted(), 0, limit, Limits::ORDINARY, None);
        assert!(control.enforce().is_ok());
        std::thread::sleep(2 * limit);
        assert!(control.enforce().is_ok());
        while control.check().is_ok() {}
        assert!(matches!(control.end().0, Some(Stop::AtLimit(_))));
    }
}
