//! The disaster phase. Most nodes are lost for good while clients write and shards move, and an operator
//! recovers the cluster as `flotilla recover` does.
//!
//! ```text
//!   write a base value to every key --> start writers, admins and the seed's network faults
//!      --> cut some future survivors off, so that they fall behind --> kill the other nodes
//!      --> plan and apply, offline for the controller, with crashes --> a lost node returns and must exit
//!      --> replace the lost nodes by empty ones --> the recovery must complete --> check the data
//! ```
//!
//! A recovery may lose writes, so these operations are not part of the linearizable history. Instead, the
//! recovery must have told the truth: a write is missing only from a shard that the record lists, and only if
//! it was issued before the disaster. No write is applied twice, and no version or fencing token is reused.
//! Transactions and a watcher run alongside; `recovery_txns.rs` has their checks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_node::recovery::{Operator, RecoveryError, recover_controller_on};
use flotilla_proto::ctrl_v1::{Recovery, RecoveryPhase, RefillSource};
use flotilla_raft_store::LogWriterMode;
use flotilla_types::keys::is_hidden;
use flotilla_types::shard_of_key;
use flotilla_workload::{AdminOptions, AdminWorkload, WorkloadContext, has_short_ttl};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::etcd::Keyspaces;
use crate::growth::undrain_all;
use crate::host::Crash;
use crate::net::{HostId, address};
use crate::recovery_txns::RecoveryTxns;
use crate::restore_workload::last_dump;
use crate::run::{RunError, admin_options, heal, wait_for_convergence};
use crate::run_status;
use crate::world::World;
use flotilla_env::Rng;

/// The client numbers of the operator, the first writer and the first admin.
const OPERATOR_CLIENT: u64 = 970;
const FIRST_WRITER_CLIENT: u64 = 971;
const FIRST_ADMIN_CLIENT: u64 = 980;
const WRITERS: u64 = 3;
/// The number of keys that the writers append to.
const KEYS: u64 = 24;
/// How long each step of the recovery may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long the etcd clients run at full speed, which includes the disaster.
const ETCD_BUSY_DURATION: Duration = Duration::from_secs(10);

/// An acknowledged append.
struct Acked {
    key: String,
    token: String,
    version: u64,
    issued: Instant,
    returned: Instant,
}

fn violation(message: impl std::fmt::Display) -> RunError {
    RunError::new("recovery", message)
}

