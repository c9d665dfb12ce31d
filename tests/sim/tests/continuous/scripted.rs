//! Scripted tests of what the random runs rarely reach, such as a lost source or TTLs that end in an outage.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use std::sync::Arc;
use std::time::Duration;

use flotilla_admin::cutover::{self, CutoverError};
use flotilla_client::{Client, ErrorKind, LockOptions};
use flotilla_cloud_migration::CutoverState;
use flotilla_node::NodeSettings;
use flotilla_proto::restore_v1::RunRequest;
use flotilla_sim::migration_workload::url;
use flotilla_sim::plan::{Overrides, SimPlan};
use flotilla_sim::restore_workload::request_restore;
use flotilla_sim::schedule_workload::controller_state;
use flotilla_sim::upgrade::{PREVIOUS, replica_versions, restart_as};
use flotilla_sim::world::World;
use flotilla_types::cluster_version::{SUPPORTED, SupportedVersions};
use tokio::time::sleep;

use crate::scripted::{SECOND, converge, new_world, poll_every, start_cluster, start_continuous_backup};

pub const PREFIX: &str = "live/";
const TTL: Duration = Duration::from_secs(10);

pub struct Cluster {
    pub world: Arc<World>,
    pub client: Client,
}

impl Cluster {
    pub async fn start(world: Arc<World>) -> Self {
        let client = start_cluster(&world).await;
        converge(&world, &client).await;
        Self { world, client }
    }

    /// Starts another cluster that shares the object store.
    pub async fn start_second(&self, plan: SimPlan) -> Self {
        let world = self.world.second_cluster(plan);
        tokio::spawn(world.net.clone().keep_alive());
        Box::pin(Self::start(world)).await
    }

    pub fn cutover_state(&self) -> CutoverState {
        controller_state(&self.world).0.cutover_state()
    }

    /// Returns within a millisecond of the cutover reaching `state`.
    pub async fn reach(&self, state: CutoverState) {
        poll_every(SECOND / 1000, &state.name(), || (self.cutover_state() == state).then_some(())).await;
    }
}

pub async fn restore(cluster: &Cluster, request: RunRequest) -> Result<(), String> {
    Box::pin(request_restore(&cluster.world.client_env(1), 1, request)).await
}

pub async fn cut_over(source: &Cluster, standby: &Cluster) -> Result<(), CutoverError> {
    let from = source.client.admin();
    let to = standby.client.admin();
    Box::pin(cutover::run(&from, &to, cutover::Options::default(), |_, _| ())).await.map(drop)
}

/// Runs a cutover, and kills its command in `state`.
pub async fn cut_over_until(source: &Cluster, standby: &Cluster, state: CutoverState) {
    tokio::select! {
        biased;
        () = source.reach(state) => {}
        result = cut_over(source, standby) => panic!("the cutover ended before {state:?}: {result:?}"),
    }
}

/// Returns a source that writes a point every second and keeps one base, and an empty cluster. `releases`
/// has the cluster versions that the nodes of each support.
pub async fn source_and_target(
    base_interval_ms: u64,
    releases: [SupportedVersions; 2],
) -> (Cluster, Cluster) {
    let [source_plan, target_plan] = releases.map(|cluster_versions| SimPlan {
        nodes: 3,
        shards: 2,
        groups: vec![(1, vec![1, 2, 3])],
        settings: NodeSettings { cluster_versions, ..NodeSettings::default() },
        sync_ms: (1, 1),
        ..SimPlan::from_seed(1, &Overrides { no_faults: true, ..Overrides::default() })
    });
    let source = Cluster::start(new_world(source_plan)).await;
    let target = source.start_second(SimPlan { seed: 2, shards: 3, ..target_plan }).await;
    start_continuous_backup(&source.world, PREFIX, base_interval_ms, 1000).await;
    (source, target)
}

pub async fn source_and_standby(releases: [SupportedVersions; 2]) -> (Cluster, Cluster) {
    let (source, standby) = Box::pin(source_and_target(3_600_000, releases)).await;
    restore(&standby, RunRequest { url: url(PREFIX), follow: true, ..RunRequest::default() }).await.unwrap();
    (source, standby)
}

