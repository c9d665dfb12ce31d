//! Checks that all replicas of a group hold identical data at the same applied index, and prints the results
//! of `flotilla check`.
//!
//! A group keeps applying entries while its replicas compute their digests, so one round rarely finds them at
//! the same index. The check therefore collects digests over several rounds and compares those with equal
//! indexes. One mismatch ends it immediately.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_admin::{FailedCall, Prober};
use flotilla_proto::ctrl_v1::GroupRecord;
use flotilla_proto::format::group as group_name;
use futures::future::join_all;
use serde_json::{Value, json};

use super::key_space;
use crate::GlobalArgs;
use crate::probe::{self, ClusterView};
use crate::progress::Progress;
use crate::table::{self, table};
use crate::{exit, output};

/// The maximum number of rounds in which to find all replicas at the same applied index.
const ATTEMPTS_MAX: u32 = 25;
/// The maximum number of rounds if a replica is unreachable.
const UNREACHABLE_ATTEMPTS_MAX: u32 = 3;
/// The number of rounds that are allowed however long they take. One write is enough to spoil a round.
const ATTEMPTS_MIN: u32 = 3;
/// The time after which no round beyond [`ATTEMPTS_MIN`] starts. Each round scans all data of all replicas.
const RETRY_DURATION_MAX: Duration = Duration::from_secs(30);
/// The delay between two rounds.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(150);

/// The digests that one replica has reported, by applied index, and the error of the last request, if any.
#[derive(Clone, Debug, Default)]
struct ReplicaDigests {
    node: u64,
    address: String,
    /// The size of the replica on disk, which determines the timeout of a digest request.
    bytes: u64,
    digests: BTreeMap<u64, u64>,
    error: Option<FailedCall>,
}

/// The result for one group.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Comparison {
    /// All replicas have this digest at this applied index.
    Equal { applied: u64, digest: u64 },
    /// The replicas on these two nodes differ at this applied index.
    Different { applied: u64, nodes: (u64, u64) },
    /// The check was inconclusive for this reason.
    Unknown(String),
}

/// Runs both checks and prints the results.
pub async fn run(global: &GlobalArgs) -> Result<()> {
    let view = probe::cluster_view(global).await?;
    if view.registry.groups.is_empty() {
        return Err(exit::unreachable(
            "no controller replica is reachable, so the replicas cannot be listed",
        ));
    }
    let prober = probe::prober(global);
    let mut results = Vec::new();
    let progress = Progress::count(Some(view.active_groups().count() as u64));
    for group in view.active_groups() {
        progress.set_label(group_name(group.gid));
        results.push((group.gid, check_group(&prober, &view, group).await?));
        progress.advance(1);
    }
    drop(progress);
    let problems = key_space::find_problems(global).await?;
    print_results(global, &results, &problems)
}

async fn check_group(
    prober: &Prober,
    view: &ClusterView,
    group: &GroupRecord,
) -> Result<(Comparison, Vec<ReplicaDigests>)> {
    let registry = &view.registry;
    let started = Instant::now();
    let bytes = |node: u64| {
        view.replicas(group.gid)
            .find(|(replica_node, _)| *replica_node == node)
            .map_or(0, |(_, status)| status.storage_bytes)
    };
    let address = |node: u64| registry.node(node).map(|record| record.address.clone()).unwrap_or_default();
    let replica = |node: u64| ReplicaDigests {
        node,
        address: address(node),
        bytes: bytes(node),
        ..ReplicaDigests::default()
    };
    let mut replicas: Vec<_> = group.replicas.iter().map(|record| replica(record.node)).collect();
    let mut comparison = Comparison::Unknown("the group has no replicas".to_owned());
    for attempt in 1..=ATTEMPTS_MAX {
        join_all(replicas.iter_mut().map(|replica| fetch_digest(prober, group.gid, replica))).await;
        replicas.iter().filter_map(|replica| replica.error.as_ref()).try_for_each(exit::stop_if_denied)?;
        comparison = compare(&replicas);
        let any_unreachable = replicas.iter().any(|replica| replica.error.is_some());
        if !matches!(comparison, Comparison::Unknown(_))
            || (any_unreachable && attempt >= UNREACHABLE_ATTEMPTS_MAX)
            || (started.elapsed() > RETRY_DURATION_MAX && (any_unreachable || attempt >= ATTEMPTS_MIN))
        {
            break;
        }
        tokio::time::sleep(ATTEMPT_INTERVAL).await;
    }
    Ok((comparison, replicas))
}

async fn fetch_digest(prober: &Prober, gid: u64, replica: &mut ReplicaDigests) {
    replica.error = match prober.digest(&replica.address, gid, replica.bytes).await {
        Ok(response) if response.found => {
            replica.digests.insert(response.applied, response.digest);
            None
        }
        Ok(_) => {
            Some(FailedCall::unreachable("its replica has stopped or does not exist; see `flotilla status`"))
        }
        Err(reason) => Some(reason),
    };
}

fn compare(replicas: &[ReplicaDigests]) -> Comparison {
    if let Some(different) = find_mismatch(replicas) {
        return different;
    }
    if let Some((node, reason)) =
        replicas.iter().find_map(|replica| Some((replica.node, replica.error.as_ref()?)))
    {
        return Comparison::Unknown(format!("node {node}: {reason}"));
    }
    let index_sets =
        replicas.iter().map(|replica| replica.digests.keys().copied().collect::<BTreeSet<u64>>());
    match (
        index_sets.reduce(|all, indexes| &all & &indexes).and_then(|all| all.last().copied()),
        replicas.first(),
    ) {
        (Some(applied), Some(first)) => Comparison::Equal { applied, digest: first.digests[&applied] },
        _ => Comparison::Unknown(
            "its replicas were never at the same applied index; retry under less write load".to_owned(),
        ),
    }
}

