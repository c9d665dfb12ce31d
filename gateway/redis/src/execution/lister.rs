//! [`Lister`]: scans the prefixes that `KEYS` and `SCAN` need in a script or a transaction.
//!
//! It reads the key set version of every shard before an attempt's first scan, and the commit compares them,
//! like that of a flush. That rules out phantoms. Any new key of a listed database changes those versions, so
//! further attempts reserve all keys of the databases that they use.

use std::collections::BTreeSet;
use std::mem::take;
use std::ops::ControlFlow;

use bytes::Bytes;
use flotilla_gateway::{Call, Error, Gateway, KeyReservation, KeySetReader, Reason};
use flotilla_proto::kv_v1::Compare;
use flotilla_proto::v1::Entry;
use flotilla_types::keys::{database_prefix, split_database};
use tokio::time::Instant;

use crate::overlay::Listing;
use crate::overlay::access::readable_prefixes;
use crate::overlay::limits::Limits;

/// The difference between clocks up to which keys with one deadline are listed together.
pub(crate) const SKEW_MS_MAX: u64 = 10_000;
/// The keys that one scan for several prefixes may examine for each of them, before they are scanned apart.
const SHARED_SCAN_KEYS_PER_PREFIX: usize = 100;

/// The scans of one execution. It does nothing until a command lists keys.
#[derive(Default)]
pub(crate) struct Lister {
    reader: Option<Box<KeySetReader>>,
    /// Whether the current attempt has scanned.
    has_scanned: bool,
}

impl Lister {
    /// Returns whether the current attempt has scanned, so that the next one reserves all keys.
    pub fn has_scanned(&self) -> bool {
        self.has_scanned
    }

    /// Makes further attempts reserve the databases of `keys` too, since they reserve no single keys.
    pub fn add_databases_of<'k>(&mut self, keys: impl Iterator<Item = &'k Bytes>) {
        if let Some(reader) = &mut self.reader {
            keys.for_each(|key| reader.add_database_of(key));
        }
    }

    pub async fn begin_attempt(&mut self) -> Result<(), Error> {
        if !take(&mut self.has_scanned) {
            self.reader = None;
        }
        match &mut self.reader {
            Some(reader) => Box::pin(reader.begin_attempt()).await,
            None => Ok(()),
        }
    }

    /// Returns the call that does not wait for the reservation of all keys.
    pub fn call(&self) -> Option<&Call> {
        self.reader.as_deref().map(KeySetReader::call)
    }

    /// Returns a reservation that keeps its keys from expiring, and does not wait for that of all keys.
    pub fn holding_reservation(&self, gateway: &Gateway, started: Instant) -> Option<KeyReservation> {
        let call = self.call()?;
        let mut reservation = gateway.reservation(call, started).ahead_of(call.holder?);
        reservation.pause_clocks();
        Some(reservation)
    }

    /// Returns the comparisons that hold if only expiry has changed what this attempt has scanned.
    pub fn compares(&self) -> Vec<Compare> {
        self.reader.as_deref().map(KeySetReader::compares).unwrap_or_default()
    }

    /// Adds the keys under `prefixes` to `listing`, which must be discarded if this fails.
    pub async fn scan(
        &mut self,
        gateway: &Gateway,
        call: &Call,
        prefixes: BTreeSet<Bytes>,
        listing: &mut Listing,
        limits: &Limits,
        deadline: Instant,
    ) -> Result<(), Error> {
        listing.check_limit(limits)?;
        if self.reader.is_none() {
            let databases: BTreeSet<u8> =
                prefixes.iter().filter_map(|it| Some(split_database(it)?.0)).collect();
            let databases = databases.into_iter().map(database_prefix).collect();
            let mut reader = gateway.key_set_reader(call, databases).await?;
            reader.begin_attempt().await?;
            self.reader = Some(Box::new(reader));
        }
        let Some(reader) = &mut self.reader else { unreachable!("the reader was just created") };
        self.has_scanned = true;
        let lengths: BTreeSet<usize> = prefixes.iter().map(Bytes::len).collect();
        let mut visit = |entry: &Entry, expires_at_ms: Option<u64>| {
            if lengths.range(..=entry.key.len()).any(|length| prefixes.contains(&entry.key[..*length])) {
                listing.insert(&entry.key, expires_at_ms.is_some());
            }
            if listing.check_limit(limits).is_ok() {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        };
        let mut is_complete = false;
        if let Some(common) = common_prefix(call, &prefixes) {
            reader.visit_only(common);
            let limit = limits.listed_keys.min(prefixes.len() * SHARED_SCAN_KEYS_PER_PREFIX);
            is_complete = reader.visit_keys(limit, &mut visit).await?.is_some();
        }
        for prefix in prefixes.iter().filter(|_| !is_complete) {
            if Instant::now() >= deadline {
                let message = "KEYS or SCAN did not finish in time, and the request had no effect: \
                               retry, or use fewer patterns";
                return Err(Error::new(Reason::Overloaded, message));
            }
            reader.visit_only(prefix.clone());
            if reader.visit_keys(limits.listed_keys, &mut visit).await?.is_none() {
                return Err(Listing::too_large(limits));
            }
        }
        let passed_ms = reader.passed_deadline_ms().await?;
        // If a clock is wrong, no wait would help.
        if passed_ms <= gateway.env().clock.now_ms().saturating_add(SKEW_MS_MAX) {
            listing.passed_deadline_ms = passed_ms;
        }
        Ok(())
    }
}

/// Returns the common start of several `prefixes` of one database, if the caller may read all keys under it.
fn common_prefix(call: &Call, prefixes: &BTreeSet<Bytes>) -> Option<Bytes> {
    let (database, first) = split_database(prefixes.first()?)?;
    let (last_database, last) = split_database(prefixes.last()?)?;
    let length = first.iter().zip(last).take_while(|(left, right)| left == right).count();
    let common = readable_prefixes(&call.caller, database, &first[..length]).ok()?.pop()?;
    let covers_all = database == last_database && prefixes.iter().all(|prefix| prefix.starts_with(&common));
    (covers_all && prefixes.len() > 1).then_some(common)
}
