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
use crate::overlay::Overlay;

/// How long a script must have run before it is reported as its user's use of a thread.
const SLOW_SCRIPT: Duration = Duration::from_millis(100);
/// The commands, their arguments and their collections that may run at once on an async worker thread. Longer
/// runs get a blocking thread.
const INLINE_COMMANDS_MAX: usize = 32;
const INLINE_ARGUMENTS_MAX: usize = 2048;
const INLINE_COLLECTION_BYTES_MAX: usize = 128 * 1024;

/// Runs batches for one node.
pub(super) struct Runner {
    gateway: Gateway,
    script_threads: Resource,
}

impl Runner {
    pub fn new(gateway: Gateway) -> Self {
        Self { gateway, script_threads: Resource::new(SCRIPT_THREADS) }
    }

    /// Calls [`batch::run`], on a blocking thread if it may take long.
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
        let is_short = commands <= INLINE_COMMANDS_MAX
            && arguments <= INLINE_ARGUMENTS_MAX
            && !overlay.meter.has_permit()
            && overlay.collection_bytes() <= INLINE_COLLECTION_BYTES_MAX;
        let batches = batches.to_vec();
        let clock = self.gateway.env().clock.clone();
        let run = move || {
            overlay.begin_run(clock.now_ms());
            let outcomes = batch::run(&mut overlay, &mut served, &batches, deadline);
            (overlay, served, outcomes)
        };
        if with_script.is_none() && is_short {
            return Ok(run());
        }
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
