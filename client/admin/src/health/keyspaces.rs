//! The size and the traffic of etcd keyspaces, and the problem of a quota that is used up.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use flotilla_proto::format;
use flotilla_proto::monitor_v1::{GetKeyspacesResponse, KeyspaceSize};
use serde::{Serialize, Serializer};

use crate::health::{ClusterView, Problem, ProblemKind};

/// The most keyspaces that one problem names.
const NAMED_MAX: usize = 3;

/// How much of its quota a keyspace uses. History does not count, because a full keyspace drops it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum QuotaState {
    /// Less than 80%.
    #[default]
    Ok,
    /// At least 80%.
    NearlyFull,
    /// All of it, so writes that add data are refused.
    Full,
}

impl QuotaState {
    /// All states.
    pub const ALL: [Self; 3] = [Self::Ok, Self::NearlyFull, Self::Full];

    /// Returns the state of a keyspace.
    pub fn of(size: &KeyspaceSize) -> Self {
        match percent(size.live_bytes, size.quota_bytes) {
            100.. => Self::Full,
            80.. => Self::NearlyFull,
            _ => Self::Ok,
        }
    }

    /// Returns the name in JSON and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::NearlyFull => "nearly_full",
            Self::Full => "full",
        }
    }
}

impl Serialize for QuotaState {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

/// One keyspace, as its leader and all gateways report it.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct KeyspaceUsage {
    /// The keyspace's name.
    pub name: String,
    /// How much of its quota it uses.
    pub state: QuotaState,
    /// Its latest revision.
    pub revision: i64,
    /// The number of its keys.
    pub keys: u64,
    /// The size of its keys, their history and its leases.
    pub bytes: u64,
    /// The part of `bytes` that is not history.
    pub live_bytes: u64,
    /// The limit on `bytes`.
    pub quota_bytes: u64,
    /// The reads per second during the last 5 to 10 seconds.
    pub reads_per_second: f64,
    /// The same for writes.
    pub writes_per_second: f64,
    /// The watchers that are open.
    pub watchers: u64,
}

/// The keyspaces of the groups that have a reachable leader.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct KeyspaceReport {
    /// Their number. It exceeds the length of `keyspaces` if a node leads more than it reports.
    pub count: u64,
    /// The keyspaces, ordered by their state, the worst first, and then by size.
    pub keyspaces: Vec<KeyspaceUsage>,
}

impl KeyspaceReport {
    /// Combines the responses of all nodes.
    pub fn combine(responses: &[GetKeyspacesResponse]) -> Self {
        let mut sizes: Vec<_> = responses.iter().flat_map(|response| &response.sizes).collect();
        // During a leader change or a move, two nodes may report a keyspace. The newer report wins.
        sizes.sort_by_key(|size| size.revision);
        let mut by_name: BTreeMap<&str, KeyspaceUsage> =
            sizes.into_iter().map(|size| (&size.name[..], KeyspaceUsage::from(size))).collect();
        for traffic in responses.iter().flat_map(|response| &response.traffic) {
            if let Some(usage) = by_name.get_mut(&traffic.name[..]) {
                usage.reads_per_second += traffic.reads_per_second;
                usage.writes_per_second += traffic.writes_per_second;
                usage.watchers = usage.watchers.saturating_add(traffic.watchers);
            }
        }
        let count = responses.iter().map(|it| it.omitted).fold(by_name.len() as u64, u64::saturating_add);
        let mut keyspaces: Vec<_> = by_name.into_values().collect();
        keyspaces.sort_by_key(|usage| Reverse((usage.state, usage.bytes)));
        Self { count, keyspaces }
    }

    /// Returns a report of at most `rows_max` keyspaces: the busiest, for up to half of the rows, and the
    /// fullest and largest for the rest.
    #[must_use]
    pub fn summary(&self, rows_max: usize) -> Self {
        let rate = |index: usize| {
            let usage = &self.keyspaces[index];
            usage.reads_per_second + usage.writes_per_second
        };
        let all = 0..self.keyspaces.len();
        let mut busiest: Vec<usize> = all.clone().filter(|index| rate(*index) > 0.0).collect();
        busiest.sort_by(|left, right| rate(*right).total_cmp(&rate(*left)));
        busiest.truncate(rows_max / 2);
        let others = all.filter(|index| !busiest.contains(index));
        let mut shown: Vec<usize> = busiest.iter().copied().chain(others).take(rows_max).collect();
        shown.sort_unstable();
        let keyspaces = shown.into_iter().map(|index| self.keyspaces[index].clone()).collect();
        Self { count: self.count, keyspaces }
    }
}

impl From<&KeyspaceSize> for KeyspaceUsage {
    fn from(size: &KeyspaceSize) -> Self {
        Self {
            name: size.name.clone(),
            state: QuotaState::of(size),
            revision: size.revision,
            keys: size.keys,
            bytes: size.bytes,
            live_bytes: size.live_bytes,
            quota_bytes: size.quota_bytes,
            ..Self::default()
        }
    }
}