/// Runs the phase on a converged cluster.
pub(crate) async fn lose_quorum_and_recover(
    world: &Arc<World>,
    context: &WorkloadContext,
    client: &Client,
    keyspaces: &mut Keyspaces,
) -> Result<(), RunError> {
    run_status::enter_phase("disaster");
    let rng = world.rng.fork("disaster", 0);
    for key in 0..KEYS {
        client.put(format!("recovery-{key}"), "base;").await.map_err(violation)?;
    }
    wait_for_convergence(world, client).await?;
    let acked = Arc::new(Mutex::new(Vec::new()));
    let stop = CancellationToken::new();
    let txns = Box::pin(RecoveryTxns::start(world, context, &stop)).await?;
    keyspaces.start(ETCD_BUSY_DURATION);
    let mut writers = Vec::new();
    for number in FIRST_WRITER_CLIENT..FIRST_WRITER_CLIENT + WRITERS {
        let writer = Box::pin(context.connect(number)).await.map_err(violation)?;
        writers.push(tokio::spawn(write(writer, rng.fork("writer", number), acked.clone(), stop.clone())));
    }
    let interval = Duration::from_millis(50)..Duration::from_millis(400);
    let options =
        AdminOptions { admins: 1, first_client: FIRST_ADMIN_CLIENT, interval, ..admin_options(&world.plan) };
    let admins = AdminWorkload::start(options, context);
    world.net.set_link_faults(world.plan.link_faults.clone());
    sleep(rng.millis(100, 2_000)).await;
    let (lost, survivors, token) = strike(world, client, &rng).await;
    let disaster = Instant::now();
    timeout(STEP_TIMEOUT, admins.stop()).await.map_err(|_| violation("an admin call hung"))?;

    run_status::enter_phase("recovery");
    let dump = last_dump(world).filter(|_| rng.permille(700));
    let refill = dump.as_ref().map(|(url, _)| RefillSource { url: url.clone(), ..RefillSource::default() });
    let operator =
        Operator::new(world.client_env(OPERATOR_CLIENT), survivors.iter().copied().map(address).collect());
    let is_recovering = Box::pin(begin(world, &operator, &lost, refill, &rng)).await?;
    let mut recovery = Recovery::default();
    if is_recovering {
        for _ in 0..rng.below(3) {
            sleep(rng.millis(0, 1_200)).await;
            let victim = rng.one_of(&survivors);
            world.crash(victim, Crash::random(&rng));
            sleep(rng.millis(20, 1_000)).await;
            world.start(victim);
        }
        let serving = Box::pin(wait_for_phase(&operator, RecoveryPhase::Replicating)).await?;
        // The nodes that `--controllers` has listed so far may all be lost.
        let controller = serving.groups.iter().find(|group| group.gid == 0).and_then(|group| group.survivor);
        world.list_as_controller(controller.map_or(survivors[0], |replica| replica.node));
        return_and_expect_exit(world, rng.one_of(&Vec::from_iter(lost.iter().copied()))).await?;
        lost.iter().for_each(|host| world.host(*host).disk.wipe());
    }
    world.ignore_hosts(BTreeSet::new());
    heal(world);
    if is_recovering {
        // A group that had a replica on every node cannot get them all back while one is drained.
        let undrain = async {
            while undrain_all(client).await.is_err() {
                sleep(RETRY_INTERVAL).await;
            }
        };
        Box::pin(timeout(STEP_TIMEOUT, undrain)).await.map_err(|_| violation("a drain cannot be undone"))?;
        recovery = Box::pin(wait_for_phase(&operator, RecoveryPhase::Done)).await?;
    }
    stop.cancel();
    futures::future::join_all(writers).await;
    Box::pin(txns.check(client, &recovery, disaster)).await?;
    Box::pin(keyspaces.finish_recovery(&recovery)).await?;

    let acked = std::mem::take(&mut *acked.lock());
    check_writes(world, client, &recovery, &acked, disaster).await?;
    let refilled = recovery.refilled_shards();
    let dumped = dump.iter().flat_map(|(_, dump)| &dump.rows);
    let dumped = dumped.filter(|(key, (_, value))| !has_short_ttl(value) && !is_hidden(key.bytes()));
    for (key, (version, value)) in dumped.filter(|(key, _)| refilled.contains(&shard_of(world, &key.0))) {
        let found = client.get(key.0.clone()).await.map_err(violation)?;
        if found.as_ref().is_none_or(|found| (found.version, &found.value) != (*version, &value.0)) {
            return Err(violation(format!("{key} was refilled as {found:?} instead of {value}")));
        }
        world.count("recovery_rows_refilled", 1);
    }
    let lock = client
        .admin()
        .lock_migrations("after", Duration::from_secs(1), STEP_TIMEOUT)
        .await
        .map_err(violation)?;
    if lock.token <= token {
        return Err(violation(format!("fencing token {} was issued after token {token}", lock.token)));
    }
    count_outcome(world, &recovery);
    wait_for_convergence(world, client).await
}

/// Appends unique tokens to random keys until `stop` is cancelled.
async fn write(client: Client, rng: Rng, acked: Arc<Mutex<Vec<Acked>>>, stop: CancellationToken) {
    let client = client.with_timeout(Duration::from_millis(rng.one_of(&[300, 3_000, 20_000])));
    while !stop.is_cancelled() {
        let key = format!("recovery-{}", rng.below(KEYS));
        let token = format!("{:x}", rng.next_u64());
        let issued = Instant::now();
        if let Ok(written) = client.append(key.clone(), format!("{token};")).await {
            acked.lock().push(Acked {
                key,
                token,
                version: written.version,
                issued,
                returned: Instant::now(),
            });
        }
        sleep(rng.millis(10, 200)).await;
    }
}

