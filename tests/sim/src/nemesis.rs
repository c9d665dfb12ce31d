//! The nemesis injects random faults, heals them, and records evidence that each one had an effect.
//!
//! Faults start at random intervals and may overlap. A fault without evidence, such as a partition that
//! delayed no message, is only counted and does not enter the history. This module also runs the simulated
//! operator, which restarts failed nodes.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::failpoints::failpoint;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::clock::random_signed;
use crate::disk::Stall;
use crate::host::Crash;
use crate::net::{FIRST_CLIENT_HOST, HostId};
use crate::observe::{self, Digests};
use crate::partition::{self, Partition};
use crate::plan::FaultClass;
use crate::stale_replay;
use crate::world::World;
use flotilla_env::Rng;

/// The prefix of the counters of faults that had no effect. The fault's kind follows it.
pub const NO_EFFECT_PREFIX: &str = "no_effect_";

/// Injects faults until `deadline`, and returns once the last one has been healed.
pub async fn run(world: Arc<World>, deadline: Instant) {
    let rng = Arc::new(world.rng.fork("nemesis", 0));
    let classes: Vec<FaultClass> =
        world.plan.classes.iter().copied().filter(|class| is_discrete(*class)).collect();
    // The workload hardly ever leaves a group idle for long enough to hibernate.
    if !classes.is_empty() && world.rng.fork("hibernation", 0).permille(500) {
        world.failpoints.force(failpoint::EARLY_HIBERNATION);
    }
    let mut running = JoinSet::new();
    if world.plan.classes.contains(&FaultClass::Network) {
        world.net.set_link_faults(world.plan.link_faults.clone());
        // Forked RNGs keep the draws of recorded seeds unchanged.
        let rng = Arc::new(world.rng.fork("bad links", 0));
        if rng.permille(500) {
            running.spawn(FaultInjector { world: world.clone(), rng, deadline }.degrade_links());
        }
        let rng = Arc::new(world.rng.fork("swapped names", 0));
        if rng.permille(300) {
            running.spawn(FaultInjector { world: world.clone(), rng, deadline }.swap_names());
        }
        let rng = world.rng.fork("late writes", 0);
        if rng.permille(500) {
            running.spawn(stale_replay::replay_writes(world.clone(), rng, deadline));
        }
    }
    let in_half_of_the_seeds = |class, label| {
        let rng = Arc::new(world.rng.fork(label, 0));
        let is_enabled = world.plan.classes.contains(&class) && rng.permille(500);
        is_enabled.then(|| FaultInjector { world: world.clone(), rng, deadline })
    };
    if let Some(injector) = in_half_of_the_seeds(FaultClass::Network, "bandwidth") {
        running.spawn(injector.limit_bandwidth());
    }
    if let Some(injector) = in_half_of_the_seeds(FaultClass::Partition, "broken link") {
        running.spawn(injector.break_link());
    }
    if let Some(injector) = in_half_of_the_seeds(FaultClass::Disk, "stalled data") {
        running.spawn(injector.stall_data());
    }
    world.object_store.set_faults(world.plan.object_store_faults.clone());
    let (low, high) = world.plan.fault_interval_ms;
    while let Some(class) = rng.pick(&classes).copied() {
        let pause = rng.millis(low, high);
        if Instant::now() + pause >= deadline {
            break;
        }
        sleep(pause).await;
        let fault = FaultInjector { world: world.clone(), rng: rng.clone(), deadline };
        running.spawn(async move { fault.inject(class).await });
    }
    tokio::time::sleep_until(deadline).await;
    running.join_all().await;
    world.failpoints.unforce(failpoint::EARLY_HIBERNATION);
}

/// Returns whether a class consists of individual faults, as opposed to being active for the whole fault
/// phase.
fn is_discrete(class: FaultClass) -> bool {
    !matches!(class, FaultClass::Network | FaultClass::Failpoints)
}

struct FaultInjector {
    world: Arc<World>,
    rng: Arc<Rng>,
    deadline: Instant,
}

impl FaultInjector {
    async fn inject(self, class: FaultClass) {
        match class {
            FaultClass::Crash => self.crash().await,
            FaultClass::Pause => self.pause().await,
            FaultClass::Partition => self.partition().await,
            FaultClass::Clock => self.jump_clock(),
            FaultClass::Disk => self.disk_fault().await,
            FaultClass::Corruption | FaultClass::Wipe => self.corrupt_or_wipe(class).await,
            FaultClass::Store => self.store_outage().await,
            FaultClass::Network | FaultClass::Failpoints => {}
        }
    }