/// Returns `bytes` in percent of `quota_bytes`, rounded down.
pub fn percent(bytes: u64, quota_bytes: u64) -> u128 {
    u128::from(bytes) * 100 / u128::from(quota_bytes.max(1))
}

/// Returns one problem for all full keyspaces, and one for all that are nearly full.
pub(super) fn problems(view: &ClusterView) -> impl Iterator<Item = Problem> {
    let kinds = [
        (QuotaState::Full, ProblemKind::KeyspaceFull, "full, so puts fail"),
        (QuotaState::NearlyFull, ProblemKind::KeyspaceNearlyFull, "nearly full"),
    ];
    kinds.into_iter().filter_map(|(state, kind, condition)| {
        let all = view.keyspaces.iter().flat_map(|report| &report.keyspaces);
        let found: Vec<_> = all.filter(|usage| usage.state == state).collect();
        let first = &found.first()?.name;
        let describe = |usage: &&KeyspaceUsage| {
            let [used, quota] = [usage.live_bytes, usage.quota_bytes].map(format::bytes);
            format!("{} ({used} of {quota})", usage.name)
        };
        let mut names = found.iter().take(NAMED_MAX).map(describe).collect::<Vec<_>>().join(", ");
        if found.len() > NAMED_MAX {
            names += &format!(" and {} more", found.len() - NAMED_MAX);
        }
        let noun = format::agree(&found, "keyspace", "keyspaces");
        let verb = format::agree(&found, "is", "are");
        let next_step = format!("delete keys, or raise the quota with `flotilla etcd quota {first} SIZE`");
        Some(Problem::new(kind, format!("the etcd {noun} {names} {verb} {condition}"), next_step))
    })
}

#[cfg(test)]
mod tests {
    use flotilla_proto::monitor_v1::KeyspaceTraffic;

    use super::*;

    fn size(name: &str, revision: i64, live_bytes: u64) -> KeyspaceSize {
        let bytes = live_bytes;
        KeyspaceSize { name: name.into(), revision, keys: 1, bytes, live_bytes, quota_bytes: 1000 }
    }

    fn reads(name: &str, reads_per_second: f64) -> KeyspaceTraffic {
        KeyspaceTraffic { name: name.into(), reads_per_second, writes_per_second: 0.0, watchers: 1 }
    }

    #[test]
    fn size_is_counted_once_and_traffic_is_summed() {
        let response = |sizes, omitted| GetKeyspacesResponse {
            sizes,
            traffic: vec![reads("a", 1.5), reads("deleted", 9.0)],
            omitted,
        };
        let report = KeyspaceReport::combine(&[
            response(vec![size("a", 8, 20)], 5),
            response(vec![size("a", 7, 10)], 0),
        ]);
        let expected = KeyspaceUsage { reads_per_second: 3.0, watchers: 2, ..(&size("a", 8, 20)).into() };
        assert_eq!(report, KeyspaceReport { count: 6, keyspaces: vec![expected] });
    }

    #[test]
    fn summary_has_the_fullest_the_largest_and_the_busiest() {
        let mut sizes: Vec<_> = (0..700).map(|bytes| size(&format!("k{bytes}"), 1, bytes)).collect();
        sizes.push(KeyspaceSize { quota_bytes: 5, ..size("full", 1, 5) });
        let traffic = vec![reads("k1", 1.0), reads("k2", 3.0), reads("k699", 2.0)];
        let summary =
            KeyspaceReport::combine(&[GetKeyspacesResponse { sizes, traffic, omitted: 0 }]).summary(4);
        let names: Vec<_> = summary.keyspaces.iter().map(|usage| &usage.name[..]).collect();
        assert_eq!((summary.count, names), (701, vec!["full", "k699", "k698", "k2"]));
    }

    #[test]
    fn used_up_quotas_are_two_advisory_problems_and_history_does_not_count() {
        let mut sizes: Vec<_> = (0..5).map(|index| size(&format!("near{index}"), 1, 800)).collect();
        sizes.extend([size("full", 1, 1000), KeyspaceSize { bytes: 1000, ..size("history", 1, 799) }]);
        let report = KeyspaceReport::combine(&[GetKeyspacesResponse { sizes, ..Default::default() }]);
        let view = ClusterView { keyspaces: Some(report), ..ClusterView::default() };
        let found: Vec<_> = problems(&view).collect();
        assert!(found.iter().all(|problem| problem.kind.is_advisory()));
        let [full, nearly_full] = &found[..] else { panic!("{found:?}") };
        assert!(full.message.starts_with("the etcd keyspace full (1000 B of 1000 B) is full"), "{full}");
        assert!(full.next_step.contains("`flotilla etcd quota full SIZE`"), "{full}");
        assert!(nearly_full.message.ends_with(" and 2 more are nearly full"), "{nearly_full}");
    }
}
