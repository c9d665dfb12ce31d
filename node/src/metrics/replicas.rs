//! The state of each replica, and the shard moves.

use std::fmt;

use flotilla_node_data::NodeContext;
use flotilla_proto::kv_v1::{
    GetStatusResponse, GroupStatus, MemberStatus, MoveProgress, ReplicaStatus, ShardPhase,
};
use flotilla_types::clock::clock_jump_ms;
use prometheus_client::encoding::EncodeGaugeValue;

use super::page::{Labels, Page, label, load, ms_to_seconds, seconds};

pub fn encode(page: &mut Page<'_>, context: &NodeContext, report: &GetStatusResponse) -> fmt::Result {
    encode_raft(page, report)?;
    let replicas = context.replicas.all().into_iter();
    page.counters(
        "flotilla_replica_leader_changes_total",
        "Leader changes that the replica has seen.",
        replicas.map(|(id, it)| (label("gid", id.gid.get()), it.watch().borrow().leader_changes)),
    )?;
    encode_followers(page, report)?;
    encode_shards(page, report)?;
    encode_transactions(page, report)?;
    encode_moves(page, report)?;
    encode_move_totals(page, context)
}

/// Returns one series for each replica.
fn by_replica<V: EncodeGaugeValue>(
    report: &GetStatusResponse,
    value: impl Fn(&ReplicaStatus) -> V,
) -> impl Iterator<Item = (Labels<1>, V)> {
    report.replicas.iter().map(move |replica| (label("gid", replica.gid), value(replica)))
}

/// Returns one series for each replica of a shard group that can be read.
fn by_shard_group<V: EncodeGaugeValue>(
    report: &GetStatusResponse,
    value: impl Fn(&ReplicaStatus, &GroupStatus) -> V,
) -> impl Iterator<Item = (Labels<1>, V)> {
    let series = move |replica: &ReplicaStatus| {
        Some((label("gid", replica.gid), value(replica, replica.group.as_ref()?)))
    };
    report.replicas.iter().filter_map(series)
}

fn encode_raft(page: &mut Page<'_>, report: &GetStatusResponse) -> fmt::Result {
    page.gauges(
        "flotilla_replica_has_quorum",
        "1 if the replica leads a quorum, or follows a leader that does.",
        by_replica(report, |replica| u64::from(replica.has_quorum)),
    )?;
    page.gauges(
        "flotilla_replica_no_quorum_seconds",
        "Time for which the replica has had no quorum, or 0.",
        by_replica(report, |replica| ms_to_seconds(replica.quorum_missing_ms)),
    )?;
    page.gauges(
        "flotilla_replica_leader",
        "1 if the replica leads its group and has a quorum.",
        by_replica(report, |replica| u64::from(replica.role == "leader")),
    )?;
    page.gauges(
        "flotilla_replica_hibernating",
        "1 if the group has had no recent writes and has paused its Raft heartbeats.",
        by_replica(report, |replica| u64::from(replica.hibernating)),
    )?;
    page.gauges("flotilla_replica_term", "Raft term.", by_replica(report, |replica| replica.term))?;
    page.gauges(
        "flotilla_replica_committed_index",
        "Index of the last committed log entry.",
        by_replica(report, |replica| replica.committed),
    )?;
    page.gauges(
        "flotilla_replica_applied_index",
        "Index of the last applied log entry.",
        by_replica(report, |replica| replica.applied),
    )?;
    page.gauges(
        "flotilla_replica_storage_bytes",
        "Size of the replica's data on disk.",
        by_replica(report, |replica| replica.storage_bytes),
    )?;
    page.gauges(
        "flotilla_replica_failed",
        "1 if the replica stopped or could not be opened.",
        by_replica(report, |replica| u64::from(!replica.last_error.is_empty())),
    )?;
    page.gauges(
        "flotilla_replica_diverged",
        "1 if the replica's committed log or data differs from another replica's.",
        by_replica(report, |replica| u64::from(replica.diverged || replica.mismatch.is_some())),
    )?;
    page.gauges(
        "flotilla_replica_stalled",
        "1 if the replica runs but makes no progress.",
        report.replicas.iter().map(|replica| {
            let is_stalled = !replica.stall.is_empty();
            let cause = if is_stalled { replica.stall.as_str() } else { "none" };
            ([("gid", replica.gid.to_string()), ("cause", cause.to_owned())], u64::from(is_stalled))
        }),
    )?;
    page.gauges(
        "flotilla_replica_change_seconds",
        "Age of the group's replica change in progress, or 0.",
        by_replica(report, |replica| ms_to_seconds(replica.change_ms.unwrap_or(0))),
    )?;
    page.gauges(
        "flotilla_replica_time_ahead_seconds",
        "How far the replicated time is ahead of the clock after a clock jump, or 0.",
        by_replica(report, |replica| {
            let shards = replica.group.iter().flat_map(|group| &group.shards);
            let time_ms = shards.map(|shard| shard.time_ms).max().unwrap_or(replica.controller_time_ms);
            ms_to_seconds(clock_jump_ms(time_ms, report.clock_ms).unwrap_or(0))
        }),
    )
}

