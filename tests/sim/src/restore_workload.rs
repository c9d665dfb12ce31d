//! The way back: the machines lose everything, another cluster is born on them, and the last dump is restored into it, under
//! faults of the network, the object store and the nodes that drive it. What the cluster then holds must be the dump.
//!
//! ```text
//!   the dump of the last migration --> begin_anew: bare machines, another cluster, other shards and groups
//!      --> faults: ask a node for the restore, kill it on the way, ask another one --> heal --> it must arrive
//!      --> every row of every leader's export, against the dump's (I11) --> the cluster takes writes
//! ```
//!
//! The first cluster's history is over by then: nothing of the second goes into it.
//!
//! Does not check: sessions (they may be in several shards here), a cluster in use that refuses, a restore that nobody finishes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::history::{Text, View};
use flotilla_checker::invariants::cut::Dump;
use flotilla_env::Environment;
use flotilla_env::net::ConnectionClass;
use flotilla_proto::restore_v1::restore_service_client::RestoreServiceClient;
use flotilla_proto::restore_v1::{Progress, RunRequest};
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::RowKind;
use flotilla_types::{EngineError, GroupId, Reader};
use flotilla_workload::{Site, is_brief};
use tokio::time::{Instant, sleep, timeout};

use crate::migration_workload::{self, read_back};
use crate::net::{MachineId, address};
use crate::run::{Failed, birth, converge, heal, write_everywhere};
use crate::world::World;
use crate::{observe, stage};
use flotilla_env::Rng;

/// The number of the client that asks.
const RESTORER: u64 = 960;
/// How long the healed cluster may take to hold the dump.
const ARRIVE: Duration = Duration::from_secs(120);
/// How long a node may be silent before another one is asked.
const SILENCE: Duration = Duration::from_secs(30);
/// Between two nodes that are asked.
const PAUSE: Duration = Duration::from_millis(300);

/// The rows of a cluster: the number of the write that left each, and its value.
type Rows = BTreeMap<Text, (u64, Text)>;

/// Everything is lost, and the last dump comes back. Nothing happens where there is none.
pub async fn come_back(world: &Arc<World>, site: &Site) -> Result<(), Failed> {
    let Some((url, dump)) = last_dump(world) else { return Ok(()) };
    stage::enter("restore");
    let rng = world.rng.fork("restore", 0);
    world.begin_anew(u32::try_from(rng.of(&[1, 2, 3, 5, 8])).unwrap_or(1));
    world.ids().into_iter().for_each(|id| world.start(id));
    let groups = usize::try_from(rng.range(1, world.plan.groups.len() as u64)).unwrap_or(1);
    let client = birth(world, site, groups).await?;
    let mut restorer = Restorer { world: world.clone(), env: world.client_world(RESTORER), rng, url };
    if !world.plan.classes.is_empty() {
        restorer.through_trouble().await;
        heal(world);
    }
    restorer.arrive().await.map_err(|why| Failed::new("liveness", why))?;
    converge(world, &client).await?;
    if let Some(wrong) = compare(world, &dump) {
        world.violation("I11", format!("after the restore of migration {}: {wrong}", dump.migration));
    }
    world.count("dumps_restored", 1);
    world.count("rows_restored", dump.rows.len() as u64);
    write_everywhere(world, &client).await?;
    converge(world, &client).await
}

/// The dump of the last migration that was done, and where it is.
fn last_dump(world: &World) -> Option<(String, Dump)> {
    let carried = world.carried.lock().clone();
    let last = carried.iter().rev().find(|carried| carried.done_ns.is_some())?;
    // What cannot be read back is a violation of its own, later.
    let dump = read_back(world, last, world.stopwatch.now_ns())?.ok()?;
    Some((migration_workload::url(&last.prefix), dump))
}

/// Whoever asks for the restore.
struct Restorer {
    world: Arc<World>,
    env: Environment,
    rng: Rng,
    url: String,
}

/// What became of a restore at one node.
enum At {
    /// It is there.
    Done,
    /// It failed there, or broke off.
    Not(String),
}

impl Restorer {
    /// Asks one node after the other; those that drive are killed on the way, some times.
    async fn through_trouble(&mut self) {
        let plan = &self.world.plan;
        self.world.net.set_weather(plan.weather.clone());
        self.world.store.set_weather(plan.store.clone());
        self.world.faults.set_quiet(plan.classes.iter().all(|class| *class != crate::plan::Class::Sites));
        for _ in 0..self.rng.range(1, 3) {
            let node = self.node();
            let until_killed = self.rng.millis(0, self.rng.of(&[50, 500, 3_000]));
            let ended = timeout(until_killed, self.at(node)).await;
            let Err(_) = ended else { continue };
            self.kill(node).await;
        }
    }

