//! The Bootstrap command, which fixes the cluster id and the shard count permanently and names the
//! controller's initial replicas.

use std::collections::BTreeSet;

use flotilla_types::cluster_version::FIRST;
use flotilla_types::limits::{REPLICAS_MAX, SHARDS_MAX};
use flotilla_types::{ClusterId, ShardConfig};

use crate::api::command::Bootstrap;
use crate::api::{Code, GroupRecord, GroupState};
use crate::refusal::{CommandOutput, CommandResult, Refusal, ensure};
use crate::write_batch::CtrlerWriteBatch;

/// The first member id that the controller issues. Lower ids are reserved for the controller's initial
/// members, which need ids before the controller exists.
pub(crate) const FIRST_ISSUED_MEMBER_ID: u64 = 1000;

/// Creates the cluster with config 0, in which no shard has an owner. Repeating the same request is a no-op.
pub(crate) fn bootstrap(batch: &mut CtrlerWriteBatch<'_, '_, '_>, request: &Bootstrap) -> CommandResult {
    check(request)?;
    // Normalize the case of the hexadecimal cluster id, so that ids can be compared as strings.
    let request = &Bootstrap { cluster: parse_cluster_id(&request.cluster)?.to_string(), ..request.clone() };
    if let Some(existing) = &batch.bootstrap {
        check_same_bootstrap(existing, request)?;
        return Ok(CommandOutput::default());
    }
    batch.put_bootstrap(request);
    batch.counters_mut().next_member = FIRST_ISSUED_MEMBER_ID;
    let shards = vec![0; request.shards as usize];
    batch.put_config(ShardConfig { num: 0, shards, cluster_version: request.cluster_version });
    // This command was committed in the controller's own Raft log, so that group is already initialised.
    batch.put_group(GroupRecord {
        gid: 0,
        replicas: request.controllers.clone(),
        state: GroupState::Live.into(),
        initialised: true,
        ..GroupRecord::default()
    });
    Ok(CommandOutput::default())
}

/// Parses a cluster id, refusing a malformed one as invalid.
pub(crate) fn parse_cluster_id(text: &str) -> Result<ClusterId, Refusal> {
    text.parse().map_err(|error| Refusal::invalid(format!("cluster: {error}")))
}

fn check(request: &Bootstrap) -> Result<(), Refusal> {
    parse_cluster_id(&request.cluster)?;
    ensure((1..=SHARDS_MAX).contains(&request.shards), || {
        format!("shards: {} is not in 1..={SHARDS_MAX}; choose a number in that range", request.shards)
    })?;
    ensure(request.cluster_version >= FIRST, || format!("cluster_version: versions start at {FIRST}"))?;
    let replicas = &request.controllers;
    ensure((1..=REPLICAS_MAX).contains(&replicas.len()), || {
        format!("controllers: got {} replicas; specify 1 to {REPLICAS_MAX} nodes", replicas.len())
    })?;
    let mut nodes = BTreeSet::new();
    let mut members = BTreeSet::new();
    for replica in replicas {
        ensure(replica.node >= 1 && nodes.insert(replica.node), || {
            format!("controllers: node {} is 0 or listed twice; use distinct ids from 1", replica.node)
        })?;
        ensure(
            (1..FIRST_ISSUED_MEMBER_ID).contains(&replica.member) && members.insert(replica.member),
            || {
                format!(
                    "controllers: member id {} is listed twice or not in 1..{FIRST_ISSUED_MEMBER_ID}",
                    replica.member
                )
            },
        )?;
    }
    Ok(())
}

fn check_same_bootstrap(existing: &Bootstrap, request: &Bootstrap) -> Result<(), Refusal> {
    if existing.cluster != request.cluster {
        let message = format!("cluster: this cluster's id is {}, not {}", existing.cluster, request.cluster);
        return Err(Refusal::new(Code::WrongCluster, message));
    }
    if existing != request {
        return Err(Refusal::refused(format!(
            "cluster {} is already bootstrapped with {} shards; the shard count and the initial \
             controllers cannot be changed",
            existing.cluster, existing.shards
        )));
    }
    Ok(())
}
