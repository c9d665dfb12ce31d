//! The failover phase checks that the failure of one node does not affect the clients of the others.
//!
//! In the fault phase any client may lose a reply, because faults overlap and can cost a group its quorum.
//! Each [`Round`] of this phase instead has one fault of one node in a converged cluster, so the
//! [`FailoverWorkload`] can demand a true reply to every request through any other node. The victim is
//! usually the node to which those requests are forwarded. It returns while the clients still run. The same
//! is demanded for one gRPC client of each other node.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_env::Rng;
use flotilla_proto::v1::IncrementRequest;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_shardkv::KvLimits;
use flotilla_types::{GroupId, ShardId};
use flotilla_workload::{FailoverOptions, FailoverWorkload};
use futures::future::try_join_all;
use tokio::time::sleep;

use crate::availability::shard_of_each_group;
use crate::disk::Stall;
use crate::host::Crash;
use crate::liveness::key_in_shard;
use crate::net::{HostId, address, connect};
use crate::observe::{self, Digests};
use crate::run::{RunError, wait_for_convergence};
use crate::run_status;
use crate::world::World;

/// The clients' timeout. It exceeds the gateway's, and the failover under a seed's slowest settings.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(12);
/// The requests of each client before the fault, after which the keys are contended.
const WARM_UP_REQUESTS: u64 = 8;
/// How long the clients run after the victim has returned, and may commit what it had been sent.
const AFTERMATH: Duration = Duration::from_secs(2);
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
/// With smaller chunks, a move may hold the writes to a busy shard for longer than the clients wait.
const MOVE_CHUNK_BYTES_MIN: usize = 1024;
/// The client number of the gRPC clients, and the time between two of their requests.
const GRPC_CLIENT: u64 = 699;
const GRPC_THINK_TIME: Duration = Duration::from_millis(100);

/// How a node fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeFault {
    /// As with `SIGSTOP`.
    Pause,
    /// All links between it and the other nodes are blocked. Clients still reach it.
    CutOff,
    /// The links from it to the other nodes are blocked.
    CannotSend,
    /// The links to it from the other nodes are blocked.
    CannotReceive,
    /// Its connections to the other nodes are reset, once.
    Reset,
    /// Its disk hangs.
    StalledDisk,
    /// Its process is killed, or its host loses power.
    Crash(Crash),
    /// It shuts down gracefully.
    Stop,
}

impl NodeFault {
    /// All faults.
    pub const ALL: [Self; 9] = [
        Self::Pause,
        Self::CutOff,
        Self::CannotSend,
        Self::CannotReceive,
        Self::Reset,
        Self::StalledDisk,
        Self::Crash(Crash::Kill),
        Self::Crash(Crash::PowerCut),
        Self::Stop,
    ];

    /// Injects the fault. It lasts until [`end_faults`].
    pub fn inject(self, world: &Arc<World>, victim: HostId) {
        let others = world.host_ids().into_iter().filter(|node| *node != victim);
        match self {
            Self::Pause => world.pause(victim),
            Self::CutOff => {
                [Self::CannotSend, Self::CannotReceive].iter().for_each(|it| it.inject(world, victim))
            }
            Self::CannotSend => others.for_each(|other| world.net.block(victim, other)),
            Self::CannotReceive => others.for_each(|other| world.net.block(other, victim)),
            Self::Reset => others.for_each(|other| world.net.reset(victim, other)),
            Self::StalledDisk => world.host(victim).disk.stall(Stall::Everything),
            Self::Crash(crash) => drop(world.crash(victim, crash)),
            Self::Stop => drop(world.stop(victim)),
        }
    }
}

/// Ends all faults of `victim`, and starts it if it is down or has yet to stop.
pub async fn end_faults(world: &Arc<World>, victim: HostId) {
    world.net.heal_all();
    world.resume(victim);
    let host = world.host(victim);
    host.disk.heal();
    while host.is_running() && host.with_node(|_| ()).is_none() {
        sleep(Duration::from_millis(20)).await;
    }
    world.start(victim);
}

