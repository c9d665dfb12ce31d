//! What a client hears from a group that does not serve a shard: whom to ask instead. Clients must always be able to
//! find the server when there is one.

use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{GroupId, ShardId};

use crate::api::{Code, Hint, Reply};
use crate::state::{Phase, ShardState};
use crate::state_machine::ShardKv;

/// When to ask again a group that is about to have the shard.
const NOT_READY_RETRY_MS: u64 = 10;

impl ShardKv {
    /// Why a shard is not served here; none: it is.
    pub(crate) fn refuse_unless_serving(&self, shard: ShardId) -> Option<Reply> {
        let Some(state) = self.shards.get(shard) else {
            let message = format!("shard {shard}: this cluster has shards 0 to {}", self.options.shards - 1);
            return Some(self.with_gid(Reply::refused(Code::Invalid, message)));
        };
        if state.is_serving() {
            if mutants::is_injected(Mutant::WaitsForMoves) && !self.moving.is_empty() {
                return Some(self.with_gid(Reply::refused(Code::NotReady, "planted")));
            }
            return self.restoring_reply();
        }
        let gid = self.redirect_target(shard, state);
        let mut reply = match gid {
            GroupId::UNASSIGNED => Reply::refused(Code::NotReady, format!("shard {shard} has no owner yet")),
            _ if self.is_cutover_imminent(state) => {
                // The old owner has sealed, or is about to: it would send the client back here. So the circle
                // S -> T -> S is cut at T, where the shard will be in a moment.
                Reply::refused(
                    Code::NotReady,
                    format!("shard {shard} is about to arrive here from group {gid}"),
                )
            }
            _ => {
                Reply::refused(Code::WrongGroup, format!("shard {shard} is not served here: ask group {gid}"))
            }
        };
        if gid != GroupId::UNASSIGNED {
            reply.hint = Some(Hint { gid: gid.get(), ..Hint::default() });
        }
        if reply.code() == Code::NotReady {
            reply.retry_after_ms = NOT_READY_RETRY_MS;
        }
        reply.config = self.processed_config(shard).get();
        Some(self.with_gid(reply))
    }

    fn redirect_target(&self, shard: ShardId, state: &ShardState) -> GroupId {
        match &state.phase {
            Some(Phase::BePulling(moving)) => GroupId(moving.to),
            Some(Phase::Pulling(moving)) if state.moved_to == 0 => GroupId(moving.from),
            None if state.moved_to == 0 => self.owner(self.config(), shard),
            // Given away, and maybe handed on from there: the group it was given to knows more than any configuration.
            _ => GroupId(state.moved_to),
        }
    }

    fn is_cutover_imminent(&self, state: &ShardState) -> bool {
        matches!(&state.phase, Some(Phase::Pulling(pulling)) if self.should_request_seal(pulling))
    }

    /// Puts the group's name under a reply.
    pub(crate) fn with_gid(&self, reply: Reply) -> Reply {
        Reply { gid: self.options.gid.get(), ..reply }
    }

    /// Puts name, configuration and time under a served reply: the last configuration at which this group owned the
    /// shard. While it is leaving at `n` that is `n - 1`, or two groups would seem to serve at `n`.
    pub(crate) fn served_reply(&self, shard: ShardId, reply: Reply) -> Reply {
        let state = self.state(shard);
        let config = match &state.phase {
            Some(Phase::BePulling(moving)) if mutants::is_injected(Mutant::NewConfigInReply) => moving.config,
            Some(Phase::BePulling(moving)) => moving.config.saturating_sub(1),
            _ => self.config().get(),
        };
        let time_ms = match reply.code() {
            // Clients whose clocks are ahead may have raised the floor above the time: issued now, a write would be refused again.
            Code::SessionExpired => state.time_ms.max(state.floor_ms.saturating_add(1)),
            _ => state.time_ms,
        };
        Reply { config, time_ms, ..self.with_gid(reply) }
    }
}
