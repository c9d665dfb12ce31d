//! What administrators change: what fits a situation, how it is asked for, and how it is recorded.

use std::cmp::Ordering;

use flotilla_checker::history::Event;
use flotilla_client::{Admin, ClientError};
use flotilla_proto::ctrl_v1::{Directory, GroupRecord, GroupState, NewGroup, ShardConfig};
use flotilla_types::{GroupId, ShardId};

use crate::admins::AdminPlan;
use flotilla_env::Rng;

/// No replica is taken from a group that has no more than these: faults may destroy a disk, and the rest must be a majority.
const REPLICAS_MIN: usize = 3;

/// One change.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Change {
    /// A group comes, on these nodes.
    Join(u64, Vec<u64>),
    /// A group goes.
    Leave(u64),
    /// A shard goes to a group.
    Move(u32, u64),
    /// The same, taken back at once.
    CancelMove(u32, u64),
    /// A group gets a replica on a node.
    AddReplica(u64, u64),
    /// A group loses its replica on a node.
    RemoveReplica(u64, u64),
    /// A replica of a group goes from one node to another.
    ReplaceReplica(u64, u64, u64),
    /// A group is led from a node.
    TransferLeader(u64, u64),
    /// A node is to host nothing.
    Drain(u64),
    /// It may host again.
    Undrain(u64),
}

impl Change {
    /// Its name, in records and counts.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Join(..) => "join",
            Self::Leave(_) => "leave",
            Self::Move(..) => "move",
            Self::CancelMove(..) => "cancel_move",
            Self::AddReplica(..) => "add_replica",
            Self::RemoveReplica(..) => "remove_replica",
            Self::ReplaceReplica(..) => "replace_replica",
            Self::TransferLeader(..) => "transfer_leader",
            Self::Drain(_) => "drain",
            Self::Undrain(_) => "undrain",
        }
    }

    /// Asks for it; gives the latest configuration after it.
    pub async fn ask(&self, admin: &Admin) -> Result<u64, ClientError> {
        let done = match self {
            Self::Join(gid, nodes) => admin.join(vec![NewGroup { gid: *gid, nodes: nodes.clone() }]).await,
            Self::Leave(gid) => admin.leave([GroupId(*gid)]).await,
            Self::Move(shard, gid) => admin.move_shard(ShardId(*shard), GroupId(*gid)).await,
            Self::CancelMove(shard, gid) => {
                let moved = admin.move_shard(ShardId(*shard), GroupId(*gid)).await?;
                // A small shard may have arrived already; then there is nothing to take back, and the move stands.
                Ok(admin.cancel_move(ShardId(*shard)).await.unwrap_or(moved))
            }
            Self::AddReplica(gid, node) => admin.change_replicas(GroupId(*gid), *node, 0).await,
            Self::RemoveReplica(gid, node) => admin.change_replicas(GroupId(*gid), 0, *node).await,
            Self::ReplaceReplica(gid, from, to) => admin.change_replicas(GroupId(*gid), *to, *from).await,
            Self::TransferLeader(gid, node) => admin.transfer_leader(GroupId(*gid), *node).await,
            Self::Drain(node) => admin.drain(*node, false).await,
            Self::Undrain(node) => admin.drain(*node, true).await,
        };
        done.map(|done| done.config)
    }

    /// For the record, with what became of it.
    pub fn event(&self, outcome: String) -> Event {
        let (node, gid, shard) = match *self {
            Self::Join(gid, _) | Self::Leave(gid) => (None, Some(gid), None),
            Self::Move(shard, gid) | Self::CancelMove(shard, gid) => (None, Some(gid), Some(shard)),
            Self::AddReplica(gid, node)
            | Self::RemoveReplica(gid, node)
            | Self::ReplaceReplica(gid, _, node)
            | Self::TransferLeader(gid, node) => (Some(node), Some(gid), None),
            Self::Drain(node) | Self::Undrain(node) => (Some(node), None, None),
        };
        Event { at_ns: 0, name: self.name().to_owned(), node, gid, shard, detail: outcome }
    }
}

