//! Work that gives way to clients: on a thread of its own, which gets a processor only while no other thread wants it.
//!
//! Such a thread cannot get its priority back, and with no processor to spare it all but stands still. So nobody waits long for one: the
//! work is done again in the ordinary way, and so is all that follows for a while.

use std::time::Duration;

use parking_lot::Mutex;
use thread_priority::{NormalThreadSchedulePolicy, ThreadPriority, ThreadSchedulePolicy};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout};

use crate::blocking::is_threaded;

/// A piece of work is a few milliseconds of a processor. One that takes so long is starving...
const PATIENCE: Duration = Duration::from_millis(300);
/// ... and then none is begun for so long.
const RESPITE: Duration = Duration::from_secs(10);
const THREADS_MAX: usize = 8;

/// Processors are shared by the whole process, and so is this.
pub(crate) static BACKGROUND: Background = Background::new();

/// Starts such threads.
pub(crate) struct Background {
    threads: Semaphore,
    starved: Mutex<Option<Instant>>,
}

impl Background {
    const fn new() -> Self {
        Self { threads: Semaphore::const_new(THREADS_MAX), starved: Mutex::new(None) }
    }

    /// Runs `work`, which is to call its argument once it is past the locks that clients wait for: from there on it gives way. None: the
    /// caller must do it, although it may still be running. In a simulation it simply runs.
    pub async fn run<T: Send + 'static>(
        &'static self,
        work: impl FnOnce(&dyn Fn()) -> T + Send + 'static,
    ) -> Option<T> {
        if !is_threaded() {
            return Some(work(&|| ()));
        }
        if self.starved.lock().is_some_and(|starved| starved.elapsed() < RESPITE) {
            return None;
        }
        let room = self.threads.try_acquire().ok()?;
        let (sender, done) = oneshot::channel();
        let thread = std::thread::Builder::new().name("flotilla-gentle".to_owned());
        let run = move || {
            // If nobody takes it, nobody wants it any more.
            drop(sender.send(work(&give_way)));
            drop(room);
        };
        thread.spawn(run).ok()?;
        let Ok(done) = timeout(PATIENCE, done).await else {
            tracing::info!(
                seconds = RESPITE.as_secs(),
                "no processor to spare: moves go on at the priority of clients for a while"
            );
            *self.starved.lock() = Some(Instant::now());
            return None;
        };
        done.ok()
    }
}

fn give_way() {
    let idle = ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Idle);
    let own = thread_priority::thread_native_id();
    if let Err(error) = thread_priority::set_thread_priority_and_policy(own, ThreadPriority::Min, idle) {
        tracing::debug!(%error, "work in the background keeps its priority");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Barrier};

    use super::*;

    fn is_idle() -> bool {
        let policy = thread_priority::thread_schedule_policy_param(thread_priority::thread_native_id());
        policy.expect("a policy").0 == ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Idle)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn work_gives_way_from_where_it_says_so() {
        static OWN: Background = Background::new();
        let (sender, seen) = oneshot::channel();
        // On a busy machine nobody may wait for it.
        OWN.run(move |give_way| {
            let before = is_idle();
            give_way();
            sender.send((before, is_idle()))
        })
        .await;
        assert_eq!((seen.await, is_idle()), (Ok((false, true)), false));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn nobody_waits_long_and_then_nobody_tries_for_a_while() {
        static OWN: Background = Background::new();
        let end = Arc::new(Barrier::new(THREADS_MAX + 1));
        let stuck = |end: Arc<Barrier>| OWN.run(move |_| end.wait());
        let all = futures::future::join_all((0..2 * THREADS_MAX).map(|_| stuck(end.clone()))).await;
        assert!(all.iter().all(Option::is_none), "only so many have begun that none could end");
        end.wait();
        drop(OWN.threads.acquire_many(THREADS_MAX as u32).await);
        assert_eq!(OWN.run(|_| ()).await, None);
        *OWN.starved.lock() = Instant::now().checked_sub(RESPITE);
        let (sender, ran) = oneshot::channel();
        OWN.run(move |_| sender.send(())).await;
        assert_eq!(ran.await, Ok(()));
    }
}
