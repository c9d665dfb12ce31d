//! Has the nodes upload the increment of one point.
//!
//! Any replica that serves a shard can read its changes. The group's leader is asked first, then the other
//! replicas, then those of its latest owner, then all other nodes. Each node writes one object at a
//! time, for all its shards. A shard is at one node at a time, so its objects are listed in order.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_cloud_migration::{CounterRange, WriteIncrementRequest, WriteIncrementResponse};
use flotilla_dump::{Digest, IncrementObject, Point, ShardMetadata};
use flotilla_node_data::replica::reconciler::ActionError;
use flotilla_objstore::Target;
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{GroupId, ShardId};
use futures::stream::{FuturesUnordered, StreamExt};

use super::{Archiver, RoundError};
use crate::BackupContext;
use crate::cut::Cut;

/// How long a node may take for one object. It doubles with each failed upload, up to 16-fold.
const OBJECT_TIMEOUT: Duration = Duration::from_secs(8);

/// A point, and what is still missing from its objects.
pub(super) struct Increment {
    pub point: Point,
    /// By shard, the changes that are not uploaded yet and the group that served them at the cut.
    missing: BTreeMap<u32, (CounterRange, GroupId)>,
    failures: u32,
}

impl Increment {
    /// Plans the changes from `previous` to `cut`. `previous` is empty for the first point of a chain.
    pub fn new(point: Point, previous: &[ShardMetadata], cut: &Cut) -> Self {
        let changed = previous.iter().zip(&cut.shards).filter(|(old, new)| old.counter < new.info.counter);
        let missing = changed.map(|(old, new)| {
            let shard = new.info.shard.get();
            (shard, (CounterRange { shard, after: old.counter, through: new.info.counter }, new.gid))
        });
        Self { point, missing: missing.collect(), failures: 0 }
    }

    /// Uploads the missing changes. After a failure, the next call continues where this one stopped.
    pub async fn upload(&mut self, archiver: &Archiver<'_>, target: &Target) -> Result<(), RoundError> {
        let limit = OBJECT_TIMEOUT * (1 << self.failures.min(4));
        let template = WriteIncrementRequest {
            target: archiver.schedule.target.clone(),
            chain: self.point.chain,
            point: self.point.number,
            ranges: Vec::new(),
        };
        let call = |address: String, ranges: Vec<CounterRange>| {
            let request = WriteIncrementRequest { ranges, ..template.clone() };
            async move {
                let result = write_object(archiver.context, target, &address, request, limit).await;
                (address, result)
            }
        };
        let mut asked = BTreeSet::new();
        let mut failures = BTreeMap::new();
        while let Some(assigned) = self.assign(archiver, &mut asked, &failures) {
            let mut calls = FuturesUnordered::new();
            for (address, shards) in &assigned {
                calls.push(call(address.clone(), self.ranges(shards)));
            }
            while let Some((address, result)) = calls.next().await {
                match result {
                    Ok(it) if it.compacted && mutants::is_injected(Mutant::ChainIgnoresGap) => return Ok(()),
                    Ok(response) if response.compacted => return Err(RoundError::Compacted),
                    Ok(response) => {
                        self.add(&response);
                        let ranges = self.ranges(&assigned[&address]);
                        if !response.written.is_empty() && !ranges.is_empty() {
                            calls.push(call(address, ranges));
                        }
                    }
                    Err(_) if mutants::is_injected(Mutant::PointBeforeUpload) => return Ok(()),
                    Err(error) => drop(failures.insert(address, error)),
                }
            }
        }
        let Some(shard) = self.missing.keys().next() else { return Ok(()) };
        self.failures = self.failures.saturating_add(1);
        let message = match failures.pop_first() {
            Some((address, error)) => format!("the node at {address} cannot upload changes: {error}"),
            None => format!("no replica serves shard {shard}"),
        };
        Err(ActionError(message).into())
    }

    /// Gives each missing shard to the next node that has neither been asked for it nor failed. Returns the
    /// shards by the node's address, or `None` if there is nothing left to try.
    fn assign(
        &self,
        archiver: &Archiver<'_>,
        asked: &mut BTreeSet<(u32, String)>,
        failures: &BTreeMap<String, String>,
    ) -> Option<BTreeMap<String, Vec<u32>>> {
        let topology = archiver.context.topology.current();
        let mut assigned: BTreeMap<String, Vec<u32>> = BTreeMap::new();
        for (shard, (_, gid)) in &self.missing {
            let groups = [*gid, topology.config.owner(ShardId(*shard))].into_iter();
            let others = topology.registry.nodes.iter().map(|node| node.peer_address.clone());
            let mut addresses = groups.flat_map(|gid| archiver.cutter.addresses(gid)).chain(others);
            let next = addresses.find(|it| !failures.contains_key(it) && asked.insert((*shard, it.clone())));
            if let Some(address) = next {
                assigned.entry(address).or_default().push(*shard);
            }
        }
        (!assigned.is_empty()).then_some(assigned)
    }

    fn ranges(&self, shards: &[u32]) -> Vec<CounterRange> {
        shards.iter().filter_map(|shard| Some(self.missing.get(shard)?.0)).collect()
    }

    fn add(&mut self, response: &WriteIncrementResponse) {
        self.point.objects.extend(object_of(response));
        for written in &response.written {
            if let Some((range, _)) = self.missing.get_mut(&written.shard) {
                range.after = written.through;
            }
        }
        self.missing.retain(|_, (range, _)| range.after < range.through);
    }
}

fn object_of(response: &WriteIncrementResponse) -> Option<IncrementObject> {
    let blake3 = Digest(response.blake3[..].try_into().ok()?);
    Some(IncrementObject { blake3, length: response.length, shards: response.shards.clone() })
}

async fn write_object(
    context: &BackupContext,
    target: &Target,
    address: &str,
    request: WriteIncrementRequest,
    limit: Duration,
) -> Result<WriteIncrementResponse, String> {
    let WriteIncrementRequest { chain, point, .. } = request;
    let response = context.job_client.write_increment(address, request, limit).await;
    let response = response.map_err(|status| status.message().to_owned())?;
    if let Some(key) = object_of(&response).map(|object| object.key(chain, point))
        && target.head(&key).await.map_err(|error| error.to_string())?.is_none()
    {
        return Err(format!("it wrote {key} elsewhere; give every node the same mount or endpoint"));
    }
    Ok(response)
}
