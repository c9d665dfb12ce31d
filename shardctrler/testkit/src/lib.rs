//! An in-memory shard controller that checks its invariants after every command.
//!
//! The controller's tests and the fuzz targets share it. It does not check that a rebalance moves as few
//! shards as possible (the `rebalance` tests do), and it involves neither openraft nor RocksDB.

pub mod recording;

use std::collections::{BTreeMap, BTreeSet};

use flotilla_cloud_migration::JobTarget;
use flotilla_cloud_migration::command::{Create, Kind as JobKind};
use flotilla_shardctrler::api::command::{Bootstrap, Command, Join, Kind, NewGroup, Register, Report};
use flotilla_shardctrler::api::{GroupState, Registry, Replica};
use flotilla_shardctrler::migration::limits::JOBS_MAX;
use flotilla_shardctrler::migration::tasks::owner_tasks;
use flotilla_shardctrler::migration::{JobState, Transition};
use flotilla_shardctrler::{Code, ConfigLookup, Options, Query, QueryResult, Response, ShardCtrler};
use flotilla_types::cluster_version::{FIRST, SECOND};
use flotilla_types::{ConfigNum, Engine, IndexedWriteBatch, MemEngine, ShardConfig, StateMachine, Wire};

use crate::recording::Recording;

/// The id of the test cluster.
pub const CLUSTER: &str = "0123456789abcdef0123456789abcdef";

/// A controller, its storage, and the history that the invariants are checked against.
pub struct TestCtrler {
    /// The state machine under test.
    pub state_machine: ShardCtrler,
    /// The in-memory storage of the state machine.
    pub engine: MemEngine,
    /// The options with which the state machine is opened.
    pub options: Options,
    recording: Recording,
    /// Every config seen so far, by number.
    configs: BTreeMap<u64, ShardConfig>,
    /// Every member id ever seen, with (gid, incarnation, node, disk).
    members: BTreeMap<u64, (u64, u64, u64, u64)>,
    /// The pinned shards that were also pinned before their latest move.
    pinned_before_move: BTreeSet<u32>,
}

impl TestCtrler {
    /// Returns a controller that has not been bootstrapped.
    pub fn new(options: Options) -> Self {
        let engine = MemEngine::default();
        let state_machine =
            ShardCtrler::open(&options, &engine.view()).expect("the in-memory engine does not fail");
        let recording = Recording::start("shardctrler", &options);
        Self {
            state_machine,
            engine,
            options,
            recording,
            configs: BTreeMap::new(),
            members: BTreeMap::new(),
            pinned_before_move: BTreeSet::new(),
        }
    }

    /// Returns a bootstrapped controller with registered nodes `1..=nodes`. Node 1 hosts its only replica.
    pub fn bootstrapped(options: Options, shards: u32, nodes: u64) -> Self {
        Self::bootstrapped_at(FIRST, options, shards, nodes)
    }

    /// Like [`Self::bootstrapped`], with the cluster version `version` instead of the first.
    pub fn bootstrapped_at(version: u32, options: Options, shards: u32, nodes: u64) -> Self {
        let mut ctrler = Self::new(options);
        let registrations = (1..=nodes).map(|node| register(node, 100 + node));
        for mut kind in std::iter::once(bootstrap(shards, 1)).chain(registrations) {
            if let Kind::Bootstrap(Bootstrap { cluster_version: field, .. })
            | Kind::Register(Register { cluster_version_max: field, .. }) = &mut kind
            {
                *field = version;
            }
            ctrler.apply_ok(kind);
        }
        ctrler
    }

    /// Returns a controller at `version` with one node and one shard, which the settled group 1 owns.
    pub fn with_one_group(version: u32) -> Self {
        let mut ctrler = Self::bootstrapped_at(version, Options::default(), 1, 1);
        ctrler.join_first_group(&[1]);
        ctrler
    }

