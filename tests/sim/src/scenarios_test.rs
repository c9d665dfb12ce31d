//! What the writers of a whole cluster notice of moves, restarts and slow disks, with the default settings. Time is simulated, so bounds on it
//! can be asserted: they count round trips, syncs and timers, and neither processors nor neighbours.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_env::failpoints::probe;
use flotilla_node::Settings;
use flotilla_proto::kv_v1::{MoveProgress, ReplicaStatus};
use flotilla_types::{GroupId, ShardId, shard_of_key};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::host::Life;
use crate::net::MachineId;
use crate::plan::{Overrides, Plan};
use crate::trace::Trace;
use crate::world::World;
use crate::{matrix, observe, run};

const PATIENCE: Duration = Duration::from_secs(60);
const WRITERS: usize = 4;
/// The nodes of groups 1 and 2, as in the table of trouble.
const SOURCE: [MachineId; 3] = [4, 5, 6];
const TARGET: [MachineId; 3] = [7, 8, 9];

/// Two groups apart from each other, each with one shard and its writers.
struct Scene {
    world: Arc<World>,
    client: Client,
    /// The shards that groups 1 and 2 had at first.
    shards: [Writers; 2],
}

struct Writers {
    shard: ShardId,
    acks: Arc<Mutex<Acks>>,
}

struct Acks {
    last: Instant,
    gap_max: Duration,
    failures: Vec<String>,
}

impl Writers {
    fn start(client: &Client, gid: u64) -> Self {
        let owned = client.config().owners().find(|(_, owner)| owner.get() == gid);
        let (shard, _) = owned.expect("each group has a shard");
        let acks = Acks { last: Instant::now(), gap_max: Duration::ZERO, failures: Vec::new() };
        let acks = Arc::new(Mutex::new(acks));
        let keys = (0..).map(|number| format!("key-{number}"));
        let keys: Vec<_> = keys.filter(|key| shard_of_key(key.as_bytes(), 2) == shard).take(200).collect();
        for own in keys.chunks(keys.len() / WRITERS) {
            tokio::spawn(write(client.clone(), own.to_vec(), acks.clone()));
        }
        Self { shard, acks }
    }

    /// The longest time without an acknowledgement since the last call. No write may have failed.
    fn gap_ms(&self) -> u128 {
        let mut acks = self.acks.lock();
        assert_eq!(acks.failures, Vec::<String>::new());
        std::mem::take(&mut acks.gap_max).max(acks.last.elapsed()).as_millis()
    }
}

async fn write(client: Client, keys: Vec<String>, acks: Arc<Mutex<Acks>>) {
    for key in keys.iter().cycle() {
        let written = client.put(key.clone(), vec![b'x'; 100]).await;
        let mut acks = acks.lock();
        match written {
            Ok(_) => (acks.gap_max, acks.last) = (acks.gap_max.max(acks.last.elapsed()), Instant::now()),
            Err(error) => acks.failures.push(error.to_string()),
        }
    }
}

impl Scene {
    /// A message takes up to a millisecond, a sync so many.
    async fn set(sync_ms: u64, settings: Settings) -> Self {
        let mut plan = matrix::plan(Plan::draw(1, &Overrides { calm: true, ..Overrides::default() }));
        (plan.sync_ms, plan.controllers) = ((sync_ms, sync_ms), 3);
        plan.settings = Settings { block_cache_bytes: 1 << 20, balance_leaders_after_ms: 0, ..settings };
        let world = World::new(plan, Arc::new(Trace::new(None).expect("no file")), PathBuf::from("/sim"));
        tokio::spawn(world.net.clone().keep_alive());
        world.ids().into_iter().for_each(|id| world.start(id));
        let client = run::birth(&world, &world.site(), 2).await.map_err(|failed| failed.what).expect("born");
        sleep(Duration::from_secs(8)).await;
        let scene = Self { shards: [1, 2].map(|gid| Writers::start(&client, gid)), world, client };
        sleep(Duration::from_secs(1)).await;
        scene.gaps_ms();
        scene
    }

