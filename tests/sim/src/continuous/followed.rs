//! Adapts the history of clients that have followed a cutover to the checkers, which know one cluster.
//!
//! Keys, values and the versions of each key carry over, so operations and transactions are checked from the
//! first on the source to the final reads on the target. Shards, configs and watch cursors do not. A watcher
//! is therefore checked in full on the source, and only by its final state on the target.

use std::collections::BTreeMap;

use flotilla_checker::history::{HistoryLine, OpOutcome, Operation};
use flotilla_checker::txn::{WatchView, Watched};

use super::CHECKER;
use crate::world::World;

/// The source issues lower versions, and the target higher ones.
const TARGET_VERSION_MIN: u64 = 1 << 40;

/// Removes the configs and groups from the replies.
pub(crate) fn operations(world: &World, history: &mut [Operation]) {
    for operation in history {
        if let OpOutcome::Ok(reply) = &mut operation.outcome {
            reply.config = None;
            reply.gid = None;
            world.count("operations_followed", u64::from(reply.version >= Some(TARGET_VERSION_MIN)));
        }
    }
}

/// Returns the transactions without the target's versions, and the watchers' records before `fenced_ns`.
pub(crate) fn transactions(world: &World, lines: &[HistoryLine], fenced_ns: u64) -> Vec<HistoryLine> {
    let mut views = BTreeMap::<u64, WatchView>::new();
    let mut kept = Vec::new();
    for line in lines {
        match line {
            HistoryLine::Txn(txn) => {
                let mut txn = txn.clone();
                for step in &mut txn.steps {
                    step.version.take_if(|version| *version >= TARGET_VERSION_MIN);
                }
                kept.push(HistoryLine::Txn(txn));
            }
            HistoryLine::Watch(record) => {
                let view = views.entry(record.watcher).or_default();
                view.apply(&record.item);
                if record.at_ns < fenced_ns {
                    kept.push(line.clone());
                } else if let Watched::FinalState { versions } = &record.item {
                    world.count("watchers_followed", 1);
                    if let Some(difference) = view.difference(versions) {
                        world.record_violation(CHECKER, format!("watcher {}: {difference}", record.watcher));
                    }
                }
            }
            _ => {}
        }
    }
    kept
}
