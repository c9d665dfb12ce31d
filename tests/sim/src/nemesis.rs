//! Whoever makes the faults: draws one after the other, installs it, heals it, and writes down what showed that it fired.

use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::history::Fault;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::clock::signed;
use crate::net::{CLIENTS, MachineId};
use crate::observe;
use crate::partition::{self, Cut};
use crate::plan::Class;
use crate::stale_replay;
use crate::world::World;
use flotilla_env::Rng;

/// How the count of faults that nobody met begins; the fault's kind follows.
pub const UNMET: &str = "unmet_";

/// Makes faults until `until`; returns when the last one is healed.
pub async fn rage(world: Arc<World>, until: Instant) {
    let rng = Arc::new(world.rng.fork("nemesis", 0));
    let mut acts: Vec<Class> = world.plan.classes.iter().copied().filter(|class| acts(*class)).collect();
    // There is no rot on RocksDB.
    acts.retain(|class| *class != Class::Rot || !world.plan.rocks);
    let mut running = JoinSet::new();
    if world.plan.classes.contains(&Class::Network) {
        world.net.set_weather(world.plan.weather.clone());
        // Drawn apart, so that a seed stays what it was.
        let rng = Arc::new(world.rng.fork("bad links", 0));
        if rng.permille(500) {
            running.spawn(One { world: world.clone(), rng, until }.spoil_links());
        }
        let rng = world.rng.fork("late writes", 0);
        if rng.permille(500) {
            running.spawn(stale_replay::repeat_writes(world.clone(), rng, until));
        }
    }
    world.store.set_weather(world.plan.store.clone());
    let (low, high) = world.plan.fault_pause_ms;
    while let Some(class) = rng.pick(&acts).copied() {
        let pause = rng.millis(low, high);
        if Instant::now() + pause >= until {
            break;
        }
        sleep(pause).await;
        let fault = One { world: world.clone(), rng: rng.clone(), until };
        running.spawn(async move { fault.make(class).await });
    }
    tokio::time::sleep_until(until).await;
    running.join_all().await;
}

/// Whether faults of a class are made one by one; the others are always there.
fn acts(class: Class) -> bool {
    !matches!(class, Class::Network | Class::Sites)
}

struct One {
    world: Arc<World>,
    rng: Arc<Rng>,
    until: Instant,
}

impl One {
    async fn make(self, class: Class) {
        match class {
            Class::Crash => self.crash().await,
            Class::Pause => self.pause().await,
            Class::Partition => self.partition().await,
            Class::Clock => self.clock(),
            Class::Disk => self.disk().await,
            Class::Rot | Class::Wipe => self.damage(class).await,
            Class::Store => self.store_out().await,
            Class::Network | Class::Sites => {}
        }
    }

    /// A duration, cut at the end of the faults.
    async fn wait(&self, low: u64, high: u64) {
        let wait = self.rng.millis(low, high);
        let left = self.until.saturating_duration_since(Instant::now());
        sleep(wait.min(left)).await;
    }

    fn note(&self, since_ns: u64, kind: &str, nodes: &[MachineId], detail: String, evidence: String) {
        if evidence.is_empty() {
            // Nothing went that way just then; a fault that nobody met is none. The verdict sees to it that not all are like that.
            return self.world.count(&format!("{UNMET}{kind}"), 1);
        }
        let nodes = nodes.to_vec();
        let until_ns = Some(self.world.stopwatch.now_ns());
        let kind = kind.to_owned();
        self.world.fault(Fault { at_ns: since_ns, until_ns, kind, nodes, detail, evidence });
    }

    /// Some machines, by what they do: any one, a leader, a follower, a group's, all.
    fn victims(&self) -> (Vec<MachineId>, &'static str) {
        let views = observe::look(&self.world, false);
        let gids: Vec<u64> = (0..=self.world.plan.groups.len() as u64).collect();
        let gid = self.rng.of(&gids);
        let leader = observe::leader(&views, gid).map(|(node, _)| node);
        let hosts = observe::hosts(&views, gid);
        let any = self.rng.of(&self.world.ids());
        match self.rng.below(12) {
            0..=3 => (vec![leader.unwrap_or(any)], "a leader"),
            4..=5 => {
                let followers: Vec<_> = hosts.into_iter().filter(|node| Some(*node) != leader).collect();
                (vec![self.rng.pick(&followers).copied().unwrap_or(any)], "a follower")
            }
            6..=8 => (vec![any], "any node"),
            9 if !hosts.is_empty() => (hosts, "a whole group"),
            10 => {
                let mut ids = self.world.ids();
                self.rng.shuffle(&mut ids);
                ids.truncate(2);
                (ids, "two nodes")
            }
            11 => (self.world.ids(), "everything"),
            _ => (vec![any], "any node"),
        }
    }

