//! The `resource-bounds` invariant: disk and memory usage stay bounded.
//!
//! The harness supplies named measurements and their limits. A measurement may exceed its limit briefly, for
//! example while an old and a new snapshot coexist, but not for longer than the grace period.

use std::collections::BTreeMap;

use crate::history::Violation;

/// The limit for one kind of measurement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ResourceLimit {
    /// The highest value that may be sustained.
    pub max: u64,
    /// How long the value may stay above `max`.
    pub grace_ns: u64,
}

/// Checks measurements against their limits.
#[derive(Clone, Debug, Default)]
pub struct ResourceBounds {
    limits: BTreeMap<String, ResourceLimit>,
    /// The time at which each `(measurement, node)` rose above its limit.
    exceeded_since: BTreeMap<(String, u64), u64>,
}

impl ResourceBounds {
    /// Creates a checker from limits by measurement name, such as `storage_bytes` or `log_entries`.
    pub fn new(limits: impl IntoIterator<Item = (String, ResourceLimit)>) -> Self {
        Self { limits: limits.into_iter().collect(), exceeded_since: BTreeMap::new() }
    }

    /// Records a measurement, and returns a violation if it has exceeded its limit for longer than the grace
    /// period. Measurements without a limit are ignored.
    pub fn measure(&mut self, at_ns: u64, node: u64, name: &str, value: u64) -> Option<Violation> {
        let limit = *self.limits.get(name)?;
        let key = (name.to_owned(), node);
        if value <= limit.max {
            self.exceeded_since.remove(&key);
            return None;
        }
        let since = *self.exceeded_since.entry(key).or_insert(at_ns);
        let message =
            format!("{name} of node {node} is {value} and has been above {} for too long", limit.max);
        (at_ns - since > limit.grace_ns).then(|| Violation {
            at_ns,
            check: "resource-bounds".to_owned(),
            message,
            key: None,
        })
    }
}
