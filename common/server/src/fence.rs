//! [`Fence`]: tells a node's connections that a cutover has fenced the cluster.
//!
//! A load balancer moves a client only when the client connects again, and it keeps choosing a fenced node
//! until several health checks have failed. The listeners therefore close old and new connections alike, for
//! as long as the fence lasts. They first answer the requests that have started.
//!
//! | Port | Closes a connection | Operators |
//! |---|---|---|
//! | gRPC | with `GOAWAY`, if it has called the gateway or the health service | use other services |
//! | HTTP | after one response | are served like everyone else |
//! | Redis | before its first command | have no use for it |
//! | etcd | like gRPC or HTTP, and then ends its watches and other open streams | have no use for it |

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Whether the cluster is fenced, as far as this node knows.
#[derive(Default)]
pub struct Fence(Mutex<State>);

#[derive(Default)]
struct State {
    since: Option<Instant>,
    begun: CancellationToken,
}

impl Fence {
    /// Records whether the cluster is fenced now.
    pub fn set(&self, is_fenced: bool) {
        let mut state = self.0.lock();
        if is_fenced {
            state.since.get_or_insert_with(Instant::now);
            state.begun.cancel();
        } else if state.since.is_some() {
            *state = State::default();
        }
    }

    /// Returns for how long this node has known of the fence, or `None` if there is none.
    pub fn age(&self) -> Option<Duration> {
        self.0.lock().since.map(|since| since.elapsed())
    }

    /// Returns a future that ends at once if the cluster is fenced, and otherwise when the next fence begins.
    pub fn begun(&self) -> WaitForCancellationFutureOwned {
        // Polling a token takes its lock, so each connection gets its own.
        self.0.lock().begun.child_token().cancelled_owned()
    }
}