fn find_mismatch(replicas: &[ReplicaDigests]) -> Option<Comparison> {
    let mut first_by_index: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    for replica in replicas {
        for (applied, digest) in &replica.digests {
            let (node, other) = *first_by_index.entry(*applied).or_insert((replica.node, *digest));
            if other != *digest {
                return Some(Comparison::Different { applied: *applied, nodes: (node, replica.node) });
            }
        }
    }
    None
}

fn print_results(
    global: &GlobalArgs,
    results: &[(u64, (Comparison, Vec<ReplicaDigests>))],
    problems: &[String],
) -> Result<()> {
    let equal = results.iter().all(|(_, (comparison, _))| matches!(comparison, Comparison::Equal { .. }));
    if global.json {
        let groups: Vec<_> = results
            .iter()
            .map(|(gid, (comparison, replicas))| group_json(*gid, comparison, replicas))
            .collect();
        let key_space = json!({ "ok": problems.is_empty(), "problems": problems });
        output::json(&json!({ "equal": equal, "groups": groups, "key_space": key_space }))?;
    } else {
        output::raw(&[format_table(results).as_bytes()])?;
        if equal {
            output::line("all replicas are equal")?;
        }
        if problems.is_empty() {
            output::line("every shard is served by exactly its owner")?;
        }
    }
    if equal && problems.is_empty() { Ok(()) } else { Err(exit::failure(failure_message(results, problems))) }
}

fn failure_message(results: &[(u64, (Comparison, Vec<ReplicaDigests>))], problems: &[String]) -> String {
    let describe = |(gid, (comparison, _)): &(u64, (Comparison, Vec<ReplicaDigests>))| match comparison {
        Comparison::Equal { .. } => None,
        Comparison::Different { applied, nodes: (a, b) } => {
            let name = group_name(*gid);
            Some(format!("{name}: nodes {a} and {b} DIFFER at index {applied}: one of them is corrupt"))
        }
        Comparison::Unknown(reason) => Some(format!("{} could not be compared: {reason}", group_name(*gid))),
    };
    results.iter().filter_map(describe).chain(problems.iter().cloned()).collect::<Vec<_>>().join("; ")
}

fn format_table(results: &[(u64, (Comparison, Vec<ReplicaDigests>))]) -> String {
    let mut rows = table(["group", "replicas", ">index", "digest", "result"]);
    for (gid, (comparison, replicas)) in results {
        let (applied, digest, label) = match comparison {
            Comparison::Equal { applied, digest } => (applied.to_string(), format!("{digest:016x}"), "equal"),
            Comparison::Different { applied, .. } => (applied.to_string(), "-".to_owned(), "DIFFERENT"),
            Comparison::Unknown(_) => ("-".to_owned(), "-".to_owned(), "unknown"),
        };
        let nodes: Vec<_> = replicas.iter().map(|replica| replica.node.to_string()).collect();
        rows.add_row([group_name(*gid), nodes.join(","), applied, digest, label.to_owned()]);
    }
    table::render(&rows)
}

/// Returns the result for one group as JSON. `equal` is null if the check was inconclusive.
fn group_json(gid: u64, comparison: &Comparison, replicas: &[ReplicaDigests]) -> Value {
    let (equal, applied, reason) = match comparison {
        Comparison::Equal { applied, .. } => (Some(true), Some(*applied), None),
        Comparison::Different { applied, .. } => (Some(false), Some(*applied), None),
        Comparison::Unknown(reason) => (None, None, Some(reason)),
    };
    let replica = |replica: &ReplicaDigests| {
        let digest = applied.and_then(|applied| replica.digests.get(&applied));
        let digest = digest.map(|digest| format!("{digest:016x}"));
        let error = replica.error.as_ref().map(|error| &error.message);
        json!({ "node": replica.node, "digest": digest, "error": error })
    };
    let replicas: Vec<_> = replicas.iter().map(replica).collect();
    json!({ "gid": gid, "equal": equal, "applied": applied, "reason": reason, "replicas": replicas })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(node: u64, digests: &[(u64, u64)]) -> ReplicaDigests {
        ReplicaDigests { node, digests: digests.iter().copied().collect(), ..ReplicaDigests::default() }
    }

    #[test]
    fn compares_digests_only_at_equal_applied_index() {
        let equal = [replica(1, &[(5, 50), (6, 60)]), replica(2, &[(6, 60), (9, 90)])];
        assert_eq!(compare(&equal), Comparison::Equal { applied: 6, digest: 60 });
        let never = [replica(1, &[(5, 50)]), replica(2, &[(6, 60)])];
        assert!(matches!(compare(&never), Comparison::Unknown(_)));
    }

    #[test]
    fn detects_diverged_replica() {
        let bad = [replica(1, &[(5, 50)]), replica(2, &[(5, 50), (7, 70)]), replica(3, &[(7, 71)])];
        assert_eq!(compare(&bad), Comparison::Different { applied: 7, nodes: (2, 3) });
    }

    #[test]
    fn unreachable_replica_makes_result_unknown() {
        let mut any_unreachable = [replica(1, &[(5, 50)]), replica(2, &[(5, 50)])];
        any_unreachable[1].error = Some(FailedCall::unreachable("connection refused"));
        assert_eq!(compare(&any_unreachable), Comparison::Unknown("node 2: connection refused".into()));
    }
}
