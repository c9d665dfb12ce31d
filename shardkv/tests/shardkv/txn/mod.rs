//! Transactions on the real state machine, one message at a time. Every command also runs on a replica that
//! was reopened from its rows, so each test covers restarts and snapshots too.

mod commit;
mod expiry_times;
mod fence;
mod gets;
mod groups;
mod holds;
mod key_sets;
mod lifecycle;
mod limits;
mod locks;

use flotilla_shardkv::api::op::Kind as OpKind;
use flotilla_shardkv::api::txn::Verdict;
use flotilla_shardkv::api::{Code, LockMode, Query, QueryResult, Reply, ShardStatus, Txn};
use flotilla_shardkv::{Action, KvLimits, Options};
use flotilla_shardkv_testkit::cluster::txn::{Attempt, txn};
use flotilla_shardkv_testkit::cluster::{Group, TestCluster, append, delete, to_bytes};
use flotilla_types::{ConfigNum, GroupId, ShardId, shard_of_key};

const SHARDS: u32 = 3;
/// Keys of shard 0, in ascending order.
const A: &[u8] = b"{b}a";
const A2: &[u8] = b"{b}m";
const A3: &[u8] = b"{b}z";
/// A key of shard 1.
const B: &[u8] = b"{c}b";
/// Keys of shard 2, which is the primary of every transaction that it takes part in.
const P: &[u8] = b"{a}p";
const P2: &[u8] = b"{a}q";

/// Three groups. At first, group `n + 1` serves shard `n`.
struct Fixture {
    cluster: TestCluster,
}

impl Fixture {
    fn new() -> Self {
        Self::with_limits(KvLimits::default())
    }

    fn with_limits(limits: KvLimits) -> Self {
        assert_eq!([A, B, P].map(shard_of), [0, 1, 2]);
        let mut cluster = TestCluster::new(SHARDS);
        let group = |gid| Group::new(Options { limits, ..Options::new(GroupId(gid), ConfigNum(1), SHARDS) });
        cluster.groups.extend([1, 2, 3].map(group));
        let mut fixture = Self { cluster };
        fixture.move_to([1, 2, 3]);
        fixture
    }

    /// Lets all groups adopt a config with these owners, which starts the moves.
    fn assign(&mut self, owners: [u64; 3]) {
        let num = self.cluster.publish_config(owners.into());
        for gid in [1, 2, 3] {
            self.cluster.step(GroupId(gid), &Action::FetchConfig { num });
        }
    }

    /// Moves the shards to these owners.
    fn move_to(&mut self, owners: [u64; 3]) {
        self.assign(owners);
        self.cluster.settle();
    }

    fn group(&mut self, gid: u64) -> &mut Group {
        self.cluster.group(GroupId(gid)).expect("the group exists")
    }

    fn serving(&mut self, shard: u32) -> &mut Group {
        self.cluster.serving_group(shard).expect("a group serves the shard")
    }

    fn write(&mut self, op: OpKind) -> Reply {
        let key = op.primary_key().expect("the operation has a key").clone();
        let gid = self.serving(shard_of(&key)).leader.kv.gid();
        self.cluster.write(gid, &key, None, op)
    }

    /// Creates and deletes `count` keys of shard 0 that no test uses otherwise.
    fn create_and_delete(&mut self, count: usize) {
        let keys = (0..count).map(|index| format!("{{b}}other{index}").into_bytes());
        self.write(OpKind::Txn(ops(keys.flat_map(|key| [append(&key, b""), delete(&key)]).collect())));
    }

    fn read(&mut self, key: &[u8], locks: LockMode) -> QueryResult {
        let shard = shard_of(key);
        let now_ms = self.cluster.now_ms;
        self.serving(shard).leader.query(Query::Get {
            shard: ShardId(shard),
            key: to_bytes(key),
            now_ms,
            locks,
        })
    }

    /// Returns the value of a key that is not locked exclusively, or `-` if it does not exist.
    fn value(&mut self, key: &[u8]) -> String {
        let now_ms = self.cluster.now_ms;
        text(&self.serving(shard_of(key)).get(&to_bytes(key), now_ms))
    }

    fn values(&mut self) -> [String; 3] {
        [A, B, P].map(|key| self.value(key))
    }

    fn status(&mut self, shard: u32) -> ShardStatus {
        let status = self.serving(shard).leader.status();
        status.shards.into_iter().find(|status| status.shard == shard).expect("the group has the shard")
    }

    fn begin(&mut self, txn: Txn) -> Attempt {
        let id = self.cluster.fresh_id();
        self.cluster.begin(txn, id)
    }

    /// Begins an attempt and prepares it in all its participants.
    fn prepared(&mut self, txn: Txn) -> Attempt {
        let attempt = self.begin(txn);
        self.prepare_all(attempt)
    }

    fn prepare_all(&mut self, mut attempt: Attempt) -> Attempt {
        for shard in attempt.txn.split(SHARDS).into_keys().rev().skip(1) {
            self.cluster.prepare(&mut attempt, shard.get()).expect("the participant votes");
        }
        attempt
    }

    /// Returns the code with which shard 0 answers the `Prepare` of a new attempt.
    fn try_prepare(&mut self, txn: Txn) -> Code {
        let mut attempt = self.begin(txn);
        self.cluster.prepare(&mut attempt, 0).map_or_else(|refusal| refusal.code(), |_| Code::Ok)
    }

    /// Prepares and commits a transaction that must take its then branch, and does not finish it.
    fn committed(&mut self, txn: Txn) -> Attempt {
        let attempt = self.prepared(txn);
        assert_eq!(self.cluster.commit_attempt(&attempt).1, Verdict::Then);
        attempt
    }

    /// Runs a transaction across shards to its end.
    fn run(&mut self, txn: Txn) -> Reply {
        let attempt = self.prepared(txn);
        let (reply, _) = self.cluster.commit_attempt(&attempt);
        self.cluster.resolve_txns();
        reply
    }
}

fn shard_of(key: &[u8]) -> u32 {
    shard_of_key(key, SHARDS).get()
}

fn text(reply: &Reply) -> String {
    reply.value.as_ref().map_or("-".to_owned(), |value| String::from_utf8_lossy(value).into_owned())
}

fn ops(then_ops: Vec<OpKind>) -> Txn {
    txn(Vec::new(), then_ops, Vec::new())
}

/// Returns a transaction that appends `suffix` to a key of each shard.
fn append_to_all(suffix: &str) -> Txn {
    ops([A, B, P].map(|key| append(key, suffix.as_bytes())).into())
}
