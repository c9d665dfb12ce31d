//! The keys that `KEYS` and `SCAN` see on an overlay. The executor scans them.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use bytes::Bytes;
use flotilla_gateway::{Error, Reason};
use flotilla_types::keys::split_database;

use super::{Need, Overlay, Stop};
use crate::overlay::access::{name_of, readable_prefixes};
use crate::overlay::glob::Glob;
use crate::overlay::limits::Limits;
use crate::overlay::working_memory::DECODED_ELEMENT_BYTES;
use crate::resp::error;

/// The stored keys under the prefixes that the commands have asked for.
#[derive(Default)]
pub(crate) struct Listing {
    /// Each key, and whether it has a TTL.
    keys: BTreeMap<Bytes, bool>,
    prefixes: BTreeSet<Bytes>,
    /// Those of `prefixes` that are not scanned yet.
    pub(super) missing: BTreeSet<Bytes>,
    /// The total length of `keys` and `prefixes`.
    bytes: usize,
    /// Whether the latest run has listed keys.
    pub is_observed: bool,
    /// An upper bound on the Unix times at which the keys that the scans have omitted expired.
    pub passed_deadline_ms: u64,
}

impl Listing {
    /// Returns an empty listing that misses the prefixes of this one, if the latest run has used any.
    pub(super) fn for_retry(&self) -> Self {
        let mut next = Self::default();
        if self.is_observed {
            self.prefixes.iter().for_each(|prefix| next.ask_for(prefix));
        }
        next
    }

    fn ask_for(&mut self, prefix: &Bytes) {
        if self.prefixes.insert(prefix.clone()) {
            self.bytes += prefix.len();
            self.missing.insert(prefix.clone());
        }
    }

    pub fn take_missing(&mut self) -> BTreeSet<Bytes> {
        take(&mut self.missing)
    }

    /// Adds a scanned key.
    pub fn insert(&mut self, key: &[u8], has_ttl: bool) {
        if self.keys.insert(Bytes::copy_from_slice(key), has_ttl).is_none() {
            self.bytes += key.len();
        }
    }

    pub fn memory_bytes(&self) -> usize {
        self.bytes + (self.keys.len() + self.prefixes.len()) * size_of::<(Bytes, bool)>()
    }

    pub fn check_limit(&self, limits: &Limits) -> Result<(), Error> {
        let count = self.keys.len().max(self.prefixes.len());
        if count > limits.listed_keys || self.bytes > limits.listed_bytes {
            Err(Self::too_large(limits))
        } else {
            Ok(())
        }
    }

    pub fn too_large(Limits { listed_keys, listed_bytes, .. }: &Limits) -> Error {
        let message = format!(
            "KEYS and SCAN in a script or transaction examine at most {listed_keys} keys and \
             {listed_bytes} bytes: start the pattern with a longer prefix, or use SCAN by itself"
        );
        Error::new(Reason::TooLarge, message)
    }
}

impl Overlay {
    /// Returns the names of the existing keys that match `glob` and that the caller may read.
    pub fn list(&mut self, glob: &Glob) -> Result<Vec<Bytes>, Stop> {
        let database = self.database;
        let prefixes =
            readable_prefixes(self.authenticated_caller()?, database, glob.prefix()).map_err(error::reply)?;
        // The versions of the key sets cover neither expiry nor this run's writes, so such keys are read.
        let mut needs_read = BTreeMap::new();
        for prefix in &prefixes {
            self.observe_prefix(prefix)?;
            self.meter.charge(self.writes.len())?;
            let stored = self.listing.keys.range(prefix.clone()..).map(|(key, has_ttl)| (key, *has_ttl));
            let written = self.writes.keys().filter(|key| key.starts_with(prefix)).map(|key| (key, true));
            for (key, is_needed) in stored.take_while(|(key, _)| key.starts_with(prefix)).chain(written) {
                self.meter.charge(DECODED_ELEMENT_BYTES + key.len())?;
                if split_database(key).is_some_and(|(own, name)| own == database && glob.matches(name)) {
                    needs_read.insert(name_of(key), is_needed);
                }
            }
        }
        let read = needs_read.iter().filter(|(_, is_needed)| **is_needed).map(|(name, _)| name);
        self.prefetch(read, Need::Metadata);
        let mut names = Vec::new();
        for (name, is_needed) in needs_read {
            if !is_needed || self.exists(&name)? {
                names.push(name);
            }
        }
        Ok(names)
    }

    /// Adds those keys to the next load that the run has seen alive, although a scan may have omitted one
    /// that expires no earlier. Their shards have slower clocks. Returns whether there are any.
    pub fn reload_lagging_keys(&mut self) -> bool {
        if !self.listing.is_observed {
            return false;
        }
        let mut has_any = false;
        for (key, (need, _)) in &self.observed {
            let expiry = self.loaded.get(key).and_then(|loaded| loaded.metadata?.expiry);
            if expiry.is_some_and(|expiry| expiry.is_due_at(self.listing.passed_deadline_ms)) {
                self.missing.insert(key.clone(), *need);
                has_any = true;
            }
        }
        has_any
    }

    fn observe_prefix(&mut self, prefix: &Bytes) -> Result<(), Stop> {
        self.listing.is_observed = true;
        self.listing.ask_for(prefix);
        if self.listing.missing.contains(prefix) {
            // The run goes on only to find further keys and prefixes. The scan reports an exceeded limit.
            self.is_run_valid = false;
            if !self.may_guess || self.listing.check_limit(&self.limits).is_err() {
                return Err(Stop::Missing);
            }
        }
        Ok(())
    }
}
