//! The rows of the table. Unless a row says otherwise, 64 callers work on 10,000 keys with values of 256
//! bytes. They share 4 connections in gRPC, and have one each in HTTP and the Redis protocol.

use self::Call::{
    Count, Get, Idle, List, Lock, Put, PutWithTtl, Scan, StartWatch, TxnOfGets, TxnOfPuts, Update,
};
use self::Reply::{Is, Items, Keys, Positive, Values};
use super::servers::Kind;
use crate::bench::target::Target;

/// One line of the table.
#[derive(Clone, Copy)]
pub struct Row {
    /// The name, by which patterns select the row.
    pub name: &'static str,
    pub(super) work: Work,
    pub(super) clients: usize,
    /// The number of gRPC connections, or of Rust clients, that the callers share.
    pub(super) connections: usize,
    /// The number of keys, or of the elements of a collection.
    pub(super) keys: usize,
    pub(super) value_bytes: usize,
    /// Whether clients use TLS and a token.
    pub(super) is_secure: bool,
    /// The number of watchers or subscribers, each of which receives every write.
    pub(super) listeners: usize,
    /// Whether watches name one key instead of a prefix.
    pub(super) watches_key: bool,
    /// A template of Redis commands that creates the data. It is repeated until `$i` has reached `keys`.
    pub(super) fill: &'static str,
    /// The Lua script whose hash is `$s`.
    pub(super) script: &'static str,
    /// The number of operations that one pass through the Redis steps counts as.
    pub(super) operations: u32,
}

/// The interface of a row, and what it does there.
#[derive(Clone, Copy)]
pub(super) enum Work {
    Grpc(Call),
    /// The Rust client, beside plain gRPC for etcd.
    Rust(Call),
    /// The etcd API, with the same client for both systems.
    Etcd(Call),
    Http(Call),
    /// Round trips, each with a template of commands (see [`super::resp`]) and the expected replies.
    Redis(&'static [(&'static str, Reply)]),
    /// `put` or `get` from Python, with one thread for each client.
    Python(&'static str),
    /// Adds and completes jobs of the queue with this name, with one worker for each client.
    BullMq(&'static str),
    CliGet,
    Bulk(Job),
}

/// A key-value operation. Numbers are counts of keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Call {
    Put,
    PutWithTtl,
    Get,
    TxnOfPuts(usize),
    TxnOfGets(usize),
    /// The transaction with which Kubernetes updates an object. Each caller has its own key.
    Update,
    Scan(usize),
    Count,
    /// Locks and unlocks one of this many keys.
    Lock(usize),
    StartWatch,
    /// Lists all keys and starts to watch them.
    List,
    /// One second without a request.
    Idle,
}

/// One operation on all keys. The cost is for each MB of values, unless the job says otherwise.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Job {
    Import,
    Export,
    Backup,
    Restore,
    /// The cost is for the whole deletion.
    DeletePrefix,
    /// The cost is for starting all servers after a crash, until they serve.
    Restart,
}

/// What the replies of one round trip must hold, with arrays flattened. An error or a nil is never right.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reply {
    /// Only this text or number.
    Is(&'static str),
    /// A number above 0 at the end.
    Positive,
    /// This many items.
    Items(usize),
    /// This many items of the row's value size.
    Values(usize),
    /// A page of `SCAN`. The step is repeated until the cursor is 0, and must return every key.
    Keys,
}

const fn row(name: &'static str, work: Work) -> Row {
    Row {
        name,
        work,
        clients: 64,
        connections: 4,
        keys: 10_000,
        value_bytes: 256,
        is_secure: false,
        listeners: 0,
        watches_key: false,
        fill: "",
        script: "",
        operations: 1,
    }
}

const fn grpc(name: &'static str, call: Call) -> Row {
    row(name, Work::Grpc(call))
}

const fn etcd(name: &'static str, call: Call) -> Row {
    row(name, Work::Etcd(call))
}

const fn http(name: &'static str, call: Call) -> Row {
    row(name, Work::Http(call))
}

