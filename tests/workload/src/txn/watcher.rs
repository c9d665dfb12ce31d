//! A watcher that records everything it receives, and often stops and resumes from a serialized cursor.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::history::{ByteString, HistoryLine};
use flotilla_checker::txn::{
    ACCOUNT_PREFIX, ACCOUNTS, Change, KEY_PREFIX, LEASE_PREFIX, LIST_PREFIX, WatchRecord, WatchView, Watched,
    account_keys,
};
use flotilla_client::{
    Client, ClientError, ErrorKind, ScanRange, Watch, WatchCursor, WatchEventKind, WatchItem, WatchOptions,
};
use flotilla_env::Rng;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::gateway_watch::GatewayWatch;
use super::{RETRY_INTERVAL, TxnOptions};
use crate::context::WorkloadContext;
use crate::gateway::GatewayClient;
use crate::scan::scan_all_pages;

/// How long a watcher runs at most before it stops.
const RUN_TIME: std::ops::Range<Duration> = Duration::from_millis(100)..Duration::from_secs(6);
/// How long a watcher may differ from a scan in the end. A write with an unknown outcome may arrive late, and
/// the event of an expiry comes only when the key is swept.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);
/// What a watcher of the gateway adds to that. Its syncs wait for progress, which may take 10 seconds.
const GATEWAY_SYNC_TIME: Duration = Duration::from_secs(20);

/// An open watch.
enum Source {
    Library(Box<Watch>),
    Gateway(Box<GatewayWatch>),
}

impl Source {
    async fn next(&mut self) -> Result<WatchItem, ClientError> {
        match self {
            Self::Library(watch) => watch.next().await,
            Self::Gateway(watch) => watch.next().await,
        }
    }

    async fn sync(&mut self, client: &Client) -> Result<(), ClientError> {
        match self {
            Self::Library(watch) => watch.sync().await,
            Self::Gateway(watch) => watch.sync(client).await,
        }
    }

    /// Returns the cursor after the items so far, unless a list is incomplete or there is none.
    fn cursor(&self) -> Option<WatchCursor> {
        match self {
            Self::Library(watch) => watch.cursor().filter(|_| !watch.is_listing()),
            Self::Gateway(watch) => watch.cursor().filter(|_| !watch.is_listing()),
        }
    }
}

pub(super) struct Watcher {
    options: Arc<TxnOptions>,
    context: WorkloadContext,
    client_number: u64,
    range: ScanRange,
    /// The keys whose events are recorded. A watcher of everything also gets those of other workloads.
    prefix: String,
    lists: bool,
    finishing: CancellationToken,
    rng: Rng,
    /// The watcher's id in the history.
    id: u64,
    view: WatchView,
    /// The number of shards with which `view` was opened.
    shards: u32,
    /// The serialized cursor to resume from. Without one, the watcher starts over.
    saved_cursor: Option<Vec<u8>>,
    /// The gateways, if the watcher uses them.
    gateway: Option<GatewayClient>,
    /// The number of errors so far. It selects the gateway, so watchers often share one.
    errors: usize,
}

impl Watcher {
    pub fn new(
        options: &Arc<TxnOptions>,
        context: &WorkloadContext,
        number: usize,
        finishing: CancellationToken,
    ) -> Self {
        let rng = Rng::new(options.seed).fork("watcher", number as u64);
        let prefix = match number % 4 {
            // Redis requests that commit together leave one event for a key, and only a list shows them all.
            _ if context.has_redis_clients() => LIST_PREFIX.to_owned(),
            0 | 1 => KEY_PREFIX.to_owned(),
            2 => [LIST_PREFIX, ACCOUNT_PREFIX, LEASE_PREFIX][rng.index(3)].to_owned(),
            _ => account_keys(rng.index(ACCOUNTS))[0].clone(),
        };
        let range = match number % 4 {
            0 => ScanRange::All,
            3 if !context.has_redis_clients() => ScanRange::Key(prefix.clone().into()),
            _ => ScanRange::Prefix(prefix.clone().into()),
        };
        Self {
            options: options.clone(),
            context: context.clone(),
            client_number: options.first_client + (options.writers() + number) as u64,
            range,
            prefix,
            lists: number % 4 == 1,
            finishing,
            rng,
            id: 0,
            view: WatchView::default(),
            shards: 0,
            saved_cursor: None,
            gateway: None,
            errors: 0,
        }
    }

    /// Makes the watcher use the gRPC gateway instead of the client library.
    pub fn through_gateway(self) -> Self {
        let rng = self.rng.fork("gateway", 0);
        let gateway = Some(self.context.gateway(self.client_number, false, rng.fork("calls", 0)));
        Self { gateway, rng, ..self }
    }

