//! Finds groups that survive too few failures, because of the number or the zones of their replicas.

use flotilla_proto::ctrl_v1::{Registry, Weakness};
use flotilla_proto::format::{self, agree};

use crate::health::problem::ByCause;
use crate::health::{ClusterView, Problem, ProblemKind};

pub(super) fn problems(view: &ClusterView) -> Vec<Problem> {
    let mut weak = ByCause::new();
    for group in view.active_groups() {
        if let Some(weakness) = view.registry.weakness(group) {
            weak.add(weakness, group.gid, None);
        }
    }
    weak.into_problems(view.now_ms, |weakness, gids| describe(&view.registry, *weakness, gids))
}

fn describe(registry: &Registry, weakness: Weakness<'_>, gids: &[u64]) -> Problem {
    let groups = format::groups(gids.iter().copied());
    let has = agree(gids, "has", "have");
    let setting = registry.replicas_setting();
    match weakness {
        Weakness::UnderReplicated(count) => Problem::new(
            ProblemKind::UnderReplicated,
            format!("{groups} {has} {count} of {setting} replicas"),
            replication_step(registry, gids),
        ),
        Weakness::DependsOnZone(zone) => Problem::new(
            ProblemKind::QuorumInOneZone,
            format!(
                "{groups} would stop if zone {zone:?} failed, because it has at least half of the replicas"
            ),
            "run enough nodes in at least three zones, and use an odd number of replicas; the scheduler then \
             spreads them",
        )
        .on_nodes(registry.nodes.iter().filter(|record| record.zone == zone).map(|record| record.node)),
        Weakness::FewReplicas => Problem::new(
            ProblemKind::NoRedundancy,
            format!("{groups} {has} fewer than 3 replicas, and would stop if one failed"),
            match setting {
                0..3 => {
                    "to survive that, run at least 3 nodes and `flotilla ctl settings replicas=3`".to_owned()
                }
                _ => format!("to survive that, run {setting} nodes; the scheduler then adds the replicas"),
            },
        ),
        Weakness::SingleZone(zone) => Problem::new(
            ProblemKind::NoRedundancy,
            format!("all nodes are in zone {zone:?}, so the cluster would stop if it failed"),
            "to survive that, run nodes in at least three zones",
        ),
    }
}

/// Returns the next step for groups that have fewer replicas than the setting.
fn replication_step(registry: &Registry, gids: &[u64]) -> String {
    let setting = registry.replicas_setting();
    let nodes = registry.nodes.iter().filter(|record| !record.drained).count();
    let is_explicit = |gid: &u64| registry.group(*gid).is_some_and(|group| group.explicit_replicas != 0);
    if nodes < setting {
        format!(
            "run {setting} nodes, or accept fewer replicas with `flotilla ctl settings \
             replicas={nodes} --force`"
        )
    } else if gids.iter().any(is_explicit) {
        format!(
            "a group keeps the size with which it joined; use `flotilla ctl add-replica`, or enlarge all \
             groups with `flotilla ctl settings replicas={setting}`"
        )
    } else {
        "wait for the scheduler to add replicas; it needs nodes that are up and have disk space, and \
         replica-changes-max above 0"
            .to_owned()
    }
}
