//! Describes controller commands for the audit log. Operators search these texts, so they must not follow
//! the names of Rust types.

use std::fmt::{self, Display, Formatter};

use flotilla_shardctrler::api::command::Kind;

/// Displays the arguments of a command that an admin can send. It is empty for the other commands.
pub struct AuditDetail<'a>(pub &'a Kind);

impl Display for AuditDetail<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let forced = |force| if force { " by force" } else { "" };
        match self.0 {
            Kind::Join(join) => list(f, "; ", &join.groups, |f, group| {
                write!(f, "join group {} on nodes ", group.gid)?;
                list(f, ",", &group.nodes, |f, node| write!(f, "{node}"))
            }),
            Kind::Leave(leave) => list(f, "; ", &leave.gids, |f, gid| write!(f, "remove group {gid}")),
            Kind::Move(it) if it.release => write!(f, "release shard {}", it.shard),
            Kind::Move(it) => write!(f, "move shard {} to group {}", it.shard, it.gid),
            Kind::MoveMany(many) => list(f, "; ", &many.moves, |f, it| AuditDetail(&Kind::Move(*it)).fmt(f)),
            Kind::CancelMove(it) => write!(f, "cancel the move of shard {}", it.shard),
            Kind::Configure(it) => write!(f, "set {}={}{}", it.name, it.value, forced(it.force)),
            Kind::Access(it) => it.change.as_ref().map_or(Ok(()), |change| write!(f, "{change}")),
            Kind::ChangeReplicas(it) => {
                let gid = it.gid;
                match (it.remove, it.add) {
                    (0, to) => write!(f, "add a replica of group {gid} on node {to}"),
                    (from, 0) => write!(f, "remove the replica of group {gid} from node {from}"),
                    (from, to) => write!(f, "move the replica of group {gid} from node {from} to node {to}"),
                }?;
                f.write_str(forced(it.force))
            }
            Kind::Finalize(it) => write!(f, "finalize cluster version {}", it.cluster_version),
            Kind::Drain(it) if it.undo => write!(f, "cancel the drain of node {}", it.node),
            Kind::Drain(it) => write!(f, "drain node {}{}", it.node, forced(it.force)),
            Kind::RemoveNode(it) => write!(f, "remove node {}", it.node),
            Kind::ResetClock(_) => f.write_str("reset the cluster's time"),
            Kind::Lock(it) => write!(f, "take the cluster lock for {}", it.holder),
            Kind::Unlock(_) => f.write_str("release the cluster lock"),
            _ => Ok(()),
        }
    }
}

/// Writes `items` one by one, so that the audit log can cut a huge request short.
fn list<T>(
    f: &mut Formatter<'_>,
    separator: &str,
    items: &[T],
    write: impl Fn(&mut Formatter<'_>, &T) -> fmt::Result,
) -> fmt::Result {
    for (index, item) in items.iter().enumerate() {
        f.write_str(if index == 0 { "" } else { separator })?;
        write(f, item)?;
    }
    Ok(())
}