const fn redis(name: &'static str, steps: &'static [(&'static str, Reply)]) -> Row {
    row(name, Work::Redis(steps))
}

const fn bulk(name: &'static str, job: Job) -> Row {
    row(name, Work::Bulk(job)).keys(200_000).value_bytes(200).clients(1)
}

impl Row {
    const fn clients(self, clients: usize) -> Self {
        Self { clients, ..self }
    }

    const fn connections(self, connections: usize) -> Self {
        Self { connections, ..self }
    }

    const fn keys(self, keys: usize) -> Self {
        Self { keys, ..self }
    }

    const fn value_bytes(self, value_bytes: usize) -> Self {
        Self { value_bytes, ..self }
    }

    const fn medium_values(self) -> Self {
        self.value_bytes(10_000).keys(1000)
    }

    const fn large_values(self) -> Self {
        self.value_bytes(1_000_000).keys(16).clients(4)
    }

    const fn large_collection(self) -> Self {
        self.value_bytes(16).keys(100_000)
    }

    const fn secure(self) -> Self {
        Self { is_secure: true, ..self }
    }

    const fn listeners(self, listeners: usize) -> Self {
        Self { listeners, ..self }
    }

    const fn watching_one_key(self) -> Self {
        Self { watches_key: true, keys: 1, ..self }
    }

    const fn fill(self, fill: &'static str) -> Self {
        Self { fill, ..self }
    }

    const fn script(self, script: &'static str) -> Self {
        Self { script, ..self }
    }

    const fn operations(self, operations: u32) -> Self {
        Self { operations, ..self }
    }

    /// Returns the API through which the row's keys are loaded and watched.
    pub(super) fn grpc_target(&self) -> Target {
        if matches!(self.work, Work::Etcd(_)) { Target::Etcd } else { Target::Gateway }
    }

    pub(super) fn peer(&self) -> Kind {
        match self.work {
            Work::Redis(_) | Work::BullMq(_) | Work::Bulk(Job::Import) => Kind::Valkey,
            _ => Kind::Etcd,
        }
    }

    /// Returns whether `pattern` matches the whole name. A `*` stands for any text.
    pub fn matches(&self, pattern: &str) -> bool {
        matches(self.name, pattern)
    }
}

fn matches(name: &str, pattern: &str) -> bool {
    let Some((head, tail)) = pattern.split_once('*') else { return name == pattern };
    name.strip_prefix(head).is_some_and(|rest| (0..=rest.len()).any(|start| matches(&rest[start..], tail)))
}

const SET: &[(&str, Reply)] = &[("SET key:$k $v", Is("OK"))];
const GET: &[(&str, Reply)] = &[("GET key:$k", Values(1))];
const LIST: &[(&str, Reply)] = &[("LPUSH list $v", Positive), ("RPOP list", Values(1))];
const STRINGS: &str = "MSET x100 key:$i $v";
const FEW_STRINGS: &str = "SET key:$i $v";
const SMALL_HASHES: &str = "x100 HSET hash:$i 0 $v 1 $v 2 $v 3 $v 4 $v 5 $v 6 $v 7 $v 8 $v 9 $v ;";
const LARGE_HASH: &str = "HSET hash x25000 field:$i $v";
const LARGE_SORTED_SET: &str = "ZADD scores x25000 $n member:$i";
const RATE_LIMITER: &str = "local count = redis.call('INCR', KEYS[1])
    if count == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
    return count";
const JSON_ROUND_TRIP: &str = "local fields = {}
    for index = 1, 100 do fields['field' .. index] = index end
    return cjson.decode(cjson.encode(fields)).field100";
const BUSY_LOOP: &str = "local sum = 0
    for index = 1, 100000 do sum = sum + index % 2 end
    return sum";

/// All rows, in the order of the table.
#[rustfmt::skip]
pub const ROWS: &[Row] = &[
    row("rust-put", Work::Rust(Put)),
    row("rust-get", Work::Rust(Get)),
    row("rust-txn-2-puts", Work::Rust(TxnOfPuts(2))),
    row("rust-scan-10", Work::Rust(Scan(10))),

    grpc("grpc-put", Put),
    grpc("grpc-get", Get),
    grpc("grpc-put-1-client", Put).clients(1),
    grpc("grpc-get-1-client", Get).clients(1),
    grpc("grpc-put-64-connections", Put).connections(64),
    grpc("grpc-get-64-connections", Get).connections(64),
    grpc("grpc-put-tls", Put).secure(),
    grpc("grpc-get-tls", Get).secure(),
    grpc("grpc-put-10kb", Put).medium_values(),
    grpc("grpc-get-10kb", Get).medium_values(),
    grpc("grpc-put-1mb", Put).large_values(),
    grpc("grpc-get-1mb", Get).large_values(),
    grpc("grpc-put-ttl", PutWithTtl),
    grpc("grpc-txn-2-puts", TxnOfPuts(2)),
    grpc("grpc-txn-2-gets", TxnOfGets(2)),
    grpc("grpc-txn-100-puts", TxnOfPuts(100)).clients(4),
    grpc("grpc-txn-100-gets", TxnOfGets(100)).clients(4),
    grpc("grpc-scan-10", Scan(10)),
    grpc("grpc-scan-1000", Scan(1000)).clients(4),
    grpc("grpc-scan-50000", Scan(50_000)).keys(50_000).clients(1),
    grpc("grpc-scan-100-of-10kb", Scan(100)).medium_values().clients(4),
    grpc("grpc-count-100", Count).keys(100),
    grpc("grpc-count-50000", Count).keys(50_000).clients(1),
    bulk("grpc-delete-prefix-20000", Job::DeletePrefix).keys(20_000),
    grpc("grpc-lock", Lock(1_000_000)).clients(8).keys(1),
    grpc("grpc-lock-8-contenders", Lock(1)).clients(8).keys(1),

    grpc("watch-start", StartWatch).keys(1),
    grpc("watch-list-10", List).keys(10).clients(1),
    grpc("watch-1000-of-prefix", Put).listeners(1000).clients(1).keys(100),
    grpc("watch-1000-of-key", Put).listeners(1000).clients(1).watching_one_key(),
    grpc("watch-1000-idle-second", Idle).listeners(1000).clients(1).keys(1),
    grpc("watch-1-under-load", Put).listeners(1),
    grpc("watch-100-under-load", Put).listeners(100),

    etcd("etcd-put", Put),
    etcd("etcd-get", Get),
    etcd("etcd-put-1-client", Put).clients(1),
    etcd("etcd-get-1-client", Get).clients(1),
    etcd("etcd-kubernetes-update", Update).value_bytes(2000).keys(1000),
    etcd("etcd-list-50000", Scan(50_000)).keys(50_000).clients(1),
    etcd("etcd-watch-1000-of-prefix", Put).listeners(1000).clients(1).keys(100),
    etcd("etcd-watch-1000-idle-second", Idle).listeners(1000).clients(1).keys(1),

    http("http-put", Put),
    http("http-get", Get),
    http("http-put-tls", Put).secure(),
    http("http-get-tls", Get).secure(),
    http("http-get-10kb", Get).medium_values(),
    http("http-scan-10", Scan(10)),

    redis("redis-set", SET),
    redis("redis-get", GET).fill(STRINGS),
    redis("redis-set-1-client", SET).clients(1),
    redis("redis-get-1-client", GET).fill(STRINGS).clients(1),
    redis("redis-set-tls", SET).secure(),
    redis("redis-get-tls", GET).fill(STRINGS).secure(),
    redis("redis-set-10kb", SET).medium_values(),
    redis("redis-get-10kb", GET).fill(STRINGS).medium_values(),
    redis("redis-set-1mb", SET).large_values(),
    redis("redis-get-1mb", GET).fill(FEW_STRINGS).large_values(),
    redis("redis-set-ex", &[("SET key:$k $v EX 600", Is("OK"))]),
    redis("redis-set-pipelined", &[("x100 SET key:$k $v ;", Is("OK"))]).operations(100).clients(8),
    redis("redis-get-pipelined", &[("x100 GET key:$k ;", Values(100))]).fill(STRINGS).operations(100).clients(8),
    redis("redis-mset-100", &[("MSET x100 key:$k $v", Is("OK"))]).clients(4),
    redis("redis-mget-100", &[("MGET x100 key:$k", Values(100))]).fill(STRINGS).clients(4),
    redis("redis-incr", &[("INCR counter:$k", Positive)]),
    redis("redis-multi-2-incr", &[("MULTI ; INCR left:$k ; INCR right:$k ; EXEC", Positive)]),
    redis("redis-scan-10000", &[("SCAN $0", Keys)]).fill(STRINGS).clients(1),
    redis("redis-scan-10000-count-1000", &[("SCAN $0 COUNT 1000", Keys)]).fill(STRINGS).clients(1),
    redis("redis-hset-small", &[("HSET hash:$k 3 $v", Is("0"))]).fill(SMALL_HASHES).value_bytes(16),
    redis("redis-hgetall-10", &[("HGETALL hash:$k", Values(10))]).fill(SMALL_HASHES).value_bytes(16),
    redis("redis-hset-in-100000", &[("HSET hash field:$k $v", Is("0"))]).fill(LARGE_HASH).large_collection(),
    redis("redis-hget-in-100000", &[("HGET hash field:$k", Values(1))]).fill(LARGE_HASH).large_collection(),
    redis("redis-zadd-in-100000", &[("ZADD scores $n member:$k", Is("0"))])
        .fill(LARGE_SORTED_SET).large_collection(),
    redis("redis-zrange-100", &[("ZRANGE scores 0 99", Items(100))]).fill(LARGE_SORTED_SET).large_collection(),
    redis("redis-list-push-or-pop", LIST).operations(2),
    redis("redis-list-push-or-pop-in-100000", LIST).fill("RPUSH list x100000 $v").large_collection().operations(2),
    redis("redis-brpop-64-blocked", &[("BRPOP list 0", Values(1)), ("LPUSH list $v", Positive)]).fill("LPUSH list $v"),
    redis("redis-xadd", &[("XADD stream * field $v", Items(1))]),
    redis("redis-xrange-100", &[("XRANGE stream - + COUNT 100", Values(100))])
        .fill("x100 XADD stream * field:$i $v ;").value_bytes(32).keys(1000),
    redis("redis-xadd-read-ack", &[
        ("XADD stream * field $v", Items(1)),
        ("XREADGROUP GROUP group consumer COUNT 1 STREAMS stream >", Values(1)),
        ("XACK stream group $1", Is("1")),
    ]).fill("XGROUP CREATE stream group 0 MKSTREAM"),
    redis("redis-publish-to-100", &[("PUBLISH channel $v", Items(1))]).listeners(100).clients(1),
    redis("redis-script-rate-limiter", &[("EVALSHA $s 1 limit:$k 60000", Positive)]).script(RATE_LIMITER),
    redis("redis-script-cjson-100", &[("EVALSHA $s 0", Is("100"))]).script(JSON_ROUND_TRIP),
    redis("redis-script-loop-100000", &[("EVALSHA $s 0", Is("50000"))]).script(BUSY_LOOP).clients(4),

    row("bullmq-1-worker", Work::BullMq("jobs")).clients(1),
    row("bullmq-1-worker-hashtag", Work::BullMq("{jobs}")).clients(1),
    row("bullmq-64-workers", Work::BullMq("jobs")),
    row("bullmq-64-workers-hashtag", Work::BullMq("{jobs}")),

    row("python-put", Work::Python("put")).clients(1),
    row("python-get", Work::Python("get")).clients(1),
    row("python-put-16-threads", Work::Python("put")).clients(16),
    row("python-get-16-threads", Work::Python("get")).clients(16),

    row("cli-get", Work::CliGet).keys(100).clients(1),
    bulk("cli-import-per-mb", Job::Import),
    bulk("cli-export-per-mb", Job::Export),
    bulk("cli-backup-per-mb", Job::Backup),
    bulk("cli-restore-per-mb", Job::Restore),
    bulk("cli-restart", Job::Restart),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_names() {
        let select = |pattern| ROWS.iter().filter(move |row| row.matches(pattern)).map(|row| row.name);
        assert!(ROWS.iter().all(|row| select(row.name).eq([row.name])));
        assert!(select("*-get-t*s").eq(["grpc-get-tls", "http-get-tls", "redis-get-tls"]));
        assert_eq!(select("*").count(), ROWS.len());
        assert_eq!(select("put").count(), 0);
    }
}