/// Returns the other members of each group in which this node watches them.
fn followers(report: &GetStatusResponse) -> impl Iterator<Item = (Labels<2>, &MemberStatus)> {
    let watching = report.replicas.iter().filter(|replica| replica.role == "leader" || !replica.has_quorum);
    watching.flat_map(|replica| {
        // A wiped node is briefly two members, and two series with the same labels would fail the scrape.
        let is_newest = |member: &&MemberStatus| {
            !replica.members.iter().any(|other| other.node == member.node && other.member > member.member)
        };
        let others =
            replica.members.iter().filter(|member| member.member != replica.member).filter(is_newest);
        others.map(|member| ([("gid", replica.gid.to_string()), ("peer", member.node.to_string())], member))
    })
}

fn encode_followers(page: &mut Page<'_>, report: &GetStatusResponse) -> fmt::Result {
    page.gauges(
        "flotilla_follower_lag_entries",
        "Log entries of this leader that the member on the peer node lacks.",
        followers(report).filter_map(|(labels, member)| Some((labels, member.lag?))),
    )?;
    page.gauges(
        "flotilla_follower_delay_seconds",
        "Time that the member on the peer node takes to acknowledge entries, or 0 unless it is seconds.",
        followers(report).map(|(labels, member)| (labels, ms_to_seconds(member.delay_ms))),
    )?;
    page.gauges(
        "flotilla_follower_silent_seconds",
        "Time for which the member on the peer node has not answered, or 0.",
        followers(report).map(|(labels, member)| (labels, ms_to_seconds(member.silent_ms))),
    )
}

/// Counts the shards that are in one of `phases`. A replica without a quorum has none in any phase.
fn count_shards(replica: &ReplicaStatus, group: &GroupStatus, phases: &[ShardPhase]) -> usize {
    group.shards.iter().filter(|shard| replica.has_quorum && phases.contains(&shard.phase())).count()
}

fn encode_shards(page: &mut Page<'_>, report: &GetStatusResponse) -> fmt::Result {
    use ShardPhase::{BePulling, Gcing, Pulling, Sealed, Serving};
    let phases = [
        ("serving", Serving),
        ("pulling", Pulling),
        ("be_pulling", BePulling),
        ("sealed", Sealed),
        ("gcing", Gcing),
    ];
    let groups = report.replicas.iter().filter_map(|replica| Some((replica, replica.group.as_ref()?)));
    page.gauges(
        "flotilla_replica_shards",
        "The replica's shards by phase. Without a quorum, all of them are unavailable.",
        groups.flat_map(|(replica, group)| {
            let held = group.shards.iter().filter(|shard| shard.phase() != ShardPhase::Absent);
            let unavailable = ("unavailable", if replica.has_quorum { 0 } else { held.count() });
            let counts = phases.map(|(name, phase)| (name, count_shards(replica, group, &[phase])));
            let counts = counts.into_iter().chain([unavailable]);
            counts.map(|(name, count)| ([("gid", replica.gid.to_string()), ("phase", name.into())], count))
        }),
    )?;
    page.gauges(
        "flotilla_replica_shards_served",
        "Shards that the group serves, or 0 if the replica has no quorum.",
        by_shard_group(report, |replica, group| count_shards(replica, group, &[Serving, BePulling, Gcing])),
    )?;
    page.gauges(
        "flotilla_replica_keys",
        "Keys that the replica holds.",
        by_shard_group(report, |_, group| group.shards.iter().map(|shard| shard.keys).sum::<u64>()),
    )?;
    page.gauges(
        "flotilla_replica_collection_pages",
        "Pages of Redis collections and rows of etcd keyspaces, including deleted ones that still take space.",
        by_shard_group(report, |_, group| group.shards.iter().map(|it| it.collection_pages).sum::<u64>()),
    )?;
    page.gauges(
        "flotilla_replica_frozen",
        "1 if a freeze makes the group read-only, or a cutover has fenced it.",
        by_shard_group(report, |_, group| u64::from(!group.freezes.is_empty() || group.fenced)),
    )?;
    page.gauges(
        "flotilla_replica_frozen_seconds",
        "Time for which the group has been frozen, or 0.",
        by_shard_group(report, |_, group| age_seconds(report, group.freezes.iter().map(|it| it.at_ms))),
    )
}