    /// Sleeps for `low` to `high` milliseconds, but not past the end of the fault phase.
    async fn sleep_within_deadline(&self, low: u64, high: u64) {
        let wait = self.rng.millis(low, high);
        let remaining = self.deadline.saturating_duration_since(Instant::now());
        sleep(wait.min(remaining)).await;
    }

    fn record_fault(&self, since_ns: u64, kind: &str, nodes: &[HostId], detail: String, evidence: String) {
        if evidence.is_empty() {
            // The fault had no effect. `final_checks` fails a run with many such faults and no effective one.
            return self.world.count(&format!("{NO_EFFECT_PREFIX}{kind}"), 1);
        }
        self.world.record_fault(since_ns, kind, nodes, &detail, &evidence);
    }

    /// Chooses hosts by role, and returns them with a description of the choice.
    fn choose_victims(&self) -> (Vec<HostId>, &'static str) {
        let views = observe::poll_nodes(&self.world, Digests::Skip);
        let gids: Vec<u64> = (0..=self.world.plan.groups.len() as u64).collect();
        let gid = self.rng.one_of(&gids);
        let leader = observe::find_leader(&views, gid).map(|(node, _)| node);
        let hosts = observe::replica_hosts(&views, gid);
        let any = self.rng.one_of(&self.world.host_ids());
        match self.rng.below(12) {
            0..=3 => (vec![leader.unwrap_or(any)], "a leader"),
            4..=5 => {
                let followers: Vec<_> = hosts.into_iter().filter(|node| Some(*node) != leader).collect();
                (vec![self.rng.pick(&followers).copied().unwrap_or(any)], "a follower")
            }
            6..=8 => (vec![any], "any node"),
            9 if !hosts.is_empty() => (hosts, "a whole group"),
            10 => {
                let mut ids = self.world.host_ids();
                self.rng.shuffle(&mut ids);
                ids.truncate(2);
                (ids, "two nodes")
            }
            11 => (self.world.host_ids(), "all nodes"),
            _ => (vec![any], "any node"),
        }
    }

    async fn crash(&self) {
        if self.rng.permille(150) {
            return self.rolling_restart().await;
        }
        let (victims, victim_description) = self.choose_victims();
        let since = self.world.stopwatch.now_ns();
        // Unsynced writes survive a kill, but may not survive a power cut.
        let killed = self.rng.permille(400);
        let crash = if killed { Crash::Kill } else { Crash::PowerCut };
        if self.rng.permille(300) {
            // Crash in the middle of a sequence of disk operations.
            victims.iter().for_each(|id| self.world.host(*id).disk.detach_after(self.rng.range(0, 40)));
            sleep(self.rng.millis(1, 100)).await;
        }
        let crashed: Vec<_> = victims.into_iter().filter(|id| self.world.crash(*id, crash)).collect();
        if crashed.is_empty() {
            return;
        }
        self.sleep_within_deadline(20, 5_000).await;
        let together = self.rng.permille(500);
        for id in &crashed {
            if !together {
                self.sleep_within_deadline(0, 1_000).await;
            }
            self.world.start(*id);
        }
        let kind = if killed { "kill" } else { "power_loss" };
        self.record_fault(
            since,
            kind,
            &crashed,
            victim_description.to_owned(),
            format!("{} nodes crashed", crashed.len()),
        );
    }

    /// Gracefully stops and restarts each node in turn.
    async fn rolling_restart(&self) {
        let since = self.world.stopwatch.now_ns();
        let mut stopped = Vec::new();
        for id in self.world.host_ids() {
            let host = self.world.host(id);
            if Instant::now() < self.deadline && self.world.stop(id) {
                stopped.push(id);
                // Another fault may crash and restart the node between two polls, so also watch the
                // incarnation.
                let incarnation = host.incarnation();
                while host.is_running() && host.incarnation() == incarnation {
                    sleep(Duration::from_millis(20)).await;
                }
                self.world.start(id);
                self.sleep_within_deadline(0, 500).await;
            }
        }
        let evidence = evidence_of(stopped.len() as u64, "stopped");
        self.record_fault(since, "rolling_restart", &stopped, "one node at a time".to_owned(), evidence);
    }

