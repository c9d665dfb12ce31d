//! Turns what a run has observed and written into a transaction.

use std::collections::HashSet;

use bytes::Bytes;
use flotilla_env::Random;
use flotilla_proto::kv_v1::op::{Delete, Kind};
use flotilla_proto::kv_v1::txn::Condition;
use flotilla_proto::kv_v1::{Compare, Op, Txn};

use super::{Content, Observed, Overlay, Write};
use crate::overlay::expiry::{self, Expiry};

impl Overlay {
    /// Returns the transaction that commits the run if `watches` hold too. Returns `None` if none is needed,
    /// because nothing was written and all observations come from one atomic read or one validation.
    pub fn to_txn(&self, watches: &[Compare], random: &dyn Random) -> Option<Txn> {
        let observed =
            || self.observed.iter().filter_map(|(key, (_, how))| Some((key, *how, self.loaded.get(key)?)));
        let first_read = observed().next().map(|(.., loaded)| loaded.read);
        // No read has seen the state of a forecast, and an unconfirmed key may be older than a `WATCH`.
        let is_as_read = self.forecast.is_none() && !observed().any(|(.., loaded)| loaded.is_unconfirmed());
        let is_one_read = is_as_read && observed().all(|(.., loaded)| Some(loaded.read) == first_read);
        let is_validated =
            observed().all(|(key, how, _)| self.validated.get(key).is_some_and(|(_, held)| how <= *held));
        if self.writes.is_empty() && watches.is_empty() && (is_one_read || is_validated) {
            return None;
        }
        // A key that has not changed since `WATCH` has not changed since it was loaded either.
        let on_keys = watches.iter().filter(|it| !matches!(it.condition, Some(Condition::KeySetVersion(_))));
        let watched: HashSet<&Bytes> = on_keys.filter(|_| is_as_read).map(|watch| &watch.key).collect();
        let compares = observed().filter(|(key, ..)| !watched.contains(*key)).map(|(key, how, loaded)| {
            // Unless it is unchanged, such a key may have expired after the time that the run has seen.
            let needs_history = loaded.is_unconfirmed() && self.has_observed_time;
            let condition = match (if needs_history { Observed::Version } else { how }, loaded.metadata) {
                (_, None) if needs_history => Condition::AbsentSince(loaded.version),
                (Observed::Version, Some(stored)) => {
                    Condition::unchanged(loaded.version, stored.expiry.map_or(0, Expiry::at_ms))
                }
                (_, stored) => Condition::Exists(stored.is_some()),
            };
            Compare { key: key.clone(), condition: Some(condition) }
        });
        let compares = compares.chain(watches.iter().cloned()).collect();
        let mut ops = Vec::with_capacity(self.writes.len());
        for (key, write) in &self.writes {
            let key = key.clone();
            if matches!(write, Write::PutAndDelete) && !self.is_observed_to_exist(&key) {
                ops.push(expiry::put(key.clone(), Bytes::new(), None));
            }
            match write {
                Write::Put(Content::String(value), expiry) => {
                    ops.push(expiry::put(key, value.clone(), *expiry))
                }
                Write::Put(Content::Collection(root), expiry) => root.encode(key, *expiry, random, &mut ops),
                Write::Expire(expiry) => ops.push(expiry::expire(key, *expiry)),
                Write::Delete | Write::PutAndDelete => ops.push(Kind::Delete(Delete { key })),
            }
        }
        let stale_after_ms =
            if self.has_observed_time { expiry::stale_after_ms(&ops, self.now_ms) } else { 0 };
        Some(Txn { stale_after_ms, ..txn(compares, ops) })
    }
}

/// Returns a transaction that applies `ops` if `compares` hold.
pub(crate) fn txn(compares: Vec<Compare>, ops: Vec<Kind>) -> Txn {
    Txn {
        compares,
        then_ops: ops.into_iter().map(|kind| Op { kind: Some(kind) }).collect(),
        else_ops: Vec::new(),
        ignores_created: true,
        stale_after_ms: 0,
        large_bytes_max: 0,
    }
}
