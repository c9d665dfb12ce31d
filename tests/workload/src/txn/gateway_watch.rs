//! A watch through the gRPC gateway, with the interface of the library's [`Watch`](flotilla_client::Watch).

use std::collections::VecDeque;
use std::time::Duration;

use flotilla_client::{
    Client, ClientError, ScanRange, ScannedKey, ShardId, ValueType, VersionedValue, WatchCursor, WatchEvent,
    WatchEventKind, WatchItem, WatchOptions,
};
use flotilla_env::net::GrpcService;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::{self, event::Kind};
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};

/// How long a node may be silent. A working one sends progress or an error sooner.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) struct GatewayWatch {
    range: ScanRange,
    responses: Streaming<v1::WatchResponse>,
    /// The rest of the latest response.
    events: VecDeque<v1::Event>,
    /// The position after that response.
    cursor: Option<WatchCursor>,
    is_listing: bool,
    /// The position that a pending sync has to reach.
    sync_to: Option<WatchCursor>,
}

impl GatewayWatch {
    pub async fn open(
        mut node: KvClient<GrpcService>,
        range: ScanRange,
        from: Option<WatchCursor>,
        list: bool,
    ) -> Result<Self, ClientError> {
        let is_listing = list && from.is_none();
        let cursor = from.map(|from| from.to_string()).unwrap_or_default();
        let mut request = v1::WatchRequest { cursor, list, ..Default::default() };
        match range.clone() {
            ScanRange::All => {}
            ScanRange::Key(key) => request.key = key,
            ScanRange::Prefix(prefix) => request.prefix = prefix,
            ScanRange::Range { start, end } => (request.start, request.end) = (start, end),
        }
        let responses = within_timeout(Box::pin(node.watch(request))).await?.into_inner();
        let mut watch =
            Self { range, responses, events: VecDeque::new(), cursor: None, is_listing, sync_to: None };
        watch.receive().await?;
        Ok(watch)
    }

    /// Returns the next item. The method is cancel-safe.
    pub async fn next(&mut self) -> Result<WatchItem, ClientError> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(self.convert(event));
            }
            let cursor = self.cursor.as_ref().filter(|_| !self.is_listing);
            if self.sync_to.take_if(|target| cursor.is_some_and(|it| it.has_reached(target))).is_some() {
                return Ok(WatchItem::Synced);
            }
            self.receive().await?;
        }
    }

    /// Returns the cursor, unless the items so far end inside a response.
    pub fn cursor(&self) -> Option<WatchCursor> {
        self.cursor.clone().filter(|_| self.events.is_empty())
    }

    pub fn is_listing(&self) -> bool {
        self.is_listing
    }

    /// The gateway has no sync, so this waits for a cursor that has reached that of a new watch of `client`.
    pub async fn sync(&mut self, client: &Client) -> Result<(), ClientError> {
        self.sync_to = Box::pin(client.watch(self.range.clone(), WatchOptions::default())).await?.cursor();
        Ok(())
    }

    async fn receive(&mut self) -> Result<(), ClientError> {
        let response = within_timeout(self.responses.message()).await?;
        let v1::WatchResponse { events, cursor } =
            response.ok_or_else(|| to_error(Status::unavailable("the stream has ended")))?;
        self.cursor = (!cursor.is_empty()).then(|| cursor.parse().expect("a valid cursor"));
        self.events = events.into();
        Ok(())
    }

    fn convert(&mut self, event: v1::Event) -> WatchItem {
        let kind = event.kind();
        let v1::Event { key, value, version, shard, more, .. } = event;
        let shard = ShardId(shard);
        let value_type = ValueType::String;
        let expires_at_ms = None;
        let kind = match kind {
            Kind::Put => WatchEventKind::Put,
            Kind::Delete => WatchEventKind::Delete,
            Kind::Expired => WatchEventKind::Expired,
            Kind::Listed => {
                let found = VersionedValue { value, value_type, version, config: 0, gid: 0 };
                return WatchItem::Listed(ScannedKey { key, found, expires_at_ms, omitted_bytes: 0 });
            }
            Kind::ListDone => {
                self.is_listing = false;
                return WatchItem::ListDone;
            }
            Kind::ResetShard => {
                self.is_listing = true;
                return WatchItem::Reset { shard };
            }
            Kind::ResetAll if self.is_listing => return WatchItem::Progress,
            Kind::ResetAll | Kind::Unspecified => panic!("the gateway sent an unexpected {kind:?}"),
        };
        WatchItem::Event(WatchEvent {
            kind,
            key,
            value,
            value_type,
            version,
            position: 0,
            expires_at_ms,
            shard,
            more,
        })
    }
}

async fn within_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, ClientError> {
    let result = timeout(SILENCE_TIMEOUT, call).await;
    result.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response"))).map_err(to_error)
}

/// A watcher retries after any error, and only needs to recognize `Compacted`.
fn to_error(status: Status) -> ClientError {
    match status.code() {
        Code::OutOfRange => ClientError::Compacted { detail: status.message().to_owned() },
        _ => ClientError::Invalid(status.to_string()),
    }
}
