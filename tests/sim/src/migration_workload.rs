//! Whoever has the cluster carried to the object store: starts cloud migrations, calls them off, tries them again; and reads
//! back what came of those that were done.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::history::Text;
use flotilla_checker::invariants::cut::Dump;
use flotilla_cloud_migration::options::{FreezeUntil, Options, Target};
use flotilla_cloud_migration::{Record, State};
use flotilla_dump::{DumpReader, MANIFEST_NAME, Manifest, ManifestFile, RowKind};
use flotilla_env::Environment;
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_proto::identity::stamp;
use flotilla_proto::migration_v1::migration_service_client::MigrationServiceClient;
use flotilla_proto::migration_v1::{
    CancelRequest, ChangeResponse, Elsewhere, GetRequest, GetResponse, RetryRequest, StartRequest, Verdict,
};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status};

use crate::net::address;
use crate::world::{CLUSTER, World};
use flotilla_env::Rng;

/// How long one attempt of a call may take.
const ATTEMPT: Duration = Duration::from_secs(2);
/// Between two attempts, and two looks.
const PAUSE: Duration = Duration::from_millis(100);
/// How often somebody is asked for a record that some nodes do not have.
const LOOKS_MAX: usize = 50;
/// The number of the courier's client.
const COURIER: u64 = 950;

type Grpc = MigrationServiceClient<GrpcService>;

/// A migration that was asked for.
#[derive(Clone, Debug)]
pub struct Carried {
    /// Its id.
    pub id: u64,
    /// Below which prefix of the bucket it was to go.
    pub prefix: String,
    /// When it was asked for.
    pub asked_ns: u64,
    /// When it was known to be done; none: it was not.
    pub done_ns: Option<u64>,
}

/// One courier.
pub struct Courier {
    world: Arc<World>,
    env: Environment,
    rng: Rng,
    journeys: u64,
}

impl Courier {
    /// A courier of this run.
    pub fn new(world: Arc<World>) -> Self {
        let env = world.client_world(COURIER);
        let rng = world.rng.fork("courier", 0);
        Self { world, env, rng, journeys: 0 }
    }

    /// One journey after the other, until told to stop.
    pub async fn run(mut self, stop: CancellationToken) -> Self {
        // A journey is not broken off in the middle of a call: what it has learnt is needed.
        while !stop.is_cancelled() {
            sleep(self.rng.millis(100, 4_000)).await;
            if stop.is_cancelled() {
                break;
            }
            self.journey(&stop).await;
        }
        self
    }

    /// Where the next journey goes, and how it is asked for.
    fn next_start(&mut self, options: fn(&Rng) -> Options) -> (String, StartRequest) {
        self.journeys += 1;
        let prefix = format!("j{}", self.journeys);
        let target = Target { url: url(&prefix), credentials_file: String::new() };
        let request_id = self.rng.next_u64();
        let (target, options) = (Some(target), Some(options(&self.rng)));
        (prefix, StartRequest { request_id, target, options, skip_preflight: true })
    }

    async fn start(&self, start: StartRequest, stop: &CancellationToken) -> Option<ChangeResponse> {
        let asked = self.change(stop, |mut grpc| {
            let start = start.clone();
            async move { grpc.start(stamp(start, Some(CLUSTER))).await }
        });
        asked.await
    }

    async fn journey(&mut self, stop: &CancellationToken) {
        let (prefix, start) = self.next_start(options);
        let asked_ns = self.world.stopwatch.now_ns();
        let asked = self.start(start, stop).await;
        let Some(mut id) = self.begun(asked, &prefix, asked_ns) else { return };
        loop {
            let over = self.accompany(id, stop).await;
            let again = over == Some(false) && !stop.is_cancelled() && self.rng.permille(600);
            if !again {
                return;
            }
            let request = RetryRequest { request_id: self.rng.next_u64(), id };
            let asked_ns = self.world.stopwatch.now_ns();
            let asked =
                self.change(stop, |mut grpc| async move { grpc.retry(stamp(request, Some(CLUSTER))).await });
            match self.begun(asked.await, &prefix, asked_ns) {
                Some(next) => id = next,
                None => return,
            }
        }
    }

    fn begun(&self, asked: Option<ChangeResponse>, prefix: &str, asked_ns: u64) -> Option<u64> {
        let answer = asked?;
        let detail = format!("{:?} {} {}", answer.verdict(), answer.id, answer.message);
        self.world.event("migration_asked", None, &detail);
        if answer.verdict() != Verdict::Accepted {
            return None;
        }
        let carried = Carried { id: answer.id, prefix: prefix.to_owned(), asked_ns, done_ns: None };
        self.world.carried.lock().push(carried);
        Some(answer.id)
    }

