//! Follows throughput and shard moves while a cluster spreads hot shards that start in one group.
//!
//! The clients use only the keys of the hot shards. The benchmark chooses those shards by their owners, and
//! itself moves neither shards nor leaders.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_client::Client;
use flotilla_types::shard_of_key;
use serde::{Deserialize, Serialize};

use crate::bench::compare::BenchTarget;
use crate::bench::error::BenchError;
use crate::bench::op::Op;
use crate::bench::plan::BenchPlan;
use crate::bench::progress::RunProgress;
use crate::bench::report::BenchReport;
use crate::bench::run::ProgressCallback;
use crate::bench::target_state::TargetState;

/// The results of one hot set.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Phase {
    /// The group that had all hot shards at first, or `None` if they were spread evenly.
    pub gid: Option<u64>,
    /// The number of hot shards.
    pub hot_shards: usize,
    /// The fewest moves that spread them evenly.
    pub necessary_moves: usize,
    /// The operations that were acknowledged and the shards that changed their owner, in each second.
    pub seconds: Vec<(u64, usize)>,
    /// The number of leader transfers and elections, including those of the controller.
    pub leader_changes: u64,
    /// The results of the whole phase.
    pub report: BenchReport,
}

/// Runs a mix of gets and puts on evenly spread shards for the time `even`. Then runs it on as many shards of
/// the first group, and of the second, without a warm-up.
///
/// # Errors
/// Fails if fewer than two groups have shards, or if a run fails.
pub async fn measure_balancing(
    client: &Client,
    mut target: BenchTarget,
    plan: &BenchPlan,
    even: Duration,
    on_progress: ProgressCallback<'_>,
) -> Result<Vec<Phase>, BenchError> {
    let groups = shards_by_group(client);
    let [(first, first_shards), (second, second_shards), ..] = Vec::from_iter(&groups)[..] else {
        return Err(BenchError::InvalidPlan("the cluster needs two groups with shards: join another".into()));
    };
    let count = first_shards.len().min(second_shards.len());
    let in_turn = (0..count).flat_map(|index| groups.values().filter_map(move |shards| shards.get(index)));
    let mut hot: Vec<u32> = in_turn.copied().take(count).collect();
    let mut plan = BenchPlan { op: Op::Mixed, ..plan.clone() };
    let mut phases = Vec::new();
    for (gid, duration) in [(None, even), (Some(*first), plan.duration), (Some(*second), plan.duration)] {
        if let Some(gid) = gid {
            // Shards that have arrived from the previous hot set come last.
            hot = shards_by_group(client).remove(&gid).unwrap_or_default();
            hot.sort_by_key(|shard| !groups[&gid].contains(shard));
            hot.truncate(count);
            plan.warm_up = Duration::ZERO;
        }
        let plan = BenchPlan { duration, hot_keys: keys_in(client, &plan, &hot), ..plan.clone() };
        let terms = sum_of_terms(client).await;
        let seconds = RefCell::new(Vec::new());
        let config = RefCell::new(client.config());
        let record = |progress: &RunProgress| {
            on_progress(progress);
            let RunProgress::Measuring { ops_per_s, .. } = *progress else { return };
            let old = config.replace(client.config());
            let moves =
                old.shards.iter().zip(&config.borrow().shards).filter(|(old, new)| old != new).count();
            seconds.borrow_mut().push((ops_per_s, moves));
        };
        let report = Box::pin(target.run(&plan, &record)).await?;
        phases.push(Phase {
            gid,
            hot_shards: hot.len(),
            necessary_moves: gid.map_or(0, |_| hot.len() - hot.len().div_ceil(groups.len())),
            seconds: seconds.into_inner(),
            leader_changes: sum_of_terms(client).await.saturating_sub(terms),
            report,
        });
    }
    Ok(phases)
}

fn shards_by_group(client: &Client) -> BTreeMap<u64, Vec<u32>> {
    let mut groups = BTreeMap::<u64, Vec<u32>>::new();
    for (shard, gid) in (0..).zip(&client.config().shards) {
        groups.entry(*gid).or_default().push(shard);
    }
    groups
}

/// Returns the numbers of the plan's keys that are in `shards`.
fn keys_in(client: &Client, plan: &BenchPlan, shards: &[u32]) -> Vec<u32> {
    let keys = TargetState::keys(plan);
    let shard_count = client.registry().shards;
    (0..plan.keys).filter(|key| shards.contains(&shard_of_key(&keys.name(*key), shard_count).get())).collect()
}

/// Returns the sum of the groups' Raft terms, which every change of a leader raises.
async fn sum_of_terms(client: &Client) -> u64 {
    let nodes = Box::pin(client.status()).await.nodes.into_iter().filter_map(|node| node.response.ok());
    let terms: BTreeSet<_> = nodes.flat_map(|node| node.replicas).map(|it| (it.gid, it.term)).collect();
    // The highest term of each group comes last, and replaces the others.
    BTreeMap::from_iter(terms).into_values().sum()
}
