//! [`Turns`], which limit how much of the time a user reserves prefixes that it may not write.
//!
//! A reader waits here and not at the leaders, so that it reserves nothing meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::limits::OTHER_USER_WAIT_MAX;
use flotilla_types::shares::Account;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep_until, timeout};

use crate::error::{Error, Reason};

/// Through all nodes together, a user delays others for at most one in this many parts of the time.
const PARTS: u32 = 10;
const QUEUE_WAIT_MAX: Duration = Duration::from_secs(30);

/// When the next turn of each user may begin on this node. Its readers queue for the lock in order.
#[derive(Default)]
pub(crate) struct Turns(parking_lot::Mutex<BTreeMap<Account, Arc<Mutex<Instant>>>>);

/// The turn of one reader. Dropping it begins its user's rest.
pub(crate) struct Turn {
    next_at: OwnedMutexGuard<Instant>,
    began_at: Instant,
    nodes: u32,
}

impl Turns {
    /// Waits for the next turn of `account` in a cluster of `nodes`. Fails if too many readers are ahead.
    pub(crate) async fn take(&self, account: Account, nodes: usize) -> Result<Turn, Error> {
        let queue = self.queue(account);
        let Ok(next_at) = timeout(QUEUE_WAIT_MAX, queue.lock_owned()).await else {
            let message = format!(
                "this user's other KEYS and DBSIZE commands took {} seconds: send fewer, or use SCAN",
                QUEUE_WAIT_MAX.as_secs()
            );
            return Err(Error::new(Reason::Overloaded, message));
        };
        sleep_until(*next_at).await;
        Ok(Turn { next_at, began_at: Instant::now(), nodes: u32::try_from(nodes).unwrap_or(1) })
    }

    fn queue(&self, account: Account) -> Arc<Mutex<Instant>> {
        let now = Instant::now();
        let mut queues = self.0.lock();
        queues.retain(|_, queue| Arc::get_mut(queue).is_none_or(|unused| *unused.get_mut() > now));
        queues.entry(account).or_insert_with(|| Arc::new(Mutex::new(now))).clone()
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        // After that time, the leaders let other users pass.
        let delay = self.began_at.elapsed().min(OTHER_USER_WAIT_MAX);
        *self.next_at = self.began_at + delay * PARTS * self.nodes;
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn readers_of_one_user_go_in_order_and_rest_in_proportion() {
        let turns = &Turns::default();
        let started = Instant::now();
        let read = move |account: Account, duration_ms: u64| async move {
            let _turn = turns.take(account, 3).await.expect("a turn");
            let began_ms = started.elapsed().as_millis();
            sleep(Duration::from_millis(duration_ms)).await;
            began_ms
        };
        assert_eq!(join_all([read(1, 10), read(1, 20), read(1, 2000), read(2, 10)]).await, [0, 300, 900, 0]);
        assert_eq!(read(1, 10).await, 15_900);
        assert_eq!(turns.0.lock().len(), 1, "a user that has rested is forgotten");
    }
}
