//! Writes that arrived in one message and go into the log as one proposal: with one timer, one place in the queue and one answer for
//! all of them. One by one, writes cost their leader nearly as much before the log as behind it.

use std::collections::BTreeMap;

use flotilla_proto::kv_v1::op::Kind as OpKind;
use flotilla_proto::kv_v1::{
    Code, Command as KvCommand, CommandRequest, Reply, ShardPhase, TaggedCommand, TaggedReply, command,
};
use flotilla_raft_store::{Group, ProposeError};
use flotilla_shardkv::ShardKv;
use flotilla_types::GroupId;
use flotilla_types::mutants::{self, Bug};
use tokio::time::{Instant, timeout_at};

use super::{Commands, routing_key, unanswered};
use crate::services::propose_refusal;

/// What became of writes that were tried together.
pub struct Tried {
    /// The replies.
    pub replies: Vec<TaggedReply>,
    /// Those to be carried out one by one. Nothing of them has been done.
    pub alone: Vec<TaggedCommand>,
}

/// Joins writes that may go together, and hands all other operations to `single`.
pub fn join(
    arrived: impl Iterator<Item = TaggedCommand>,
    mut single: impl FnMut(TaggedCommand),
) -> Vec<Vec<TaggedCommand>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for tagged in arrived {
        match kin(&tagged) {
            Some(kin) => all.entry(kin).or_default().push(tagged),
            None => single(tagged),
        }
    }
    let (together, alone) = all.into_values().partition::<Vec<_>, _>(|writes| writes.len() > 1);
    alone.into_iter().flatten().for_each(single);
    together
}

// What writes that go together have in common: their group, and, within a factor of two, their time.
fn kin(tagged: &TaggedCommand) -> Option<(u64, Option<u32>)> {
    let request = tagged.command.as_ref()?;
    match request.op.as_ref()?.kind.as_ref()? {
        OpKind::Get(_) | OpKind::Batch(_) => None,
        OpKind::Put(_) | OpKind::Append(_) | OpKind::Delete(_) | OpKind::CompareAndSet(_) => {
            Some((request.gid, request.timeout_ms.checked_ilog2()))
        }
    }
}

// The group, and the longest time that any of them has.
fn in_common(writes: &[TaggedCommand]) -> (GroupId, u32) {
    let requests = writes.iter().filter_map(|tagged| tagged.command.as_ref());
    let each = requests.map(|request| (request.gid, request.timeout_ms));
    each.max().map_or((GroupId(0), 0), |(gid, timeout_ms)| (GroupId(gid), timeout_ms))
}

// Whoever waits for it counts from the first try. 0 would be the usual time.
fn shorten(tagged: &mut TaggedCommand, left_ms: u32) {
    if let Some(request) = &mut tagged.command
        && (request.timeout_ms == 0 || request.timeout_ms > left_ms)
    {
        request.timeout_ms = left_ms.max(1);
    }
}

impl Commands {
    /// Tries writes that were joined. What would hold up the others, or was refused for a reason that may pass, is given back.
    pub async fn together(&self, writes: Vec<TaggedCommand>) -> Tried {
        let (gid, timeout_ms) = in_common(&writes);
        let deadline = self.deadline(timeout_ms);
        let Some(group) = self.unhindered(gid) else { return Tried { replies: Vec::new(), alone: writes } };
        let now_ms = group.stamp().await;
        let mut tried = Tried { replies: Vec::with_capacity(writes.len()), alone: Vec::new() };
        let (mut joined, mut commands) = (Vec::with_capacity(writes.len()), Vec::with_capacity(writes.len()));
        for tagged in writes {
            match tagged.command.as_ref().and_then(|request| self.joining(&group, request, now_ms)) {
                Some((command, before)) => {
                    commands.push(command);
                    joined.push((tagged, before));
                }
                None => tried.alone.push(tagged),
            }
        }
        if commands.is_empty() {
            return tried;
        }
        let replies: Vec<Reply> = match timeout_at(deadline, group.propose_many(commands)).await {
            Ok(Ok(responses)) => responses.into_iter().map(|it| it.reply.unwrap_or_default()).collect(),
            Ok(Err(ProposeError::TooLarge { .. })) => {
                tried.alone.extend(joined.into_iter().map(|(tagged, _)| tagged));
                return tried;
            }
            Ok(Err(error)) => vec![propose_refusal(gid, error); joined.len()],
            Err(_) => vec![unanswered(gid); joined.len()],
        };
        for ((tagged, before), reply) in joined.into_iter().zip(replies) {
            self.sort(&mut tried, tagged, before, reply);
        }
        let left = deadline.saturating_duration_since(Instant::now()).as_millis();
        tried.alone.iter_mut().for_each(|tagged| shorten(tagged, u32::try_from(left).unwrap_or(u32::MAX)));
        tried
    }

