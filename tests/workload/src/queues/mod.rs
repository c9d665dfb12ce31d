//! Job queues on Redis collections. Each [`Queue`] has one producer and two blocking consumers, on any nodes.
//!
//! A few jobs fill a page. A *reliable* queue keeps the jobs that consumers have taken, and its producer also
//! records each job in a hash, in the same transaction. The two must agree in every read and every backup.
//! One more client makes such reads, and creates and drops scratch collections, which leaves garbage.
//! Two others claim the stream's pending entries, and acknowledge some of them.
//!
//! All keys are in database 3 or above, where no other workload sees them.

pub(crate) mod check;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::history::OpOutcome;
use flotilla_env::Rng;
use parking_lot::Mutex;
use redis::Value;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::redis::{RedisClient, RedisTarget};
use crate::stopwatch::Stopwatch;
use check::{NEVER, QueueHistory};

/// The start of the names of the collections that may expire.
pub const SCRATCH_PREFIX: &str = "scratch";
const FIRST_DATABASE: u64 = 3;
const DATABASES: u64 = 13;
const FIRST_CLIENT: u64 = 800;
const JOB_DIGITS: usize = 700;
/// The number of pushes to each queue, and the most jobs in one.
const PUSHES: u32 = 10;
const PUSH_JOBS_MAX: u64 = 9;
/// How long a cluster without faults may fail a request.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for a cluster under faults.
const ROUND_RETRY_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The delay of a wake-up, beyond a few writes, at which it counts as lost. A poll ends later than that.
const WAKE_UP_DELAY_MAX: Duration = Duration::from_millis(1500);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Queue {
    List,
    SortedSet,
    MovedList,
    Stream,
}

const QUEUES: [Queue; 4] = [Queue::List, Queue::SortedSet, Queue::MovedList, Queue::Stream];

impl Queue {
    fn is_reliable(self) -> bool {
        matches!(self, Self::MovedList | Self::Stream)
    }

    fn pops_counter(self) -> String {
        format!("{self:?}_pops").to_lowercase()
    }

    fn push(self, job: u64) -> String {
        let text = job_text(job);
        match self {
            Self::List => format!("RPUSH list {text}"),
            Self::SortedSet => format!("ZADD sorted {job} {text}"),
            Self::MovedList => format!("RPUSH source {text}; HSET source-jobs {job} job{job}"),
            Self::Stream => format!("XADD stream * field {text}; HSET stream-jobs {job} job{job}"),
        }
    }

    fn pop(self, timeout: Duration) -> String {
        let seconds = timeout.as_secs_f64();
        match self {
            Self::List => format!("BLPOP unused list {seconds}"),
            Self::SortedSet => format!("BZPOPMIN sorted {seconds}"),
            Self::MovedList => format!("BLMOVE source taken LEFT RIGHT {seconds}"),
            Self::Stream => {
                format!("XREADGROUP GROUP g c COUNT 1 BLOCK {} STREAMS stream >", timeout.as_millis())
            }
        }
    }

    fn read(self) -> &'static str {
        match self {
            Self::List => "LRANGE list 0 -1",
            Self::SortedSet => "ZRANGE sorted 0 -1",
            Self::MovedList => "MULTI; LRANGE source 0 -1; LRANGE taken 0 -1; HVALS source-jobs; EXEC",
            Self::Stream => {
                "MULTI; XRANGE stream - +; XPENDING stream g - + 9999; HVALS stream-jobs; \
                 SMEMBERS acknowledged; EXEC"
            }
        }
    }

    /// Checks the reply to [`Self::read`], and returns the jobs that no consumer has taken.
    fn waiting_jobs(self, reply: &Value) -> Result<Vec<u64>, String> {
        if !self.is_reliable() {
            return Ok(jobs(reply));
        }
        let Some([entries, Value::Array(taken), recorded, acknowledged @ ..]) = reply.as_sequence() else {
            return Err(format!("{self:?}: a read returned {reply:?}"));
        };
        let mut all: Vec<u64> = taken.iter().chain([entries]).flat_map(jobs).collect();
        // Each delivered entry of a stream is either pending or acknowledged.
        let mut delivered: Vec<_> = taken.iter().chain(acknowledged).flat_map(ids).collect();
        delivered.sort_unstable();
        if !ids(entries).starts_with(&delivered) {
            return Err(format!("{self:?}: it has delivered {delivered:?} of {:?}", ids(entries)));
        }
        let taken_count = if self == Self::Stream { delivered.len() } else { taken.len() };
        let waiting = all.iter().skip(taken_count).copied().collect();
        let mut recorded = jobs(recorded);
        recorded.sort_unstable();
        all.sort_unstable();
        if all == recorded {
            Ok(waiting)
        } else {
            Err(format!("{self:?}: it has {all:?} instead of {recorded:?}"))
        }
    }
}

