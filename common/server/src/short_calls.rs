//! Runs the short calls of a gRPC connection in that connection's task.
//!
//! hyper gives each call to an executor. A task of its own costs a get more than its handler does: it is
//! woken twice, and wakes the connection for each frame, often on another CPU. The [`CallExecutor`] therefore
//! keeps the calls that do little besides waiting for a leader. Every other call gets a task, and so does
//! each call of a connection that moves large values or has many calls in flight. Such a connection can use
//! all CPUs, and its pings never wait for a handler.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::task::coop::unconstrained;

/// The unary methods whose handlers never block their task, and whose work does not grow with the number of
/// keys. That of etcd's methods may grow, but most calls name one key, and a large reply makes the
/// connection's next calls get tasks.
const SHORT_METHODS: [(&str, &[&str]); 3] = [
    (
        "/flotilla.v1.Kv/",
        &["Get", "Put", "Append", "Delete", "CompareAndSet", "Increment", "Expire", "KeepAlive"],
    ),
    ("/grpc.health.v1.Health/", &["Check"]),
    ("/etcdserverpb.KV/", &["Range", "Put", "DeleteRange", "Txn"]),
];
/// The most calls that a connection's task has at a time.
const CALLS_MAX: usize = 64;
/// How often the connection and its calls take turns before other tasks run.
const ROUNDS_MAX: usize = 4;

/// Returns whether the method at `path` may run in the task of its connection.
pub(crate) fn is_short_method(path: &str) -> bool {
    SHORT_METHODS
        .iter()
        .any(|(service, methods)| path.strip_prefix(service).is_some_and(|method| methods.contains(&method)))
}

/// The executor of one connection, which must be polled by [`CallExecutor::drive`]. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct CallExecutor(Arc<Mutex<Calls>>);

#[derive(Default)]
struct Calls {
    is_next_short: bool,
    /// The short calls that the current poll of the connection has accepted.
    accepted: Vec<BoxFuture<'static, ()>>,
    /// The number of short calls that have not ended.
    in_flight: usize,
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for CallExecutor {
    fn execute(&self, call: F) {
        let mut calls = self.0.lock();
        if std::mem::take(&mut calls.is_next_short) && calls.in_flight < CALLS_MAX {
            calls.in_flight += 1;
            // The calls would otherwise use up the task's budget, which the socket needs to send the replies.
            calls.accepted.push(Box::pin(unconstrained(call)));
        } else {
            drop(calls);
            tokio::spawn(call);
        }
    }
}

impl CallExecutor {
    /// Says that the call which the service is starting is short. hyper executes it before it starts another.
    pub(crate) fn mark_next_as_short(&self) {
        self.0.lock().is_next_short = true;
    }

    /// Polls `connection` and its short calls until it ends. That cancels the remaining ones.
    pub(crate) async fn drive<T>(&self, connection: impl Future<Output = T>) -> T {
        let mut connection = pin!(connection);
        let mut running = FuturesUnordered::new();
        let signals = [Arc::new(Signal::default()), Arc::new(Signal::default())];
        let [connection_waker, calls_waker] = signals.clone().map(Waker::from);
        let [connection_signal, calls_signal] = &signals;
        connection_waker.wake_by_ref();
        poll_fn(|cx| {
            // A task that wakes itself goes to the end of the queue, and tokio wakes a thread to steal it.
            signals.iter().for_each(|signal| drop(signal.task.take()));
            for _ in 0..ROUNDS_MAX {
                let mut has_accepted = false;
                if connection_signal.take() {
                    let polled = connection.as_mut().poll(&mut Context::from_waker(&connection_waker));
                    let mut calls = self.0.lock();
                    has_accepted = !calls.accepted.is_empty();
                    running.extend(calls.accepted.drain(..));
                    if polled.is_ready() {
                        return polled;
                    }
                }
                if calls_signal.take() || has_accepted {
                    let cx = &mut Context::from_waker(&calls_waker);
                    while running.poll_next_unpin(cx) == Poll::Ready(Some(())) {}
                    self.0.lock().in_flight = running.len();
                }
            }
            signals.iter().for_each(|signal| signal.task.register(cx.waker()));
            if signals.iter().any(|signal| signal.is_set.load(Ordering::Acquire)) {
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await
    }
}

/// Records that the connection, or one of its calls, must be polled.
#[derive(Default)]
struct Signal {
    is_set: AtomicBool,
    /// Empty while the task runs.
    task: AtomicWaker,
}

impl Signal {
    fn take(&self) -> bool {
        self.is_set.load(Ordering::Acquire) && self.is_set.swap(false, Ordering::AcqRel)
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_set.swap(true, Ordering::AcqRel);
        self.task.wake();
    }
}

#[cfg(test)]
mod tests {
    use hyper::rt::Executor;
    use tokio::sync::{mpsc, oneshot};

    use super::*;
    use crate::auth::table::rpc_level;

    #[test]
    fn short_methods_exist() {
        for (service, methods) in SHORT_METHODS {
            for path in methods.iter().map(|method| format!("{service}{method}")) {
                // The etcd port has its own table of methods.
                let exists = rpc_level(&path).is_some() || service.starts_with("/etcdserverpb.");
                assert!(exists && is_short_method(&path), "{path}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn calls_beyond_the_limit_get_tasks_and_short_ones_end_with_their_connection() {
        let (started, mut tasks) = mpsc::unbounded_channel();
        let (close, closed) = oneshot::channel::<()>();
        let connection = tokio::spawn(async move {
            let executor = CallExecutor::default();
            let connection = async {
                for _ in 0..CALLS_MAX + 2 {
                    let started = started.clone();
                    executor.mark_next_as_short();
                    executor.execute(async move {
                        let (sender, released) = oneshot::channel::<()>();
                        started.send((tokio::task::id(), sender)).expect("the test is running");
                        drop(released.await);
                    });
                }
                drop(closed.await);
            };
            executor.drive(connection).await;
        });
        let mut calls = Vec::new();
        for _ in 0..CALLS_MAX + 2 {
            calls.push(tasks.recv().await.expect("a call"));
        }
        let own = connection.id();
        assert_eq!(calls.iter().filter(|(task, _)| *task == own).count(), CALLS_MAX);
        drop(close);
        connection.await.expect("no panic");
        assert!(calls.iter().all(|(task, sender)| sender.is_closed() == (*task == own)));
    }

    #[tokio::test(start_paused = true)]
    async fn no_wakeup_is_lost_when_the_rounds_run_out() {
        let (requests, mut received) = futures::channel::mpsc::unbounded::<oneshot::Sender<()>>();
        let executor = CallExecutor::default();
        let connection = async {
            executor.mark_next_as_short();
            executor.execute(async move {
                while let Some(reply) = received.next().await {
                    reply.send(()).expect("the connection waits");
                }
            });
            for _ in 0..10 * ROUNDS_MAX {
                let (reply, replied) = oneshot::channel();
                requests.unbounded_send(reply).expect("the call is running");
                replied.await.expect("a reply");
            }
        };
        let limit = tokio::time::sleep(std::time::Duration::from_secs(1));
        tokio::select! {
            biased;
            () = limit => panic!("the connection was not polled again"),
            () = executor.drive(connection) => {}
        }
    }
}