/// Kills most nodes, after the others may have fallen behind. Returns both sets, and the last fencing token.
async fn strike(world: &Arc<World>, client: &Client, rng: &Rng) -> (BTreeSet<HostId>, Vec<HostId>, u64) {
    let mut survivors = world.host_ids();
    rng.shuffle(&mut survivors);
    let count = usize::try_from(rng.range(2, world.plan.nodes - 1)).unwrap_or(2);
    let lost: BTreeSet<HostId> = survivors.drain(..count).collect();
    let mut token = 0;
    if rng.permille(600) {
        for (survivor, host) in survivors.iter().flat_map(|it| lost.iter().map(move |host| (*it, *host))) {
            world.net.block(survivor, host);
            world.net.block(host, survivor);
        }
        sleep(rng.millis(100, 4_000)).await;
    }
    let short_timeout = client.with_timeout(Duration::from_millis(300)).admin();
    if let Ok(lock) = short_timeout.lock_migrations("before", Duration::from_secs(1), Duration::ZERO).await {
        token = lock.token;
    }
    for host in &lost {
        world.crash(*host, Crash::random(rng));
    }
    world.net.heal_all();
    world.ignore_hosts(lost.clone());
    world.record_event("disaster", None, &format!("nodes {lost:?} are lost"));
    (lost, survivors, token)
}

/// Plans and begins the recovery, planning again whenever that is refused. Returns false if there is nothing
/// to recover, or nothing to recover from.
///
/// # Errors
/// Fails if the recovery is still refused after two minutes.
pub async fn begin(
    world: &Arc<World>,
    operator: &Operator,
    lost: &BTreeSet<HostId>,
    refill: Option<RefillSource>,
    rng: &Rng,
) -> Result<bool, RunError> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        let result = match operator.plan(lost, refill.clone()).await {
            Ok(plan) => match plan.controller_survivor() {
                Some(survivor) => apply_offline(world, survivor.node, &plan, rng).await,
                None => operator.begin(&plan, Instant::now() + Duration::from_secs(10)).await.map(drop),
            },
            Err(error) => Err(error),
        };
        let Err(error) = result else { return Ok(true) };
        let message = error.to_string();
        world.record_event("recovery_refused", None, &message);
        let has_begun = operator
            .inspect_cluster()
            .await
            .is_ok_and(|inspection| !inspection.registry.recoveries.is_empty());
        if message.contains("nothing to recover") || message.contains("no shard group has a survivor") {
            return Ok(has_begun);
        }
        if Instant::now() > deadline {
            return Err(violation(format!("the recovery could not begin: {message}")));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Stops `node` and applies the plan to its disk. A power cut may interrupt the first attempt.
async fn apply_offline(
    world: &Arc<World>,
    node: HostId,
    plan: &flotilla_node::recovery::Plan,
    rng: &Rng,
) -> Result<(), RecoveryError> {
    world.crash(node, Crash::random(rng));
    let disk = &world.host(node).disk;
    let mut result = Ok(());
    for is_interrupted in [rng.permille(400), false] {
        let env = world.client_env(OPERATOR_CLIENT);
        let opened = disk.open();
        if is_interrupted {
            disk.detach_after(rng.range(0, 12));
        }
        result = recover_controller_on(&world.host(node).dir, plan, env, opened, LogWriterMode::Task).await;
        disk.crash(Crash::PowerCut);
    }
    world.start(node);
    result
}

async fn wait_for_phase(operator: &Operator, phase: RecoveryPhase) -> Result<Recovery, RunError> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    let mut state = String::new();
    while Instant::now() < deadline {
        if let Ok(inspection) = operator.inspect_cluster().await {
            let latest = inspection.registry.recoveries.last();
            if let Some(recovery) = latest.filter(|recovery| recovery.phase() >= phase) {
                return Ok(recovery.clone());
            }
            let waiting_for = inspection.controller_leader().map(|leader| &leader.waiting_for);
            state =
                format!("{latest:?} is waiting for {waiting_for:?}, with {:?}", inspection.registry.groups);
        }
        sleep(RETRY_INTERVAL).await;
    }
    Err(violation(format!("the recovery did not reach {phase:?}: {state}")))
}

