//! Executes the steps that coordinators and resolvers send to a shard, and serves `TxnService`.

use flotilla_env::failpoints::failpoint;
use flotilla_proto::kv_v1::command::{self, TxnResult};
use flotilla_proto::kv_v1::txn::{Finish, Inquire, Prepare, PrepareVote, ReadVote, Verdict};
use flotilla_proto::kv_v1::txn_service_server::TxnService;
use flotilla_proto::kv_v1::txn_step::Kind;
use flotilla_proto::kv_v1::{
    Code, Command, Consistency, Query, QueryResult, ReadRound, Reply, TxnStep, TxnStepsRequest,
    TxnStepsResponse,
};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_types::limits::MESSAGE_COMMANDS_MAX;
use flotilla_types::{GroupId, ShardId};
use futures::stream::{FuturesUnordered, StreamExt};
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::{Duration, Instant};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::{StepResult, missing_result};
use crate::code_probe;
use crate::kv::command_handler::{CommandHandler, TIMEOUT_MAX};
use crate::kv::read::read;
use crate::kv::reply::{applied_reply, invalid, wrong_leader};
use crate::kv::shares::Activity;
use crate::scheduler::load::OpClass;

/// The timeout that a `Prepare` passes to the write throttle, which delays it by at most half of that.
const THROTTLE_TIME: Duration = Duration::from_millis(200);

/// Implements `TxnService`.
pub struct TxnHandler(pub CommandHandler);

#[tonic::async_trait]
impl TxnService for TxnHandler {
    type StepsStream = ReceiverStream<Result<TxnStepsResponse, Status>>;

    async fn steps(&self, request: Request<TxnStepsRequest>) -> Result<Response<Self::StepsStream>, Status> {
        let handler = self.0.for_request(&request)?;
        let steps = request.into_inner().steps;
        if steps.len() > MESSAGE_COMMANDS_MAX {
            return Err(crate::kv::stream::too_many_commands(steps.len()));
        }
        // The channel holds every result, so that a slow peer cannot stall a step that has a ticket.
        let (sender, receiver) = mpsc::channel(steps.len().max(1));
        let serve = handler.replicas.in_flight_calls().track_future(serve(handler.clone(), steps, sender));
        handler.spawner.spawn(serve);
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}

async fn serve(
    handler: CommandHandler,
    steps: Vec<TxnStep>,
    sender: mpsc::Sender<Result<TxnStepsResponse, Status>>,
) {
    let handler = &handler;
    let respond = |(index, step)| async move {
        match handler.execute_step(step).await {
            Ok(response) => TxnStepsResponse { index, reply: Some(Reply::ok()), ..response },
            Err(refusal) => TxnStepsResponse { index, reply: Some(refusal), ..TxnStepsResponse::default() },
        }
    };
    let mut running: FuturesUnordered<_> = (0..).zip(steps).map(respond).collect();
    loop {
        tokio::select! {
            biased;
            response = running.next() => match response {
                // This fails only if the peer has hung up.
                Some(response) => drop(sender.try_send(Ok(response))),
                None => return,
            },
            () = sender.closed() => return,
        }
    }
}

impl CommandHandler {
    /// Executes a step once on the local replica of its group, which must be the leader.
    pub(super) async fn execute_step(&self, step: TxnStep) -> StepResult {
        let gid = GroupId(step.gid);
        let empty = TxnStepsResponse::default();
        let group = self.group(gid)?;
        check_leader(&group)?;
        let lock_wait = Duration::from_millis(step.lock_wait_ms.into()).min(TIMEOUT_MAX);
        Ok(match step.kind.ok_or_else(|| invalid(gid, "the step has no kind"))? {
            Kind::Prepare(prepare) => {
                TxnStepsResponse { vote: Some(self.prepare(&group, prepare, lock_wait).await?), ..empty }
            }
            Kind::Finish(finish) => propose_finish(&group, finish).await.map(|()| empty)?,
            Kind::Inquire(inquire) => {
                TxnStepsResponse { verdict: self.inquire(&group, inquire).await?.into(), ..empty }
            }
            Kind::Read(round) => TxnStepsResponse {
                read_vote: Some(self.read_round(&group, round, lock_wait).await?),
                ..empty
            },
        })
    }