    fn gaps_ms(&self) -> [u128; 2] {
        self.shards.each_ref().map(Writers::gap_ms)
    }

    fn leader(&self, gid: u64) -> Option<MachineId> {
        observe::leader(&observe::look(&self.world, false), gid).map(|(node, _)| node)
    }

    /// What group 2's leader says of itself.
    fn target(&self) -> Option<ReplicaStatus> {
        let report = self.world.machine(self.leader(2)?).ask(|node| node.report())?;
        report.replicas.into_iter().find(|replica| replica.gid == 2)
    }

    /// Waits until group 2's leader tells of such a move.
    async fn told(&self, what: &str, such: impl Fn(&MoveProgress) -> bool) -> MoveProgress {
        until(what, || self.target()?.moves.into_iter().find(&such)).await
    }

    async fn order_move(&self) {
        self.client.admin().move_shard(self.shards[0].shard, GroupId(2)).await.expect("it is ordered");
    }

    /// Group 2's nodes and those of group 1 lose each other, and nobody else, when a move passes this step.
    fn cut_at(&self, step: &'static str) {
        let (net, done) = (self.world.net.clone(), Mutex::new(false));
        self.world.faults.on_probe(move |mark| {
            if mark == step && !std::mem::replace(&mut *done.lock(), true) {
                for (one, other) in SOURCE.into_iter().flat_map(|one| TARGET.map(|other| (one, other))) {
                    net.block(one, other);
                    net.block(other, one);
                }
            }
        });
    }

    /// Stops a node politely, starts it again, and waits for a while.
    async fn restart(&self, node: MachineId) {
        assert!(self.world.stop(node));
        let is_down = || matches!(self.world.machine(node).state.lock().life, Life::Down);
        until("it has stopped", || is_down().then_some(())).await;
        self.world.start(node);
        sleep(Duration::from_secs(3)).await;
    }
}

async fn until<T>(what: &str, found: impl Fn() -> Option<T>) -> T {
    let look = async {
        loop {
            match found() {
                Some(found) => return found,
                None => sleep(Duration::from_millis(20)).await,
            }
        }
    };
    timeout(PATIENCE, look).await.unwrap_or_else(|_| panic!("not in time: {what}"))
}

fn small_pieces() -> Settings {
    Settings { chunk_bytes: 4096, ..Settings::default() }
}

#[tokio::test(start_paused = true)]
async fn b15_a_move_pauses_its_shard_for_a_few_commits_and_no_other() {
    let scene = Scene::set(1, small_pieces()).await;
    scene.order_move().await;
    scene.told("it has arrived", |one| one.step == "arrived").await;
    sleep(Duration::from_secs(1)).await;
    let [moving, other] = scene.gaps_ms();
    assert!(moving <= 50 && other <= 15, "gaps of {moving} ms, and {other} ms in the other shard");
}

#[tokio::test(start_paused = true)]
async fn writers_that_come_one_by_one_share_entries() {
    let scene = Scene::set(1, Settings::default()).await;
    let applied = || scene.target().expect("somebody leads").applied;
    let keys = (0..).map(|number| format!("single-{number}"));
    let keys = keys.filter(|key| shard_of_key(key.as_bytes(), 2) == scene.shards[1].shard);
    let (before, began, mut writes) = (applied(), Instant::now(), JoinSet::new());
    for (number, key) in (0..3000).zip(keys) {
        sleep_until(began + Duration::from_millis(number / 3)).await;
        let (client, sent) = (scene.client.clone(), Instant::now());
        writes.spawn(async move { client.put(key, "x").await.map(|_| sent.elapsed()).expect("a write") });
    }
    let slowest = writes.join_all().await.into_iter().max().expect("there were some").as_millis();
    let entries = applied() - before;
    assert!(entries <= 400 && slowest <= 15, "{entries} entries in a second, and a write of {slowest} ms");
    sleep(Duration::from_secs(2)).await;
    assert!(scene.gaps_ms()[1] <= 15, "the few that stay do not wait for those that have gone");
}