fn encode_transactions(page: &mut Page<'_>, report: &GetStatusResponse) -> fmt::Result {
    page.gauges(
        "flotilla_replica_intents",
        "Prepared transactions that hold locks, counted once per shard.",
        by_shard_group(report, |_, group| group.shards.iter().map(|shard| shard.intents).sum::<u64>()),
    )?;
    page.gauges(
        "flotilla_replica_oldest_intent_seconds",
        "Time for which the oldest of them has held its locks, or 0.",
        by_shard_group(report, |_, group| {
            let intents = group.shards.iter().filter_map(|shard| shard.oldest_intent);
            age_seconds(report, intents.map(|intent| intent.prepared_at_ms))
        }),
    )?;
    page.gauges(
        "flotilla_replica_decisions",
        "Committed transactions that a participant has yet to confirm.",
        by_shard_group(report, |_, group| group.shards.iter().map(|shard| shard.decisions).sum::<u64>()),
    )?;
    page.gauges(
        "flotilla_replica_shards_watched",
        "Shards that store events for watchers.",
        by_shard_group(report, |_, group| group.shards.iter().filter_map(|shard| shard.feed_events).count()),
    )
}

/// Returns the age of the earliest of these Unix times, or 0 if there is none. It skips the time 0, which a
/// leader records if it does not trust its clock.
fn age_seconds(report: &GetStatusResponse, times_ms: impl Iterator<Item = u64>) -> f64 {
    let earliest_ms = times_ms.filter(|at_ms| *at_ms > 0).min();
    ms_to_seconds(earliest_ms.map_or(0, |at_ms| report.clock_ms.saturating_sub(at_ms)))
}

/// Returns the moves into the group that this replica is running as its leader.
fn incoming(replica: &ReplicaStatus) -> impl Iterator<Item = &MoveProgress> {
    replica.moves.iter().filter(|progress| !progress.finished && progress.from != replica.gid)
}

fn encode_moves(page: &mut Page<'_>, report: &GetStatusResponse) -> fmt::Result {
    page.gauges(
        "flotilla_moves_active",
        "Shard moves into the group that this leader is running.",
        by_shard_group(report, |replica, _| incoming(replica).count()),
    )?;
    page.gauges(
        "flotilla_moves_failing",
        "Those moves whose last attempt failed; flotilla status shows the error.",
        by_shard_group(report, |replica, _| {
            incoming(replica).filter(|progress| !progress.last_error.is_empty()).count()
        }),
    )?;
    page.gauges(
        "flotilla_move_stalled_seconds",
        "Longest time for which every attempt of one of those moves has failed, or 0.",
        by_shard_group(report, |replica, _| {
            ms_to_seconds(incoming(replica).map(|progress| progress.failing_ms).max().unwrap_or(0))
        }),
    )?;
    page.gauges(
        "flotilla_move_remaining_bytes",
        "Estimated bytes that those moves have left to copy.",
        by_shard_group(report, |replica, _| {
            incoming(replica).map(|progress| progress.bytes_remaining).fold(0, u64::saturating_add)
        }),
    )
}

fn encode_move_totals(page: &mut Page<'_>, context: &NodeContext) -> fmt::Result {
    let totals = &*context.moves.progress.totals;
    page.counters(
        "flotilla_moves_finished_total",
        "Shard moves that this node has finished as the target group's leader.",
        [("arrived", &totals.arrived), ("rolled_back", &totals.rolled_back)]
            .map(|(outcome, moves)| (label("outcome", outcome), load(moves))),
    )?;
    page.counter(
        "flotilla_move_received_bytes_total",
        "Bytes that this node has pulled for shard moves.",
        load(&totals.received_bytes),
    )?;
    page.counter("flotilla_move_retries_total", "Failed attempts of shard moves.", load(&totals.retries))?;
    page.counter(
        "flotilla_move_throttled_seconds_total",
        "Total delay of the writes that shard moves have throttled.",
        seconds(context.moves.write_throttle.total_delay()),
    )?;
    page.histogram(
        "flotilla_move_pause_duration_seconds",
        "Length of a handoff, during which the shard is unavailable.",
        totals.pauses.snapshot(),
    )
}