#[tokio::test(start_paused = true)]
async fn finished_restore_can_be_repeated_after_retention_has_deleted_its_point() {
    let (source, target) = Box::pin(source_and_target(10_000, [SUPPORTED; 2])).await;
    sleep(2 * SECOND).await;
    let at_ms = controller_state(&source.world).0.chain.unwrap().time_ms;
    let request = RunRequest { url: url(PREFIX), at_ms, ..RunRequest::default() };
    restore(&target, request.clone()).await.unwrap();
    sleep(40 * SECOND).await;
    let refusal = restore(&target, RunRequest { at_ms: at_ms + 1, ..request.clone() }).await.unwrap_err();
    assert!(refusal.contains("there is no point"), "{refusal}");
    restore(&target, request).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn promotion_needs_no_force_once_the_points_of_a_lost_source_are_overdue() {
    let (source, standby) = Box::pin(source_and_standby([SUPPORTED; 2])).await;
    source.client.put("key", "old").await.unwrap();
    source.client.put_with_ttl("lease", "x", TTL).await.unwrap();
    let version = source.client.put_with_ttl("kept alive", "x", TTL).await.unwrap().version;
    sleep(2 * SECOND).await;
    source.client.keep_alive("kept alive", 60 * TTL, None).await.unwrap();
    sleep(3 * SECOND).await;
    let lost_token = source.client.try_lock("lock", "first", TTL).await.unwrap();
    source.world.kill_all();
    let promote = RunRequest { promote: true, ..RunRequest::default() };
    let refusal = restore(&standby, promote.clone()).await.unwrap_err();
    assert!(refusal.contains("may still be running"), "{refusal}");

    // The standby waits for two intervals plus 20 seconds.
    sleep(23 * SECOND).await;
    restore(&standby, promote).await.unwrap();
    assert!(standby.client.try_lock("lock", "second", TTL).await.unwrap() > lost_token);
    let renewal = standby.client.expire("lease", TTL).await.unwrap();
    assert!(renewal.is_none(), "only a cutover ends with a grace period");
    assert!(standby.client.keep_alive("kept alive", TTL, Some(version)).await.unwrap().is_some());
    assert_eq!(standby.client.get("key").await.unwrap().unwrap().value, "old");
    standby.client.put("key", "new").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn key_that_became_due_during_a_cutover_can_be_renewed_on_the_standby() {
    let (source, standby) = Box::pin(source_and_standby([SUPPORTED; 2])).await;
    for key in ["renewed", "not renewed"] {
        source.client.put_with_ttl(key, "x", TTL).await.unwrap();
    }
    let token = source.client.try_lock("lock", "first", TTL).await.unwrap();
    let fencing = async {
        while !source.cutover_state().needs_fence() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    // The command is interrupted, so the source stays fenced until both keys are due.
    tokio::select! {
        biased;
        () = fencing => {}
        result = cut_over(&source, &standby) => panic!("the cutover ended before its fence: {result:?}"),
    }
    sleep(TTL + SECOND).await;
    assert_eq!(source.cutover_state(), CutoverState::Fenced);
    cut_over(&source, &standby).await.unwrap();

    sleep(2 * SECOND).await;
    let renewal = standby.client.expire("renewed", TTL).await.unwrap();
    assert!(renewal.is_some(), "the key expired during the grace period");
    assert!(standby.client.keep_alive("lock", TTL, Some(token)).await.unwrap().is_some());
    sleep(5 * SECOND).await;
    assert!(standby.client.get("renewed").await.unwrap().is_some());
    assert_eq!(standby.client.get("not renewed").await.unwrap(), None);
    let contend = || Box::pin(standby.client.try_lock("lock", "second", TTL));
    assert_eq!(contend().await.unwrap_err().kind(), ErrorKind::LockHeld);
    assert!(standby.client.unlock("lock", token).await.unwrap());
    assert!(contend().await.unwrap() > token);
}

#[tokio::test(start_paused = true)]
async fn standby_and_source_are_finalized_while_the_backup_runs() {
    let (source, standby) = Box::pin(source_and_standby([PREVIOUS; 2])).await;
    for cluster in [&standby, &source] {
        for id in cluster.world.host_ids() {
            restart_as(&cluster.world, id, SUPPORTED).await;
        }
        let admin = cluster.client.admin();
        let config = admin.finalize(SUPPORTED.max).await.unwrap().config;
        sleep(5 * SECOND).await;
        assert_eq!(replica_versions(&cluster.world), [SUPPORTED.max; 3]);
        assert_eq!(admin.registry().await.unwrap().group(1).unwrap().settled, config);
    }
    Box::pin(assert_cutover_keeps_a_write(&source, &standby)).await;
}

/// Without etcd keyspaces, these cluster versions dump the same rows.
#[tokio::test(start_paused = true)]
async fn standby_follows_a_source_with_another_cluster_version() {
    for releases in [[PREVIOUS, SUPPORTED], [SUPPORTED, PREVIOUS]] {
        let (source, standby) = Box::pin(source_and_standby(releases)).await;
        Box::pin(assert_cutover_keeps_a_write(&source, &standby)).await;
        assert_eq!(replica_versions(&standby.world), [releases[1].max; 3]);
        assert!(source.client.get("key").await.unwrap().is_some(), "the client follows the cutover");
    }
}

#[tokio::test(start_paused = true)]
async fn lock_waiter_follows_to_a_standby_of_the_previous_release() {
    let (source, standby) = Box::pin(source_and_standby([SUPPORTED, PREVIOUS])).await;
    let token = source.client.try_lock("lock", "first", 10 * TTL).await.unwrap();
    let release = async {
        cut_over(&source, &standby).await.unwrap();
        sleep(TTL).await;
        assert!(standby.client.unlock("lock", token).await.unwrap());
    };
    let wait = source.client.lock("lock", LockOptions { wait: Some(6 * TTL), ..LockOptions::default() });
    let (second, ()) = tokio::join!(Box::pin(wait), Box::pin(release));
    assert!(second.unwrap().token() > token);
}

pub async fn assert_cutover_keeps_a_write(source: &Cluster, standby: &Cluster) {
    source.client.put("key", "new").await.unwrap();
    cut_over(source, standby).await.unwrap();
    assert_eq!(standby.client.get("key").await.unwrap().unwrap().value, "new");
}
