//! Simulated closed-loop clients. A client is replaced by a new one after an operation with an unknown
//! outcome.

use std::collections::{BTreeMap, BTreeSet};

use crate::byte_string::ByteString;
use crate::history::{Action, Expected, OpOutcome, Operation};

use super::anomaly::{PendingRequest, PlannedOutcome};
use super::store::ModelStore;
use super::{Anomaly, HistoryShape};
use flotilla_env::Rng;

/// The maximum one-way latency between a client and the store.
const LATENCY_NS_MAX: u64 = 2_000_000;
/// The maximum delay before an unknown operation takes effect.
const LATE_APPLY_NS_MAX: u64 = 50_000_000;

/// Generates a history, and returns it with a flag that tells whether the anomaly was injected.
pub(super) fn run(seed: u64, shape: &HistoryShape, anomaly: Option<Anomaly>) -> (Vec<Operation>, bool) {
    let rng = Rng::new(seed);
    let from = rng.index(shape.operations.max(2) / 2);
    let mut generator = Generator {
        store: ModelStore::new(shape.shards),
        shape: *shape,
        rng,
        queue: BTreeMap::new(),
        scheduled: 0,
        clients: 0,
        calls: 0,
        history: Vec::with_capacity(shape.operations + shape.keys),
        last_read: BTreeMap::new(),
        anomaly: anomaly.map(|anomaly| (anomaly, from)),
        broken_key: None,
        now: 0,
    };
    for _ in 0..shape.clients {
        generator.new_client();
    }
    generator.run_to_completion();
    generator.read_all_keys();
    (generator.history, generator.broken_key.is_some())
}

struct Generator {
    store: ModelStore,
    shape: HistoryShape,
    rng: Rng,
    /// Scheduled steps, keyed by time and then by sequence number.
    queue: BTreeMap<(u64, u64), Step>,
    scheduled: u64,
    clients: u64,
    calls: usize,
    history: Vec<Operation>,
    /// The value and version last read from each key, used as the condition of swaps so that some succeed.
    last_read: BTreeMap<ByteString, (Option<ByteString>, u64)>,
    /// The anomaly to inject, and the number of calls to make before trying.
    anomaly: Option<(Anomaly, usize)>,
    /// The key on which the anomaly was injected.
    broken_key: Option<ByteString>,
    now: u64,
}

#[derive(Clone, Debug)]
enum Step {
    Call { client: u64 },
    Apply { client: u64, request: PendingRequest },
}

impl Generator {
    fn new_client(&mut self) {
        self.clients += 1;
        let client = self.clients;
        let at = self.now + 1 + self.rng.below(LATENCY_NS_MAX);
        self.schedule(at, Step::Call { client });
    }

    fn schedule(&mut self, at: u64, step: Step) {
        self.scheduled += 1;
        self.queue.insert((at, self.scheduled), step);
    }

    fn run_to_completion(&mut self) {
        while let Some(((at, _), step)) = self.queue.pop_first() {
            self.now = at;
            match step {
                Step::Call { client } if self.calls < self.shape.operations => self.call(client),
                Step::Call { .. } => {}
                Step::Apply { client, request } => self.apply(client, &request),
            }
        }
    }

    fn call(&mut self, client: u64) {
        let number = self.calls;
        self.calls += 1;
        if self.rng.below(1000) < self.shape.moved_per_mille {
            let shard = self.rng.index(self.shape.shards as usize);
            self.store.move_shard(shard);
        }
        let Some((key, is_append_only)) = self.pick_key(number) else {
            return self.schedule(self.now + LATENCY_NS_MAX, Step::Call { client });
        };
        let action = self.pick_action(&key, is_append_only, number);
        let outcome = self.pick_outcome();
        let applies_ns = self.now + 1 + self.rng.below(LATENCY_NS_MAX);
        let returns_ns = if outcome == PlannedOutcome::Unknown {
            u64::MAX
        } else {
            applies_ns + 1 + self.rng.below(LATENCY_NS_MAX)
        };
        let request = PendingRequest { key, action, called_ns: self.now, returns_ns, outcome };
        if outcome == PlannedOutcome::Unknown {
            self.record(client, &request, None, OpOutcome::Unknown { reason: "reply lost".to_owned() });
            self.new_client();
            let late = self.now + 1 + self.rng.below(LATE_APPLY_NS_MAX);
            if self.rng.permille(600) {
                self.schedule(late, Step::Apply { client, request });
            }
            return;
        }
        self.schedule(applies_ns, Step::Apply { client, request });
    }

    fn pick_outcome(&mut self) -> PlannedOutcome {
        if self.rng.below(1000) < self.shape.unknown_per_mille {
            PlannedOutcome::Unknown
        } else if self.rng.below(1000) < self.shape.failed_per_mille {
            PlannedOutcome::Failed
        } else {
            PlannedOutcome::Acknowledged
        }
    }