    async fn pause(&self) {
        let (victims, victim_description) = self.choose_victims();
        let held = || self.world.net.held_count(|from, to| victims.contains(&from) || victims.contains(&to));
        let before = held();
        let since = self.world.stopwatch.now_ns();
        for id in &victims {
            self.world.pause(*id);
        }
        let election = self.world.plan.settings.election_max_ms;
        let times = self.rng.one_of(&[1, 4, 20]);
        self.sleep_within_deadline(election * times / 2, election * times / 2 + 50).await;
        for id in &victims {
            self.world.resume(*id);
        }
        let evidence = evidence_of(held() - before, "messages delayed");
        self.record_fault(since, "pause", &victims, victim_description.to_owned(), evidence);
    }

    async fn partition(&self) {
        let views = observe::poll_nodes(&self.world, Digests::Skip);
        let clients: Vec<_> = (FIRST_CLIENT_HOST..).take(self.world.plan.all_clients()).collect();
        let partition = partition::random(&self.rng, &views, &self.world.plan, &clients);
        let held = || self.world.net.held_count(|from, to| partition.links.contains(&(from, to)));
        let before = held();
        let since = self.world.stopwatch.now_ns();
        for (from, to) in &partition.early_links {
            self.world.net.block(*from, *to);
        }
        if !partition.early_links.is_empty() {
            sleep(self.rng.millis(2, 100)).await;
        }
        for (from, to) in &partition.links {
            self.world.net.block(*from, *to);
        }
        // Sometimes reset the connections at once, like a firewall that rejects packets.
        if self.rng.permille(200) {
            partition.links.iter().for_each(|(from, to)| self.world.net.reset(*from, *to));
        }
        if self.world.plan.late_replies && !partition.early_links.is_empty() {
            self.deliver_late_replies(&partition).await;
        } else {
            let (low, high) = partition.duration_range_ms(self.world.plan.settings.election_max_ms);
            self.sleep_within_deadline(low, high).await;
        }
        for (from, to) in &partition.links {
            self.world.net.heal(*from, *to);
        }
        let nodes = partition.nodes();
        let detail = format!("{}: {} links", partition.kind, partition.links.len());
        let evidence = evidence_of(held() - before, "messages delayed");
        self.record_fault(since, "partition", &nodes, detail, evidence);
    }

    /// Delivers replies to a deposed leader before it learns of its successor.
    ///
    /// The partition lasts long enough for the other nodes to elect a leader and for clients to find it, but
    /// not long enough for the old leader's calls to time out. The replies to those calls are then delivered.
    /// A second later its new requests are too, and the requests of its successor follow last.
    async fn deliver_late_replies(&self, partition: &Partition) {
        let election = self.world.plan.settings.election_max_ms;
        self.sleep_within_deadline(2 * election, 2 * election).await;
        let client_links = partition
            .links
            .iter()
            .filter(|(from, to)| *from >= FIRST_CLIENT_HOST || *to >= FIRST_CLIENT_HOST);
        client_links.for_each(|(from, to)| self.world.net.reset(*from, *to));
        partition.early_links.iter().for_each(|(from, to)| self.world.net.allow_replies(*from, *to));
        self.sleep_within_deadline(1_000, 1_000).await;
        partition.early_links.iter().for_each(|(other, leader)| self.world.net.heal(*leader, *other));
        self.sleep_within_deadline(500, 500).await;
    }

    /// Repeatedly adds latency and loss to some links of one host, often in only one direction.
    async fn degrade_links(self) {
        let slowed = || self.world.net.counts().get("slowed").copied().unwrap_or(0);
        while Instant::now() < self.deadline {
            let before = slowed();
            let since = self.world.stopwatch.now_ns();
            let ids = self.world.host_ids();
            let victim = self.rng.one_of(&ids);
            let others = ids.iter().filter(|id| **id != victim);
            let links = others.flat_map(|other| [(victim, *other), (*other, victim)]);
            let links: Vec<_> = links.filter(|_| self.rng.permille(600)).collect();
            let slow = self.rng.millis(1, self.rng.one_of(&[5, 50, 300]));
            let loss = self.rng.one_of(&[0, 50, 300]);
            links.iter().for_each(|(from, to)| self.world.net.degrade(*from, *to, slow, loss));
            self.sleep_within_deadline(1_000, 10_000).await;
            links.iter().for_each(|(from, to)| self.world.net.degrade(*from, *to, Duration::ZERO, 0));
            let detail =
                format!("{} links: {slow:?} extra latency, {loss} of 1000 messages lost", links.len());
            let evidence = evidence_of(slowed() - before, "messages slowed");
            self.record_fault(since, "bad_links", &[victim], detail, evidence);
            self.sleep_within_deadline(500, 5_000).await;
        }
    }