    /// Waits until it is over, or calls it off on the way. Says whether it was done; none: told to stop before.
    async fn accompany(&self, id: u64, stop: &CancellationToken) -> Option<bool> {
        let patience = match self.rng.permille(350) {
            true => self.rng.millis(0, self.rng.of(&[100, 1_000, 5_000])),
            false => Duration::from_secs(3600),
        };
        let began = Instant::now();
        while !stop.is_cancelled() {
            if began.elapsed() > patience {
                self.cancel(id, stop).await;
            }
            if let Some(record) = self.look(id).await
                && record.state().is_terminal()
            {
                let done = self.over(&record);
                self.cancel_late(id, stop).await;
                return Some(done);
            }
            sleep(PAUSE).await;
        }
        None
    }

    /// Some call off what is over: it stays what it is.
    async fn cancel_late(&self, id: u64, stop: &CancellationToken) {
        let late = self.world.rng.fork("late cancellation", id);
        if late.permille(300) {
            sleep(late.millis(200, 1_000)).await;
            self.world.count("late_cancellations", 1);
            self.cancel(id, stop).await;
        }
    }

    fn over(&self, record: &Record) -> bool {
        let code = record.error.as_ref().map_or("", |error| &error.code);
        let message = record.error.as_ref().map_or("", |error| &error.message);
        let detail = format!("{} {} {code} {message}", record.id, record.state());
        self.world.event("migration_over", None, &detail);
        let done = record.state() == State::Done;
        if done {
            self.done(record.id);
        }
        done
    }

    fn done(&self, id: u64) {
        let now = self.world.stopwatch.now_ns();
        let mut carried = self.world.carried.lock();
        if let Some(carried) = carried.iter_mut().find(|carried| carried.id == id) {
            carried.done_ns.get_or_insert(now);
        }
    }

    async fn cancel(&self, id: u64, stop: &CancellationToken) {
        let asked = self.change(stop, |mut grpc| async move {
            grpc.cancel(stamp(CancelRequest { id }, Some(CLUSTER))).await
        });
        asked.await;
    }

    /// The record, from any controller that answers.
    async fn look(&self, id: u64) -> Option<Record> {
        let node = self.rng.range(1, self.world.plan.controllers);
        let request = GetRequest { id, stale: true };
        let address = address(node);
        let asked =
            self.at(&address, |mut grpc| async move { grpc.get(stamp(request, Some(CLUSTER))).await });
        let GetResponse { record, .. } = asked.await.ok()?;
        record
    }

    /// Asks one controller after the other until one has answered for good; none: told to stop.
    async fn change<F, Fut>(&self, stop: &CancellationToken, call: F) -> Option<ChangeResponse>
    where
        F: Fn(Grpc) -> Fut,
        Fut: Future<Output = Result<Response<ChangeResponse>, Status>>,
    {
        let mut at = address(self.rng.range(1, self.world.plan.controllers));
        loop {
            match self.at(&at, &call).await {
                Ok(ChangeResponse { elsewhere: Some(Elsewhere { address, .. }), .. })
                    if !address.is_empty() =>
                {
                    at = address;
                }
                Ok(answer) if answer.elsewhere.is_none() => return Some(answer),
                _ => at = address(self.rng.range(1, self.world.plan.controllers)),
            }
            if stop.is_cancelled() {
                return None;
            }
            sleep(PAUSE).await;
        }
    }

    async fn at<T, F, Fut>(&self, address: &str, call: F) -> Result<T, Status>
    where
        F: FnOnce(Grpc) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let service = self.env.network.connect(address, ConnectionClass::Client);
        let service = service.map_err(|error| Status::unavailable(error.to_string()))?;
        match timeout(ATTEMPT, call(Grpc::new(service))).await {
            Ok(answer) => answer.map(Response::into_inner),
            Err(_) => Err(Status::deadline_exceeded("no answer in time")),
        }
    }

    /// One last journey through a healed world, which must arrive; and those before it must be over. `at_start` is called in between.
    pub async fn last(mut self, within: Duration, at_start: impl FnOnce()) -> Result<(), String> {
        let until = Instant::now() + within;
        let never = CancellationToken::new();
        let before = self.world.carried.lock().clone();
        for id in before.iter().filter(|carried| carried.done_ns.is_none()).map(|carried| carried.id) {
            // At its rate one may need hours. It is called off, as whoever set the rate would, and then it must end.
            if self.wait(id, Instant::now() + within / 4).await.is_err() && self.is_slowed(id).await {
                self.cancel(id, &never).await;
                self.world.count("slow_migrations", 1);
            }
            self.wait(id, until).await?;
        }
        at_start();
        let mut blocked = 0;
        while blocked < 2 {
            let (prefix, start) = self.next_start(unhurried);
            let asked_ns = self.world.stopwatch.now_ns();
            let asked = timeout(within, self.start(start, &never)).await;
            let asked = asked.map_err(|_| "no answer to a migration's start".to_owned())?;
            // One that nobody knew of may be in the way: its start had been given up.
            let blocking = asked.as_ref().map_or(0, |answer| answer.id);
            match self.begun(asked, &prefix, asked_ns) {
                Some(id) => {
                    let record = self.wait(id, until).await?;
                    match (record.state(), &record.error) {
                        (State::Done, _) => return Ok(()),
                        // One is told to come again: so one does, as long as there is time.
                        (State::Error, Some(error)) if error.retryable && Instant::now() < until => {
                            self.world.count("last_retried", 1);
                            sleep(PAUSE).await;
                        }
                        (state, error) => {
                            return Err(format!("the last migration ended in {state}: {error:?}"));
                        }
                    }
                }
                None => {
                    blocked += 1;
                    self.wait(blocking, until).await?;
                }
            }
        }
        Err("the last migration is not begun: others are in its way".to_owned())
    }

    async fn is_slowed(&self, id: u64) -> bool {
        for _ in 0..LOOKS_MAX {
            // Not every node has the record.
            if let Some(record) = self.look(id).await {
                let options = record.options.unwrap_or_default();
                return options.dump_bytes_per_second > 0 || options.upload_bytes_per_second > 0;
            }
            sleep(PAUSE).await;
        }
        false
    }

    async fn wait(&self, id: u64, until: Instant) -> Result<Record, String> {
        loop {
            let record = self.look(id).await;
            if let Some(record) = &record
                && record.state().is_terminal()
            {
                self.over(record);
                return Ok(record.clone());
            }
            if Instant::now() > until {
                let state = record.map_or("unknown".to_owned(), |record| {
                    format!("{} ({}), owes {:?}", record.state(), record.detail, record.compensations)
                });
                return Err(format!("migration {id} does not end: it is {state}"));
            }
            sleep(PAUSE).await;
        }
    }
}

