//! [`Runner`]: chooses the thread on which batches run.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::pausable_process::Process;
use flotilla_gateway::{Error, Gateway, Reason};
use flotilla_resources::resource::Resource;
use flotilla_server::quota::SCRIPT_THREADS;
use flotilla_types::shares::ResourceKind;
use tokio::time::{Instant, timeout, timeout_at};

use super::batch::{self, AtomicBatch, BatchOutcome};
use super::blocking::Served;
use crate::overlay::working_memory::INLINE_STEPS_MAX;
use crate::overlay::{INLINE_PAGE_BYTES_MAX, Overlay};

/// How long a script must have run before it is reported as its user's use of a thread.
const SLOW_SCRIPT: Duration = Duration::from_millis(100);
/// The commands and their arguments that may run at once on an async worker thread.
const INLINE_COMMANDS_MAX: usize = 32;
const INLINE_ARGUMENTS_MAX: usize = 2048;

/// Runs batches for one node.
pub(super) struct Runner {
    gateway: Gateway,
    script_threads: Resource,
}

impl Runner {
    pub fn new(gateway: Gateway) -> Self {
        Self { gateway, script_threads: Resource::new(SCRIPT_THREADS) }
    }

    /// Calls [`batch::run`]. Work that seems short begins on this thread. If it turns out to be long, it
    /// starts again on a blocking thread, like any other.
    ///
    /// # Errors
    /// Fails if no thread for scripts is free by `deadline`.
    pub async fn run(
        &self,
        mut overlay: Overlay,
        mut served: Served,
        batches: &[Arc<AtomicBatch>],
        deadline: Instant,
    ) -> Result<(Overlay, Served, Option<Vec<BatchOutcome>>), Error> {
        let with_script = batches.first().filter(|_| batch::has_script(batches));
        let commands = batch::actions(batches).count();
        let arguments: usize = batch::actions(batches).map(|action| action.request.args.len()).sum();
        let scripts = batch::actions(batches).filter_map(|action| action.script.as_ref());
        let is_short = commands <= INLINE_COMMANDS_MAX
            && arguments <= INLINE_ARGUMENTS_MAX
            && !overlay.meter.has_permit()
            && overlay.page_bytes() <= INLINE_PAGE_BYTES_MAX
            && scripts.map(|script| script.expected_steps()).sum::<u64>() < INLINE_STEPS_MAX;
        if is_short {
            let run = |overlay: &mut Overlay| batch::run(overlay, &mut served, batches, deadline);
            if let Some(outcomes) = overlay.run_inline(self.gateway.env().clock.now_ms(), run) {
                return Ok((overlay, served, outcomes));
            }
            served.reset();
        }
        let batches = batches.to_vec();
        let clock = self.gateway.env().clock.clone();
        let run = move || {
            overlay.begin_run(clock.now_ms());
            let outcomes = batch::run(&mut overlay, &mut served, &batches, deadline);
            (overlay, served, outcomes)
        };
        let mut permit = None;
        if let Some(batch) = with_script {
            let acquire = self.script_threads.acquire(batch.call.caller.account(), 1);
            permit = Some(timeout_at(deadline, acquire).await.map_err(|_| {
                let message = format!(
                    "the script waited too long, because a node runs {SCRIPT_THREADS} scripts at a time, of \
                     which a user has only its share: retry, and look for slow scripts"
                );
                Error::new(Reason::Overloaded, message)
            })?);
        }
        // The thread keeps the permit, because it goes on if this future is dropped.
        let mut thread = Process::current().spawn_blocking(move || {
            let _permit = permit;
            run()
        });
        let result = match timeout(SLOW_SCRIPT, &mut thread).await {
            Ok(result) => result,
            Err(_) => {
                // This resource only reports slow scripts. `script_threads` limits all of them.
                let _reported = with_script.map(|batch| {
                    let account = batch.call.caller.account();
                    batch.call.quota.resource(ResourceKind::ScriptThreads).force_acquire(account, 1)
                });
                thread.await
            }
        };
        result.map_err(|_| Error::shutting_down())
    }
}
