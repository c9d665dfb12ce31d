//! The sizes and the traffic of etcd keyspaces, for `/metrics` and `GetKeyspaces`.
//!
//! A node reads the sizes from the local replicas of the groups that it leads. A report therefore waits for
//! no other node, and each keyspace has one reporter. Traffic is counted by the gateway that serves it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_admin::health::{QuotaState, percent};
use flotilla_etcd::EtcdServer;
use flotilla_etcd_messages::keyspace::Traffic;
use flotilla_node_data::NodeContext;
use flotilla_proto::monitor_v1::{GetKeyspacesResponse, KeyspaceSize, KeyspaceTraffic};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::{Query, QueryResult, ScanQuery, ScanRow};
use flotilla_types::keys::{keyspace_name, keyspaces_prefix};
use flotilla_types::{GroupId, ShardId};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// The most keyspaces in each metric, and the most of which `GetKeyspaces` has the traffic.
pub const REPORTED_MAX: usize = 1000;
/// The most sizes that `GetKeyspaces` returns. A small keyspace may be the busiest on another node.
const SIZES_MAX: usize = 16 * 1024;
/// Rates are averages over one to two of these intervals.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The reads and the writes of each keyspace up to some time.
struct Sample {
    taken: Instant,
    counts: BTreeMap<String, [u64; 2]>,
}

/// Reports on keyspaces. Cheap to clone.
#[derive(Clone)]
pub struct KeyspaceMonitor {
    context: Arc<NodeContext>,
    /// The gateway holds this monitor among its routes, so holding the server would keep the node alive.
    read_traffic: Arc<dyn Fn() -> Vec<Traffic> + Send + Sync>,
    /// The two latest samples, the older one first.
    samples: Arc<Mutex<[Sample; 2]>>,
}

impl KeyspaceMonitor {
    pub fn new(context: Arc<NodeContext>, etcd: &EtcdServer) -> Self {
        let samples = std::array::from_fn(|_| Sample { taken: Instant::now(), counts: BTreeMap::new() });
        Self { context, read_traffic: etcd.traffic_reader(), samples: Arc::new(Mutex::new(samples)) }
    }

    /// Samples the gateway's counters until the node stops.
    pub async fn record(self) {
        loop {
            sleep_until(self.context.store.aligned_deadline(SAMPLE_INTERVAL)).await;
            let counts =
                (self.read_traffic)().into_iter().map(|it| (it.name, [it.reads, it.writes])).collect();
            let mut samples = self.samples.lock();
            samples[0] = Sample { taken: Instant::now(), counts };
            samples.swap(0, 1);
        }
    }

    /// Returns all keyspaces of the groups that this node leads, the fullest first. It may block on the disk.
    pub fn sizes(&self) -> Vec<KeyspaceSize> {
        let led = self.context.list_leaders().gids.into_iter();
        let groups = led.filter_map(|gid| self.context.replicas.shard_group(GroupId(gid)));
        let mut sizes: Vec<_> = groups.flat_map(|group| headers(&group)).filter_map(size).collect();
        sizes.sort_by_key(|it| Reverse((QuotaState::of(it), percent(it.bytes, it.quota_bytes), it.bytes)));
        sizes
    }

    /// Returns the counters of the [`REPORTED_MAX`] keyspaces that have had the most requests.
    pub fn traffic(&self) -> Vec<Traffic> {
        let mut traffic = (self.read_traffic)();
        traffic.sort_by_key(|it| Reverse(it.reads + it.writes));
        traffic.truncate(REPORTED_MAX);
        traffic
    }

    /// Answers `GetKeyspaces`.
    pub fn report(&self) -> GetKeyspacesResponse {
        let mut sizes = flotilla_raft_store::blocking(|| self.sizes());
        let omitted = sizes.len().saturating_sub(SIZES_MAX) as u64;
        sizes.truncate(SIZES_MAX);
        GetKeyspacesResponse { sizes, traffic: self.rates(), omitted }
    }

    /// Returns the keyspaces that are in use, the busiest first.
    fn rates(&self) -> Vec<KeyspaceTraffic> {
        let traffic = (self.read_traffic)();
        let [older, _] = &*self.samples.lock();
        let seconds = older.taken.elapsed().as_secs_f64().max(1.0);
        let rates = traffic.into_iter().map(|now| {
            let [reads, writes] = older.counts.get(&now.name).copied().unwrap_or_default();
            KeyspaceTraffic {
                name: now.name,
                reads_per_second: now.reads.saturating_sub(reads) as f64 / seconds,
                writes_per_second: now.writes.saturating_sub(writes) as f64 / seconds,
                watchers: now.watchers,
            }
        });
        let rate = |it: &KeyspaceTraffic| it.reads_per_second + it.writes_per_second;
        let mut rates: Vec<_> = rates.filter(|it| rate(it) > 0.0 || it.watchers > 0).collect();
        rates.sort_by(|left, right| rate(right).total_cmp(&rate(left)));
        rates.truncate(REPORTED_MAX);
        rates
    }
}

/// Reads the headers of the keyspaces in the shards that `group` serves.
fn headers(group: &Group<ShardKv>) -> Vec<ScanRow> {
    let mut rows = Vec::new();
    if group.is_read_blocked() {
        return rows;
    }
    let Ok(QueryResult::Status(status)) = group.read_local(Query::Status) else { return rows };
    // A header counts as such a page. Without the filter, each report would read a block of every shard.
    let with_pages = status.shards.iter().filter(|it| it.collection_pages > 0);
    let mut shards: Vec<_> = with_pages.map(|it| ShardId(it.shard)).collect();
    let mut from = None;
    while let Some(&first) = shards.first() {
        let start = keyspaces_prefix();
        let by_shard_from = from.take().or_else(|| Some(start.clone()));
        let scan = ScanQuery { shards: shards.clone(), start, by_shard_from, ..ScanQuery::default() };
        match group.read_local(Query::Scan { scan, now_ms: 0 }) {
            Ok(QueryResult::Page(page)) => {
                rows.extend(page.rows);
                shards.retain(|shard| page.next_shard.is_some_and(|next| *shard >= next));
                from = page.next;
            }
            // The group does not serve the shard during this step of a move.
            _ => shards.retain(|shard| *shard != first),
        }
    }
    rows
}

fn size(header: ScanRow) -> Option<KeyspaceSize> {
    let keyspace = flotilla_keyspace::describe(&header.value)?;
    Some(KeyspaceSize {
        name: String::from_utf8_lossy(keyspace_name(&header.key)?).into_owned(),
        revision: keyspace.revision,
        keys: keyspace.keys,
        bytes: keyspace.bytes,
        live_bytes: keyspace.live_bytes,
        quota_bytes: keyspace.quota_bytes,
    })
}
