//! Second writers that the random runs do not have: copies of the source, and a takeover beside it.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use flotilla_cloud_migration::{BackupSchedule, Backups};
use flotilla_proto::migration_v1::{ChangeCode, ChangeResponse, SetScheduleRequest};
use flotilla_proto::restore_v1::RunRequest;
use flotilla_sim::migration_workload::{MigrationWorkload, url};
use flotilla_sim::plan::SimPlan;
use flotilla_sim::schedule_workload::{self, controller_state};
use flotilla_sim::world::World;
use flotilla_types::cluster_version::SUPPORTED;
use tokio::time::sleep;

use super::scripted::{Cluster, PREFIX, restore, source_and_target};
use crate::scripted::{SECOND, poll_every, wait_until};

const BACKUP_INTERVAL_MS: u64 = 5000;

fn backups(world: &World) -> Backups {
    controller_state(world).0
}

async fn start_namesake(source: &Cluster) -> Cluster {
    let world = source.world.namesake(SimPlan { seed: 3, ..source.world.plan.clone() });
    tokio::spawn(world.net.clone().keep_alive());
    Box::pin(Cluster::start(world)).await
}

async fn set_schedule(cluster: &Cluster, schedule: BackupSchedule, take_over: bool) -> ChangeResponse {
    let request = SetScheduleRequest { take_over, ..schedule_workload::request(0, Some(schedule)) };
    schedule_workload::send(&MigrationWorkload::new(cluster.world.clone()), request).await.unwrap()
}

async fn wait_until_refused(world: &World) {
    let failure = || backups(world).last_failure.filter(|it| it.code == Backups::FOREIGN_TARGET_CODE);
    wait_until("the cluster reports the other writer", failure).await;
}

async fn restored_value(target: &Cluster, at_ms: u64) -> Vec<u8> {
    restore(target, RunRequest { url: url(PREFIX), at_ms, ..RunRequest::default() }).await.unwrap();
    target.client.get("key").await.unwrap().unwrap().value.to_vec()
}

/// The first has the source's id and data. The second also has its bootstrap id, its schedule, an older
/// claim, and a running backup that the source has completed since.
#[tokio::test(start_paused = true)]
async fn restored_copy_and_old_disks_of_a_lost_source_write_nothing() {
    let (source, target) = Box::pin(source_and_target(BACKUP_INTERVAL_MS, [SUPPORTED; 2])).await;
    source.client.put("key", "old").await.unwrap();
    sleep(2 * SECOND).await;
    let schedule = BackupSchedule { keep: 9, ..backups(&source.world).schedule.unwrap() };
    assert_eq!(set_schedule(&source, schedule.clone(), false).await.code(), ChangeCode::Accepted);
    poll_every(SECOND / 1000, "a backup runs", || (backups(&source.world).running != 0).then_some(())).await;
    let images: Vec<_> = source.world.hosts().map(|(id, host)| (id, host.disk.image())).collect();
    let copy = start_namesake(&source).await;
    assert_eq!(restored_value(&copy, 0).await, b"old");
    source.client.put("key", "new").await.unwrap();
    sleep(15 * SECOND).await;
    source.world.kill_all();

    let refusal = set_schedule(&copy, schedule, false).await;
    assert_eq!(refusal.failure.unwrap().code, Backups::FOREIGN_TARGET_CODE);
    assert_eq!(copy.world.store_writes(), [""; 0]);

    let writes = source.world.store_writes().len();
    images.into_iter().for_each(|(id, image)| source.world.revert_disk(id, image));
    source.world.start_all();
    wait_until_refused(&source.world).await;
    sleep(20 * SECOND).await;
    assert_eq!(source.world.store_writes()[writes..], [""; 0]);
    assert_eq!(restored_value(&target, 0).await, b"new");
}

#[tokio::test(start_paused = true)]
async fn old_disks_without_their_schedule_do_not_clean_up_a_backup_that_was_completed() {
    let (source, _) = Box::pin(source_and_target(BACKUP_INTERVAL_MS, [SUPPORTED; 2])).await;
    let schedule = BackupSchedule { keep: 9, ..backups(&source.world).schedule.unwrap() };
    assert_eq!(set_schedule(&source, schedule, false).await.code(), ChangeCode::Accepted);
    poll_every(SECOND / 1000, "a backup runs", || (backups(&source.world).running != 0).then_some(())).await;
    let images: Vec<_> = source.world.hosts().map(|(id, host)| (id, host.disk.image())).collect();
    sleep(15 * SECOND).await;
    source.world.kill_all();

    let writes = source.world.store_writes().len();
    images.into_iter().for_each(|(id, image)| source.world.revert_disk(id, image));
    source.world.set_store_reachable(false);
    source.world.start_all();
    schedule_workload::set(&MigrationWorkload::new(source.world.clone()), 0, None).await.unwrap();
    sleep(180 * SECOND).await;
    source.world.set_store_reachable(true);
    wait_until("the job is cleaned up", || (!controller_state(&source.world).1).then_some(())).await;
    assert_eq!(source.world.store_writes()[writes..], [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn takeover_stops_a_source_that_serves_and_keeps_its_backups() {
    let (source, target) = Box::pin(source_and_target(BACKUP_INTERVAL_MS, [SUPPORTED; 2])).await;
    let other = start_namesake(&source).await;
    source.client.put("key", "source").await.unwrap();
    other.client.put("key", "other").await.unwrap();
    sleep(12 * SECOND).await;
    let Backups { schedule, chain, .. } = backups(&source.world);
    let response = set_schedule(&other, schedule.unwrap(), true).await;
    assert_eq!(response.code(), ChangeCode::Accepted, "{}", response.message);

    wait_until_refused(&source.world).await;
    let writes = source.world.store_writes().len();
    sleep(30 * SECOND).await;
    assert_eq!(source.world.store_writes()[writes..], [""; 0]);
    assert!(other.world.store_writes().iter().any(|it| it.starts_with("DELETE") && it.contains(".kvd")));
    assert_eq!(restored_value(&target, chain.unwrap().time_ms).await, b"source");
    let third = target.start_second(SimPlan { seed: 4, ..target.world.plan.clone() }).await;
    assert_eq!(restored_value(&third, 0).await, b"other");
}