/// What else happens to the first shard of a [`Round`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change {
    /// Just before the fault, another node becomes its leader. The victim still has the forwarded commands.
    Leader(HostId),
    /// It starts to move to this group just before the fault.
    Move(GroupId),
}

/// One fault of one node, under the [`FailoverWorkload`].
#[derive(Clone, Debug)]
pub struct Round {
    /// The seed of the workload. The rounds in one cluster must have different ones.
    pub seed: u64,
    /// The shards of the workload's first and second hashtag.
    pub shards: [u32; 2],
    /// The node that fails.
    pub victim: HostId,
    /// Whether the victim has clients too. A reply that they lose excuses a lost job.
    pub victim_has_clients: bool,
    /// How it fails.
    pub fault: NodeFault,
    /// The time until it returns.
    pub duration: Duration,
    /// What else happens.
    pub change: Option<Change>,
    /// The time after which a client resends a request.
    pub client_timeout: Duration,
}

impl Round {
    /// Runs the round on a converged cluster.
    ///
    /// # Errors
    /// Describes the violations, and the round.
    pub async fn run(&self, world: &Arc<World>, client: &Client) -> Result<(), String> {
        let target = Arc::new(world.redis_target());
        let workload = FailoverWorkload::start(&target, &world.stopwatch, self.options(world));
        let others = world.host_ids().into_iter().filter(|node| *node != self.victim);
        let grpc_clients = try_join_all(others.map(|node| self.count_over_grpc(world, node)));
        let progress = tokio::select! {
            biased;
            progress = Box::pin(self.disturb(world, client, &workload)) => progress,
            Err(violation) = grpc_clients => {
                end_faults(world, self.victim).await;
                Err(violation)
            }
        };
        let checked = workload.finish(PROGRESS_TIMEOUT).await;
        for (name, count) in target.counts() {
            world.count(&format!("redis_{name}"), count);
        }
        checked.and(progress).map_err(|violation| format!("{violation}; in {self:?}"))
    }

    fn options(&self, world: &World) -> FailoverOptions {
        let nodes = world.host_ids();
        let (mut failing_nodes, healthy_nodes): (Vec<_>, _) =
            (0..nodes.len()).partition(|index| nodes[*index] == self.victim);
        failing_nodes.retain(|_| self.victim_has_clients);
        let hashtag = |index: usize| {
            key_in_shard(&format!("failover-{}-{index}-", self.seed), self.shards[index], world.shards())
        };
        let hashtags = [0, 1].map(hashtag);
        FailoverOptions {
            seed: self.seed,
            hashtags,
            healthy_nodes,
            failing_nodes,
            timeout: self.client_timeout,
        }
    }

    /// Increments a key through the gRPC gateway of `node`, without an idempotency key, until a reply is
    /// wrong.
    async fn count_over_grpc(&self, world: &World, node: HostId) -> Result<(), String> {
        let mut kv = KvClient::new(connect(&world.client_env(GRPC_CLIENT), &address(node)));
        let key =
            key_in_shard(&format!("failover-{}-grpc-{node}-", self.seed), self.shards[0], world.shards());
        for count in 1.. {
            let request = IncrementRequest { key: key.clone().into(), ..Default::default() };
            match Box::pin(kv.increment(request)).await.map(|response| response.into_inner().value) {
                Ok(value) if value == count => sleep(GRPC_THINK_TIME).await,
                reply => return Err(format!("increment {count} through healthy node {node} got {reply:?}")),
            }
        }
        Ok(())
    }

