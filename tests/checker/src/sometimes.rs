//! Sometimes-assertions: what must have happened at least once in a night of runs, or the night has not tested it.
//!
//! A run counts what happens (`RunEnd.counts`); these names are looked for in the sum over all runs.

use std::collections::BTreeMap;

use crate::history::RunEnd;

/// A name and what it means.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SometimesAssertion {
    /// As it is counted.
    pub name: &'static str,
    /// What it means.
    pub description: &'static str,
}

const fn sometimes(name: &'static str, description: &'static str) -> SometimesAssertion {
    SometimesAssertion { name, description }
}

/// Everything that must happen sometimes.
pub const ALL: [SometimesAssertion; 46] = [
    sometimes("elections", "a group elected a leader after its first one"),
    sometimes("snapshots_built", "a replica built a snapshot"),
    sometimes("snapshots_installed", "a replica installed a snapshot of its leader"),
    sometimes("moves", "a shard reached another group"),
    sometimes("tables_taken", "rows of a moving shard came to a replica as a table"),
    sometimes("steps_ahead", "a piece of a copy was proposed while the one before it was being recorded"),
    sometimes("seals", "an old owner stopped serving"),
    sometimes("dedup_hits", "a write that arrived again was answered from its session"),
    sometimes(
        "session_expired_refused",
        "a write was refused, as its shard had forgotten what came before it",
    ),
    sometimes("late_writes", "a write that was done arrived once more, later and from elsewhere"),
    sometimes("wrong_group", "a group refused a key of a shard that is not its own"),
    sometimes("stale_config", "a request of an older configuration was refused"),
    sometimes("unknown_outcomes", "a client never learned what became of its write"),
    sometimes("crashes", "a node died without a word"),
    sometimes("restarts", "a node came back"),
    sometimes("partitions", "nodes were cut off from each other"),
    sometimes("lost_replies", "an answer was lost after the work was done"),
    sometimes("torn_writes", "a crash kept a part of what was not synced"),
    sometimes("freezes", "a group became read-only for a cloud migration"),
    sometimes("migrations_done", "a cloud migration was done, and its dump was judged"),
    sometimes("migrations_cancelled", "a cloud migration was called off"),
    sometimes("freeze_timeouts", "a group did not become read-only in time"),
    sometimes("takeovers", "another node went on with a cloud migration"),
    sometimes("restored", "a dump was restored into a fresh cluster, and is what the cluster holds"),
    sometimes("restores_broken_off", "the node that drove a restore died, and another one went on"),
    sometimes("resumed_uploads", "an upload that had been begun earlier was gone on with"),
    sometimes("admin_replace_replica", "an administrator moved a replica to another node"),
    sometimes("admin_transfer_leader", "an administrator chose who leads a group"),
    sometimes("fault_kill", "a process was killed"),
    sometimes("fault_power_loss", "a machine lost its power"),
    sometimes("fault_rolling_restart", "nodes were stopped politely and started again, one after the other"),
    sometimes("fault_pause", "a process stood still, and messages waited for it"),
    sometimes("fault_bad_links", "some links were slower than all others"),
    sometimes("fault_clock", "a clock jumped"),
    sometimes("fault_slow_disk", "a disk was slow"),
    sometimes("fault_stalled_disk", "writes waited for a disk that stood still"),
    sometimes("fault_full_disk", "a disk was full, and somebody wanted to write"),
    sometimes("fault_failing_writes", "writes of a disk failed"),
    sometimes("fault_failing_syncs", "syncs of a disk failed"),
    sometimes("fault_rot", "something on a disk rotted"),
    sometimes("fault_wipe", "a node came back with an empty disk"),
    sometimes("fault_store_out", "the object store was gone, and somebody asked it"),
    sometimes("log_purged", "a replica dropped the entries that a snapshot covers"),
    sometimes("net_lost_request", "a request was lost"),
    sometimes("net_duplicated", "a request arrived twice"),
    sometimes("net_reset", "a connection broke"),
];

/// The counts of many runs together.
pub fn sum<'a>(ends: impl IntoIterator<Item = &'a RunEnd>) -> BTreeMap<String, u64> {
    let mut all: BTreeMap<String, u64> = BTreeMap::new();
    for (name, count) in ends.into_iter().flat_map(|end| &end.counts) {
        *all.entry(name.clone()).or_default() += count;
    }
    all
}

/// What never happened.
pub fn missing(counts: &BTreeMap<String, u64>) -> Vec<SometimesAssertion> {
    let happened =
        |assertion: &SometimesAssertion| counts.get(assertion.name).is_some_and(|count| *count > 0);
    ALL.into_iter().filter(|assertion| !happened(assertion)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmet_assertions_are_listed() {
        let counted = |name: &str, count| RunEnd {
            counts: BTreeMap::from([(name.to_owned(), count)]),
            ..RunEnd::default()
        };
        let mut ends: Vec<RunEnd> = ALL.iter().map(|assertion| counted(assertion.name, 1)).collect();
        assert_eq!(missing(&sum(&ends)), []);
        ends[3] = counted("moves", 0);
        assert_eq!(
            missing(&sum(&ends)).iter().map(|assertion| assertion.name).collect::<Vec<_>>(),
            ["moves"]
        );
    }
}
