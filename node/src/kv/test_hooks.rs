//! The simulator's coverage probes and injected bugs on the data path. In production they do nothing.

use flotilla_env::failpoints::{Failpoints, probe};
use flotilla_proto::kv_v1::{Code, Reply};
use flotilla_shardkv::api::{Answer, Query};
use flotilla_types::{NodeId, Wire, mutants};

use super::commands::{Routed, routing_key};

#[derive(Clone)]
pub(super) struct TestHooks {
    pub node: NodeId,
    pub faults: Failpoints,
}

impl TestHooks {
    /// Notes the key's version. Under `Bug::DedupAtPropose`, answers a repeated write from memory.
    pub fn before_propose(&self, write: &mut Routed) {
        if write.reply.is_some() {
            return;
        }
        if let Some(reply) = mutants::recall(self.edge_key(write)) {
            write.reply = Reply::decode_from(reply.into()).ok();
        }
        if self.faults.counts() {
            write.version_before = version(write);
        }
    }

    /// Counts a deduplicated write, which is one whose reply carries no new version.
    pub fn applied(&self, write: &Routed, reply: &Reply) {
        if write.version_before.is_some_and(|before| reply.code() == Code::Ok && reply.version <= before) {
            self.faults.seen(probe::DEDUP_HIT);
        }
        mutants::remember(self.edge_key(write), || reply.to_bytes().to_vec());
    }

    /// Counts a final reply and returns it.
    pub fn replied(&self, reply: Reply) -> Reply {
        match reply.code() {
            Code::WrongGroup => self.faults.seen(probe::WRONG_GROUP_ANSWERED),
            Code::SessionExpired => self.faults.seen(probe::SESSION_EXPIRED_REFUSED),
            _ => {}
        }
        reply
    }

    fn edge_key(&self, write: &Routed) -> mutants::EdgeKey {
        let id = write.id.unwrap_or_default();
        [self.node.get(), id.client, id.lane.into(), id.seq]
    }
}

fn version(write: &Routed) -> Option<u64> {
    let key = routing_key(&write.op)?.clone();
    match write.group.read_local(Query::Get { shard: write.shard, key, now_ms: 0 }) {
        Ok(Answer::Reply(reply)) if matches!(reply.code(), Code::Ok | Code::NoKey) => Some(reply.version),
        _ => None,
    }
}
