//! What was said before and arrives late.
//!
//! What a machine said before its disk was replaced must not last once the new disk has been announced: the directory would name a disk
//! that is gone. And a write that was done must not be done again.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::net::ConnectionClass;
use flotilla_proto::ctrl_v1::shard_ctrler_service_client::ShardCtrlerServiceClient;
use flotilla_proto::ctrl_v1::{NodeRecord, Register, RegisterRequest};
use flotilla_proto::identity::stamp;
use flotilla_proto::kv_v1::shard_kv_service_client::ShardKvServiceClient;
use flotilla_proto::kv_v1::{Code, CommandRequest};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::net::{MachineId, address};
use crate::observe;
use crate::world::{CLUSTER, World};
use flotilla_env::Rng;

/// How long somebody may take to answer.
const ATTEMPT: Duration = Duration::from_secs(2);
/// The number of the client that stands for the network's memory.
const ECHO: u64 = 960;
/// The number of the client that sends again what others wrote.
const REPEATER: u64 = 961;
/// How long a node may work on that, in milliseconds.
const WORK_MS: u32 = 1_000;

/// What the directory says of a machine now, as far as any controller here knows.
pub fn registered(world: &World, id: MachineId) -> Option<NodeRecord> {
    let known = |at: MachineId| {
        world.machine(at).ask(|node| {
            let group = node.replicas().controller()?;
            let directory = group.machine().directory().clone();
            Some((directory.revision, directory.node(id).cloned()))
        })
    };
    let all = world.ids().into_iter().filter_map(|at| known(at).flatten());
    all.max_by_key(|(revision, _)| *revision).and_then(|(_, record)| record)
}

/// The registration behind this record arrives once more, at every controller.
pub async fn register_late(world: &Arc<World>, record: NodeRecord) {
    let NodeRecord { node, address: own, zone, disk, .. } = record;
    let register = Register { cluster: CLUSTER.to_string(), node, disk, address: own, zone };
    let env = world.client_world(ECHO);
    for controller in 1..=world.plan.controllers {
        let Ok(service) = env.network.connect(&address(controller), ConnectionClass::Client) else {
            continue;
        };
        let request = RegisterRequest { register: Some(register.clone()) };
        let mut grpc = ShardCtrlerServiceClient::new(service);
        // Whether anybody took it does not matter.
        let _ = timeout(ATTEMPT, grpc.register(stamp(request, Some(CLUSTER)))).await;
    }
    world.count("late_registrations", 1);
}

/// Until a moment, writes that their clients know to be done arrive once more: up to seconds later, from elsewhere, at whoever leads by
/// then. As if a process went on with what another one began (F23). That none acts twice, the histories must show.
pub async fn repeat_writes(world: Arc<World>, rng: Rng, until: Instant) {
    world.net.writes.keep();
    // What is under way then is given up.
    let _ = timeout_at(until, repeat_for_ever(&world, &rng)).await;
}

async fn repeat_for_ever(world: &Arc<World>, rng: &Rng) {
    loop {
        sleep(rng.millis(50, 1_000)).await;
        if let Some(write) = world.net.writes.take(rng) {
            sleep(rng.millis(0, rng.of(&[10, 1_000, 5_000]))).await;
            repeat(world, write).await;
        }
    }
}

async fn repeat(world: &Arc<World>, write: CommandRequest) {
    let views = observe::look(world, false);
    let env = world.client_world(REPEATER);
    // Its shard may have moved. Who does not serve it refuses.
    for (gid, _) in &world.plan.groups {
        let Some((node, _)) = observe::leader(&views, *gid) else { continue };
        let Ok(service) = env.network.connect(&address(node), ConnectionClass::Client) else { continue };
        let request = CommandRequest { gid: *gid, timeout_ms: WORK_MS, ..write.clone() };
        let mut grpc = ShardKvServiceClient::new(service);
        let answer = timeout(ATTEMPT, grpc.command(stamp(request, Some(CLUSTER)))).await;
        let answer = answer.ok().and_then(Result::ok);
        let code = answer.and_then(|answer| answer.into_inner().reply).map(|reply| reply.code());
        // Answered as before, or too old for that: it reached those who must remember it.
        if matches!(code, Some(Code::Ok | Code::SessionExpired)) {
            world.count("late_writes", 1);
        }
    }
}