/// Starts a lost node on its old disk. It must exit by itself.
async fn return_and_expect_exit(world: &Arc<World>, node: HostId) -> Result<(), RunError> {
    let host = world.host(node);
    let deadline = Instant::now() + STEP_TIMEOUT;
    world.start(node);
    while host.exit_result().is_none() && host.state.lock().start_failures == 0 {
        if Instant::now() > deadline {
            return Err(violation(format!("lost node {node} came back and kept running")));
        }
        sleep(Duration::from_millis(20)).await;
    }
    world.crash(node, Crash::Kill);
    host.state.lock().start_failures = 0;
    Ok(())
}

fn shard_of(world: &World, key: &[u8]) -> u32 {
    shard_of_key(key, world.shards()).get()
}

/// Compares the keys with the acknowledged appends and with the losses that the recovery has reported.
async fn check_writes(
    world: &World,
    client: &Client,
    recovery: &Recovery,
    acked: &[Acked],
    disaster: Instant,
) -> Result<(), RunError> {
    let losses = recovery.losses.clone().unwrap_or_default();
    let mut versions: BTreeMap<(u32, u64), &Acked> = BTreeMap::new();
    for write in acked {
        let shard = shard_of(world, write.key.as_bytes());
        let is_overtaken = |(_, later): (_, &&Acked)| later.returned < write.issued;
        if versions.range((shard, write.version)..(shard + 1, 0)).any(is_overtaken)
            || versions.insert((shard, write.version), write).is_some()
        {
            return Err(violation(format!(
                "version {} of shard {shard} was reused or went back",
                write.version
            )));
        }
    }
    for key in (0..KEYS).map(|key| format!("recovery-{key}")) {
        let shard = shard_of(world, key.as_bytes());
        let value =
            client.get(key.clone()).await.map_err(violation)?.map(|found| found.value).unwrap_or_default();
        let value = String::from_utf8_lossy(&value);
        let tokens: BTreeSet<&str> = value.split_terminator(';').collect();
        if tokens.len() != value.split_terminator(';').count() {
            return Err(violation(format!("an append to {key} was applied twice: {value}")));
        }
        if !tokens.contains("base") && !losses.incomplete().contains(&shard) {
            return Err(violation(format!("{key} in shard {shard} lost its base value, despite {losses:?}")));
        }
        for write in acked.iter().filter(|write| write.key == key && !tokens.contains(&*write.token)) {
            if write.issued > disaster || !losses.all().contains(&shard) {
                return Err(violation(format!(
                    "{key} in shard {shard} lost {}, despite {losses:?}",
                    write.token
                )));
            }
            world.count("recovery_writes_lost", 1);
        }
        let written = client.put(key.clone(), "last").await.map_err(violation)?;
        if versions.range((shard, written.version)..(shard + 1, 0)).next().is_some() {
            return Err(violation(format!("{key} got version {}, which was issued before", written.version)));
        }
    }
    Ok(())
}

fn count_outcome(world: &World, recovery: &Recovery) {
    for group in &recovery.groups {
        let kind = if group.gid == 0 { "controller" } else { "group" };
        world.count(&format!("recovery_{kind}_{:?}", group.action()).to_lowercase(), 1);
    }
    let losses = recovery.losses.clone().unwrap_or_default();
    for (name, shards) in [("stale", losses.stale), ("partial", losses.partial), ("missing", losses.missing)]
    {
        world.count(&format!("recovery_shards_{name}"), shards.len() as u64);
    }
    world.count("recoveries", u64::from(recovery.id != 0));
}