/// What to do in this situation; none: nothing of what was drawn fits it.
pub(crate) fn draw(
    plan: &AdminPlan,
    config: &ShardConfig,
    directory: &Directory,
    rng: &Rng,
) -> Option<Change> {
    let live: Vec<u64> = live(directory).map(|group| group.gid).filter(|gid| *gid != 0).collect();
    let [join, leave, other, replicas] = plan.weights.map(u64::from);
    let number = rng.below(join + leave + other + replicas);
    if number < join {
        let absent: Vec<_> = plan.groups.iter().filter(|(gid, _)| !live.contains(gid)).collect();
        rng.pick(&absent).map(|(gid, nodes)| Change::Join(*gid, nodes.clone()))
    } else if number < join + leave {
        let may = live.len() > plan.groups_min.max(1);
        rng.pick(&live).filter(|_| may).map(|gid| Change::Leave(*gid))
    } else if number < join + leave + other {
        let shard = u32::try_from(rng.below(config.shards.len() as u64)).ok()?;
        rng.pick(&live).map(|gid| Change::Move(shard, *gid))
    } else {
        match rng.below(6) {
            0 => cancel(config, &live, rng),
            1 => drain(directory, rng),
            2 => transfer(directory, rng),
            _ => place(directory, rng),
        }
    }
}

/// The groups that are there to stay, the controller (0) included, by gid.
fn live(directory: &Directory) -> impl Iterator<Item = &GroupRecord> {
    directory.groups.iter().filter(|group| group.state() == GroupState::Live)
}

fn cancel(config: &ShardConfig, live: &[u64], rng: &Rng) -> Option<Change> {
    let shards: Vec<(u32, u64)> = (0..).zip(config.shards.iter().copied()).collect();
    let (shard, owner) = *rng.pick(&shards)?;
    let others: Vec<u64> = live.iter().copied().filter(|gid| *gid != owner).collect();
    rng.pick(&others).map(|gid| Change::CancelMove(shard, *gid))
}

/// One node at a time, as far as this administrator knows.
fn drain(directory: &Directory, rng: &Rng) -> Option<Change> {
    match directory.nodes.iter().find(|record| record.drained) {
        Some(drained) => Some(Change::Undrain(drained.node)),
        None => rng.pick(&directory.nodes).map(|record| Change::Drain(record.node)),
    }
}

fn transfer(directory: &Directory, rng: &Rng) -> Option<Change> {
    let groups: Vec<_> = live(directory).collect();
    let group = rng.pick(&groups)?;
    rng.pick(&group.replicas).map(|replica| Change::TransferLeader(group.gid, replica.node))
}

