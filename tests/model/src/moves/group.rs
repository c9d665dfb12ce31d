//! A shard group as an immutable value, which many states of the search share.

use std::cell::RefCell;
use std::collections::HashMap;
use std::hash::{Hash, Hasher};
use std::rc::Rc;

use bytes::Bytes;
use flotilla_shardkv::api::command::Kind;
use flotilla_shardkv::api::{Command, LockMode, Query, QueryResult, Reply, ShardPhase};
use flotilla_shardkv::{Action, Options};
use flotilla_shardkv_testkit::cluster::model::ModelReply;
use flotilla_shardkv_testkit::cluster::{Replica, START_MS, invariants};
use flotilla_types::{ConfigNum, GroupId, StateMachine, Wire};

use super::{KEYS, SHARD};

/// The real state machine and its rows after some sequence of commands.
pub struct Group {
    pub replica: Replica,
    /// The actions by which the leader adopts configs and moves the shard.
    pub actions: Vec<Action>,
    /// The reply to a get of each of [`KEYS`], or `None` if the group does not serve the shard.
    pub served: Option<[ModelReply; KEYS.len()]>,
    /// The gid and the digest of all live rows.
    id: (GroupId, u64),
}

impl Group {
    /// Returns a group that has not adopted any config.
    pub fn new(gid: GroupId) -> Self {
        let mut options = Options::new(gid, ConfigNum(1), 1);
        // With the default, the target would ask for the seal as soon as the delta phase begins.
        options.limits.seal_threshold_bytes = 0;
        Self::from_replica(Replica::new(options))
    }

    fn from_replica(replica: Replica) -> Self {
        let mut actions = replica.kv.actions();
        // Reports to the controller do not affect a move, and would multiply the states.
        actions.retain(|action| !matches!(action, Action::Report { .. }));
        let replies = KEYS.map(|key| {
            let query = Query::Get { shard: SHARD, key: key.into(), now_ms: START_MS, locks: LockMode::Wait };
            let QueryResult::Reply(reply) = replica.query(query) else { panic!("expected a reply") };
            reply
        });
        let served = replies[0].is_outcome().then(|| replies.each_ref().map(ModelReply::from));
        let id = (replica.kv.gid(), replica.digest());
        Self { replica, actions, served, id }
    }

    pub fn gid(&self) -> GroupId {
        self.replica.kv.gid()
    }

    pub fn phase(&self) -> ShardPhase {
        self.replica.kv.phase(SHARD)
    }
}

impl Hash for Group {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.id.hash(hasher);
    }
}

/// A group's id and an encoded command.
type CacheKey = ((GroupId, u64), Bytes);

/// The result of every command that was applied so far. A group has far fewer states than the whole system,
/// so this spares nearly all calls of `apply`.
#[derive(Default)]
pub struct ApplyCache(RefCell<HashMap<CacheKey, (Rc<Group>, Reply)>>);

impl ApplyCache {
    /// Returns the group after a command, and its reply. Panics if the testkit's invariants do not hold.
    pub fn apply(&self, group: &Group, kind: Kind) -> (Rc<Group>, Reply) {
        let command = Command { kind: Some(kind) };
        let mut results = self.0.borrow_mut();
        let result = results.entry((group.id, command.to_bytes())).or_insert_with(|| {
            let mut replica = group.replica.clone_from_rows();
            let reply = replica.apply(&command);
            invariants::check(&replica);
            invariants::check_step(&group.replica.kv, &replica.kv);
            (Rc::new(Group::from_replica(replica)), reply)
        });
        result.clone()
    }
}