#[tokio::test(start_paused = true)]
async fn f6_groups_that_lose_each_other_in_a_copy_serve_on_and_go_on_from_there() {
    let scene = Scene::set(1, small_pieces()).await;
    scene.cut_at(probe::MOVE_MID_COPY);
    scene.order_move().await;
    let stuck = scene.told("it fails, and says so", |one| one.retries >= 2).await;
    assert!(stuck.bytes > 0 && stuck.step == "rows" && stuck.last_error.contains("group 1"), "{stuck:?}");
    let gaps = scene.gaps_ms();
    assert!(gaps.iter().all(|gap| *gap <= 15), "gaps of {gaps:?} ms");
    scene.world.net.heal_all();
    scene.told("it has arrived", |one| one.step == "arrived").await;
    let [moving, other] = scene.gaps_ms();
    assert!(moving <= 50 && other <= 15, "gaps of {moving} ms, and {other} ms in the other shard");
}

#[tokio::test(start_paused = true)]
async fn f6_a_deletion_that_is_stuck_names_the_old_owner_and_the_reason() {
    let scene = Scene::set(1, small_pieces()).await;
    scene.cut_at(probe::MOVE_INSTALLED);
    scene.order_move().await;
    let stuck = scene.told("it fails, and says so", |one| one.step == "deleting").await;
    assert!(stuck.from == 1 && !stuck.ended && stuck.last_error.contains("group 1"), "{stuck:?}");
    let shards = scene.target().and_then(|target| target.group).expect("its shards").shards;
    let owing: Vec<_> =
        shards.into_iter().filter_map(|shard| shard.moving).map(|one| (one.peer, one.config)).collect();
    assert_eq!(owing, [(1, stuck.config)]);
    assert!(scene.gaps_ms().iter().all(|gap| *gap <= 50), "its new owner serves meanwhile");
    scene.world.net.heal_all();
    until("nothing is owed", || scene.target()?.moves.iter().all(|one| one.ended).then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn f20_a_leader_that_leaves_is_missed_for_a_moment_and_one_that_is_killed_for_less_than_a_second() {
    let scene = Scene::set(1, Settings::default()).await;
    for node in SOURCE {
        scene.restart(scene.leader(1).unwrap_or(node)).await;
        let [gap, _] = scene.gaps_ms();
        assert!(gap <= 100, "a gap of {gap} ms in a restart");
    }
    assert!(scene.world.crash(scene.leader(1).expect("somebody leads"), true));
    sleep(Duration::from_secs(2)).await;
    let [gap, _] = scene.gaps_ms();
    assert!(gap < 1000, "a gap of {gap} ms after a kill");
}

#[tokio::test(start_paused = true)]
async fn f13_with_slow_syncs_nobody_is_elected_and_a_restart_fails_no_write() {
    let scene = Scene::set(100, Settings::default()).await;
    let terms = || -> BTreeMap<u64, Option<u64>> {
        let views = observe::look(&scene.world, false);
        (0..=2).map(|gid| (gid, observe::leader(&views, gid).map(|(_, leader)| leader.term))).collect()
    };
    let before = terms();
    scene.order_move().await;
    scene.told("it has arrived", |one| one.step == "arrived").await;
    sleep(Duration::from_secs(60)).await;
    assert!(before.values().all(Option::is_some) && terms() == before, "{before:?}, then {:?}", terms());
    scene.gaps_ms();
    scene.restart(scene.leader(2).expect("somebody leads")).await;
    let gaps = scene.gaps_ms();
    assert!(gaps.iter().all(|gap| *gap < 1000), "gaps of {gaps:?} ms");
}
