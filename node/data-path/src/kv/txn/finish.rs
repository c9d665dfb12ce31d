//! Ends an attempt: one `Finish` for each group with its intents, and then the deletion of its decision.
//!
//! The deletion needs no command of its own. It rides on the next commit in the primary's group, unless none
//! comes. The resolver repeats whatever is lost here.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_env::failpoints::failpoint;
use flotilla_proto::kv_v1::txn::{AttemptId, Finish, Resolution};
use flotilla_proto::kv_v1::{Code, command};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::coordinator::{Coordinator, Effect, Event};
use flotilla_types::{GroupId, ShardId};

use super::routing::{Step, StepLimits};
use super::{RunningAttempt, Transactions};
use crate::code_probe;
use crate::kv::command_handler::CommandHandler;

/// How long a `Finish` is retried before it is left to the resolver.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the deletion of a decision waits for a commit to ride on.
const FORGET_DELAY: Duration = Duration::from_millis(100);

impl CommandHandler {
    /// Carries out the `effects` of an attempt that has ended, whose primary is in `group`. Returns whether
    /// its decision may now be deleted.
    pub(super) async fn finish(
        &self,
        group: &Group<ShardKv>,
        mut coordinator: Coordinator,
        effects: Vec<Effect>,
    ) -> bool {
        let mut resolutions = Vec::new();
        for effect in effects {
            match effect {
                Effect::Finish(finish) => resolutions.extend(finish.resolutions),
                Effect::Forget(finish) => self.context.transactions.forget_now(group, finish.forget).await,
                Effect::Commit => unreachable!("an attempt that has ended must not commit"),
            }
        }
        let finished = self.send_resolutions(resolutions).await;
        let mut effects = finished.into_iter().flat_map(|shard| coordinator.step(Event::Finished(shard)));
        effects.any(|effect| matches!(effect, Effect::Forget(_)))
    }

    /// Sends resolutions, at most one for each shard, and returns the shards that have applied theirs.
    pub(super) async fn send_resolutions(&self, resolutions: Vec<Resolution>) -> Vec<ShardId> {
        let resolutions: BTreeMap<_, _> = resolutions.into_iter().map(|it| (ShardId(it.shard), it)).collect();
        let mut groups = self.locate(resolutions.keys().copied());
        groups.retain(|_, _| !self.context.transactions.fires(failpoint::ABANDONED_TXN));
        let mut calls = self.call(groups, Step::Finish(&resolutions), StepLimits::within(FINISH_TIMEOUT));
        let mut finished = Vec::new();
        while let Some((shards, result)) = calls.next().await {
            if result.is_ok() {
                finished.extend(shards);
            }
        }
        finished
    }
}

impl Transactions {
    /// Queues the deletion of a decision in `group` that every participant has applied.
    pub(super) fn forget(&self, group: &Group<ShardKv>, running: RunningAttempt) {
        self.hit(code_probe::TXN_FINISHED);
        self.remember_end(running.attempt);
        if self.fires(failpoint::ABANDONED_TXN) {
            return;
        }
        let attempt = running.attempt;
        let mut finished = self.0.finished.lock();
        let queued = finished.entry(group.id().gid).or_default();
        queued.push(running);
        let is_first = queued.len() == 1;
        drop(finished);
        if is_first {
            self.0.env.spawner.spawn(self.clone().forget_unless_taken(group.clone(), attempt));
        }
    }

    /// Takes the queued deletions of a group. The caller proposes them, and drops them afterwards.
    pub(super) fn take_finished(&self, gid: GroupId) -> Vec<RunningAttempt> {
        self.0.finished.lock().remove(&gid).unwrap_or_default()
    }

    async fn forget_unless_taken(self, group: Group<ShardKv>, first: AttemptId) {
        tokio::time::sleep(FORGET_DELAY).await;
        let gid = group.id().gid;
        let oldest = self.0.finished.lock().get(&gid).and_then(|queued| queued.first()).map(|it| it.attempt);
        if oldest == Some(first) {
            let finished = self.take_finished(gid);
            let forget = finished.iter().map(|running| running.attempt).collect();
            self.forget_now(&group, forget).await;
        }
    }

    async fn forget_now(&self, group: &Group<ShardKv>, forget: Vec<AttemptId>) {
        let finish = Finish { resolutions: Vec::new(), forget };
        let (reply, _) = self.apply(group, command::Kind::Finish(finish)).await;
        if reply.code() == Code::Ok {
            self.hit(code_probe::TXN_FORGOTTEN);
        }
    }
}