    /// Lets group 1 join on `nodes` in config 1, and settle that config.
    pub fn join_first_group(&mut self, nodes: &[u64]) {
        self.apply_ok(join(1, nodes));
        let member = self.state_machine.registry().group(1).expect("the group has joined").replicas[0].member;
        self.apply_ok(Kind::Report(Report { gid: 1, incarnation: 1, initialised: true, settled: 1, member }));
    }

    /// Reports for every group that is not torn down that it has settled the latest config.
    pub fn settle_all(&mut self) {
        let settled = self.state_machine.latest_config().num;
        for group in self.state_machine.registry().groups.clone() {
            if group.state() != GroupState::TornDown {
                let member = group.replicas[0].member;
                let report = Report {
                    gid: group.gid,
                    incarnation: group.incarnation,
                    initialised: true,
                    settled,
                    member,
                };
                self.apply_ok(Kind::Report(report));
            }
        }
    }

    /// Registers `node` in `zone`.
    pub fn add_node(&mut self, node: u64, zone: &str) {
        let Kind::Register(request) = register(node, 100 + node) else { unreachable!() };
        let cluster_version_max = self.state_machine.latest_config().cluster_version;
        self.apply_ok(Kind::Register(Register { zone: zone.to_owned(), cluster_version_max, ..request }));
    }

    /// Like [`Self::apply`], but panics if the command is refused.
    #[track_caller]
    pub fn apply_ok(&mut self, kind: Kind) {
        let response = self.apply(kind);
        assert_eq!(response.code(), Code::Ok, "{}", response.message);
    }

    /// Applies a command without a request id or a timestamp.
    pub fn apply(&mut self, kind: Kind) -> Response {
        self.apply_at(0, kind)
    }

    /// Applies a command without a request id, with `now_ms` as the leader's clock.
    pub fn apply_at(&mut self, now_ms: u64, kind: Kind) -> Response {
        self.apply_command(Command { request_id: 0, now_ms, kind: Some(kind) })
    }

    /// Applies a command. Panics if an invariant no longer holds.
    pub fn apply_command(&mut self, command: Command) -> Response {
        let before = self.state_machine.clone();
        let digest = self.digest();
        let response = self.write(&command);
        if response.code() != Code::Ok && command.request_id == 0 {
            assert_eq!(self.digest(), digest, "a refused command changed the stored rows: {command:?}");
        }
        self.check_step(&before, &command);
        let has_effect = response.code() == Code::Ok && !before.has_cached_response(command.request_id);
        self.check_pins(&before, command.kind.as_ref().filter(|_| has_effect));
        let reopened =
            ShardCtrler::open(&self.options, &self.engine.view()).expect("the stored rows are valid");
        assert_eq!(reopened, self.state_machine, "stored and in-memory state differ after {command:?}");
        response
    }

    fn write(&mut self, command: &Command) -> Response {
        self.recording.push(command);
        let command = Command::decode_from(command.to_bytes()).expect("an encoded command decodes");
        let view = self.engine.view();
        let mut writes = IndexedWriteBatch::new(&view);
        let response =
            self.state_machine.apply(&mut writes, command).expect("the in-memory engine does not fail");
        self.engine.write(writes.into_batch()).expect("the in-memory engine does not fail");
        response
    }

    /// Rebuilds the state machine from storage, as a restart does.
    pub fn reopen(&mut self) {
        self.state_machine =
            ShardCtrler::open(&self.options, &self.engine.view()).expect("the stored rows are valid");
    }

    /// Executes a query on the current state.
    pub fn query(&self, query: Query) -> QueryResult {
        self.state_machine.query(&self.engine.view(), query).expect("the stored rows are valid")
    }

    /// Returns config `num`, or the latest config for `None`.
    pub fn config(&self, num: Option<u64>) -> ConfigLookup {
        match self.query(Query::Config(num.map(ConfigNum))) {
            QueryResult::Config(lookup) => lookup,
            other => panic!("expected a config: {other:?}"),
        }
    }

