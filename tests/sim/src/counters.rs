//! Maps the simulator's counters to the names that the sometimes-assertions use
//! ([`flotilla_checker::sometimes`]).

use std::collections::BTreeMap;

/// Pairs of a sometimes-assertion's name and the counter or probe that provides its value.
const SOMETIMES_ALIASES: [(&str, &str); 24] = [
    ("elections", "election_won"),
    ("snapshots_built", "snapshot_built"),
    ("snapshots_installed", "snapshot_installed"),
    ("moves", "move_installed"),
    ("ssts_ingested", "sst_ingested"),
    ("steps_pipelined", "step_pipelined"),
    ("seals", "move_sealed"),
    ("dedup_hits", "dedup_hit"),
    ("wrong_group", "wrong_group_returned"),
    ("stale_config", "stale_config_refused"),
    ("unknown_outcomes", "unknown"),
    ("crashes", "event_crashed"),
    ("restarts", "event_started"),
    ("partitions", "fault_partition"),
    ("lost_replies", "net_lost_reply"),
    ("torn_writes", "torn_changes"),
    ("freezes", "group_frozen"),
    ("migrations_done", "dumps_checked"),
    ("migrations_cancelled", "job_cancelled"),
    ("freeze_timeouts", "job_freeze_timeout"),
    ("takeovers", "job_taken_over"),
    ("restored", "dumps_restored"),
    ("restores_interrupted", "drivers_killed"),
    ("resumed_uploads", "upload_resumed"),
];

/// Returns `counts` with an additional entry for each alias.
pub fn with_aliases(mut counts: BTreeMap<String, u64>) -> BTreeMap<String, u64> {
    for (name, source_name) in SOMETIMES_ALIASES {
        let count = counts.get(source_name).copied().unwrap_or(0);
        counts.insert(name.to_owned(), count);
    }
    counts
}