    /// Chooses two nodes, and the link between them in one direction or in both.
    fn choose_link(&self) -> ([HostId; 2], Vec<(HostId, HostId)>) {
        let victim = self.choose_victims().0[0];
        let others: Vec<_> = self.world.host_ids().into_iter().filter(|id| *id != victim).collect();
        let other = self.rng.one_of(&others);
        ([victim, other], partition::random_directions(&self.rng, victim, other))
    }

    /// Limits the bandwidth between two nodes for a while.
    async fn limit_bandwidth(self) {
        self.sleep_within_deadline(500, 6_000).await;
        let throttled = || self.world.net.counts().get("throttled").copied().unwrap_or(0);
        let before = throttled();
        let since = self.world.stopwatch.now_ns();
        let (nodes, links) = self.choose_link();
        let rate = self.rng.pick(&[5_000, 30_000, 200_000]).copied().expect("there are rates");
        links.iter().for_each(|(from, to)| self.world.net.limit_bandwidth(*from, *to, Some(rate)));
        self.sleep_within_deadline(2_000, 12_000).await;
        links.iter().for_each(|(from, to)| self.world.net.limit_bandwidth(*from, *to, None));
        let evidence = evidence_of(throttled() - before, "frames throttled");
        self.record_fault(
            since,
            "slow_link",
            &nodes,
            format!("{links:?}: {rate} bytes per second"),
            evidence,
        );
    }

    /// Blocks the link between two nodes for a while.
    async fn break_link(self) {
        self.sleep_within_deadline(500, 6_000).await;
        let (nodes, links) = self.choose_link();
        let held = || self.world.net.held_count(|from, to| links.contains(&(from, to)));
        let before = held();
        let since = self.world.stopwatch.now_ns();
        links.iter().for_each(|(from, to)| self.world.net.block(*from, *to));
        self.sleep_within_deadline(2_000, 12_000).await;
        links.iter().for_each(|(from, to)| self.world.net.heal(*from, *to));
        let evidence = evidence_of(held() - before, "messages delayed");
        self.record_fault(since, "broken_link", &nodes, format!("{links:?}"), evidence);
    }

    /// Stalls the data of one replica, usually a leader, for a while.
    async fn stall_data(self) {
        self.sleep_within_deadline(500, 6_000).await;
        let gid = self.rng.range(0, self.world.plan.initial_groups as u64);
        let views = observe::poll_nodes(&self.world, Digests::Skip);
        let mut candidates = observe::replica_hosts(&views, gid);
        candidates.extend(observe::find_leader(&views, gid).into_iter().flat_map(|(id, _)| [id; 3]));
        let Some(id) = self.rng.pick(&candidates).copied() else { return };
        let disk = &self.world.host(id).disk;
        let before = disk.stats().stalls;
        let since = self.world.stopwatch.now_ns();
        disk.stall(Stall::Data(gid));
        self.sleep_within_deadline(2_000, 12_000).await;
        disk.heal();
        let evidence = evidence_of(disk.stats().stalls - before, "polls by stalled writes");
        self.record_fault(since, "stalled_data", &[id], format!("group {gid}"), evidence);
    }

    /// Lets two hosts swap IP addresses, and their names follow a few seconds later.
    async fn swap_names(self) {
        self.sleep_within_deadline(500, 8_000).await;
        let misled = || self.world.net.counts().get("wrong_server").copied().unwrap_or(0);
        let before = misled();
        let since = self.world.stopwatch.now_ns();
        let mut ids = self.world.host_ids();
        self.rng.shuffle(&mut ids);
        let [a, b, ..] = ids[..] else { return };
        if Instant::now() >= self.deadline {
            return;
        }
        self.world.net.swap_names(Some((a, b)));
        self.sleep_within_deadline(300, 5_000).await;
        self.world.net.swap_names(None);
        let evidence = evidence_of(misled() - before, "calls reached the wrong node");
        self.record_fault(since, "swapped_names", &[a, b], "the names followed late".to_owned(), evidence);
    }

