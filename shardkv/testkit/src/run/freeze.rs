//! Freezes in a schedule: new ones, repeated ones, and such as come after their thaw.

use flotilla_shardkv::api::freeze::{Freeze, Thaw};

use super::*;

impl ScheduleRunner {
    /// The freeze that is meant; 0 back: a new one. None: there was none yet.
    fn freeze_id(&mut self, age: u64) -> Option<u64> {
        if age == 0 {
            self.last_freeze_id += 1;
        }
        self.last_freeze_id.checked_sub(age.saturating_sub(1)).filter(|freeze| *freeze > 0)
    }

    pub(super) fn is_frozen(&mut self, gid: u64) -> bool {
        self.group(gid).leader.kv.is_frozen()
    }

    pub(super) fn freeze(&mut self, gid: u64, age: u64) {
        let Some(freeze) = self.freeze_id(age) else { return };
        let now_ms = self.clock(gid);
        let kv = &self.group(gid).leader.kv;
        let (is_thawed, before, config) = (kv.is_thawed(freeze), kv.freeze_proof(freeze), kv.config().get());
        let request = Freeze { freeze, migration: freeze, config, lease_ms: 1000, now_ms };
        let reply = self.group(gid).commit(Kind::Freeze(request));
        let is_held = self.group(gid).leader.kv.freeze_proof(freeze).is_some();
        assert_eq!(reply.code() == Code::Ok, is_held, "a freeze that is accepted is in force: {reply:?}");
        assert!(
            !(is_thawed && is_held && before.is_none()),
            "freeze {freeze} came after its thaw, and sticks"
        );
        self.freezes_started += usize::from(is_held && before.is_none());
        // What has expired is gone before the freeze begins.
        for shard in (0..SHARDS).map(ShardId) {
            let info = self.group(gid).leader.kv.export_info(shard);
            if let Some(info) = info {
                self.models[shard.get() as usize].advance_time(info.time_ms);
            }
        }
    }

    pub(super) fn thaw(&mut self, gid: u64, age: u64) {
        let Some(freeze) = self.freeze_id(age.max(1)) else { return };
        self.group(gid).commit(Kind::Thaw(Thaw { freeze }));
        let kv = &self.group(gid).leader.kv;
        assert!(kv.is_thawed(freeze) && kv.freeze_proof(freeze).is_none(), "freeze {freeze} is over");
    }

    pub(super) fn thaw_all(&mut self) {
        for gid in 1..=GROUPS {
            (0..self.last_freeze_id).for_each(|age| self.thaw(gid, age + 1));
            assert!(!self.is_frozen(gid), "group {gid} takes writes again");
        }
    }

    /// A mutating write at a frozen group: remembered, or refused and forgotten.
    pub(super) fn write_frozen(&mut self, gid: u64, id: WriteId, op: &OpKind) {
        let cached = self.models[shard_of(op).get() as usize].cached_reply(id).cloned();
        let now_ms = self.clock(gid);
        let reply = self.cluster.write_at(GroupId(gid), &key_of(op), id, op.clone(), now_ms);
        match cached {
            Some(expected) => {
                assert_eq!(ModelReply::from(&reply), expected, "write {} again, at frozen g{gid}", id.seq)
            }
            None => assert_eq!(reply.code(), Code::ReadOnly, "g{gid} is frozen: {reply:?}"),
        }
    }
}
