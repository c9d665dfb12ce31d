//! The lives of a node on its host, one after the other. Each is looked at regularly, and may be asked to end politely.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_env::failpoints::Failpoints;
use flotilla_node::{Node, NodeError};
use flotilla_raft_store::Writer;
use futures::future::BoxFuture;
use tokio::time::timeout;

use super::monitor::{INTERVAL, Watch};
use super::{Stage, Stop, environment, host, options};
use crate::disk::SimDisk;
use flotilla_env::Rng;

/// What the lives of all nodes share.
#[derive(Clone)]
pub(super) struct Lives {
    pub stage: Arc<Stage>,
    pub watch: Arc<Watch>,
    pub marks: Failpoints,
}

impl Lives {
    /// Adds a node's host to the world.
    pub(super) fn add(&self, sim: &mut turmoil::Sim<'_>, node: u64, disk: &SimDisk, rng: &Rng) {
        let (shared, disk, rng) = (self.clone(), disk.clone(), rng.fork("node", node));
        let lives = AtomicU64::new(0);
        sim.host(host(node), move || {
            let life = lives.fetch_add(1, Ordering::SeqCst);
            let options = options(node, life == 0, &rng);
            let env = environment(rng.fork("life", life), &shared.marks);
            shared.watch.restarted(node);
            let started = Node::start_on(options, env, disk.open(), Writer::Task);
            live(node, started, shared.clone())
        });
    }
}

async fn live(
    id: u64,
    started: BoxFuture<'static, Result<Node, NodeError>>,
    shared: Lives,
) -> turmoil::Result {
    let node = started.await?;
    loop {
        if let Ok(ended) = timeout(INTERVAL, node.stopped()).await {
            return Ok(ended?);
        }
        shared.watch.look(id, &node);
        if *shared.stage.stop.lock() == Stop::Asked(id) {
            node.stop().await;
            *shared.stage.stop.lock() = Stop::Done(id);
            // A process would end here. The nemesis ends the host, so that its connections close now and not with the next life.
            return pending().await;
        }
    }
}
