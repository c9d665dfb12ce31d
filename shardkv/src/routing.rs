//! Redirects clients that ask for a shard which this group does not serve, and adds routing metadata to
//! replies. If any group serves the shard, following the hints must lead to it.

use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{GroupId, ShardId};

use crate::api::{Code, Hint, Reply};
use crate::state::{Phase, ShardState};
use crate::state_machine::ShardKv;

/// The retry delay suggested to clients when a shard is about to become available.
const NOT_READY_RETRY_MS: u64 = 10;

impl ShardKv {
    /// Returns a refusal, with a redirect hint if possible, unless this group currently serves `shard`.
    pub fn refuse_unless_serving(&self, shard: ShardId) -> Option<Reply> {
        let Some(state) = self.shards.get(shard) else {
            let message = format!(
                "shard {shard} does not exist: this cluster has shards 0 to {}",
                self.options.shards - 1
            );
            return Some(self.with_gid(Reply::refused(Code::Invalid, message)));
        };
        if let Some(refusal) = self.recovering_reply(state) {
            return Some(refusal);
        }
        if state.is_serving() {
            if mutants::is_injected(Mutant::WaitsForMoves) && !self.moving.is_empty() {
                return Some(self.with_gid(Reply::refused(Code::NotReady, "injected bug")));
            }
            return self.restoring_reply();
        }
        let gid = self.redirect_target(shard, state);
        let mut reply = match gid {
            GroupId::UNASSIGNED => Reply::refused(Code::NotReady, format!("shard {shard} has no owner yet")),
            _ if self.is_handoff_imminent(state) => {
                // The source has sealed the shard or is about to, and would redirect the client back here. To
                // avoid a redirect loop, the target asks the client to wait.
                Reply::refused(
                    Code::NotReady,
                    format!("shard {shard} is in handoff from group {gid}; retry shortly"),
                )
            }
            _ => Reply::refused(
                Code::WrongGroup,
                format!("shard {shard} is not served by this group; try group {gid}"),
            ),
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
            // The shard was moved out earlier. It may have moved on since, but the group that received it can
            // redirect further, whereas the shard's owner in the latest config may not have it yet.
            _ => GroupId(state.moved_to),
        }
    }

    fn is_handoff_imminent(&self, state: &ShardState) -> bool {
        matches!(&state.phase, Some(Phase::Pulling(pulling)) if self.should_request_seal(pulling))
    }

    /// Sets this group's id in `reply`.
    pub(crate) fn with_gid(&self, reply: Reply) -> Reply {
        Reply { gid: self.options.gid.get(), ..reply }
    }

    /// Sets the group id, config number and replicated time in the reply to a request that was served.
    ///
    /// The config is the last one in which this group owns the shard. While the shard moves out at config
    /// `n`, that is `n - 1`. Otherwise both source and target would appear to serve it at `n`.
    pub(crate) fn served_reply(&self, shard: ShardId, reply: Reply) -> Reply {
        let state = self.state(shard);
        let config = match &state.phase {
            Some(Phase::BePulling(moving)) if mutants::is_injected(Mutant::NewConfigInReply) => moving.config,
            Some(Phase::BePulling(moving)) => moving.config.saturating_sub(1),
            _ => self.config().get(),
        };
        let time_ms = match reply.code() {
            // Return a time above the floor, or the client's next write would be refused too.
            Code::SessionExpired => state.accepted_id_time_ms(),
            _ => state.id_time_ms(),
        };
        Reply { config, time_ms, ..self.with_gid(reply) }
    }
}