fn job_text(job: u64) -> String {
    format!("job{job:0JOB_DIGITS$}")
}

/// Returns the strings anywhere in `reply`, in their order.
fn texts(reply: &Value) -> Vec<&str> {
    match reply {
        Value::Array(items) | Value::Set(items) => items.iter().flat_map(texts).collect(),
        Value::Map(pairs) => pairs.iter().flat_map(|(_, value)| texts(value)).collect(),
        Value::BulkString(text) => str::from_utf8(text).into_iter().collect(),
        _ => Vec::new(),
    }
}

pub(crate) fn jobs(reply: &Value) -> Vec<u64> {
    texts(reply).into_iter().filter_map(|text| text.strip_prefix("job")?.parse().ok()).collect()
}

/// The time and the sequence number of a stream's entry.
type EntryId = (u64, u64);

fn ids(reply: &Value) -> Vec<EntryId> {
    let parts = texts(reply).into_iter().filter_map(|text| text.split_once('-'));
    parts.filter_map(|(ms, sequence)| ms.parse().ok().zip(sequence.parse().ok())).collect()
}

/// The queues of one cluster, and their histories. Cheap to clone.
#[derive(Clone)]
pub struct QueueWorkload {
    target: Arc<RedisTarget>,
    stopwatch: Stopwatch,
    seed: u64,
    database: u64,
    retry_timeout: Duration,
    histories: Arc<Mutex<[QueueHistory; 4]>>,
    /// The entries that `XACK` has reported as removed.
    acknowledged: Arc<Mutex<BTreeSet<EntryId>>>,
    violations: Arc<Mutex<Vec<String>>>,
}

impl QueueWorkload {
    /// Returns a workload that has sent nothing yet.
    pub fn new(target: Arc<RedisTarget>, stopwatch: Stopwatch, seed: u64) -> Self {
        Self {
            target,
            stopwatch,
            seed,
            database: FIRST_DATABASE,
            retry_timeout: RETRY_TIMEOUT,
            histories: Arc::default(),
            acknowledged: Arc::default(),
            violations: Arc::default(),
        }
    }

    /// Creates the queues, runs the clients for `duration`, and checks the queues, all of which
    /// may happen under faults. Consecutive rounds use different databases, because a request without a reply
    /// may take effect late.
    ///
    /// # Errors
    /// Describes the first violation, or a request that has failed for ten minutes.
    pub async fn run_round(mut self, round: u64, duration: Duration) -> Result<(), String> {
        self.database += round % DATABASES;
        self.retry_timeout = ROUND_RETRY_TIMEOUT;
        self.create_group().await?;
        self.start(duration).join_all().await;
        let waiting = self.read_all().await?;
        self.check(&waiting)?;
        // Late writes of the previous use precede this deletion, and a late deletion precedes the next use.
        self.database = FIRST_DATABASE + (round + DATABASES / 2) % DATABASES;
        self.retry("DEL list sorted source taken source-jobs stream stream-jobs acknowledged").await.map(drop)
    }

    /// Returns whether the clients of `target` have taken a job from every kind of queue.
    pub fn has_popped_from_all(target: &RedisTarget) -> bool {
        let counts = target.counts();
        QUEUES.iter().all(|queue| counts.contains_key(&format!("queues_{}", queue.pops_counter())))
    }

    /// Creates the consumer group of the stream.
    ///
    /// # Errors
    /// Fails if the group cannot be created within a minute.
    pub async fn create_group(&self) -> Result<(), String> {
        // A transaction succeeds even if an earlier attempt has created the group.
        self.retry("MULTI; XGROUP CREATE stream g 0 MKSTREAM; EXEC").await.map(drop)
    }

