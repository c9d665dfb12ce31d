//! The [`Model`] implementation: the enabled steps and their effects.

use std::collections::BTreeMap;
use std::rc::Rc;

use flotilla_shardkv::api::command::{Kind, MoveId, Seal, Write};
use flotilla_shardkv::api::{Code, Op, Query, QueryResult, Reply, ShardPhase, TransferReply, WriteId};
use flotilla_shardkv::{Action, Outcome};
use flotilla_shardkv_testkit::cluster::START_MS;
use flotilla_shardkv_testkit::cluster::model::{ModelReply, ShardModel};
use flotilla_types::{ConfigNum, GroupId, ShardConfig, StateMachine};

use super::group::Group;
use super::{MoveModel, MoveState, SHARD, properties};
use crate::search::{Model, Property};

/// A message from or to the leader of group `gid`.
#[derive(Clone, Debug)]
pub enum Message {
    /// The request that performs `action`.
    Request { gid: GroupId, action: Action },
    /// The reply to that request.
    Reply { gid: GroupId, action: Action, outcome: Box<Outcome> },
}

/// A transition of the model.
#[derive(Debug)]
pub enum MoveStep {
    /// A client's write with this index arrives at a group, for the first time or again.
    Write { client: usize, index: usize, gid: GroupId },
    /// A message arrives. If it is a request, its reply arrives too.
    Deliver(Rc<Message>),
    /// A request arrives, and its reply is lost.
    LoseReply(Rc<Message>),
    /// A request arrives, and its reply is delayed.
    DelayReply(Rc<Message>),
    /// A request is delayed.
    DelayRequest(Rc<Message>),
    /// A replica of this group stops applying commands.
    Lag(GroupId),
    /// The lagging replica answers a request.
    DeliverToLagging(Rc<Message>),
}

impl Model for MoveModel {
    type State = MoveState;
    type Step = MoveStep;

    fn initial_state(&self) -> MoveState {
        let last_gid = self.owners.iter().copied().max().expect("the shard has an owner");
        let mut reference = ShardModel::default();
        reference.advance_time(START_MS);
        let mut state = MoveState {
            groups: (1..=last_gid).map(|gid| Rc::new(Group::new(GroupId(gid)))).collect(),
            delayed: BTreeMap::new(),
            lagging: None,
            write_order: Vec::new(),
            reference: Rc::new(reference),
            has_wrong_reply: false,
        };
        for gid in (1..=last_gid).map(GroupId) {
            for config in [0, 1].into_iter().filter_map(|num| self.config(ConfigNum(num))) {
                self.commit(&mut state, gid, Kind::Reconfigure(config));
            }
        }
        state
    }

    fn steps(&self, state: &MoveState) -> Vec<MoveStep> {
        let mut steps = Vec::new();
        for (client, writes) in self.clients.iter().enumerate() {
            for index in 0..writes.len().min(state.writes_done(client) + 1) {
                let write = |group: &Rc<Group>| MoveStep::Write { client, index, gid: group.gid() };
                steps.extend(state.groups.iter().map(write));
            }
        }
        let allows_fault = state.delayed.len() + usize::from(state.lagging.is_some()) < self.faults;
        for message in state.current_requests().chain(state.delayed.values().cloned()) {
            steps.push(MoveStep::Deliver(message.clone()));
            let Message::Request { action, .. } = &*message else { continue };
            steps.push(MoveStep::LoseReply(message.clone()));
            if state.lagging.is_some() {
                steps.push(MoveStep::DeliverToLagging(message.clone()));
            }
            if allows_fault && !matches!(action, Action::FetchConfig { .. }) {
                steps.extend([MoveStep::DelayRequest(message.clone()), MoveStep::DelayReply(message)]);
            }
        }
        if allows_fault && state.lagging.is_none() {
            let is_source = |group: &&Rc<Group>| group.phase() == ShardPhase::BePulling;
            steps.extend(state.groups.iter().filter(is_source).map(|group| MoveStep::Lag(group.gid())));
        }
        steps
    }