    fn sort(&self, tried: &mut Tried, tagged: TaggedCommand, before: Option<u64>, reply: Reply) {
        match reply.code() {
            Code::WrongGroup | Code::NotReady | Code::WrongLeader => tried.alone.push(tagged),
            _ => {
                self.note_memory(before, &reply);
                tried.replies.push(TaggedReply { tag: tagged.tag, reply: Some(self.marked(reply)) });
            }
        }
    }

    // The group, if nothing is to be looked at for each write.
    fn unhindered(&self, gid: GroupId) -> Option<Group<ShardKv>> {
        let group = self.replicas.shards(gid)?;
        let free = group.is_leader() && !group.machine().is_frozen() && !mutants::is(Bug::DedupAtPropose);
        free.then_some(group)
    }

    // The command for a write that need not wait, and the version before it.
    fn joining(
        &self,
        group: &Group<ShardKv>,
        request: &CommandRequest,
        now_ms: u64,
    ) -> Option<(KvCommand, Option<u64>)> {
        let shard = self.shard_of(request.op.as_ref().and_then(routing_key)?)?;
        let node = self.replicas.node();
        // On its way here or away, or slowed for that: such a write has to wait.
        let phase = group.machine().phase(shard);
        if matches!(phase, ShardPhase::Pulling | ShardPhase::Sealed)
            || node.moves.write_throttle.holds(group.id().gid, shard)
        {
            return None;
        }
        node.loads.count(shard, true);
        let before = self.version_before(group, shard, request.op.as_ref());
        let write = command::Write { shard: shard.get(), id: request.id, op: request.op.clone(), now_ms };
        Some((KvCommand { kind: Some(command::Kind::Write(write)) }, before))
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::kv_v1::{Get, Op, Put};

    use super::*;

    fn tagged(tag: u64, gid: u64, timeout_ms: u32, kind: OpKind) -> TaggedCommand {
        let op = Some(Op { kind: Some(kind) });
        TaggedCommand {
            tag,
            command: Some(CommandRequest { gid, op, timeout_ms, ..CommandRequest::default() }),
        }
    }

    #[test]
    fn writes_to_one_group_that_have_about_the_same_time_go_together() {
        let put = || OpKind::Put(Put::default());
        let arrived = [
            tagged(1, 7, 1800, put()),
            tagged(2, 7, 1800, OpKind::Get(Get::default())),
            tagged(3, 7, 1799, put()),
            tagged(4, 8, 1800, put()),
            tagged(5, 7, 100, put()),
        ];
        let mut alone = Vec::new();
        let together = join(arrived.into_iter(), |tagged| alone.push(tagged.tag));
        let tags = |writes: &Vec<TaggedCommand>| writes.iter().map(|tagged| tagged.tag).collect::<Vec<_>>();
        assert_eq!(together.iter().map(tags).collect::<Vec<_>>(), [[1, 3]]);
        assert_eq!(alone, [2, 5, 4]);
    }
}
