//! One worker: a client that does one thing after the other.

use std::sync::Arc;

use flotilla_checker::history::{Line, Operation, Outcome};
use flotilla_client::Client;
use tokio::sync::watch;
use tokio::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

use crate::batch::together;
use crate::choose::{Seen, action, actions};
use crate::expire::{end, expire};
use crate::keys::Keys;
use crate::load::Done;
use crate::operate::operate;
use crate::pace::Pace;
use crate::plan::Plan;
use crate::scan::scan;
use crate::site::Site;
use flotilla_env::Rng;

/// Between two attempts to connect.
const CONNECT_INTERVAL: Duration = Duration::from_millis(100);

/// A worker at its start.
pub(crate) struct Worker {
    pub number: u64,
    pub plan: Arc<Plan>,
    pub pace: Arc<Pace>,
    pub site: Site,
    pub keys: Arc<Keys>,
    pub stop: CancellationToken,
    pub acks: watch::Sender<u64>,
}

/// What a worker did.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Single,
    Batch,
    Scan,
    Expiring,
}

impl Worker {
    /// Works until it is told to stop; the operation in flight is waited for, so that the record holds it.
    pub async fn run(self) -> Done {
        let rng = Rng::new(self.plan.seed).fork("worker", self.number);
        let (mut who, mut seen, mut done) = (self.site.new_client(), Seen::default(), Done::default());
        let mut client = self.connect().await;
        for at in 0..self.plan.ops_per_client.unwrap_or(u64::MAX) {
            let Some(connected) = &client else { break };
            let (began, think) = (Instant::now(), rng.duration(self.plan.think.clone()));
            let (kind, operations) = self.one(connected, who, at, &seen, &rng).await;
            if operations.iter().any(is_unknown) {
                who = self.site.new_client();
            }
            self.count(kind, &operations, &mut done);
            for operation in operations {
                self.note(operation, &mut seen, &mut done);
            }
            if rng.permille(self.plan.reconnect_per_mille.into()) {
                client = self.connect().await;
            }
            tokio::select! {
                () = self.stop.cancelled() => break,
                () = self.pace.wait(began, think) => {}
            }
        }
        done
    }

    /// Does one thing; gives what there is to write down: one operation for each key that it was about.
    async fn one(
        &self,
        client: &Client,
        who: u64,
        at: u64,
        seen: &Seen,
        rng: &Rng,
    ) -> (Kind, Vec<Operation>) {
        let (plan, stopwatch) = (&self.plan, self.site.stopwatch());
        // The worker's number, since the ids of logical clients depend on the order of events.
        let token = format!("{}{}.{at}", plan.prefix, self.number);
        let hasty = rng.permille(plan.hasty_per_mille.into()).then(|| rng.duration(plan.hasty.clone()));
        let timeout = hasty.map_or(client.timeout(), |timeout| timeout.max(Duration::from_micros(100)));
        let client = &client.with_timeout(timeout);
        if rng.permille(plan.scan_per_mille.into()) {
            let (row, page) = (self.keys.row(rng), rng.within(1..6));
            let page = usize::try_from(page).unwrap_or(1);
            return (Kind::Scan, scan(client, &self.site, row, page).await);
        }
        if rng.permille(plan.expire_per_mille.into()) {
            let key = self.keys.expiring();
            return (Kind::Expiring, vec![expire(client, stopwatch, who, &key.name, &token, rng).await]);
        }
        let key = self.keys.draw(rng);
        if rng.permille(plan.batch_per_mille.into()) {
            let mates = self.keys.mates(&key, client.directory().shards, rng);
            let asked = actions(plan, [vec![key], mates].concat(), &token, seen, rng);
            return (Kind::Batch, together(client, stopwatch, who, asked).await);
        }
        let action = action(plan, &key, &token, seen, rng);
        (Kind::Single, vec![operate(client, stopwatch, who, &key.name, action).await])
    }

    /// Tries until it is told to stop.
    async fn connect(&self) -> Option<Client> {
        loop {
            let connecting = Box::pin(self.site.connect(self.plan.first + self.number));
            let connected = tokio::select! {
                () = self.stop.cancelled() => return None,
                connected = connecting => connected,
            };
            if let Ok(client) = connected {
                return Some(client);
            }
            tokio::time::sleep(CONNECT_INTERVAL).await;
        }
    }

    /// However many keys it was about, it counts once.
    fn count(&self, kind: Kind, operations: &[Operation], done: &mut Done) {
        if !operations.iter().any(is_ok) {
            let count = if operations.iter().any(is_unknown) { &mut done.unknown } else { &mut done.failed };
            *count += 1;
            return;
        }
        done.ok += 1;
        self.acks.send_modify(|acks| *acks += 1);
        match kind {
            Kind::Scan => done.mark("scans"),
            Kind::Batch if !operations.iter().all(is_ok) => done.mark("batches_undone"),
            Kind::Batch if operations.len() > 1 => done.mark("batches_done"),
            Kind::Batch | Kind::Expiring | Kind::Single => {}
        }
    }

    /// Writes an operation down, and remembers what it told.
    fn note(&self, operation: Operation, seen: &mut Seen, done: &mut Done) {
        if seen.is_expired(&operation) {
            done.mark("expired");
        }
        seen.note(&operation);
        let end = end(&operation, &self.site);
        for operation in [operation].into_iter().chain(end) {
            self.site.sink().put(Line::Op(operation));
        }
    }
}

fn is_ok(operation: &Operation) -> bool {
    matches!(operation.outcome, Outcome::Ok(_))
}

fn is_unknown(operation: &Operation) -> bool {
    matches!(operation.outcome, Outcome::Unknown { .. })
}
