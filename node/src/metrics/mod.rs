//! The node's Prometheus metrics. A test generates `wiki/Metrics.md` from their help texts.
//!
//! Components count their work in atomics of their own and know nothing of Prometheus. A scrape reads those,
//! derives the gauges from the same report that `GetStatus` returns, and encodes both with
//! `prometheus-client`. Nothing runs between scrapes, and a removed replica leaves no series behind.
//!
//! The number of series depends only on the number of replicas and their members. No label may have a shard,
//! a key, a user or an address as its value. The exceptions are the oversized Redis requests of each user,
//! and a bounded number of etcd keyspaces.

mod cuts;
mod keyspaces;
mod memory;
mod migrations;
mod node;
mod page;
mod process;
mod replicas;
mod requests;
mod shares;
mod storage;
mod transactions;
mod watches;

use std::fmt;
use std::sync::Arc;

use flotilla_gateway::GatewayMetrics;
use flotilla_node_backup::MigrationMetrics;
use flotilla_node_data::NodeContext;
use flotilla_redis::RedisMetrics;
use flotilla_resources::histogram::HistogramSnapshot;
use flotilla_server::metrics::{Operation, Outcome, RequestMetrics};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, prometheus_text};
use prometheus_client::registry::Registry;

use self::page::Page;
use crate::keyspaces::KeyspaceMonitor;

/// The media type of the page. Every scraper accepts this format, and `promtool` accepts no other.
pub const CONTENT_TYPE: &str = prometheus_text::CONTENT_TYPE;

/// The components that a scrape reads.
pub struct Sources {
    pub context: Arc<NodeContext>,
    pub gateway: GatewayMetrics,
    /// `None` if the node has no Redis port.
    pub redis: Option<Arc<RedisMetrics>>,
    /// `None` if the node has no etcd port.
    pub etcd: Option<Arc<RequestMetrics>>,
    pub keyspaces: KeyspaceMonitor,
    pub migrations: MigrationMetrics,
}

/// Who reads the page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Audience {
    /// Possibly a tenant, who must not learn of other tenants' keyspaces.
    AnyUser,
    /// An admin, or a user with the role `monitor`.
    Monitor,
}

/// The metrics of one node. Cheap to clone.
#[derive(Clone)]
pub struct Metrics(Arc<Sources>);

#[derive(Debug)]
struct Scrape {
    sources: Arc<Sources>,
    audience: Audience,
}

/// The requests that this node's replicas have answered since it started, without redirects.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    /// The durations of gets and scans.
    pub reads: HistogramSnapshot,
    /// The durations of all other operations.
    pub writes: HistogramSnapshot,
    /// The number of those requests that [failed](Outcome::is_failure).
    pub failed: u64,
}

impl Metrics {
    pub fn new(sources: Sources) -> Self {
        Self(Arc::new(sources))
    }

    /// Returns the page in the Prometheus text format. It costs as much as a full status report, so the
    /// caller should hold a permit for `Work::Report`.
    pub fn render(&self, audience: Audience) -> String {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(Scrape { sources: self.0.clone(), audience }));
        let mut page = String::new();
        flotilla_raft_store::blocking(|| prometheus_text::encode(&mut page, &registry))
            .expect("writing to a string cannot fail");
        page
    }

    /// Returns the totals of the requests. It only loads atomics.
    pub fn traffic(&self) -> Traffic {
        let requests = &self.0.context.request_metrics;
        let mut traffic = Traffic::default();
        for operation in Operation::ALL {
            let is_read = matches!(operation, Operation::Get | Operation::Scan);
            let durations = if is_read { &mut traffic.reads } else { &mut traffic.writes };
            durations.merge(&requests.durations(operation));
            let failures = Outcome::ALL.into_iter().filter(|outcome| outcome.is_failure());
            traffic.failed += failures.map(|outcome| requests.count(operation, outcome)).sum::<u64>();
        }
        traffic
    }
}

impl Collector for Scrape {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.sources.encode(&mut Page::new(encoder), self.audience)
    }
}

impl Sources {
    fn encode(&self, page: &mut Page<'_>, audience: Audience) -> fmt::Result {
        // Prometheus compares this reading with the start of the scrape, so it precedes the slow parts.
        let now_ms = self.context.store.clock_ms();
        let report = self.context.full_status(None);
        requests::encode(page, self)?;
        keyspaces::encode(page, &self.keyspaces, audience)?;
        transactions::encode(page, &self.context.transactions)?;
        // A node without a certificate has no users to count.
        if report.certificate_expires_ms.is_some() {
            shares::encode(page, &report.shares)?;
        }
        if self.redis.is_some() {
            shares::encode_oversized(page, &report.oversized_requests)?;
        }
        cuts::encode(page, &self.context.replicas.write_pauses)?;
        watches::encode(page, &self.context.watches, &self.context.quota)?;
        replicas::encode(page, &self.context, &report)?;
        storage::encode(page, &self.context, &report)?;
        memory::encode(page, &self.context)?;
        migrations::encode(page, self, now_ms)?;
        node::encode(page, self, &report, now_ms)?;
        process::encode(page)
    }
}

impl fmt::Debug for Sources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sources").finish_non_exhaustive()
    }
}
