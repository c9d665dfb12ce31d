//! The coordinators of transactions, intent resolution, and the waits for their locks.

use std::fmt;

use flotilla_node_data::kv::txn::Transactions;

use super::page::{Page, label, load};

pub fn encode(page: &mut Page<'_>, transactions: &Transactions) -> fmt::Result {
    let counters = transactions.counters();
    let attempts = [
        ("committed", &counters.committed),
        ("conflict", &counters.conflicts),
        ("aborted", &counters.aborted),
        ("unknown", &counters.unknown),
    ];
    page.counters(
        "flotilla_txn_attempts_total",
        "Attempts of two-phase commits that this node has coordinated.",
        attempts.map(|(outcome, counter)| (label("outcome", outcome), load(counter))),
    )?;
    let reads = [("confirmed", &counters.reads_confirmed), ("changed", &counters.reads_changed)];
    page.counters(
        "flotilla_txn_reads_total",
        "Attempts of read-only transactions to read several shards without locks.",
        reads.map(|(outcome, counter)| (label("outcome", outcome), load(counter))),
    )?;
    let resolved = [("intent", &counters.resolved_intents), ("decision", &counters.resolved_decisions)];
    page.counters(
        "flotilla_txn_recovered_total",
        "Intents and decisions that this node has resolved in place of their coordinator.",
        resolved.map(|(kind, counter)| (label("kind", kind), load(counter))),
    )?;
    page.counter(
        "flotilla_txn_reservation_waits_total",
        "Waits of writes for keys that a Redis script or command had reserved, or for a backup's cut.",
        load(&counters.reservation_waits),
    )?;
    page.histogram(
        "flotilla_txn_lock_wait_seconds",
        "Time that requests waited for keys that transactions had locked.",
        transactions.lock_waits(),
    )
}