    fn jump_clock(&self) {
        let id = self.rng.one_of(&self.world.host_ids());
        let jump = random_signed(&self.rng, 5_000);
        self.world.host(id).clock.jump(jump);
        let since = self.world.stopwatch.now_ns();
        self.record_fault(since, "clock", &[id], format!("jumped by {jump} ms"), "clock changed".to_owned());
    }

    async fn disk_fault(&self) {
        let id = self.rng.one_of(&self.world.host_ids());
        let since = self.world.stopwatch.now_ns();
        let disk = &self.world.host(id).disk;
        let before = disk.stats();
        let (kind, detail) = disk.inject_fault(&self.rng);
        self.sleep_within_deadline(100, 4_000).await;
        disk.heal();
        let after = disk.stats();
        let evidence = match kind {
            "slow_disk" => evidence_of(after.syncs - before.syncs, "syncs"),
            "filling_disk" => {
                evidence_of(after.limited_measurements - before.limited_measurements, "measurements")
            }
            "stalled_disk" => evidence_of(after.stalls - before.stalls, "polls by stalled writes"),
            _ => evidence_of(after.errors - before.errors, "errors"),
        };
        self.record_fault(since, kind, &[id], detail, evidence);
    }

    /// Makes the object store unavailable for a while, sometimes for longer than a request is retried.
    async fn store_outage(&self) {
        let refused = || self.world.object_store.counts().get("store_refused").copied().unwrap_or(0);
        let before = refused();
        let since = self.world.stopwatch.now_ns();
        self.world.object_store.set_unavailable(true);
        self.sleep_within_deadline(100, self.rng.one_of(&[500, 3_000, 15_000])).await;
        self.world.object_store.set_unavailable(false);
        let evidence = evidence_of(refused() - before, "requests refused");
        self.record_fault(since, "store_outage", &[], "store unavailable".to_owned(), evidence);
    }

    /// Corrupts or wipes a disk. The victim is always the same host, so that no group loses data on more than
    /// one of its replicas.
    async fn corrupt_or_wipe(&self, class: FaultClass) {
        let id = self.world.plan.disk_loss_host;
        let since = self.world.stopwatch.now_ns();
        // Corruption uses a kill instead of a power cut. The sync marker is exact only after a kill; after a
        // power cut, a corrupt log tail may be indistinguishable from one that was never written.
        let crash = if class == FaultClass::Corruption { Crash::Kill } else { Crash::PowerCut };
        if !self.world.crash(id, crash) {
            return;
        }
        self.sleep_within_deadline(20, 1_000).await;
        if self.world.host(id).is_running() {
            // Another fault has ended in the meantime and restarted the node.
            return;
        }
        let before = stale_replay::registered_node(&self.world, id);
        let (kind, detail) = match class {
            FaultClass::Wipe => {
                self.world.host(id).disk.wipe();
                ("wipe", "all files erased".to_owned())
            }
            _ => ("corruption", self.world.host(id).disk.corrupt(&self.rng)),
        };
        self.world.start(id);
        self.record_fault(since, kind, &[id], detail.clone(), detail);
        // A forked RNG keeps the draws of recorded seeds unchanged.
        let late_rng = self.world.rng.fork("late registration", since);
        if let Some(before) = before.filter(|_| class == FaultClass::Wipe && late_rng.permille(300)) {
            sleep(late_rng.millis(100, 3_000)).await;
            stale_replay::replay_registration(&self.world, before).await;
        }
    }
}

/// Formats the evidence for a fault. Returns an empty string, meaning no effect, if `count` is 0.
fn evidence_of(count: u64, unit: &str) -> String {
    if count == 0 { String::new() } else { format!("{count} {unit}") }
}

/// How often the simulated operator checks the nodes.
const OPERATOR_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs the simulated operator, which calls [`World::supervise`] on every host until the task is aborted.
pub async fn run_operator(world: Arc<World>) {
    loop {
        sleep(OPERATOR_POLL_INTERVAL).await;
        for id in world.host_ids() {
            world.supervise(id);
        }
    }
}
