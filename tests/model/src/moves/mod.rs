//! Moves one shard between groups that run the real `shardkv` state machine, while clients write to it.
//!
//! Each group adopts the configs at its own pace, and its leader's requests are those of `ShardKv::actions`.
//! A chunk has one row, so a write can arrive between any two rows. Any write may be retried at any group at
//! any time. Its reply and the shard's data must match the testkit's reference model, which never moves.
//!
//! Any request or reply between groups may be lost. Two other faults multiply the states, so
//! the model limits their number in one execution:
//!
//! - A message is *delayed*. It may then be delivered at any later time, any number of times, or never.
//! - A replica of the source begins to *lag*. It may then answer any later pull from its old rows.
//!
//! Not modelled: Raft, a second shard, the passing of time, transactions and freezes. The random schedules
//! of `shardkv/tests` and the simulator cover those.

mod group;
mod properties;
mod steps;

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::rc::Rc;

use flotilla_shardkv::Action;
use flotilla_shardkv::api::op::Kind as OpKind;
use flotilla_shardkv_testkit::cluster::model::ShardModel;
use flotilla_types::{GroupId, ShardId};

use group::{ApplyCache, Group};
use steps::Message;

/// The keys that clients may write.
pub const KEYS: [&[u8]; 2] = [b"a", b"b"];
const SHARD: ShardId = ShardId(0);

/// The bounds of one exploration.
pub struct MoveModel {
    /// The gid of the shard's owner in config 1, 2 and so on. Gids start at 1.
    owners: Vec<u64>,
    /// The writes of each client, which sends one after the other.
    clients: Vec<Vec<OpKind>>,
    /// The maximum number of delayed messages and lagging replicas, taken together.
    faults: usize,
    cache: ApplyCache,
}

impl MoveModel {
    /// Returns a model in which the shard belongs to each of the groups `owners` in turn.
    pub fn new(owners: &[u64], clients: Vec<Vec<OpKind>>, faults: usize) -> Self {
        Self { owners: owners.to_vec(), clients, faults, cache: ApplyCache::default() }
    }
}

/// A state of the whole model.
#[derive(Clone)]
pub struct MoveState {
    /// The groups, in the order of their gids.
    groups: Vec<Rc<Group>>,
    /// The delayed messages, by their debug text, because messages have no order or hash of their own.
    delayed: BTreeMap<Rc<str>, Rc<Message>>,
    lagging: Option<Rc<Group>>,
    /// The client of each write that has taken effect, in order. This determines `reference`.
    write_order: Vec<usize>,
    reference: Rc<ShardModel>,
    /// Whether a write got another reply than the reference model gives.
    has_wrong_reply: bool,
}

impl Hash for MoveState {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (&self.groups, &self.lagging, &self.write_order, self.has_wrong_reply).hash(hasher);
        self.delayed.keys().for_each(|text| text.hash(hasher));
    }
}

impl MoveState {
    fn group(&self, gid: GroupId) -> &Rc<Group> {
        &self.groups[gid.get() as usize - 1]
    }

    /// Returns the number of the client's writes that have taken effect.
    fn writes_done(&self, client: usize) -> usize {
        self.write_order.iter().filter(|writer| **writer == client).count()
    }

    /// Returns the requests that the leaders keep sending until they get a useful reply.
    fn current_requests(&self) -> impl Iterator<Item = Rc<Message>> {
        self.groups.iter().flat_map(|group| {
            let request = |action: &Action| Message::Request { gid: group.gid(), action: action.clone() };
            group.actions.iter().map(request).map(Rc::new)
        })
    }
}