    /// Picks a key, and returns it with a flag that tells whether it is append-only. Returns `None` for the
    /// key with the anomaly, which must not be overwritten.
    fn pick_key(&mut self, number: usize) -> Option<(ByteString, bool)> {
        let at = self.rng.index(self.shape.keys);
        let is_append_only = at < self.shape.append_only_keys;
        let generation = number / (self.shape.keys * self.shape.operations_per_key).max(1);
        let key = if is_append_only { format!("log-{at}") } else { format!("key-{generation}-{at}") };
        let key = ByteString::from(key);
        (self.broken_key.as_ref() != Some(&key)).then_some((key, is_append_only))
    }

    fn pick_action(&mut self, key: &ByteString, is_append_only: bool, number: usize) -> Action {
        let token = ByteString::from(format!("{number};"));
        let roll = self.rng.below(100);
        if is_append_only {
            let is_short = self.store.rows.get(key).is_none_or(|row| row.value.len() < 1000);
            let reads = if is_short { 30 } else { 1 };
            return if roll < reads { Action::Get } else { Action::Append { value: token } };
        }
        match roll {
            0..40 => Action::Get,
            40..65 => Action::Append { value: token },
            65..78 => Action::Put { value: token },
            78..86 => Action::Delete,
            _ => Action::Swap { expected: self.pick_expected(key), new: (roll != 99).then_some(token) },
        }
    }

    fn pick_expected(&mut self, key: &ByteString) -> Expected {
        match self.last_read.get(key).cloned() {
            Some((Some(_), version)) if self.rng.permille(300) => Expected::Version(version),
            Some((Some(value), _)) => Expected::Value(value),
            Some((None, _)) | None => Expected::Absent,
        }
    }

    fn apply(&mut self, client: u64, request: &PendingRequest) {
        // Requests already in flight must not overwrite the evidence of the anomaly.
        if self.broken_key.as_ref() == Some(&request.key) {
            return self.refuse(client, request);
        }
        let reply = self.execute(request);
        match request.outcome {
            PlannedOutcome::Unknown => return,
            PlannedOutcome::Failed => return self.refuse(client, request),
            PlannedOutcome::Acknowledged => {
                let Some(reply) = reply else { return };
                if request.action == Action::Get {
                    let last_read = (reply.value.clone(), reply.version.unwrap_or_default());
                    self.last_read.insert(request.key.clone(), last_read);
                }
                self.store.record_reply(&request.key, request.returns_ns);
                self.record(client, request, Some(request.returns_ns), OpOutcome::Ok(reply));
            }
        }
        self.schedule_next_call(client, request);
    }

    fn refuse(&mut self, client: u64, request: &PendingRequest) {
        if request.outcome != PlannedOutcome::Unknown {
            self.record(
                client,
                request,
                Some(request.returns_ns),
                OpOutcome::Fail { reason: "refused".to_owned() },
            );
            self.schedule_next_call(client, request);
        }
    }

    fn schedule_next_call(&mut self, client: u64, request: &PendingRequest) {
        let next_call_ns = request.returns_ns + 1 + self.rng.below(1000);
        self.schedule(next_call_ns, Step::Call { client });
    }

    fn execute(&mut self, request: &PendingRequest) -> Option<crate::history::OpReply> {
        let due = self.anomaly.filter(|(_, from)| self.broken_key.is_none() && self.calls > *from);
        if let Some(reply) = due.and_then(|(anomaly, _)| self.store.apply_with_anomaly(anomaly, request)) {
            self.broken_key = Some(request.key.clone());
            return Some(reply);
        }
        (request.outcome != PlannedOutcome::Failed)
            .then(|| self.store.apply(&request.key, &request.action, request.returns_ns))
    }

    fn record(
        &mut self,
        client: u64,
        request: &PendingRequest,
        returned_ns: Option<u64>,
        outcome: OpOutcome,
    ) {
        let PendingRequest { key, action, called_ns, .. } = request.clone();
        self.history.push(Operation { client, key, action, called_ns, returned_ns, outcome });
    }

    /// Reads every key once from a new client, after all other operations have finished.
    fn read_all_keys(&mut self) {
        self.clients += 1;
        let client = self.clients;
        let keys: BTreeSet<ByteString> = self.history.iter().map(|op| op.key.clone()).collect();
        // All requests have been applied, but the last replies may still be in flight.
        self.now += 2 * LATENCY_NS_MAX;
        for key in keys {
            self.now += 10;
            let row = self.store.rows.get(&key).cloned();
            let outcome = OpOutcome::Ok(self.store.read(&key, row.as_ref()));
            let called_ns = self.now;
            let returned_ns = Some(self.now + 5);
            self.history.push(Operation {
                client,
                key,
                action: Action::Get,
                called_ns,
                returned_ns,
                outcome,
            });
        }
    }
}
