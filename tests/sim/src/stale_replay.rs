//! What was said before and arrives late.
//!
//! What a machine said before its disk was replaced must not last once the new disk has been announced: the directory would name a disk
//! that is gone. And a write that was done must not be done again.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::net::ConnectionClass;
use flotilla_proto::ctrl_v1::shard_ctrler_service_client::ShardCtrlerServiceClient;
use flotilla_proto::ctrl_v1::{NodeRecord, Register, RegisterRequest};
use flotilla_proto::identity::with_identity;
use flotilla_proto::kv_v1::shard_kv_service_client::ShardKvServiceClient;
use flotilla_proto::kv_v1::{Code, CommandRequest};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::net::{HostId, address};
use crate::observe;
use crate::world::{CLUSTER, World};
use flotilla_env::Rng;

/// How long somebody may take to answer.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of the client that stands for the network's memory.
const REGISTRATION_REPLAY_CLIENT: u64 = 960;
/// The number of the client that sends again what others wrote.
const WRITE_REPLAY_CLIENT: u64 = 961;
/// How long a node may work on that, in milliseconds.
const SERVER_TIMEOUT_MS: u32 = 1_000;

/// What the directory says of a machine now, as far as any controller here knows.
pub fn registered_node(world: &World, id: HostId) -> Option<NodeRecord> {
    let lookup = |controller: HostId| {
        world.host(controller).with_node(|node| {
            let group = node.replicas().controller()?;
            let registry = group.machine().registry().clone();
            Some((registry.revision, registry.node(id).cloned()))
        })
    };
    let all = world.host_ids().into_iter().filter_map(|controller| lookup(controller).flatten());
    all.max_by_key(|(revision, _)| *revision).and_then(|(_, record)| record)
}

/// The registration behind this record arrives once more, at every controller.
pub async fn replay_registration(world: &Arc<World>, record: NodeRecord) {
    let NodeRecord { node, address: node_address, zone, disk, .. } = record;
    let register = Register { cluster: CLUSTER.to_string(), node, disk, address: node_address, zone };
    let env = world.client_env(REGISTRATION_REPLAY_CLIENT);
    for controller in 1..=world.plan.controllers {
        let Ok(service) = env.network.connect(&address(controller), ConnectionClass::Client) else {
            continue;
        };
        let request = RegisterRequest { register: Some(register.clone()) };
        let mut grpc = ShardCtrlerServiceClient::new(service);
        // Whether anybody took it does not matter.
        let _ = timeout(RPC_TIMEOUT, grpc.register(with_identity(request, Some(CLUSTER)))).await;
    }
    world.count("late_registrations", 1);
}

/// Until a moment, writes that their clients know to be done arrive once more: up to seconds later, from elsewhere, at whoever leads by
/// then. As if a process went on with what another one began (F23). That none acts twice, the histories must show.
pub async fn replay_writes(world: Arc<World>, rng: Rng, deadline: Instant) {
    world.net.writes.enable();
    // What is under way then is given up.
    let _ = timeout_at(deadline, replay_loop(&world, &rng)).await;
}

async fn replay_loop(world: &Arc<World>, rng: &Rng) {
    loop {
        sleep(rng.millis(50, 1_000)).await;
        if let Some(write) = world.net.writes.take_random(rng) {
            sleep(rng.millis(0, rng.one_of(&[10, 1_000, 5_000]))).await;
            replay_write(world, write).await;
        }
    }
}

async fn replay_write(world: &Arc<World>, write: CommandRequest) {
    let views = observe::poll_nodes(world, false);
    let env = world.client_env(WRITE_REPLAY_CLIENT);
    // Its shard may have moved. Who does not serve it refuses.
    for (gid, _) in &world.plan.groups {
        let Some((node, _)) = observe::find_leader(&views, *gid) else { continue };
        let Ok(service) = env.network.connect(&address(node), ConnectionClass::Client) else { continue };
        let request = CommandRequest { gid: *gid, timeout_ms: SERVER_TIMEOUT_MS, ..write.clone() };
        let mut grpc = ShardKvServiceClient::new(service);
        let response = timeout(RPC_TIMEOUT, grpc.command(with_identity(request, Some(CLUSTER)))).await;
        let response = response.ok().and_then(Result::ok);
        let code = response.and_then(|response| response.into_inner().reply).map(|reply| reply.code());
        // Answered as before, or too old for that: it reached those who must remember it.
        if matches!(code, Some(Code::Ok | Code::SessionExpired)) {
            world.count("late_writes", 1);
        }
    }
}
