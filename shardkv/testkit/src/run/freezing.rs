//! Freezes in a schedule: new ones, repeated ones, and such as come after their thaw.

use flotilla_shardkv::api::freeze::{Freeze, Thaw};

use super::*;

impl Run {
    /// The freeze that is meant; 0 back: a new one. None: there was none yet.
    fn meant(&mut self, back: u64) -> Option<u64> {
        if back == 0 {
            self.freezes += 1;
        }
        self.freezes.checked_sub(back.saturating_sub(1)).filter(|freeze| *freeze > 0)
    }

    pub(super) fn is_frozen(&mut self, gid: u64) -> bool {
        self.group(gid).leader.kv.is_frozen()
    }

    pub(super) fn freeze(&mut self, gid: u64, back: u64) {
        let Some(freeze) = self.meant(back) else { return };
        let now_ms = self.clock(gid);
        let kv = &self.group(gid).leader.kv;
        let (over, before, config) = (kv.is_thawed(freeze), kv.proof(freeze), kv.config().get());
        let wish = Freeze { freeze, migration: freeze, config, lease_ms: 1000, now_ms };
        let reply = self.group(gid).commit(Kind::Freeze(wish));
        let held = self.group(gid).leader.kv.proof(freeze).is_some();
        assert_eq!(reply.code() == Code::Ok, held, "a freeze that is accepted is in force: {reply:?}");
        assert!(!(over && held && before.is_none()), "freeze {freeze} came after its thaw, and sticks");
        self.freezes_held += usize::from(held && before.is_none());
        // What has expired is gone before the freeze begins.
        for shard in (0..SHARDS).map(ShardId) {
            let exported = self.group(gid).leader.kv.export_of(shard);
            if let Some(exported) = exported {
                self.models[shard.get() as usize].pass(exported.time_ms);
            }
        }
    }

    pub(super) fn thaw(&mut self, gid: u64, back: u64) {
        let Some(freeze) = self.meant(back.max(1)) else { return };
        self.group(gid).commit(Kind::Thaw(Thaw { freeze }));
        let kv = &self.group(gid).leader.kv;
        assert!(kv.is_thawed(freeze) && kv.proof(freeze).is_none(), "freeze {freeze} is over");
    }

    pub(super) fn thaw_all(&mut self) {
        for gid in 1..=GROUPS {
            (0..self.freezes).for_each(|back| self.thaw(gid, back + 1));
            assert!(!self.is_frozen(gid), "group {gid} takes writes again");
        }
    }

    /// A mutating write at a frozen group: remembered, or refused and forgotten.
    pub(super) fn write_frozen(&mut self, gid: u64, id: WriteId, op: &OpKind) {
        let remembered = self.models[shard_of(op).get() as usize].remembered(id).cloned();
        let now_ms = self.clock(gid);
        let reply = self.world.write_at(GroupId(gid), &key_of(op), id, op.clone(), now_ms);
        match remembered {
            Some(said) => assert_eq!(Said::from(&reply), said, "write {} again, at frozen g{gid}", id.seq),
            None => assert_eq!(reply.code(), Code::ReadOnly, "g{gid} is frozen: {reply:?}"),
        }
    }
}
