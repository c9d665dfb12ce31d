//! Attributes tasks to simulated processes, so that the simulator can pause one as SIGSTOP would.
//!
//! A task started with [`Process::spawn`] belongs to that process. While a process is paused none of its
//! tasks is polled; when it resumes, they see all the timers and messages that came due in the meantime. In
//! production every task belongs to the real process, which is never paused.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinHandle;

thread_local! {
    static CURRENT: Cell<Process> = const { Cell::new(Process(None)) };
}

/// The process that a task belongs to: the real one, or a simulated one. All tasks of a simulation run on one
/// thread.
#[derive(Clone, Copy)]
pub struct Process(Option<&'static PauseState>);

#[derive(Default)]
struct PauseState {
    paused: AtomicBool,
    /// The wakers of the tasks that were polled during the pause.
    wakers: Mutex<Vec<Waker>>,
}

impl Process {
    /// Creates a simulated process. Its state is leaked, which is harmless because a simulation creates only
    /// a few.
    pub fn simulated() -> Self {
        let state: &'static PauseState = Box::leak(Box::default());
        Self(Some(state))
    }

    /// Returns the process of the running task.
    pub fn current() -> Self {
        CURRENT.get()
    }

    /// Returns whether this is a simulated process, which must not depend on real time or other threads.
    pub fn is_simulated(self) -> bool {
        self.0.is_some()
    }

    /// Returns the resident memory of the real process. A simulated one has none, so that runs repeat.
    pub fn resident_bytes(self) -> Option<u64> {
        if self.0.is_some() { None } else { flotilla_resources::platform::resident_bytes() }
    }

    /// Returns the CPU time of the real process in seconds. A simulated one has none, so that runs repeat.
    pub fn cpu_seconds(self) -> Option<f64> {
        if self.0.is_some() { None } else { flotilla_resources::platform::cpu_seconds() }
    }

    /// Spawns a task that belongs to this process.
    pub fn spawn<F>(self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        tokio::spawn(PausableTask { process: self, future: Box::pin(future) })
    }

    /// Runs `work` on a thread that may block. A simulated process runs it in a task, so that runs repeat.
    pub fn spawn_blocking<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        if self.0.is_some() { self.spawn(async move { work() }) } else { tokio::task::spawn_blocking(work) }
    }

    /// Returns the real time since `started`. In a simulated process, computation takes no time.
    pub fn real_elapsed(self, started: std::time::Instant) -> Duration {
        if self.0.is_some() { Duration::ZERO } else { started.elapsed() }
    }

    /// Pauses or resumes all tasks of a simulated process. Does nothing for the real process.
    ///
    /// Tasks pause at their next await point, and resume in the order in which they became ready.
    pub fn set_paused(self, paused: bool) {
        let Some(state) = self.0 else { return };
        state.paused.store(paused, Ordering::Relaxed);
        if !paused {
            let wakers = std::mem::take(&mut *state.wakers.lock());
            wakers.into_iter().for_each(Waker::wake);
        }
    }
}

/// A task of a process. The future is boxed so that tokio's task is compiled only once per output type.
struct PausableTask<T> {
    process: Process,
    future: Pin<Box<dyn Future<Output = T> + Send>>,
}

impl<T> Future for PausableTask<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let Some(state) = self.process.0 else { return self.future.as_mut().poll(cx) };
        if state.paused.load(Ordering::Relaxed) {
            state.wakers.lock().push(cx.waker().clone());
            return Poll::Pending;
        }
        let previous = CURRENT.replace(Process(Some(state)));
        let polled = self.future.as_mut().poll(cx);
        CURRENT.set(previous);
        polled
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn paused_process_runs_no_tasks_until_resumed() {
        let process = Process::simulated();
        let started = Instant::now();
        // The inner task inherits the process of the outer task.
        let outer = process.spawn(async move {
            let inner = Process::current().spawn(async move {
                sleep(Duration::from_secs(2)).await;
                started.elapsed().as_secs()
            });
            sleep(Duration::from_secs(1)).await;
            (started.elapsed().as_secs(), inner.await.expect("inner task"))
        });
        sleep(Duration::from_millis(500)).await;
        process.set_paused(true);
        let aborted = process.spawn(std::future::pending::<()>());
        aborted.abort();
        assert!(aborted.await.is_err_and(|error| error.is_cancelled()), "a paused task can be aborted");
        sleep(Duration::from_secs(9)).await;
        assert!(!outer.is_finished());
        process.set_paused(false);
        assert_eq!(outer.await.expect("outer task"), (9, 9));
        assert!(Process::current().0.is_none(), "the test's own task belongs to the real process");
    }
}