    /// Returns the digest of everything that is stored.
    pub fn digest(&self) -> u64 {
        match self.query(Query::Digest) {
            QueryResult::Digest(digest) => digest,
            other => panic!("expected a digest: {other:?}"),
        }
    }

    /// Returns the ids of the shard groups that have joined and not left.
    pub fn live_groups(&self) -> BTreeSet<u64> {
        let groups = self.state_machine.registry().groups.iter();
        groups.filter(|group| group.gid != 0 && group.state() == GroupState::Live).map(|g| g.gid).collect()
    }

    fn check_step(&mut self, before: &ShardCtrler, command: &Command) {
        let old = before.latest_config();
        let new = self.state_machine.latest_config();
        let just_bootstrapped = self.state_machine.is_bootstrapped() && !before.is_bootstrapped();
        assert!(
            new.num == old.num || new.num == old.num + 1,
            "the config number must increase by at most one"
        );
        assert!(
            just_bootstrapped || new.num != old.num || new == old,
            "the config changed but its number did not"
        );
        assert!(new.cluster_version >= old.cluster_version, "the cluster version decreased");
        check_registry(before.registry(), self.state_machine.registry());
        self.check_owners();
        let balancing = matches!(command.kind, Some(Kind::Join(_) | Kind::AutoJoin(_) | Kind::Leave(_)));
        if balancing && new.num > old.num {
            assert_balanced(&new.shards, &self.live_groups(), |shard| self.state_machine.is_pinned(shard));
        }
        self.check_members();
        self.check_history();
        check_migrations(before, &self.state_machine, is_forced_forget(command));
    }

    /// Compares the pins with a model, and checks that only the operator has moved a pinned shard. `applied`
    /// is the command, unless it was refused or repeated.
    fn check_pins(&mut self, before: &ShardCtrler, applied: Option<&Kind>) {
        let old = before.latest_config();
        let new = self.state_machine.latest_config();
        let has_moved = |shard: u32| old.shards[shard as usize] != new.shards[shard as usize];
        let live = self.live_groups();
        let mut expected: BTreeSet<u32> = before.pinned_shards().collect();
        expected.retain(|shard| live.contains(&old.shards[*shard as usize]));
        let moved_by_operator = match applied {
            Some(Kind::Move(request)) if request.release => {
                expected.remove(&request.shard);
                None
            }
            Some(Kind::Move(request)) if old.cluster_version >= SECOND => {
                if !expected.insert(request.shard) && has_moved(request.shard) {
                    self.pinned_before_move.insert(request.shard);
                }
                Some(request.shard)
            }
            Some(Kind::CancelMove(request)) => {
                if !self.pinned_before_move.remove(&request.shard) {
                    expected.remove(&request.shard);
                }
                Some(request.shard)
            }
            _ => None,
        };
        self.pinned_before_move.retain(|shard| expected.contains(shard));
        let moved = expected.iter().find(|shard| has_moved(**shard) && Some(**shard) != moved_by_operator);
        assert_eq!(moved, None, "a pinned shard was moved by {applied:?}");
        assert_eq!(self.state_machine.pinned_shards().collect::<BTreeSet<_>>(), expected, "{applied:?}");
    }

    fn check_owners(&self) {
        let live = self.live_groups();
        let latest = self.state_machine.latest_config();
        let legal = |gid: &u64| if latest.num == 0 { *gid == 0 } else { live.contains(gid) };
        assert!(latest.shards.iter().all(legal), "a shard has no live owner: {latest:?}");
        assert_eq!(latest.shards.len(), self.state_machine.registry().shards as usize);
    }

    fn check_members(&mut self) {
        for group in &self.state_machine.registry().groups {
            for replica in &group.replicas {
                let identity = (group.gid, group.incarnation, replica.node, replica.disk);
                let known = *self.members.entry(replica.member).or_insert(identity);
                assert_eq!(known, identity, "member id {} was issued twice", replica.member);
            }
        }
    }

