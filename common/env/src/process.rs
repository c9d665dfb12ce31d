//! Attributes tasks to simulated processes, so that the simulator can pause one as SIGSTOP would.
//!
//! A task started with [`Process::spawn`] belongs to that process. While a process is paused none of its
//! tasks is polled; when it resumes, they see all the timers and messages that came due in the meantime. In
//! production every task belongs to the real process, futures are not wrapped, and a spawn costs one extra
//! thread-local read.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use tokio::task::JoinHandle;

thread_local! {
    static CURRENT: Cell<Process> = const { Cell::new(Process(None)) };
}

/// The real process, or one of a simulation's, all of whose tasks run on one thread.
#[derive(Clone, Copy)]
pub struct Process(Option<&'static Pulse>);

#[derive(Default)]
struct Pulse {
    paused: AtomicBool,
    /// Tasks that would have run since.
    woken: Mutex<Vec<Waker>>,
}

impl Process {
    /// One for a simulation, which has a few, and keeps them until it ends: this memory is never given back.
    pub fn simulated() -> Self {
        let pulse: &'static Pulse = Box::leak(Box::default());
        Self(Some(pulse))
    }

    /// That of the running task.
    pub fn current() -> Self {
        CURRENT.get()
    }

    /// Starts a task of this process.
    pub fn spawn<F>(self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        match self.0 {
            None => tokio::spawn(future),
            Some(pulse) => tokio::spawn(Task { pulse, future: Box::pin(future) }),
        }
    }

    /// Lets no task go on beyond its next await, or all of them, in the order in which they would have run. A
    /// simulation's only.
    pub fn pause(self, paused: bool) {
        let Some(pulse) = self.0 else { return };
        pulse.paused.store(paused, Ordering::Relaxed);
        if !paused {
            let woken = std::mem::take(&mut *pulse.woken.lock());
            woken.into_iter().for_each(Waker::wake);
        }
    }
}

/// A task of a simulated process.
struct Task<T> {
    pulse: &'static Pulse,
    future: Pin<Box<dyn Future<Output = T> + Send>>,
}

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let pulse = self.pulse;
        if pulse.paused.load(Ordering::Relaxed) {
            pulse.woken.lock().push(cx.waker().clone());
            return Poll::Pending;
        }
        let outside = CURRENT.replace(Process(Some(pulse)));
        let polled = self.future.as_mut().poll(cx);
        CURRENT.set(outside);
        polled
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_paused_process_does_nothing_and_catches_up() {
        let (process, began) = (Process::simulated(), Instant::now());
        // The second task is the first one's, and of its process therefore.
        let outer = process.spawn(async move {
            let inner = Process::current().spawn(async move {
                sleep(Duration::from_secs(2)).await;
                began.elapsed().as_secs()
            });
            sleep(Duration::from_secs(1)).await;
            (began.elapsed().as_secs(), inner.await.expect("it ends"))
        });
        sleep(Duration::from_millis(500)).await;
        process.pause(true);
        let aborted = process.spawn(std::future::pending::<()>());
        aborted.abort();
        assert!(aborted.await.is_err_and(|error| error.is_cancelled()), "also a paused task can be ended");
        sleep(Duration::from_secs(9)).await;
        assert!(!outer.is_finished());
        process.pause(false);
        assert_eq!(outer.await.expect("it ends"), (9, 9));
        assert!(Process::current().0.is_none(), "whoever pauses is none of them");
    }
}