    async fn crash(&self) {
        if self.rng.permille(150) {
            return self.roll().await;
        }
        let (victims, whom) = self.victims();
        let since = self.world.stopwatch.now_ns();
        // A killed process leaves what it wrote with the operating system; a power cut does not.
        let killed = self.rng.permille(400) || self.world.plan.rocks;
        if self.rng.permille(300) {
            // In the middle of whatever is being written.
            victims.iter().for_each(|id| self.world.machine(*id).drive.cut_after(self.rng.range(0, 40)));
            sleep(self.rng.millis(1, 100)).await;
        }
        let crashed: Vec<_> = victims.into_iter().filter(|id| self.world.crash(*id, killed)).collect();
        if crashed.is_empty() {
            return;
        }
        self.wait(20, 5_000).await;
        let together = self.rng.permille(500);
        for id in &crashed {
            if !together {
                self.wait(0, 1_000).await;
            }
            self.world.start(*id);
        }
        let kind = if killed { "kill" } else { "power_loss" };
        self.note(since, kind, &crashed, whom.to_owned(), format!("{} lives ended", crashed.len()));
    }

    /// One node after the other is stopped politely and started again.
    async fn roll(&self) {
        let since = self.world.stopwatch.now_ns();
        let mut stopped = Vec::new();
        for id in self.world.ids() {
            let machine = self.world.machine(id);
            if Instant::now() < self.until && self.world.stop(id) {
                stopped.push(id);
                // Another fault may end this life, and begin the next one before it is looked at again.
                let life = machine.lives();
                while machine.is_on() && machine.lives() == life {
                    sleep(Duration::from_millis(20)).await;
                }
                self.world.start(id);
                self.wait(0, 500).await;
            }
        }
        let evidence = happened(stopped.len() as u64, "stopped");
        self.note(since, "rolling_restart", &stopped, "one after the other".to_owned(), evidence);
    }

    async fn pause(&self) {
        let (victims, whom) = self.victims();
        let held = || self.world.net.held(|from, to| victims.contains(&from) || victims.contains(&to));
        let (before, since) = (held(), self.world.stopwatch.now_ns());
        for id in &victims {
            self.world.pause(*id, true);
        }
        let election = self.world.plan.settings.election_max_ms;
        let times = self.rng.of(&[1, 4, 20]);
        self.wait(election * times / 2, election * times / 2 + 50).await;
        for id in &victims {
            self.world.pause(*id, false);
        }
        let evidence = happened(held() - before, "messages had to wait");
        self.note(since, "pause", &victims, whom.to_owned(), evidence);
    }

    async fn partition(&self) {
        let views = observe::look(&self.world, false);
        let clients = (0..self.world.plan.clients as u64).map(|client| CLIENTS + client).collect::<Vec<_>>();
        let cut = partition::draw(&self.rng, &views, &self.world.plan, &clients);
        let held = || self.world.net.held(|from, to| cut.links.contains(&(from, to)));
        let (before, since) = (held(), self.world.stopwatch.now_ns());
        for (from, to) in &cut.first {
            self.world.net.block(*from, *to);
        }
        if !cut.first.is_empty() {
            sleep(self.rng.millis(2, 100)).await;
        }
        for (from, to) in &cut.links {
            self.world.net.block(*from, *to);
        }
        // Some connections notice at once, as with a firewall that rejects.
        if self.rng.permille(200) {
            cut.links.iter().for_each(|(from, to)| self.world.net.reset(*from, *to));
        }
        if self.world.plan.late_answers && !cut.first.is_empty() {
            self.answer_late(&cut).await;
        } else {
            let (low, high) = cut.lasts_ms(self.world.plan.settings.election_max_ms);
            self.wait(low, high).await;
        }
        for (from, to) in &cut.links {
            self.world.net.heal(*from, *to);
        }
        let nodes = cut.nodes();
        let detail = format!("{}: {} links", cut.kind, cut.links.len());
        let evidence = happened(held() - before, "messages had to wait");
        self.note(since, "partition", &nodes, detail, evidence);
    }

    /// Long enough that the others elect a leader, whom their clients find, and too short for the old one to have given up its calls: their
    /// answers come first, and all else a second later.
    async fn answer_late(&self, cut: &Cut) {
        let election = self.world.plan.settings.election_max_ms;
        self.wait(2 * election, 2 * election).await;
        let of_clients = cut.links.iter().filter(|(from, to)| *from >= CLIENTS || *to >= CLIENTS);
        of_clients.for_each(|(from, to)| self.world.net.reset(*from, *to));
        cut.first.iter().for_each(|(from, to)| self.world.net.let_answers(*from, *to));
        self.wait(1_000, 1_000).await;
    }