    async fn prepare(
        &self,
        group: &Group<ShardKv>,
        prepare: Prepare,
        lock_wait: Duration,
    ) -> Result<PrepareVote, Reply> {
        let shard = ShardId(prepare.shard);
        let is_write = !prepare.part.is_read_only();
        let wait_deadline = Instant::now() + lock_wait;
        if let Some(refusal) = crate::disk::txn_refusal(group, shard, &prepare.part) {
            return Err(refusal);
        }
        if is_write {
            self.throttle.wait(group.id().gid, shard, Instant::now() + THROTTLE_TIME).await;
        }
        let _charge = self.pools.charge(Activity::LockWait, prepare.account, prepare.encoded_len())?;
        let mut ticket = self.txns.locks().enter_prepare(&prepare, wait_deadline)?;
        let result = loop {
            ticket.wait(group, |machine| machine.part_lock_conflict(shard, &prepare.part)).await?;
            let now_ms = group.command_timestamp().await;
            match propose(group, command::Kind::Prepare(Prepare { now_ms, ..prepare.clone() })).await {
                Err(refusal) if refusal.code() == Code::KeyLocked => {}
                result => break result?,
            }
        };
        let Some(TxnResult::Vote(vote)) = result else { return Err(missing_result()) };
        self.loads.record_op(shard, if is_write { OpClass::Write } else { OpClass::Read });
        prepare.part.ops().for_each(|op| self.expiry.record_write(shard, op));
        self.txns.hit(code_probe::TXN_VOTED);
        Ok(*vote)
    }

    async fn inquire(&self, group: &Group<ShardKv>, inquire: Inquire) -> Result<Verdict, Reply> {
        // An inquiry in the log would abort every running attempt of the primary.
        if self.txns.is_running(&inquire.attempt) && !self.txns.fires(failpoint::EARLY_INQUIRY) {
            return Ok(Verdict::Undecided);
        }
        let Some(TxnResult::Verdict(verdict)) = propose(group, command::Kind::Inquire(inquire)).await? else {
            return Err(missing_result());
        };
        let verdict = Verdict::try_from(verdict).map_err(|_| missing_result())?;
        if verdict == Verdict::Abort {
            self.txns.hit(code_probe::TXN_INQUIRY_ABORTED);
        }
        Ok(verdict)
    }

    /// Evaluates a shard's part of a read-only transaction, once none of its keys is locked exclusively.
    pub(super) async fn read_round(
        &self,
        group: &Group<ShardKv>,
        round: ReadRound,
        lock_wait: Duration,
    ) -> Result<ReadVote, Reply> {
        let shard = ShardId(round.shard);
        let part = round.part.unwrap_or_default();
        let wait_deadline = Instant::now() + lock_wait;
        let mut ticket = None;
        let query = |now_ms| Query::ReadTxn { shard, part: part.clone(), now_ms };
        loop {
            let conflict = match read(self, group, query, Consistency::Linearizable).await? {
                QueryResult::ReadTxn(vote) => {
                    self.loads.record_op(shard, OpClass::Read);
                    return Ok(vote);
                }
                QueryResult::Locked(conflict) => conflict,
                QueryResult::Reply(refusal) if !refusal.is_outcome() => return Err(refusal),
                _ => return Err(missing_result()),
            };
            let ticket = match &mut ticket {
                Some(ticket) => ticket,
                empty => {
                    empty.insert(self.txns.locks().enter(part.keys(), part.encoded_len(), wait_deadline)?)
                }
            };
            ticket.wait_for(group, conflict).await?;
        }
    }
}

/// Redirects unless this replica leads a quorum, so that no request is refused from a stale state.
pub(super) fn check_leader(group: &Group<ShardKv>) -> Result<(), Reply> {
    match group.leader() {
        Some(_) if group.is_leader() => Ok(()),
        leader => Err(wrong_leader(group.id().gid, leader)),
    }
}

/// Proposes a command, and returns its reply and its result. An unknown outcome has the code `Timeout`.
pub(super) async fn apply(group: &Group<ShardKv>, kind: command::Kind) -> (Reply, Option<TxnResult>) {
    let mut response = group.propose(Command { kind: Some(kind) }).await;
    let result = response.as_mut().ok().and_then(|response| response.txn.take());
    (applied_reply(group.id().gid, response), result)
}

async fn propose(group: &Group<ShardKv>, kind: command::Kind) -> Result<Option<TxnResult>, Reply> {
    let (reply, result) = apply(group, kind).await;
    if reply.code() == Code::Ok { Ok(result) } else { Err(reply) }
}

// Senders retry a refused `Finish` silently, so only this log line says why the keys stay locked.
async fn propose_finish(group: &Group<ShardKv>, finish: Finish) -> Result<(), Reply> {
    propose(group, command::Kind::Finish(finish)).await.map(drop).inspect_err(|refusal| {
        if refusal.code() == Code::Invalid {
            tracing::error!(gid = group.id().gid.get(), "cannot finish a transaction: {}", refusal.message);
        }
    })
}
