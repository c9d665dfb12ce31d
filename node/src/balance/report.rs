//! Tells the controller's leader what the shards of this node's leaders hold and do.

use std::time::Duration;

use flotilla_proto::ctrl_v1::{ReportLoadsRequest, ShardLoad};
use flotilla_proto::kv_v1::{ShardPhase, ShardStatus};
use flotilla_raft_store::ReplicaId;
use flotilla_shardkv::api::{Answer, Query};
use flotilla_types::ShardId;
use tokio::time::{Instant, sleep_until};

use super::Loads;
use crate::hosted::Hosted;
use crate::replicas::Replicas;

/// How often operations are taken into the averages.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A report is sent with every so many samples.
const SAMPLES: u32 = 5;

/// Runs until the node stops.
pub async fn report(replicas: Replicas) {
    let mut before = Instant::now();
    for turn in 1u32.. {
        let node = replicas.node();
        sleep_until(node.store.moment_in(SAMPLE_INTERVAL)).await;
        node.loads.sample(before.elapsed());
        before = Instant::now();
        if turn % SAMPLES == 0 {
            let led: Vec<(ReplicaId, Vec<ShardStatus>)> =
                replicas.all().into_iter().filter_map(led).collect();
            let reports: Vec<_> = led.iter().map(|(id, shards)| loads(*id, shards, &node.loads)).collect();
            node.loads.lead(&led.iter().flat_map(|(_, shards)| shards).map(|shard| shard.shard).collect());
            for report in reports {
                // Whoever does not hear it now hears the next one.
                drop(node.controller.report_loads(&report).await);
            }
        }
    }
}

/// The shards of a group that is led here.
fn led((id, hosted): (ReplicaId, Hosted)) -> Option<(ReplicaId, Vec<ShardStatus>)> {
    let Hosted::Shards(group) = hosted else { return None };
    if !group.is_leader() {
        return None;
    }
    let Ok(Answer::Status(status)) = group.read_local(Query::Status) else { return None };
    let here = status.shards.into_iter().filter(|shard| shard.phase() != ShardPhase::Pulling);
    Some((id, here.collect()))
}

/// A shard that came just now is left out: what it does is known by the next report.
fn loads(id: ReplicaId, shards: &[ShardStatus], loads: &Loads) -> ReportLoadsRequest {
    let known = shards.iter().filter_map(|shard| Some((shard, loads.rate(ShardId(shard.shard))?)));
    let shards = known.map(|(shard, rate)| ShardLoad {
        shard: shard.shard,
        bytes: shard.bytes,
        milli_ops: (rate * 1000.0) as u64,
    });
    ReportLoadsRequest { gid: id.gid.get(), incarnation: id.incarnation.get(), shards: shards.collect() }
}
