//! [`Control`]: the limits of a run, and the means to end it early.

use std::time::{Duration, Instant};

use flotilla_env::pausable_process::Process;
use flotilla_gateway::{Error, Reason};
use flotilla_server::auth::Caller;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

use crate::overlay::Stop;
use crate::overlay::limits::Limits;
use crate::resp::value::Value;

/// The CPU time that one run of a script may use besides what it earns. Redis calls a script busy then.
pub(super) const RUN_TIME_MAX: Duration = Duration::from_secs(5);
/// How long a script must have run before `SCRIPT KILL` ends it. The short scripts that happen to run at that
/// moment are not meant.
const KILLABLE_AFTER: Duration = Duration::from_millis(100);
/// How often a run checks that its user may still run scripts.
const PERMISSION_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The interrupts for which a run may go on after a guess, at least, for each key that it may read.
const SPECULATIVE_INTERRUPTS_PER_KEY: u64 = 6;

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
pub(super) struct Control(Mutex<Option<Run>>);

struct Run {
    caller: Caller,
    process: Process,
    /// This is real time, because it limits the use of a real thread.
    started: Instant,
    /// The CPU time of the run's thread at its start.
    cpu_time_at_start: Duration,
    /// For how long the thread is known to have been off the CPU, as on a busy host or in a paused process.
    stalled: Duration,
    time_max: Duration,
    /// What the progress of the run has added to `time_max`.
    earned_time: Duration,
    limits: Limits,
    /// The number of interrupts so far, which measures the run's work.
    interrupts: u64,
    /// The number at which the run is stopped, once it depends on a guess.
    interrupts_max: Option<u64>,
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
        let limit = self.time_max + self.earned_time;
        if elapsed <= limit + self.stalled {
            return false;
        }
        let used = thread_cpu_time().saturating_sub(self.cpu_time_at_start);
        self.stalled = elapsed.saturating_sub(used);
        used > limit
    }
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

impl Control {
    /// Starts a run, which must stay on this thread.
    pub fn begin(&self, caller: Caller, seed: u64, time_max: Duration, limits: Limits) {
        let run = Run {
            caller,
            process: Process::current(),
            started: Instant::now(),
            cpu_time_at_start: thread_cpu_time(),
            stalled: Duration::ZERO,
            time_max,
            earned_time: Duration::ZERO,
            limits,
            interrupts: 0,
            interrupts_max: None,
            checked_after: Duration::ZERO,
            random: seed,
            stop: None,
        };
        *self.0.lock() = Some(run);
    }

    /// Ends the run, and returns why it was stopped if it was.
    pub fn end(&self) -> Option<Stop> {
        self.0.lock().take()?.stop
    }

    /// Returns the limits of the current run.
    pub fn limits(&self) -> Limits {
        self.0.lock().as_ref().map_or(Limits::ORDINARY, |run| run.limits)
    }

    /// Returns the end of a run that has exceeded its memory.
    pub fn out_of_memory(&self) -> Stop {
        exceeded("its memory", self.limits().script_bytes)
    }

    /// Extends the time limit of the run by `earned_time` in all.
    pub fn extend_time(&self, earned_time: Duration) {
        if let Some(run) = self.0.lock().as_mut() {
            run.earned_time = run.earned_time.max(earned_time);
        }
    }

    /// Limits the rest of the run, because it depends on a guess, and a wrong one may make it loop for ever.
    /// It may at least double its work, so a long script needs few runs.
    pub fn speculate(&self) {
        if let Some(run) = self.0.lock().as_mut() {
            let least = SPECULATIVE_INTERRUPTS_PER_KEY * run.limits.txn.keys as u64;
            run.interrupts_max.get_or_insert(2 * run.interrupts + least);
        }
    }

    /// Fails if the run was stopped, has exceeded its time or has lost its permission.
    pub fn check(&self) -> mlua::Result<()> {
        let mut run = self.0.lock();
        let Some(run) = run.as_mut() else { return Ok(()) };
        run.interrupts += 1;
        if run.interrupts_max.is_some_and(|max| run.interrupts > max) {
            run.stop.get_or_insert(Stop::Missing);
        }
        let elapsed = run.process.real_elapsed(run.started);
        if run.stop.is_none() && elapsed > run.checked_after + PERMISSION_CHECK_INTERVAL {
            run.checked_after = elapsed;
            run.stop =
                run.caller.check_script().err().map(|denial| Stop::Abort(crate::resp::error::reply(denial)));
        }
        if run.stop.is_none() && run.has_exceeded_time(elapsed) {
            run.stop = Some(Stop::AtLimit(format!(
                "the script exceeded the time limit of {:?}, and nothing was written: split its work",
                run.time_max
            )));
        }
        if run.stop.is_some() { Err(stopped()) } else { Ok(()) }
    }

    /// Stops the run unless it was stopped before, and returns the error that unwinds the script.
    pub fn stop(&self, stop: Stop) -> mlua::Error {
        if let Some(run) = self.0.lock().as_mut() {
            run.stop.get_or_insert(stop);
        }
        stopped()
    }

    /// Stops a long run if it is `killer`'s own or `killer` is an admin. Returns whether it did.
    pub fn kill(&self, killer: &Caller) -> bool {
        let is_admin = killer.is_admin();
        let mut run = self.0.lock();
        let Some(run) = run.as_mut() else { return false };
        let is_killed = run.process.real_elapsed(run.started) >= KILLABLE_AFTER
            && (is_admin || run.caller.name() == killer.name());
        if is_killed {
            run.stop = Some(Stop::Abort(killed()));
        }
        is_killed
    }

    /// Returns the run's next random number, which is at least 0 and less than 1. The generator is POSIX's
    /// `lrand48`, so a script that sets a seed gets the same numbers as in Redis.
    pub fn random(&self) -> f64 {
        const MULTIPLIER: u64 = 0x5_DEEC_E66D;
        const INCREMENT: u64 = 11;
        const MAX: u64 = (1 << 31) - 1;
        self.0.lock().as_mut().map_or(0.0, |run| {
            run.random = run.random.wrapping_mul(MULTIPLIER).wrapping_add(INCREMENT);
            (((run.random >> 17) & MAX) % MAX) as f64 / MAX as f64
        })
    }

    /// Restarts the run's random numbers from `seed`, as `srand48` does.
    pub fn seed(&self, seed: i64) {
        if let Some(run) = self.0.lock().as_mut() {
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
        control.begin(Caller::unrestricted(), 0, limit, Limits::ORDINARY);
        std::thread::sleep(2 * limit);
        assert!(control.check().is_ok());
        while control.check().is_ok() {}
        assert!(matches!(control.end(), Some(Stop::AtLimit(_))));
    }
}
