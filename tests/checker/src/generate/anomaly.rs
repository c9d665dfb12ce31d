//! Consistency anomalies, and how the model store injects them.

use crate::byte_string::ByteString;
use crate::history::{Action, Expected, OpReply};

use super::store::{ModelStore, PastState, matches_expected};

/// A kind of incorrect behaviour to inject into a generated history.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Anomaly {
    /// A read returns the value from before an acknowledged write.
    StaleRead,
    /// An append builds on the value from before an acknowledged append, which is lost as a result.
    LostUpdate,
    /// A write is acknowledged but not stored, and the next write reuses its version.
    LostWrite,
    /// An append is applied twice.
    DuplicatedAppend,
    /// An append with an unknown outcome is applied twice, as if a retry had not been deduplicated.
    RetriedAppend,
    /// A deleted key reappears.
    ResurrectedDelete,
    /// A write is applied although the client was told that it failed.
    FailedWriteApplied,
    /// A swap succeeds although its expected value has been overwritten.
    ReorderedSwap,
    /// A swap is refused although its condition holds.
    RefusedSwap,
    /// The shard's write counter decreases. All values are correct.
    VersionRegression,
    /// A second group replies for the shard in the same config. All values are correct.
    TwoOwners,
    /// A reply carries an older config than an earlier reply. All values are correct.
    ConfigRegression,
}

impl Anomaly {
    /// All anomalies.
    pub const ALL: [Self; 12] = [
        Self::StaleRead,
        Self::LostUpdate,
        Self::LostWrite,
        Self::DuplicatedAppend,
        Self::RetriedAppend,
        Self::ResurrectedDelete,
        Self::FailedWriteApplied,
        Self::ReorderedSwap,
        Self::RefusedSwap,
        Self::VersionRegression,
        Self::TwoOwners,
        Self::ConfigRegression,
    ];

    /// Returns whether the anomaly affects only reply metadata, so that checkers that use only values cannot
    /// detect it.
    pub fn is_metadata_only(self) -> bool {
        matches!(self, Self::VersionRegression | Self::TwoOwners | Self::ConfigRegression)
    }
}

/// The outcome that the client will record for a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PlannedOutcome {
    /// The client receives a reply.
    Acknowledged,
    /// The client learns that the request had no effect.
    Failed,
    /// The client receives no response.
    Unknown,
}

/// A request in flight.
#[derive(Clone, Debug)]
pub(super) struct PendingRequest {
    pub(super) key: ByteString,
    pub(super) action: Action,
    pub(super) called_ns: u64,
    pub(super) returns_ns: u64,
    pub(super) outcome: PlannedOutcome,
}

impl ModelStore {
    /// Executes `request` incorrectly. Returns `None` if the request is not suitable for `anomaly`.
    pub(super) fn apply_with_anomaly(
        &mut self,
        anomaly: Anomaly,
        request: &PendingRequest,
    ) -> Option<OpReply> {
        let outcome = match anomaly {
            Anomaly::FailedWriteApplied => PlannedOutcome::Failed,
            Anomaly::RetriedAppend => PlannedOutcome::Unknown,
            _ => PlannedOutcome::Acknowledged,
        };
        if request.outcome != outcome {
            return None;
        }
        match anomaly {
            Anomaly::StaleRead => self.stale_read(request),
            Anomaly::LostUpdate => self.lost_update(request),
            Anomaly::LostWrite => self.lost_write(request),
            Anomaly::DuplicatedAppend | Anomaly::RetriedAppend => self.duplicated_append(request),
            Anomaly::ResurrectedDelete => self.resurrected_delete(request),
            Anomaly::FailedWriteApplied => self.apply_failed_write(request),
            Anomaly::ReorderedSwap => self.reordered_swap(request),
            Anomaly::RefusedSwap => self.refused_swap(request),
            Anomaly::VersionRegression => self.regress_version(request),
            Anomaly::TwoOwners | Anomaly::ConfigRegression => self.falsify_config_or_group(anomaly, request),
        }
    }

    /// Returns the key's previous and current state, if the latest write was acknowledged before `request`
    /// was called.
    fn last_two_states(&self, request: &PendingRequest) -> Option<(PastState, PastState)> {
        let past_states = self.past_states.get(&request.key)?;
        let now = past_states.last()?.clone();
        let before = match past_states.len() {
            0 | 1 => PastState { row: None, counter: now.counter - 1, returned_ns: 0, by_append: false },
            more => past_states[more - 2].clone(),
        };
        (now.returned_ns < request.called_ns).then_some((before, now))
    }

