//! What a run counts, under the names that sometimes-assertions look for ([`flotilla_checker::sometimes`]).

use std::collections::BTreeMap;

/// The names under which a night of runs is asked whether everything has happened, and ours.
const SOMETIMES_ALIASES: [(&str, &str); 24] = [
    ("elections", "election_won"),
    ("snapshots_built", "snapshot_built"),
    ("snapshots_installed", "snapshot_installed"),
    ("moves", "move_installed"),
    ("tables_taken", "table_taken"),
    ("steps_ahead", "step_ahead"),
    ("seals", "move_sealed"),
    ("dedup_hits", "dedup_hit"),
    ("wrong_group", "wrong_group_answered"),
    ("stale_config", "stale_config_refused"),
    ("unknown_outcomes", "unknown"),
    ("crashes", "event_crashed"),
    ("restarts", "event_started"),
    ("partitions", "fault_partition"),
    ("lost_replies", "net_lost_reply"),
    ("torn_writes", "torn_changes"),
    ("freezes", "group_frozen"),
    ("migrations_done", "dumps_judged"),
    ("migrations_cancelled", "job_cancelled"),
    ("freeze_timeouts", "job_freeze_timeout"),
    ("takeovers", "job_taken_over"),
    ("restored", "dumps_restored"),
    ("restores_broken_off", "drivers_killed"),
    ("resumed_uploads", "upload_resumed"),
];

/// The counts, with those under our names repeated under the names that are looked for.
pub fn with_aliases(mut counts: BTreeMap<String, u64>) -> BTreeMap<String, u64> {
    for (name, source_name) in SOMETIMES_ALIASES {
        let count = counts.get(source_name).copied().unwrap_or(0);
        counts.insert(name.to_owned(), count);
    }
    counts
}