    /// Runs until the workload finishes and the watcher has recorded the final state.
    pub async fn run(mut self) {
        let never = CancellationToken::new();
        let Some(client) = self.context.connect_until(self.client_number, &never).await else { return };
        loop {
            match Box::pin(self.watch_once(&client)).await {
                Ok(true) => return,
                Ok(false) => {
                    let pause = sleep(self.rng.duration(self.options.watcher_pause.clone()));
                    self.finishing.run_until_cancelled(pause).await;
                }
                Err(error) => {
                    self.errors += 1;
                    if error.kind() == ErrorKind::Compacted {
                        self.record(Watched::Compacted);
                        self.saved_cursor = None;
                    }
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Opens or resumes the watch and follows it for a while. Returns whether the watcher is done.
    async fn watch_once(&mut self, client: &Client) -> Result<bool, ClientError> {
        let mut watch = Box::pin(self.open(client)).await?;
        let mut result = self.follow(client, &mut watch).await.map(|()| false);
        if result.is_ok() && self.finishing.is_cancelled() {
            result = Box::pin(self.settle(client, &mut watch)).await.map(|()| true);
        }
        self.record_cursor(&watch);
        self.saved_cursor = watch.cursor().map(|cursor| cursor.to_bytes());
        result
    }

    async fn open(&mut self, client: &Client) -> Result<Source, ClientError> {
        let from =
            self.saved_cursor.as_ref().map(|bytes| WatchCursor::from_bytes(bytes).expect("a valid cursor"));
        let progress_interval = Duration::from_millis(self.rng.one_of(&[300, 1000, 5000]));
        let options = WatchOptions { from, progress_interval, ..WatchOptions::default() };
        let range = self.range.clone();
        let called_ns = self.context.stopwatch().now_ns();
        let watch = match self.gateway.as_ref().map(|gateway| gateway.node_at(self.errors)) {
            Some(node) => {
                Source::Gateway(Box::new(GatewayWatch::open(node, range, options.from, self.lists).await?))
            }
            None if self.lists => Source::Library(Box::new(client.list_and_watch(range, options).await?)),
            None => Source::Library(Box::new(client.watch(range, options).await?)),
        };
        if self.saved_cursor.is_some() {
            self.record(Watched::Resumed);
        } else {
            self.record_opened(client, called_ns);
        }
        self.record_cursor(&watch);
        Ok(watch)
    }

    fn record_opened(&mut self, client: &Client, called_ns: u64) {
        self.id = self.context.new_client_id();
        self.shards = client.registry().shards;
        self.record(Watched::Opened {
            called_ns,
            prefix: self.prefix.clone().into(),
            lists: self.lists,
            shards: self.shards,
            retention_ns: u64::try_from(self.options.retention.as_nanos()).unwrap_or(u64::MAX),
        });
    }

    /// Records items until it is time to stop, which may be between two events of one response.
    async fn follow(&mut self, client: &Client, watch: &mut Source) -> Result<(), ClientError> {
        let stop_at = Instant::now() + self.rng.duration(RUN_TIME);
        let mut syncs = self.rng.permille(500);
        loop {
            if std::mem::take(&mut syncs) {
                self.sync(client, watch).await?;
            }
            let can_stop = watch.cursor().is_some();
            if can_stop && self.rng.permille(10) {
                return Ok(());
            }
            let item = tokio::select! {
                biased;
                () = self.finishing.cancelled() => return Ok(()),
                () = sleep_until(stop_at), if can_stop => return Ok(()),
                item = watch.next() => item?,
            };
            self.record_item(client, watch, item);
            syncs = self.rng.permille(20);
        }
    }

    /// Records items up to a sync.
    async fn sync(&mut self, client: &Client, watch: &mut Source) -> Result<(), ClientError> {
        let called_ns = self.context.stopwatch().now_ns();
        Box::pin(watch.sync(client)).await?;
        loop {
            match watch.next().await? {
                WatchItem::Synced => break,
                item => self.record_item(client, watch, item),
            }
        }
        self.record(Watched::Synced { called_ns });
        self.record_cursor(watch);
        Ok(())
    }

    /// Catches up until the watcher agrees with a scan or the time is up, and records that scan.
    async fn settle(&mut self, client: &Client, watch: &mut Source) -> Result<(), ClientError> {
        let sync_time = if self.gateway.is_some() { GATEWAY_SYNC_TIME } else { Duration::ZERO };
        let deadline = Instant::now() + SETTLE_TIMEOUT + sync_time;
        loop {
            let rows = scan_all_pages(client, &self.prefix, 1000).await?.into_iter();
            let versions: BTreeMap<_, _> =
                rows.filter_map(|(key, row)| Some((ByteString(key), row.version?))).collect();
            self.sync(client, watch).await?;
            if self.view.difference(&versions).is_none() || Instant::now() >= deadline {
                self.record(Watched::FinalState { versions });
                return Ok(());
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn record_item(&mut self, client: &Client, watch: &Source, item: WatchItem) {
        match item {
            WatchItem::Event(event)
                if self.range == ScanRange::All && !event.key.starts_with(self.prefix.as_bytes()) => {}
            WatchItem::Event(event) => {
                let change = match event.kind {
                    WatchEventKind::Put => Change::Put(ByteString(event.value)),
                    WatchEventKind::Delete => Change::Delete,
                    WatchEventKind::Expired => Change::Expired,
                };
                self.record(Watched::Changed {
                    key: ByteString(event.key),
                    version: event.version,
                    position: event.position,
                    change,
                    more: self.options.marks_transactions.then_some(event.more),
                });
            }
            WatchItem::Listed(row) => {
                let key = ByteString(row.key);
                let value = ByteString(row.found.value);
                self.record(Watched::Listed { key, version: row.found.version, value });
            }
            WatchItem::ListDone => {
                self.record(Watched::ListDone);
                self.record_cursor(watch);
            }
            // After a cutover to another number of shards, the view starts again.
            WatchItem::Reset { .. } if client.registry().shards != self.shards => {
                self.record_opened(client, self.context.stopwatch().now_ns());
            }
            WatchItem::Reset { shard } => self.record(Watched::Reset { shard: shard.get() }),
            WatchItem::Progress | WatchItem::Synced => {}
        }
    }

    fn record_cursor(&mut self, watch: &Source) {
        if let Some(cursor) = watch.cursor() {
            let positions = cursor.positions().into_iter().map(|(shard, version)| (shard.get(), version));
            self.record(Watched::Cursor { positions: positions.collect() });
        }
    }

    fn record(&mut self, item: Watched) {
        self.view.apply(&item);
        let record = WatchRecord { watcher: self.id, at_ns: self.context.stopwatch().now_ns(), item };
        self.context.sink().put(HistoryLine::Watch(record));
    }
}