    fn next_state(&self, last: &MoveState, step: &MoveStep) -> Option<MoveState> {
        let mut state = last.clone();
        match step {
            MoveStep::Write { client, index, gid } => self.write(&mut state, *client, *index, *gid),
            MoveStep::Deliver(message) => self.deliver(&mut state, message),
            MoveStep::LoseReply(request) => drop(self.serve(&mut state, request)),
            MoveStep::DelayReply(request) => {
                let reply = self.serve(&mut state, request)?;
                state.delayed.insert(format!("{reply:?}").into(), Rc::new(reply));
            }
            MoveStep::DelayRequest(request) => {
                state.delayed.insert(format!("{request:?}").into(), request.clone());
            }
            MoveStep::Lag(gid) => state.lagging = Some(last.group(*gid).clone()),
            MoveStep::DeliverToLagging(request) => {
                let Message::Request { gid, action } = &**request else { return None };
                let outcome = Outcome::Transfer(query_transfer(last.lagging.as_ref()?, action)?);
                self.receive(&mut state, *gid, action, outcome);
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all(self)
    }
}

impl MoveModel {
    fn config(&self, num: ConfigNum) -> Option<ShardConfig> {
        let owner = match num.get().checked_sub(1) {
            Some(index) => *self.owners.get(index as usize)?,
            None => GroupId::UNASSIGNED.get(),
        };
        Some(ShardConfig { num: num.get(), shards: vec![owner], cluster_version: 1 })
    }

    fn commit(&self, state: &mut MoveState, gid: GroupId, kind: Kind) -> Reply {
        let (group, reply) = self.cache.apply(state.group(gid), kind);
        state.groups[gid.get() as usize - 1] = group;
        reply
    }

    fn write(&self, state: &mut MoveState, client: usize, index: usize, gid: GroupId) {
        let op = &self.clients[client][index];
        let id =
            WriteId { client: client as u64 + 1, lane: 0, seq: index as u64 + 1, issued_at_ms: START_MS };
        let write = Write {
            shard: SHARD.get(),
            id: Some(id),
            op: Some(Op { kind: Some(op.clone()) }),
            now_ms: START_MS,
            ..Write::default()
        };
        let is_serving = state.group(gid).served.is_some();
        let reply = self.commit(state, gid, Kind::Write(write));
        if !is_serving {
            state.has_wrong_reply |= !matches!(reply.code(), Code::WrongGroup | Code::NotReady);
            return;
        }
        let expected = Rc::make_mut(&mut state.reference).write(id, None, op);
        let owner = self.config(ConfigNum(reply.config)).map(|config| config.owner(SHARD));
        state.has_wrong_reply |= ModelReply::from(&reply) != expected || owner != Some(gid);
        if index == state.writes_done(client) {
            state.write_order.push(client);
        }
    }

    fn deliver(&self, state: &mut MoveState, message: &Message) {
        if let Message::Reply { gid, action, outcome } = message {
            self.receive(state, *gid, action, (**outcome).clone());
        } else if let Some(reply) = self.serve(state, message) {
            self.deliver(state, &reply);
        }
    }

    /// Handles a request like the controller or the source's leader. Returns `None` if it is refused.
    fn serve(&self, state: &mut MoveState, request: &Message) -> Option<Message> {
        let Message::Request { gid, action } = request else { return None };
        let outcome = match action {
            Action::FetchConfig { num } => Outcome::Config(Some(self.config(*num)?)),
            Action::Pull { config, from, cursor, .. } => {
                let mut reply = query_transfer(state.group(*from), action)?;
                if reply == TransferReply::NeedsSeal {
                    let cursor = Some(cursor.clone());
                    let seal = Seal { shard: SHARD.get(), config: config.get(), cursor, now_ms: START_MS };
                    self.commit(state, *from, Kind::Seal(seal));
                    reply = query_transfer(state.group(*from), action)?;
                }
                Outcome::Transfer(reply)
            }
            Action::DeleteAtSource { config, from, .. } => {
                let delete = Kind::DeleteShards(MoveId { shard: SHARD.get(), config: config.get() });
                self.commit(state, *from, delete).is_outcome().then_some(Outcome::SourceDeleted)?
            }
            other => panic!("the model does not handle {other:?}"),
        };
        Some(Message::Reply { gid: *gid, action: action.clone(), outcome: Box::new(outcome) })
    }

    /// Commits the command that the leader of `gid` derives from the outcome of an action, if any.
    fn receive(&self, state: &mut MoveState, gid: GroupId, action: &Action, outcome: Outcome) {
        let command = state.group(gid).replica.kv.resolve(action, outcome);
        if let Some(kind) = command.and_then(|command| command.kind) {
            self.commit(state, gid, kind);
        }
    }
}

/// Returns the reply of `source` to `action`, or `None` unless that is a pull from this group.
fn query_transfer(source: &Group, action: &Action) -> Option<TransferReply> {
    let Action::Pull { shard, config, from, cursor, seal } = action.clone() else { return None };
    if from != source.gid() {
        return None;
    }
    // The first row of a chunk always fits, so each chunk has one.
    match source.replica.query(Query::Transfer { shard, config, cursor: Some(cursor), seal, bytes_max: 1 }) {
        QueryResult::Transfer(reply) => Some(reply),
        other => panic!("expected a transfer: {other:?}"),
    }
}