    /// Checks that retained configs are unchanged and contiguous, and that no config is compacted while a
    /// group still needs it.
    fn check_history(&mut self) {
        if !self.state_machine.is_bootstrapped() {
            return;
        }
        let latest = self.state_machine.latest_config().as_ref().clone();
        let num = latest.num;
        self.configs.insert(num, latest);
        for (num, config) in &self.configs {
            match self.config(Some(*num)) {
                ConfigLookup::Found(found) => assert_eq!(found, *config),
                ConfigLookup::Compacted(oldest) => {
                    assert!(oldest.get() > *num && oldest <= self.min_settled_config());
                }
                ConfigLookup::NotYet(_) => {
                    panic!("config {num} existed but is now reported as not yet created")
                }
            }
        }
        assert_eq!(self.config(Some(num + 1)), ConfigLookup::NotYet(ConfigNum(num)));
    }

    fn min_settled_config(&self) -> ConfigNum {
        let groups = self.state_machine.registry().groups.iter();
        let active = groups.filter(|group| group.gid != 0 && group.state() != GroupState::TornDown);
        ConfigNum(active.map(|group| group.settled).min().unwrap_or(u64::MAX))
    }
}

fn check_registry(old: &Registry, new: &Registry) {
    assert_eq!(new.revision, old.revision + u64::from(old != new), "each change must add one revision");
    assert!(new.groups.is_sorted_by_key(|group| (group.gid, group.incarnation)));
    assert!(new.nodes.is_sorted_by_key(|node| node.node));
    for group in new.groups.iter().filter(|group| group.state() == GroupState::TornDown) {
        assert!(
            group.leave_config > group.incarnation && group.settled >= group.leave_config,
            "a group was torn down before it settled its Leave"
        );
    }
    let active = new.groups.iter().filter(|group| group.state() != GroupState::TornDown);
    for group in active {
        let nodes: BTreeSet<u64> = group.replicas.iter().map(|replica| replica.node).collect();
        assert!(!nodes.is_empty() && nodes.len() == group.replicas.len(), "replicas on {nodes:?}: {group:?}");
        let same = |a: &Replica, b: &Replica| a.member == b.member || (a.node, a.disk) == (b.node, b.disk);
        let conflict =
            group.removing_replicas().iter().find(|removed| group.replicas.iter().any(|r| same(r, removed)));
        assert_eq!(conflict, None, "a replica is both a member and being removed");
        assert!(group.change.as_ref().is_none_or(|change| change.revision <= new.revision));
    }
    for old_group in &old.groups {
        let same = |group: &&_| (old_group.gid, old_group.incarnation) == group_key(group);
        match new.groups.iter().find(same) {
            None => assert_eq!(old_group.state(), GroupState::TornDown, "group deleted before teardown"),
            Some(new_group) => {
                assert!(
                    new_group.state() >= old_group.state()
                        && new_group.settled >= old_group.settled
                        && new_group.leave_config >= old_group.leave_config
                );
                assert!(new_group.initialised || !old_group.initialised);
            }
        }
    }
}

fn group_key(group: &flotilla_shardctrler::api::GroupRecord) -> (u64, u64) {
    (group.gid, group.incarnation)
}

/// Returns the number of shards that each `Live` group owns.
pub fn shard_counts(shards: &[u64], live: &BTreeSet<u64>) -> BTreeMap<u64, usize> {
    live.iter().map(|gid| (*gid, shards.iter().filter(|owner| *owner == gid).count())).collect()
}

/// Panics unless `Live` groups own all shards and no group with an unpinned shard has two more than another.
pub fn assert_balanced(shards: &[u64], live: &BTreeSet<u64>, is_pinned: impl Fn(u32) -> bool) {
    let counts = shard_counts(shards, live);
    assert_eq!(counts.values().sum::<usize>(), shards.len(), "a shard has no live owner");
    let limit = counts.values().min().map_or(0, |fewest| fewest + 1);
    let is_placed_well = |(shard, gid): (u32, &u64)| is_pinned(shard) || counts[gid] <= limit;
    assert!((0..).zip(shards).all(is_placed_well), "unbalanced: {counts:?}");
}

