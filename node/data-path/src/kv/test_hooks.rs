//! The simulator's code probes and injected bugs on the data path. In production they do nothing.

use flotilla_env::failpoints::Failpoints;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Code, Reply};
use flotilla_shardkv::api::{LockMode, Query, QueryResult};
use flotilla_types::{NodeId, Wire, mutants};

use super::command_handler::RoutedCommand;
use crate::code_probe;

#[derive(Clone)]
pub(super) struct TestHooks {
    pub node: NodeId,
    pub faults: Failpoints,
}

impl TestHooks {
    /// Records the key's version. Under `Mutant::DedupAtPropose`, replies to a retried write from a cache.
    pub fn before_propose(&self, write: &mut RoutedCommand) {
        if write.reply.is_some() {
            return;
        }
        if let Some(reply) = mutants::cached_reply(self.dedup_key(write)) {
            write.reply = Reply::decode_from(reply.into()).ok();
        }
        if self.faults.is_enabled() {
            self.faults.hit(code_probe::COMMAND_PROPOSED);
            write.version_before = current_version(write);
        }
    }

    /// Counts a deduplicated write, which is one whose reply carries no new version.
    pub fn on_applied(&self, write: &RoutedCommand, reply: &Reply) {
        if write.version_before.is_some_and(|before| reply.code() == Code::Ok && reply.version <= before) {
            self.faults.hit(code_probe::DEDUP_HIT);
        }
        mutants::cache_reply(self.dedup_key(write), || reply.to_bytes().to_vec());
    }

    /// Counts a final reply and returns it.
    pub fn on_reply(&self, reply: Reply) -> Reply {
        match reply.code() {
            Code::WrongGroup => self.faults.hit(code_probe::WRONG_GROUP_RETURNED),
            Code::SessionExpired => self.faults.hit(code_probe::SESSION_EXPIRED_REFUSED),
            _ => {}
        }
        reply
    }

    fn dedup_key(&self, write: &RoutedCommand) -> mutants::DedupKey {
        let id = write.id.unwrap_or_default();
        [self.node.get(), id.client, id.lane.into(), id.seq]
    }
}

fn current_version(write: &RoutedCommand) -> Option<u64> {
    // The reply to a new keep-alive would look like that to a duplicate.
    if matches!(write.op.kind, Some(Kind::KeepAlive(_))) {
        return None;
    }
    let key = write.op.primary_key()?.clone();
    match write.group.read_local(Query::Get { shard: write.shard, key, now_ms: 0, locks: LockMode::Ignore }) {
        Ok(QueryResult::Reply(reply)) if matches!(reply.code(), Code::Ok | Code::NoKey) => {
            Some(reply.version)
        }
        _ => None,
    }
}
