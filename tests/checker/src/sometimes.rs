//! Sometimes-assertions: what must have happened at least once in a night of runs, or the night has not tested it.
//!
//! A run counts what happens (`End.counts`); these names are looked for in the sum over all runs.

use std::collections::BTreeMap;

use crate::history::End;

/// A name and what it means.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sometimes {
    /// As it is counted.
    pub name: &'static str,
    /// What it means.
    pub means: &'static str,
}

const fn that(name: &'static str, means: &'static str) -> Sometimes {
    Sometimes { name, means }
}

/// Everything that must happen sometimes.
pub const ALL: [Sometimes; 46] = [
    that("elections", "a group elected a leader after its first one"),
    that("snapshots_built", "a replica built a snapshot"),
    that("snapshots_installed", "a replica installed a snapshot of its leader"),
    that("moves", "a shard reached another group"),
    that("tables_taken", "rows of a moving shard came to a replica as a table"),
    that("steps_ahead", "a piece of a copy was proposed while the one before it was being recorded"),
    that("seals", "an old owner stopped serving"),
    that("dedup_hits", "a write that arrived again was answered from its session"),
    that("session_expired_refused", "a write was refused, as its shard had forgotten what came before it"),
    that("late_writes", "a write that was done arrived once more, later and from elsewhere"),
    that("wrong_group", "a group refused a key of a shard that is not its own"),
    that("stale_config", "a request of an older configuration was refused"),
    that("unknown_outcomes", "a client never learned what became of its write"),
    that("crashes", "a node died without a word"),
    that("restarts", "a node came back"),
    that("partitions", "nodes were cut off from each other"),
    that("lost_replies", "an answer was lost after the work was done"),
    that("torn_writes", "a crash kept a part of what was not synced"),
    that("freezes", "a group became read-only for a cloud migration"),
    that("migrations_done", "a cloud migration was done, and its dump was judged"),
    that("migrations_cancelled", "a cloud migration was called off"),
    that("freeze_timeouts", "a group did not become read-only in time"),
    that("takeovers", "another node went on with a cloud migration"),
    that("restored", "a dump was restored into a fresh cluster, and is what the cluster holds"),
    that("restores_broken_off", "the node that drove a restore died, and another one went on"),
    that("resumed_uploads", "an upload that had been begun earlier was gone on with"),
    that("admin_replace_replica", "an administrator moved a replica to another node"),
    that("admin_transfer_leader", "an administrator chose who leads a group"),
    that("fault_kill", "a process was killed"),
    that("fault_power_loss", "a machine lost its power"),
    that("fault_rolling_restart", "nodes were stopped politely and started again, one after the other"),
    that("fault_pause", "a process stood still, and messages waited for it"),
    that("fault_bad_links", "some links were slower than all others"),
    that("fault_clock", "a clock jumped"),
    that("fault_slow_disk", "a disk was slow"),
    that("fault_stalled_disk", "writes waited for a disk that stood still"),
    that("fault_full_disk", "a disk was full, and somebody wanted to write"),
    that("fault_failing_writes", "writes of a disk failed"),
    that("fault_failing_syncs", "syncs of a disk failed"),
    that("fault_rot", "something on a disk rotted"),
    that("fault_wipe", "a node came back with an empty disk"),
    that("fault_store_out", "the object store was gone, and somebody asked it"),
    that("log_purged", "a replica dropped the entries that a snapshot covers"),
    that("net_lost_request", "a request was lost"),
    that("net_duplicated", "a request arrived twice"),
    that("net_reset", "a connection broke"),
];

/// The counts of many runs together.
pub fn sum<'a>(ends: impl IntoIterator<Item = &'a End>) -> BTreeMap<String, u64> {
    let mut all: BTreeMap<String, u64> = BTreeMap::new();
    for (name, count) in ends.into_iter().flat_map(|end| &end.counts) {
        *all.entry(name.clone()).or_default() += count;
    }
    all
}

/// What never happened.
pub fn missing(counts: &BTreeMap<String, u64>) -> Vec<Sometimes> {
    let happened = |one: &Sometimes| counts.get(one.name).is_some_and(|count| *count > 0);
    ALL.into_iter().filter(|one| !happened(one)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_never_happened_is_named() {
        let counted =
            |name: &str, count| End { counts: BTreeMap::from([(name.to_owned(), count)]), ..End::default() };
        let mut ends: Vec<End> = ALL.iter().map(|one| counted(one.name, 1)).collect();
        assert_eq!(missing(&sum(&ends)), []);
        ends[3] = counted("moves", 0);
        assert_eq!(missing(&sum(&ends)).iter().map(|one| one.name).collect::<Vec<_>>(), ["moves"]);
    }
}