/// Returns the command that creates a cluster with controller replicas on nodes `1..=controllers`.
pub fn bootstrap(shards: u32, controllers: u64) -> Kind {
    let controllers =
        (1..=controllers).map(|node| Replica { node, member: node, disk: 100 + node }).collect();
    Kind::Bootstrap(Bootstrap { cluster: CLUSTER.into(), shards, controllers, id: 0, cluster_version: 1 })
}

/// Returns the command that lets group `gid` join on `nodes`.
pub fn join(gid: u64, nodes: &[u64]) -> Kind {
    Kind::Join(Join { groups: vec![NewGroup { gid, nodes: nodes.to_vec() }] })
}

/// Returns the command that registers `node` with `disk`.
pub fn register(node: u64, disk: u64) -> Kind {
    Kind::Register(Register {
        cluster: CLUSTER.into(),
        node,
        disk,
        address: format!("10.0.0.{node}:7100"),
        peer_address: format!("10.0.0.{node}:7400"),
        cluster_version_min: 1,
        cluster_version_max: 1,
        ..Register::default()
    })
}

/// Returns the command of the cloud migration `id`, from an owner or a worker with this `epoch`.
pub fn migration(id: u64, epoch: u64, kind: JobKind) -> Kind {
    Kind::Migration(flotilla_cloud_migration::Command { id, epoch, kind: Some(kind) })
}

/// Returns the request that creates a cloud migration to `url`.
pub fn create_job(url: &str) -> JobKind {
    let target = Some(JobTarget { url: url.to_owned(), ..JobTarget::default() });
    JobKind::Create(Create { target, options: None })
}

/// Returns whether the command force-removes a migration job, which is allowed even with cleanup pending.
fn is_forced_forget(command: &Command) -> bool {
    let Some(Kind::Migration(command)) = &command.kind else { return false };
    matches!(&command.kind, Some(JobKind::Forget(forget)) if forget.force)
}

/// Checks the cloud migration invariants: at most one job is active, states only advance, terminal states are
/// final, progress and epochs never decrease, a failed or cancelled job has ended its freeze, and no config
/// is created while config changes are paused.
fn check_migrations(before: &ShardCtrler, after: &ShardCtrler, forced: bool) {
    let active = after.migrations().values().filter(|job| !job.state().is_terminal());
    assert!(active.count() <= 1, "more than one migration is active");
    for (id, old) in before.migrations().iter() {
        let Some(new) = after.migrations().get(id) else {
            // Only a forced removal may skip pending cleanup. Eviction may skip what nodes do on their own.
            let is_evictable = before.migrations().len() >= JOBS_MAX && owner_tasks(old).is_empty();
            let may_be_removed =
                old.state().is_terminal() && (forced || is_evictable || !old.has_pending_work());
            assert!(may_be_removed, "migration {id} was removed while it had pending work");
            continue;
        };
        let old_state = old.state();
        let new_state = new.state();
        assert!(
            old_state == new_state || old_state.transition_to(new_state) == Transition::Forward,
            "m{id}: {old_state} -> {new_state}"
        );
        assert!(
            new.progress >= old.progress && new.epoch() >= old.epoch(),
            "m{id}: progress or epoch decreased"
        );
        assert!(new.revision > old.revision || new == old, "m{id}: the job changed but its revision did not");
        let is_aborted = matches!(new_state, JobState::Error | JobState::Cancelled);
        let is_thawed = new.freeze.is_none_or(|freeze| freeze.ended_ms > 0);
        assert!(!is_aborted || is_thawed, "m{id} ended without a thaw");
    }
    let is_paused = before.migrations().values().any(|job| job.pauses_moves);
    assert!(
        !is_paused || before.latest_config().num == after.latest_config().num,
        "a config was created while config changes were paused"
    );
}