    async fn disturb(
        &self,
        world: &Arc<World>,
        client: &Client,
        workload: &FailoverWorkload,
    ) -> Result<(), String> {
        let rng = Rng::new(self.seed).fork("failover timing", 0);
        workload.wait_for_replies(WARM_UP_REQUESTS, PROGRESS_TIMEOUT).await?;
        let shard = ShardId(self.shards[0]);
        let admin = client.admin();
        // The controller may refuse a change, for example while the scheduler makes another.
        let has_changed = match self.change {
            Some(Change::Leader(node)) => {
                Box::pin(admin.transfer_leader(client.config().owner(shard), node)).await.is_ok()
            }
            Some(Change::Move(gid)) => Box::pin(admin.move_shard(shard, gid)).await.is_ok(),
            None => false,
        };
        world.count("failovers_with_change", has_changed.into());
        sleep(rng.millis(0, 30)).await;
        let at_ns = world.stopwatch.now_ns();
        self.fault.inject(world, self.victim);
        workload.slow_down();
        sleep(self.duration).await;
        end_faults(world, self.victim).await;
        world.record_fault(at_ns, "failover", &[self.victim], &format!("{self:?}"), "clients were running");
        sleep(AFTERMATH).await;
        workload.wait_for_replies(1, PROGRESS_TIMEOUT).await
    }
}

/// Runs the plan's rounds, and leaves the cluster converged.
pub(crate) async fn run(world: &Arc<World>, client: &Client) -> Result<(), RunError> {
    for number in 0..world.plan.failovers {
        run_status::enter_phase("failover");
        // A drain that has yet to continue would change the quorums.
        crate::growth::undrain_all(client).await.map_err(|error| RunError::new("liveness", error))?;
        wait_for_convergence(world, client).await?;
        let Some(round) = draw_round(world, &world.rng.fork("failover", number)) else { continue };
        // A fault that only disconnects a client in this round may double or lose its write in a later one.
        if let Err(violation) = Box::pin(round.run(world, client)).await {
            world.record_violation("failover", violation);
        }
        wait_for_convergence(world, client).await?;
    }
    Ok(())
}

/// Draws a round, unless the cluster may fail a request without any fault, or cannot spare a node.
fn draw_round(world: &World, rng: &Rng) -> Option<Round> {
    let settings = &world.plan.settings;
    // A write whose session has expired has an unknown outcome.
    let with_default_sessions =
        KvLimits { idempotency_bytes_max: settings.kv_limits.idempotency_bytes_max, ..KvLimits::default() };
    let views = observe::poll_nodes(world, Digests::Skip);
    let can_spare_a_node =
        observe::replicas(&views).all(|(_, replica)| observe::replica_hosts(&views, replica.gid).len() >= 3);
    let has_corruption = world.hosts().any(|(_, host)| host.has_corruption());
    if settings.kv_limits != with_default_sessions || !can_spare_a_node || has_corruption {
        return None;
    }
    let mut groups = Vec::from_iter(shard_of_each_group(world));
    rng.shuffle(&mut groups);
    let (gid, shard) = *groups.first()?;
    let (other_gid, other_shard) = *groups.last()?;
    let (leader, _) = observe::find_leader(&views, gid)?;
    let mut followers = observe::replica_hosts(&views, gid);
    followers.retain(|node| *node != leader);
    let can_move = other_gid != gid && settings.chunk_bytes >= MOVE_CHUNK_BYTES_MIN;
    Some(Round {
        seed: rng.next_u64(),
        shards: [shard, other_shard],
        victim: if rng.permille(800) { leader } else { rng.one_of(&world.host_ids()) },
        victim_has_clients: rng.permille(400),
        fault: if rng.permille(200) { NodeFault::Pause } else { *rng.pick(&NodeFault::ALL)? },
        duration: rng.millis(100, rng.one_of(&[1_000, 5_000, 5_000, 13_000])),
        change: match rng.below(4) {
            0 => Some(Change::Leader(rng.one_of(&followers))),
            1 if can_move => Some(Change::Move(GroupId(other_gid))),
            _ => None,
        },
        client_timeout: CLIENT_TIMEOUT,
    })
}