/// One replica more, one less, or one elsewhere.
fn place(directory: &Directory, rng: &Rng) -> Option<Change> {
    let groups: Vec<_> = live(directory).collect();
    let group = rng.pick(&groups)?;
    let (gid, count) = (group.gid, group.replicas.len());
    let free = directory.nodes.iter().filter(|record| !record.drained && !group.is_on(record.node));
    let free: Vec<u64> = free.map(|record| record.node).collect();
    match (count.cmp(&REPLICAS_MIN), rng.below(3)) {
        (Ordering::Less, _) | (Ordering::Equal, 0) => {
            rng.pick(&free).map(|node| Change::AddReplica(gid, *node))
        }
        // The newest, so that two administrators who see the same take one away, and not two.
        (Ordering::Greater, 0 | 1) => {
            let newest = group.replicas.iter().max_by_key(|replica| replica.member);
            newest.map(|replica| Change::RemoveReplica(gid, replica.node))
        }
        _ => {
            let from = rng.pick(&group.replicas)?.node;
            rng.pick(&free).map(|to| Change::ReplaceReplica(gid, from, *to))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use flotilla_proto::ctrl_v1::{NodeRecord, Replica};

    /// Groups with replicas on so many of five nodes, the first ones.
    fn directory(groups: &[(u64, u64)]) -> Directory {
        let replica = |node| Replica { node, member: 10 + node, ..Replica::default() };
        let group = |(gid, count): &(u64, u64)| GroupRecord {
            gid: *gid,
            replicas: (1..=*count).map(replica).collect(),
            ..GroupRecord::default()
        };
        let nodes = (1..=5).map(|node| NodeRecord { node, ..NodeRecord::default() }).collect();
        Directory { groups: groups.iter().map(group).collect(), nodes, ..Directory::default() }
    }

    fn drawn(weights: [u32; 4], directory: &Directory) -> Vec<Change> {
        let config = ShardConfig { num: 1, shards: vec![1; 8] };
        let groups = (1..=3).map(|gid| (gid, vec![1, 2, 3])).collect();
        let plan = AdminPlan { groups, weights, ..AdminPlan::default() };
        (0..500).filter_map(|seed| draw(&plan, &config, directory, &Rng::new(seed))).collect()
    }

    fn names(changes: &[Change]) -> BTreeSet<&'static str> {
        changes.iter().map(Change::name).collect()
    }

    #[test]
    fn the_last_group_is_not_asked_to_leave_and_no_live_one_to_join() {
        let of = |live: &[u64]| {
            let groups: Vec<(u64, u64)> = live.iter().map(|gid| (*gid, 3)).collect();
            drawn([1, 1, 3, 0], &directory(&groups))
        };
        assert_eq!(names(&of(&[0, 2])), BTreeSet::from(["join", "move"]));
        assert_eq!(names(&of(&[0, 1, 2, 3])), BTreeSet::from(["leave", "move"]));
        let changes = of(&[0, 1, 2]);
        assert_eq!(names(&changes), BTreeSet::from(["join", "leave", "move"]));
        assert!(changes.iter().all(|change| match change {
            Change::Join(gid, _) => *gid == 3,
            Change::Leave(gid) => (1..=2).contains(gid),
            Change::Move(shard, gid) => *shard < 8 && (1..=2).contains(gid),
            _ => false,
        }));
    }

    #[test]
    fn replicas_come_where_none_is_and_none_goes_that_is_needed() {
        let three = drawn([0, 0, 0, 1], &directory(&[(0, 3), (1, 3), (2, 3)]));
        let all = ["add_replica", "cancel_move", "drain", "replace_replica", "transfer_leader"];
        assert_eq!(names(&three), BTreeSet::from(all));
        assert!(three.iter().all(|change| match change {
            Change::CancelMove(_, gid) => *gid == 2,
            Change::AddReplica(_, node) => *node > 3,
            Change::ReplaceReplica(_, from, to) => *from <= 3 && *to > 3,
            Change::TransferLeader(_, node) => *node <= 3,
            _ => true,
        }));
        let two = names(&drawn([0, 0, 0, 1], &directory(&[(1, 2)])));
        assert_eq!(two, BTreeSet::from(["add_replica", "drain", "transfer_leader"]));
        let four = drawn([0, 0, 0, 1], &directory(&[(1, 4)]));
        assert!(four.contains(&Change::RemoveReplica(1, 4)) && !four.contains(&Change::RemoveReplica(1, 3)));
    }

    #[test]
    fn a_drained_node_gets_nothing_and_is_undrained_before_another_one_is_drained() {
        let mut known = directory(&[(1, 3)]);
        known.nodes[3].drained = true;
        let changes = drawn([0, 0, 0, 1], &known);
        assert!(changes.contains(&Change::Undrain(4)) && !names(&changes).contains("drain"));
        assert!(changes.contains(&Change::AddReplica(1, 5)) && !changes.contains(&Change::AddReplica(1, 4)));
    }
}