    /// Returns the tasks of the clients, which stop after `duration`. The consumer group must exist.
    pub fn start(&self, duration: Duration) -> JoinSet<()> {
        let end = Instant::now() + duration;
        let interval = duration / PUSHES;
        let mut tasks = JoinSet::new();
        tasks.spawn(self.clone().read_and_drop(interval, end));
        for queue in QUEUES {
            let number = 3 + 3 * queue as u64;
            tasks.spawn(self.clone().produce(queue, number, interval, end));
            tasks.spawn(self.clone().consume(queue, number + 1, interval, end));
            tasks.spawn(self.clone().consume(queue, number + 2, interval, end));
        }
        for _ in 0..2 {
            let number = 2 + tasks.len() as u64;
            tasks.spawn(self.clone().claim_and_acknowledge(number, interval, end));
        }
        tasks
    }

    /// Reads all queues, and returns the waiting jobs of each.
    ///
    /// # Errors
    /// Fails if a queue cannot be read within a minute, or disagrees with its record of jobs.
    pub async fn read_all(&self) -> Result<Vec<Vec<u64>>, String> {
        let mut waiting = Vec::new();
        for queue in QUEUES {
            waiting.push(queue.waiting_jobs(&self.retry(queue.read()).await?)?);
        }
        Ok(waiting)
    }

    /// Checks the histories of the stopped clients against the result of [`Self::read_all`].
    ///
    /// # Errors
    /// Describes the first violation.
    pub fn check(&self, waiting: &[Vec<u64>]) -> Result<(), String> {
        if let Some(violation) = self.violations.lock().first() {
            return Err(violation.clone());
        }
        for ((queue, history), waiting) in QUEUES.iter().zip(self.histories.lock().iter()).zip(waiting) {
            history.check(waiting).map_err(|violation| format!("{queue:?}: {violation}"))?;
        }
        Ok(())
    }

    /// Lets pushes race with the start of blocking pops. The cluster must have no faults.
    ///
    /// # Errors
    /// Fails if a pop is not woken soon after its push.
    pub async fn check_wake_ups(&self) -> Result<(), String> {
        let (producer, rng) = self.client(0);
        let (consumer, _) = self.client(1);
        let mut push_time = Duration::from_millis(1);
        for round in 0..20 {
            let delay = rng.duration(Duration::ZERO..push_time);
            let started = Instant::now();
            let push = async {
                let reply = self.send(&producer, &format!("RPUSH race{round} x")).await;
                reply.is_ok().then(|| started.elapsed())
            };
            let pop = async {
                sleep(delay).await;
                self.send(&consumer, &format!("BLPOP race{round} 5")).await.is_ok()
            };
            let (Some(elapsed), true) = tokio::join!(push, pop) else { continue };
            push_time = elapsed.max(Duration::from_millis(1));
            if started.elapsed() > delay + WAKE_UP_DELAY_MAX + 5 * push_time {
                return Err(format!("a push took {push_time:?}, but its wake-up {:?}", started.elapsed()));
            }
            consumer.count_ack("wake_ups");
        }
        Ok(())
    }

    async fn produce(self, queue: Queue, number: u64, interval: Duration, end: Instant) {
        let (client, rng) = self.client(number);
        let mut jobs = 0..0;
        while Instant::now() < end {
            jobs = jobs.end..jobs.end + rng.range(1, PUSH_JOBS_MAX);
            let pushes: Vec<_> = jobs.clone().map(|job| queue.push(job)).collect();
            let called_ns = self.stopwatch.now_ns();
            let result = self.send(&client, &format!("MULTI; {}; EXEC", pushes.join("; "))).await;
            if !matches!(result, Err(OpOutcome::Fail { .. })) {
                let returned_ns = if result.is_ok() { self.stopwatch.now_ns() } else { NEVER };
                let pushes = jobs.clone().map(|job| (job, called_ns..returned_ns));
                self.histories.lock()[queue as usize].pushes.extend(pushes);
            }
            sleep(rng.duration(Duration::ZERO..2 * interval)).await;
        }
    }

    async fn consume(self, queue: Queue, number: u64, interval: Duration, end: Instant) {
        let (client, rng) = self.client(number);
        while Instant::now() < end {
            let timeout_ms = rng.range(1, rng.one_of(&[50, 200, 1500]));
            let called_ns = self.stopwatch.now_ns();
            let result = self.send(&client, &queue.pop(Duration::from_millis(timeout_ms))).await;
            let returned_ns = self.stopwatch.now_ns();
            {
                let history = &mut self.histories.lock()[queue as usize];
                match result.map(|reply| jobs(&reply).pop()) {
                    Ok(Some(job)) => {
                        client.count_ack(&queue.pops_counter());
                        history.pops.push((job, called_ns..returned_ns));
                    }
                    Ok(None) => {
                        client.count_ack("timeouts");
                        history.empty_pops.push(called_ns + timeout_ms * 1_000_000..returned_ns);
                    }
                    Err(OpOutcome::Fail { .. }) => {}
                    Err(_) => history.unknown_pops += 1,
                }
            }
            sleep(rng.duration(Duration::ZERO..interval / 4)).await;
        }
    }