    fn stale_read(&mut self, request: &PendingRequest) -> Option<OpReply> {
        let (before, now) = self.last_two_states(request).filter(|_| request.action == Action::Get)?;
        let value = |state: &PastState| state.row.as_ref().map(|row| row.value.clone());
        if value(&before) == value(&now) {
            return None;
        }
        let reply = self.read(&request.key, before.row.as_ref());
        let version = before.row.map_or(before.counter, |row| row.version);
        Some(OpReply { version: Some(version), ..reply })
    }

    fn lost_update(&mut self, request: &PendingRequest) -> Option<OpReply> {
        let (before, now) = self.last_two_states(request)?;
        let Action::Append { value } = &request.action else { return None };
        if !now.by_append {
            return None;
        }
        let old = before.row.map(|row| row.value).unwrap_or_default();
        let new = [&old[..], value.bytes()].concat();
        Some(self.write(&request.key, &request.action, Some(new.into()), request.returns_ns))
    }

    fn lost_write(&mut self, request: &PendingRequest) -> Option<OpReply> {
        if !matches!(request.action, Action::Put { .. } | Action::Append { .. }) {
            return None;
        }
        let shard = self.shard(&request.key);
        let row = self.rows.get(&request.key).cloned();
        let reply = self.apply(&request.key, &request.action, request.returns_ns);
        self.counters[shard] -= 1;
        self.past_states.get_mut(&request.key)?.pop();
        match row {
            Some(row) => self.rows.insert(request.key.clone(), row),
            None => self.rows.remove(&request.key),
        };
        Some(reply)
    }

    fn duplicated_append(&mut self, request: &PendingRequest) -> Option<OpReply> {
        matches!(request.action, Action::Append { .. }).then(|| {
            let reply = self.apply(&request.key, &request.action, request.returns_ns);
            self.apply(&request.key, &request.action, request.returns_ns);
            reply
        })
    }

    fn resurrected_delete(&mut self, request: &PendingRequest) -> Option<OpReply> {
        let (before, now) = self.last_two_states(request).filter(|_| request.action == Action::Get)?;
        let row = before.row.filter(|_| now.row.is_none())?;
        self.rows.insert(request.key.clone(), row.clone());
        Some(self.read(&request.key, Some(&row)))
    }

    fn apply_failed_write(&mut self, request: &PendingRequest) -> Option<OpReply> {
        let writes = matches!(request.action, Action::Put { .. } | Action::Append { .. });
        writes.then(|| self.apply(&request.key, &request.action, request.returns_ns))
    }

    fn reordered_swap(&mut self, request: &PendingRequest) -> Option<OpReply> {
        let (_, now) = self.last_two_states(request)?;
        let Action::Swap { expected: expected @ Expected::Value(_), new: Some(new) } = &request.action else {
            return None;
        };
        let ever_matched = self
            .past_states
            .get(&request.key)?
            .iter()
            .any(|state| matches_expected(expected, state.row.as_ref()));
        if matches_expected(expected, now.row.as_ref()) || !ever_matched {
            return None;
        }
        Some(self.write(&request.key, &request.action, Some(new.0.clone()), request.returns_ns))
    }

    fn refused_swap(&mut self, request: &PendingRequest) -> Option<OpReply> {
        let (_, now) = self.last_two_states(request)?;
        let Action::Swap { expected: expected @ Expected::Value(_), .. } = &request.action else {
            return None;
        };
        let row = now.row.filter(|row| matches_expected(expected, Some(row)))?;
        Some(OpReply { version: Some(row.version), ..self.make_reply(&request.key) })
    }

    fn regress_version(&mut self, request: &PendingRequest) -> Option<OpReply> {
        let (_, now) = self.last_two_states(request)?;
        let shard = self.shard(&request.key);
        let writes = matches!(request.action, Action::Put { .. } | Action::Append { .. });
        if !writes || now.counter != self.counters[shard] || now.counter < 4 {
            return None;
        }
        self.counters[shard] -= 3;
        Some(self.apply(&request.key, &request.action, request.returns_ns))
    }

    fn falsify_config_or_group(&mut self, anomaly: Anomaly, request: &PendingRequest) -> Option<OpReply> {
        let shard = self.shard(&request.key);
        // The anomaly is detectable only if a client has already received a reply for this shard in the
        // current config.
        self.first_reply[shard]
            .filter(|(config, at_ns)| *config == self.config && *at_ns < request.called_ns)?;
        let reply = self.apply(&request.key, &request.action, request.returns_ns);
        Some(match anomaly {
            Anomaly::TwoOwners => OpReply { gid: reply.gid.map(|gid| gid % 3 + 1), ..reply },
            _ => OpReply { config: reply.config.map(|config| config - 1), ..reply },
        })
    }
}