    async fn kill(&self, node: MachineId) {
        // In the middle of whatever is being written.
        if self.rng.permille(300) {
            self.world.machine(node).drive.cut_after(self.rng.range(0, 40));
            sleep(self.rng.millis(1, 100)).await;
        }
        if self.world.crash(node, self.rng.permille(500)) {
            self.world.count("drivers_killed", 1);
        }
        sleep(self.rng.millis(20, 3_000)).await;
        self.world.start(node);
    }

    /// In a healed world it must arrive.
    async fn arrive(&self) -> Result<(), String> {
        let until = Instant::now() + ARRIVE;
        loop {
            let node = self.node();
            let why = match self.at(node).await {
                At::Done => return Ok(()),
                At::Not(why) => why,
            };
            self.world.event("restore_not_yet", Some(node), &why);
            if Instant::now() > until {
                return Err(format!("the restore does not arrive: {why}"));
            }
            sleep(PAUSE).await;
        }
    }

    fn node(&self) -> MachineId {
        self.rng.of(&self.world.ids())
    }

    /// Asks one node, and hears it out.
    async fn at(&self, node: MachineId) -> At {
        let request = RunRequest { url: self.url.clone(), ..RunRequest::default() };
        let service = match self.env.network.connect(&address(node), ConnectionClass::Client) {
            Ok(service) => service,
            Err(error) => return At::Not(error.to_string()),
        };
        let mut grpc = RestoreServiceClient::new(service);
        let mut stream = match timeout(SILENCE, grpc.run(request)).await {
            Ok(Ok(opened)) => opened.into_inner(),
            Ok(Err(status)) => return At::Not(status.message().to_owned()),
            Err(_) => return At::Not("no answer".to_owned()),
        };
        let mut last = Progress::default();
        loop {
            match timeout(SILENCE, stream.message()).await {
                Ok(Ok(Some(step))) => last = step,
                Ok(Ok(None)) if last.done => return At::Done,
                Ok(Ok(None)) if !last.failure.is_empty() => return At::Not(last.failure),
                Ok(Ok(None)) => return At::Not("it broke off".to_owned()),
                Ok(Err(status)) => return At::Not(status.message().to_owned()),
                Err(_) => return At::Not(format!("silent in {}", last.phase)),
            }
        }
    }
}

/// What the cluster holds that the dump does not, or the other way round.
fn compare(world: &World, dump: &Dump) -> Option<String> {
    let views = observe::look(world, false);
    let found = match contents(world, &views) {
        Ok(found) => found,
        Err(why) => return Some(why),
    };
    // What had only a short time to live may have expired since.
    let mut lasting = dump.rows.iter().filter(|(_, (_, value))| !is_brief(value));
    let lost = lasting.find(|(key, row)| found.get(*key) != Some(row));
    let lost = lost.map(|(key, row)| format!("{key} is {:?} and not {row:?}", found.get(key)));
    let more = || found.keys().find(|key| !dump.rows.contains_key(*key));
    lost.or_else(|| more().map(|key| format!("{key} is there, and not in the dump")))
}

/// Every row of every shard, as a dump would have it, from the leaders.
fn contents(world: &World, views: &[View]) -> Result<Rows, String> {
    let mut rows = Rows::new();
    let mut shards = 0;
    for (gid, _) in &world.plan.groups {
        let Some((node, _)) = observe::leader(views, *gid) else { continue };
        let group = world.machine(node).ask(|node| node.replicas().shards(GroupId(*gid))).flatten();
        let Some(group) = group else { continue };
        let pin = group.pin().map_err(|error| error.to_string())?;
        let read = pin.read(|machine, reader| export(machine, reader, &mut rows));
        shards += read.map_err(|error| error.to_string())?;
    }
    match shards == world.shards() {
        true => Ok(rows),
        false => Err(format!("{shards} of {} shards are served", world.shards())),
    }
}

fn export(machine: &ShardKv, reader: &dyn Reader, rows: &mut Rows) -> Result<u32, EngineError> {
    let mut shards = 0;
    for exported in machine.exports() {
        shards += 1;
        for row in machine.export(reader, exported.shard, b"", b"") {
            let row = row?;
            if row.kind == RowKind::Data {
                rows.insert(Text(row.key), (row.version, Text(row.value)));
            }
        }
    }
    Ok(shards)
}