/// A prefix of the bucket, as nodes are told of it.
pub fn url(prefix: &str) -> String {
    format!("s3://sim/{prefix}")
}

fn options(rng: &Rng) -> Options {
    let until = [FreezeUntil::Dumped, FreezeUntil::Pinned, FreezeUntil::Uploaded, FreezeUntil::Done];
    Options {
        freeze_until: rng.pick(&until).copied().unwrap_or(FreezeUntil::Dumped).into(),
        drain_timeout_ms: rng.of(&[2_000, 10_000, 60_000]),
        freeze_timeout_ms: rng.of(&[500, 3_000, 15_000]),
        node_timeout_ms: rng.of(&[500, 2_000, 10_000]),
        file_bytes: rng.of(&[1, 200, 4_000, 0]),
        multipart_bytes: rng.of(&[1, 1, 0]),
        dump_bytes_per_second: rng.of(&[0, 0, 2_000, 20_000]),
        upload_bytes_per_second: rng.of(&[0, 0, 2_000, 20_000]),
        parallel_parts: u32::try_from(rng.range(1, 4)).unwrap_or(1),
        uncompressed: rng.permille(300),
        keep_objects: rng.permille(200),
        ..Options::default()
    }
}

/// Options under which nothing but the cluster itself can make a migration fail, or slow.
fn unhurried(rng: &Rng) -> Options {
    Options {
        drain_timeout_ms: 0,
        freeze_timeout_ms: 0,
        dump_bytes_per_second: 0,
        upload_bytes_per_second: 0,
        ..options(rng)
    }
}

/// Reads back what lies below a prefix; none: it is no dump.
pub fn read_back(world: &World, carried: &Carried, end_ns: u64) -> Option<Result<Dump, String>> {
    let key = |name: &str| format!("{}/{name}", carried.prefix);
    let manifest = world.store.object(&key(MANIFEST_NAME))?;
    let manifest = match Manifest::from_json(&manifest) {
        Ok(manifest) if manifest.migration == carried.id => manifest,
        // Of an earlier or a later try, which is judged by itself.
        Ok(_) => return None,
        Err(error) => return Some(Err(error.to_string())),
    };
    let mut dump = Dump {
        migration: carried.id,
        asked_ns: carried.asked_ns,
        done_ns: carried.done_ns.unwrap_or(end_ns),
        shards: manifest.shards,
        counters: BTreeMap::new(),
        rows: BTreeMap::new(),
    };
    for file in &manifest.files {
        let Some(bytes) = world.store.object(&key(&file.key)) else {
            return Some(Err(format!("{} is in the manifest and not in the store", file.key)));
        };
        if let Err(why) = add(&mut dump, file, &bytes) {
            return Some(Err(format!("{}: {why}", file.key)));
        }
    }
    Some(Ok(dump))
}

fn add(dump: &mut Dump, file: &ManifestFile, bytes: &[u8]) -> Result<(), String> {
    let mut reader = DumpReader::new(bytes, file.key.clone()).map_err(|error| error.to_string())?;
    let header = reader.header().clone();
    while let Some(block) = reader.next_block().map_err(|error| error.to_string())? {
        for row in block.rows.into_iter().filter(|row| row.kind == RowKind::Data) {
            dump.add_row(Text(row.key), row.version, Text(row.value))?;
        }
    }
    let summary = reader.summary().ok_or("it has no end")?;
    if (summary.blake3, summary.sums, summary.length) != (file.blake3, file.sums, file.length) {
        return Err("it is not what the manifest says".to_owned());
    }
    dump.add_counter(file.shard, header.facts.counter)
}
