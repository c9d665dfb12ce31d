//! Replays old requests, as if the network had delayed them for seconds.
//!
//! * A node's registration from before its disk was wiped must not override the registration of the new disk.
//!   Otherwise the registry would name a disk that no longer exists.
//! * An acknowledged write must not be applied a second time.

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::ctrl_v1::shard_ctrler_service_client::ShardCtrlerServiceClient;
use flotilla_proto::ctrl_v1::{NodeRecord, Register, RegisterRequest};
use flotilla_proto::identity::with_identity;
use flotilla_proto::kv_v1::shard_kv_service_client::ShardKvServiceClient;
use flotilla_proto::kv_v1::{Code, CommandRequest};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::net::{FIRST_CLIENT_HOST, HostId, address, connect, peer_address};
use crate::observe::{self, Digests};
use crate::world::World;
use flotilla_env::Rng;

const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// The client number that replays registrations.
const REGISTRATION_REPLAY_CLIENT: u64 = 960;
/// The client number that replays writes.
const WRITE_REPLAY_CLIENT: u64 = 961;
/// The server-side timeout of a replayed write.
const SERVER_TIMEOUT_MS: u32 = 1_000;

/// Returns the node's record from the most up-to-date controller replica.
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

/// Sends the registration that produced `record` to every controller node again.
pub async fn replay_registration(world: &Arc<World>, record: NodeRecord) {
    let register = {
        let NodeRecord { node, address, peer_address, redis_address, etcd_address, zone, disk, .. } = record;
        Register {
            cluster: world.cluster().to_string(),
            node,
            disk,
            address,
            peer_address,
            redis_address,
            etcd_address,
            zone,
            cluster_version_min: 1,
            cluster_version_max: record.cluster_version_max,
        }
    };
    let env = world.client_env(REGISTRATION_REPLAY_CLIENT);
    for controller in 1..=world.plan.controllers {
        let request = RegisterRequest { register: Some(register.clone()), signed_copy: Vec::new() };
        let mut grpc = ShardCtrlerServiceClient::new(connect(&env, &peer_address(controller)));
        // The result is irrelevant; the convergence check detects any lasting effect.
        let _ = timeout(RPC_TIMEOUT, grpc.register(with_identity(request, Some(world.cluster())))).await;
    }
    world.count("late_registrations", 1);
}

/// Starts to capture the writes that can be replayed.
pub fn capture_writes(world: &World) {
    // A write id belongs to its sender, so a user's copy of a gateway's write would be a new write.
    world.net.writes.enable(if world.plan.users { FIRST_CLIENT_HOST } else { 0 });
}

/// Replays acknowledged writes until `deadline`. Each is sent with its original write id, but from another
/// host and up to seconds later, to the current leaders. The history checkers detect a write that is applied
/// twice.
pub async fn replay_writes(world: Arc<World>, rng: Rng, deadline: Instant) {
    capture_writes(&world);
    // A replay that is in flight at the deadline is abandoned.
    let _ = timeout_at(deadline, replay_loop(&world, &rng)).await;
}

async fn replay_loop(world: &Arc<World>, rng: &Rng) {
    loop {
        sleep(rng.millis(50, 1_000)).await;
        if let Some((sender, write)) = world.net.writes.take_random(rng) {
            sleep(rng.millis(0, rng.one_of(&[10, 1_000, 5_000]))).await;
            replay_write(world, sender, write).await;
        }
    }
}

/// Sends `write` to the leader of every group, as the user of the host `sender`.
pub async fn replay_write(world: &Arc<World>, sender: HostId, write: CommandRequest) {
    let views = observe::poll_nodes(world, Digests::Skip);
    let env = world.client_env_as(WRITE_REPLAY_CLIENT, sender.saturating_sub(FIRST_CLIENT_HOST));
    // The shard may have moved, so try every group. Those that do not own it refuse.
    for (gid, _) in &world.plan.groups {
        let Some((node, _)) = observe::find_leader(&views, *gid) else { continue };
        let request = CommandRequest { gid: *gid, timeout_ms: SERVER_TIMEOUT_MS, ..write.clone() };
        let mut grpc = ShardKvServiceClient::new(connect(&env, &address(node)));
        let response =
            timeout(RPC_TIMEOUT, grpc.command(with_identity(request, Some(world.cluster())))).await;
        let response = response.ok().and_then(Result::ok);
        let code = response.and_then(|response| response.into_inner().reply).map(|reply| reply.code());
        // These codes mean that the serving group checked the write against its sessions.
        if matches!(code, Some(Code::Ok | Code::SessionExpired)) {
            world.count("late_writes", 1);
        }
    }
}
