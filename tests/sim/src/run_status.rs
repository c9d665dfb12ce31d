//! The current phase of the run, for the panic hook and the watchdog. The state is global because a process
//! runs only one seed.

use std::panic::PanicHookInfo;
use std::sync::Weak;

use flotilla_checker::history::Violation;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::observe;
use crate::world::World;

static RUN_STATUS: Mutex<RunStatus> =
    Mutex::new(RunStatus { phase: "", waiting_for: String::new(), panics: Vec::new(), world: None });

struct RunStatus {
    phase: &'static str,
    waiting_for: String,
    /// The panic messages, each with its simulated time if that is known.
    panics: Vec<(Option<u64>, String)>,
    world: Option<Weak<World>>,
}

/// Registers the world of the current run.
pub fn set_world(world: &std::sync::Arc<World>) {
    RUN_STATUS.lock().world = Some(std::sync::Arc::downgrade(world));
}

/// Records the start of a phase.
pub fn enter_phase(name: &'static str) {
    let mut status = RUN_STATUS.lock();
    status.phase = name;
    status.waiting_for.clear();
    let world = status.world.as_ref().and_then(Weak::upgrade);
    drop(status);
    if let Some(world) = world {
        world.record_event("stage", None, name);
    }
}

/// Records the condition that the current phase is waiting for.
pub fn set_waiting_for(message: &str) {
    message.clone_into(&mut RUN_STATUS.lock().waiting_for);
}

/// Installs a hook that records every panic, including those that are caught. Each one is a violation.
pub fn catch_panics() {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        previous_hook(info);
        let mut status = RUN_STATUS.lock();
        // Simulated time is available only inside the runtime.
        let world = status.world.as_ref().and_then(Weak::upgrade).filter(|_| Handle::try_current().is_ok());
        let at_ns = world.map(|world| world.trace.now_ns());
        status.panics.push((at_ns, describe_panic(info)));
    }));
}

fn describe_panic(info: &PanicHookInfo<'_>) -> String {
    let message = info.payload_as_str().unwrap_or("no message");
    let location = info.location().map(ToString::to_string).unwrap_or_default();
    format!("panicked at {location}: {message}")
}

/// Returns the recorded panics as violations. Those without a time get `now_ns`.
pub fn panic_violations(now_ns: u64) -> Vec<Violation> {
    let to_violation = |(at_ns, message): &(Option<u64>, String)| {
        let at_ns = at_ns.unwrap_or(now_ns);
        let message = message.clone();
        Violation { at_ns, check: "panic".to_owned(), message, key: None }
    };
    RUN_STATUS.lock().panics.iter().map(to_violation).collect()
}

/// Describes the current phase, what it is waiting for, and the state of each node.
pub fn describe() -> String {
    let status = RUN_STATUS.lock();
    let name = status.phase;
    let waiting_for = status.waiting_for.clone();
    let world = status.world.as_ref().and_then(Weak::upgrade);
    drop(status);
    let mut text = format!("in phase {name}: {waiting_for}\n");
    if let Some(world) = world {
        // Simulated time is available only inside the runtime, and the watchdog runs outside it.
        if Handle::try_current().is_ok() {
            text += &format!("  at {} ms of simulated time\n", world.trace.now_ns() / 1_000_000);
        }
        // The simulation thread may be deadlocked while holding a lock, so this must not block.
        for description in observe::try_describe_nodes(&world) {
            text += &format!("  {description}\n");
        }
    }
    text
}

/// Stamps log lines with simulated time.
#[derive(Clone, Copy, Debug)]
pub struct SimulatedTimer;

impl tracing_subscriber::fmt::time::FormatTime for SimulatedTimer {
    fn format_time(&self, to: &mut tracing_subscriber::fmt::format::Writer<'_>) -> std::fmt::Result {
        // The code that is logging may already hold the lock.
        let now = RUN_STATUS.try_lock().and_then(|status| status.world.as_ref().and_then(Weak::upgrade));
        match now {
            Some(world) => write!(to, "{:>12.3}", world.trace.now_ns() as f64 / 1e6),
            None => write!(to, "{:>12}", "-"),
        }
    }
}