    /// Time and again some links of one machine are worse than all others, often in one direction only.
    async fn spoil_links(self) {
        let slowed = || self.world.net.counts().get("slowed").copied().unwrap_or(0);
        while Instant::now() < self.until {
            let (before, since) = (slowed(), self.world.stopwatch.now_ns());
            let ids = self.world.ids();
            let bad = self.rng.of(&ids);
            let others = ids.iter().filter(|id| **id != bad);
            let links = others.flat_map(|other| [(bad, *other), (*other, bad)]);
            let links: Vec<_> = links.filter(|_| self.rng.permille(600)).collect();
            let slow = self.rng.millis(1, self.rng.of(&[5, 50, 300]));
            let loss = self.rng.of(&[0, 50, 300]);
            links.iter().for_each(|(from, to)| self.world.net.spoil(*from, *to, slow, loss));
            self.wait(1_000, 10_000).await;
            links.iter().for_each(|(from, to)| self.world.net.spoil(*from, *to, Duration::ZERO, 0));
            let detail = format!("{} links: {slow:?} more, {loss} of 1000 messages lost", links.len());
            let evidence = happened(slowed() - before, "messages slowed");
            self.note(since, "bad_links", &[bad], detail, evidence);
            self.wait(500, 5_000).await;
        }
    }

    fn clock(&self) {
        let id = self.rng.of(&self.world.ids());
        let jump = signed(&self.rng, 5_000);
        self.world.machine(id).clock.jump(jump);
        let since = self.world.stopwatch.now_ns();
        self.note(since, "clock", &[id], format!("jumped by {jump} ms"), "set".to_owned());
    }

    async fn disk(&self) {
        let id = self.rng.of(&self.world.ids());
        let since = self.world.stopwatch.now_ns();
        let before = self.world.machine(id).drive.counts();
        let (kind, detail) = self.world.spoil_disk(id, &self.rng);
        self.wait(100, 4_000).await;
        self.world.mend_disk(id);
        let after = self.world.machine(id).drive.counts();
        let evidence = match kind {
            "slow_disk" => happened(after.syncs - before.syncs, "syncs"),
            "stalled_disk" => happened(after.stalls - before.stalls, "looks whether the stall is over"),
            _ => happened(after.errors - before.errors, "errors"),
        };
        self.note(since, kind, &[id], detail, evidence);
    }

    /// The object store is gone for a while: longer than a request is tried, at times.
    async fn store_out(&self) {
        let refused = || self.world.store.counts().get("store_refused").copied().unwrap_or(0);
        let (before, since) = (refused(), self.world.stopwatch.now_ns());
        self.world.store.set_out(true);
        self.wait(100, self.rng.of(&[500, 3_000, 15_000])).await;
        self.world.store.set_out(false);
        let evidence = happened(refused() - before, "requests found nobody");
        self.note(since, "store_out", &[], "nobody answers".to_owned(), evidence);
    }

    /// Rot or loss of a disk: always the same machine's, so that of no group more than a minority is damaged.
    async fn damage(&self, class: Class) {
        let id = self.world.plan.weakest;
        let since = self.world.stopwatch.now_ns();
        // What rots together with a power cut may be a tail that nobody can tell from one that was never written: the log's
        // mark is exact only after the end of a process.
        if !self.world.crash(id, class == Class::Rot) {
            return;
        }
        self.wait(20, 1_000).await;
        if self.world.machine(id).is_on() {
            // Somebody else's fault has ended meanwhile and has started it.
            return;
        }
        let before = stale_replay::registered(&self.world, id);
        let (kind, detail) = match class {
            Class::Wipe => ("wipe", self.world.wipe_disk(id)),
            _ => ("rot", self.world.rot_disk(id, &self.rng)),
        };
        self.world.start(id);
        self.note(since, kind, &[id], detail.clone(), detail);
        // Drawn apart, so that a seed stays what it was.
        let late = self.world.rng.fork("late registration", since);
        if let Some(before) = before.filter(|_| class == Class::Wipe && late.permille(300)) {
            sleep(late.millis(100, 3_000)).await;
            stale_replay::register_late(&self.world, before).await;
        }
    }
}

/// The evidence that something happened so many times.
pub fn happened(count: u64, what: &str) -> String {
    if count == 0 { String::new() } else { format!("{count} {what}") }
}

/// How long somebody who operates the cluster takes to notice a node that ended.
const NOTICE: Duration = Duration::from_millis(500);

/// Restarts nodes that gave up, and replaces the disk of one that cannot start from it. Never ends.
pub async fn operate(world: Arc<World>) {
    loop {
        sleep(NOTICE).await;
        for id in world.ids() {
            world.care(id);
        }
    }
}
