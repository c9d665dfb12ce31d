//! Counts the writes that watchers or subscribers have yet to receive.

use anyhow::{Result, anyhow};
use futures::{Stream, StreamExt};
use tokio::sync::watch;

/// The listeners of a row, of which each must receive every write. Clones share the count.
#[derive(Clone, Default)]
pub struct Audience {
    listeners: usize,
    backlog: watch::Sender<Backlog>,
}

#[derive(Default)]
struct Backlog {
    deliveries: usize,
    failure: Option<String>,
}

impl Audience {
    pub fn new(listeners: usize) -> Self {
        Self { listeners, ..Self::default() }
    }

    /// Runs one listener, whose `batches` yield the number of writes in each message, until it fails.
    pub async fn listen(self, batches: impl Stream<Item = Result<usize>>) {
        let mut batches = Box::pin(batches);
        let failure = loop {
            match batches.next().await {
                Some(Ok(writes)) => self.receive(writes),
                Some(Err(error)) => break format!("{error:#}"),
                None => break "its stream has ended".to_owned(),
            }
        };
        self.backlog.send_modify(|backlog| backlog.failure = Some(failure));
    }

    fn receive(&self, writes: usize) {
        self.backlog.send_if_modified(|backlog| {
            if writes > backlog.deliveries {
                backlog.failure = Some("it has received more than was written".to_owned());
            }
            backlog.deliveries = backlog.deliveries.saturating_sub(writes);
            backlog.deliveries == 0
        });
    }

    /// Announces a write, before it is sent.
    pub fn expect_write(&self) {
        if self.listeners > 0 {
            self.backlog.send_modify(|backlog| backlog.deliveries += self.listeners);
        }
    }

    /// Waits until all listeners have received all announced writes.
    pub async fn wait(&self) -> Result<()> {
        let mut backlog = self.backlog.subscribe();
        let backlog =
            backlog.wait_for(|backlog| backlog.deliveries == 0 || backlog.failure.is_some()).await?;
        backlog.failure.as_ref().map_or(Ok(()), |failure| Err(anyhow!("a listener has failed: {failure}")))
    }
}