    async fn claim_and_acknowledge(self, number: u64, interval: Duration, end: Instant) {
        let (client, rng) = self.client(number);
        // Pending entries repeat the name of their consumer, so they too take several pages.
        let claim = format!("XAUTOCLAIM stream g {number:0JOB_DIGITS$} 0 0 COUNT 9999 JUSTID");
        while Instant::now() < end {
            sleep(rng.duration(Duration::ZERO..2 * interval)).await;
            let earlier = self.acknowledged.lock().clone();
            let Ok(reply) = self.send(&client, &claim).await else { continue };
            // The first id is the cursor.
            let claimed: Vec<_> = ids(&reply).into_iter().skip(1).collect();
            if let Some(id) = claimed.iter().find(|id| earlier.contains(*id)) {
                self.violations.lock().push(format!("entry {id:?} was claimed after its XACK"));
            }
            let Some(&(ms, sequence)) = claimed.get(rng.index(2)) else { continue };
            let id = format!("{ms}-{sequence}");
            let commands = format!("MULTI; XACK stream g {id}; SADD acknowledged {id}; EXEC");
            let Ok(reply) = self.send(&client, &commands).await else { continue };
            let is_consistent = match reply.as_sequence() {
                Some([Value::Int(1), Value::Int(1)]) => self.acknowledged.lock().insert((ms, sequence)),
                Some([Value::Int(0), Value::Int(0)]) => true,
                _ => false,
            };
            if !is_consistent {
                self.violations.lock().push(format!("entry {id} was not acknowledged once: {reply:?}"));
            }
            client.count_ack("stream_acks");
        }
    }

    async fn read_and_drop(self, interval: Duration, end: Instant) {
        let (client, rng) = self.client(2);
        let members = (0..PUSH_JOBS_MAX).map(job_text).collect::<Vec<_>>().join(" ");
        while Instant::now() < end {
            let queue = QUEUES[rng.index(QUEUES.len())];
            if let Ok(reply) = self.send(&client, queue.read()).await {
                self.violations.lock().extend(queue.waiting_jobs(&reply).err());
            }
            let [key, other] = [(); 2].map(|()| format!("{SCRATCH_PREFIX}{}", rng.index(3)));
            let change = match rng.index(5) {
                0 => format!("DEL {key}"),
                1 => format!("SET {key} x"),
                2 => format!("RENAME {key} {other}"),
                3 => format!("COPY {key} {other} REPLACE"),
                _ => format!("PEXPIRE {key} {}", rng.range(1, 1000)),
            };
            for commands in [format!("DEL {key}; SADD {key} {members}"), change] {
                if self.send(&client, &format!("MULTI; {commands}; EXEC")).await.is_ok() {
                    client.count_ack("scratch_writes");
                }
            }
            sleep(rng.duration(Duration::ZERO..interval)).await;
        }
    }

    fn client(&self, number: u64) -> (RedisClient, Rng) {
        let rng = |name| Rng::new(self.seed).fork(name, number);
        let stopwatch = self.stopwatch.clone();
        let client = RedisClient::new(
            self.target.clone(),
            FIRST_CLIENT + number,
            stopwatch,
            "queues",
            rng("queue client"),
        );
        (client, rng("queue operations"))
    }

    /// Sends `commands`, which semicolons separate, and returns the last reply.
    async fn send(&self, client: &RedisClient, commands: &str) -> Result<Value, OpOutcome> {
        let result = Box::pin(client.run(&format!("SELECT {}; {commands}", self.database))).await;
        if let Err(OpOutcome::Fail { reason }) = &result
            && ["corrupt", "WRONGTYPE", "NOGROUP"].iter().any(|word| reason.contains(word))
        {
            self.violations.lock().push(reason.clone());
        }
        result
    }

    async fn retry(&self, commands: &str) -> Result<Value, String> {
        let (client, _) = self.client(0);
        let deadline = Instant::now() + self.retry_timeout;
        loop {
            match self.send(&client, commands).await {
                Ok(reply) => return Ok(reply),
                Err(outcome) if Instant::now() > deadline => return Err(format!("{commands}: {outcome:?}")),
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }
}
