//! Restores, standbys and retention with a damaged object. `flotilla-objstore` tests the search.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use flotilla_cloud_migration::{BackupSchedule, Backups};
use flotilla_dump::{Base, Point};
use flotilla_proto::restore_v1::RunRequest;
use flotilla_sim::migration_workload::{MigrationWorkload, url};
use flotilla_sim::schedule_workload::{self, controller_state};
use flotilla_sim::upgrade::{PREVIOUS, restart_as};
use flotilla_types::cluster_version::SUPPORTED;
use tokio::time::sleep;

use super::scripted::{Cluster, PREFIX, restore, source_and_standby, source_and_target};
use crate::scripted::{SECOND, poll_every, wait_until};

fn backups(source: &Cluster) -> Backups {
    controller_state(&source.world).0
}

async fn change_schedule(source: &Cluster, request_id: u64, change: impl FnOnce(&mut BackupSchedule)) {
    let mut schedule = backups(source).schedule.unwrap();
    change(&mut schedule);
    let client = MigrationWorkload::new(source.world.clone());
    schedule_workload::set(&client, request_id, Some(schedule)).await.unwrap();
}

/// Returns the key of a file of the newest backup.
fn newest_file(source: &Cluster) -> String {
    let directory = backups(source).kept.pop().unwrap().directory;
    let mut keys = source.world.object_store.keys().0.into_iter();
    keys.find(|key| key.contains(&directory) && key.ends_with(".kvd")).unwrap()
}

fn truncate(source: &Cluster, key: &str) {
    source.world.object_store.damage(key, |bytes| Some(bytes[..bytes.len() / 2].to_vec()));
}

#[tokio::test(start_paused = true)]
async fn restore_uses_an_older_base_for_a_truncated_and_a_corrupt_dump() {
    let (source, target) = Box::pin(source_and_target(5000, [SUPPORTED; 2])).await;
    change_schedule(&source, 2, |schedule| schedule.keep = 9).await;
    let mut files = Vec::new();
    for value in ["old", "new"] {
        let newest = backups(&source).kept.pop().unwrap().job;
        wait_until("a new base", || backups(&source).chain.filter(|chain| chain.base > newest)).await;
        files.push(newest_file(&source));
        source.client.put("key", value).await.unwrap();
    }
    sleep(2 * SECOND).await;
    assert_eq!(newest_file(&source), files[1]);
    source.world.kill_all();
    source.world.object_store.damage(&files[0], |bytes| Some(vec![0; bytes.len()]));
    truncate(&source, &files[1]);
    restore(&target, RunRequest { url: url(PREFIX), ..RunRequest::default() }).await.unwrap();
    assert_eq!(target.client.get("key").await.unwrap().unwrap().value, "new");
}

#[tokio::test(start_paused = true)]
async fn standby_follows_and_is_promoted_despite_damage_to_what_it_has_already_read() {
    let (source, standby) = Box::pin(source_and_standby([SUPPORTED; 2])).await;
    sleep(5 * SECOND).await;
    let chain = backups(&source).chain.unwrap();
    for key in
        [Point::key(chain.id, 0), Point::key(chain.id, chain.number - 2), Base::key(chain.id, chain.base)]
    {
        truncate(&source, &format!("{PREFIX}{key}"));
    }
    source.client.put("key", "new").await.unwrap();
    sleep(2 * SECOND).await;
    source.world.kill_all();
    sleep(23 * SECOND).await;
    restore(&standby, RunRequest { promote: true, ..RunRequest::default() }).await.unwrap();
    assert_eq!(standby.client.get("key").await.unwrap().unwrap().value, "new");
}

/// Returns the id of a new chain, once that has a base.
async fn start_chain(source: &Cluster) -> u64 {
    let old = backups(source).chain.unwrap().id;
    change_schedule(source, 0, |schedule| (schedule.point_interval_ms, schedule.keep) = (0, 9)).await;
    change_schedule(source, 0, |schedule| schedule.point_interval_ms = 1000).await;
    let is_ready = || backups(source).chain.filter(|chain| chain.id > old && chain.base != 0);
    wait_until("a new chain", is_ready).await.id
}

fn followed_chain(standby: &Cluster) -> Option<u64> {
    let chain_of = |node: &flotilla_node::Node| {
        let group = node.replicas().controller()?;
        Some(group.machine().latest_restore()?.open_standby()?.base.chain)
    };
    standby.world.hosts().filter_map(|(_, host)| host.with_node(chain_of).flatten()).max()
}

#[tokio::test(start_paused = true)]
async fn standby_keeps_its_data_until_a_new_chain_has_an_intact_base() {
    let (source, standby) = Box::pin(source_and_standby([SUPPORTED; 2])).await;
    sleep(5 * SECOND).await;
    let first = followed_chain(&standby);
    standby.world.set_store_reachable(false);
    start_chain(&source).await;
    source.world.object_store.damage(&newest_file(&source), |bytes| Some(vec![0; bytes.len()]));
    standby.world.set_store_reachable(true);
    sleep(60 * SECOND).await;
    assert_eq!(followed_chain(&standby), first);

    let intact = start_chain(&source).await;
    wait_until("the standby reloads", || followed_chain(&standby).filter(|chain| *chain == intact)).await;
}

#[tokio::test(start_paused = true)]
async fn standby_keeps_its_data_until_it_has_the_cluster_version_of_a_new_base() {
    let (source, standby) = Box::pin(source_and_standby([SUPPORTED, PREVIOUS])).await;
    let first = followed_chain(&standby);
    let newer = start_chain(&source).await;
    sleep(30 * SECOND).await;
    assert_eq!(followed_chain(&standby), first);

    for id in standby.world.host_ids() {
        restart_as(&standby.world, id, SUPPORTED).await;
    }
    standby.client.admin().finalize(SUPPORTED.max).await.unwrap();
    wait_until("the standby reloads", || followed_chain(&standby).filter(|chain| *chain == newer)).await;
}

#[tokio::test(start_paused = true)]
async fn restore_of_the_newest_point_does_not_fall_back_to_an_older_chain() {
    let (source, target) = Box::pin(source_and_target(3_600_000, [SUPPORTED; 2])).await;
    let at_ms = backups(&source).chain.unwrap().time_ms;
    change_schedule(&source, 2, |schedule| schedule.point_interval_ms = 0).await;
    change_schedule(&source, 3, |schedule| schedule.point_interval_ms = 1000).await;
    let chain = wait_until("a new chain", || backups(&source).chain.filter(|chain| chain.base != 0)).await;
    source.world.object_store.damage(&format!("{PREFIX}{}", Base::key(chain.id, chain.base)), |_| None);
    let request = RunRequest { url: url(PREFIX), ..RunRequest::default() };
    let refusal = restore(&target, request.clone()).await.unwrap_err();
    assert!(refusal.contains("the newest points cannot be restored"), "{refusal}");
    restore(&target, RunRequest { at_ms, ..request }).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn retention_keeps_the_previous_backup_while_the_newest_is_damaged() {
    let (source, _) = Box::pin(source_and_target(20_000, [SUPPORTED; 2])).await;
    let chain = backups(&source).chain.unwrap();
    let is_replaced = || backups(&source).kept.pop().filter(|newest| newest.job > chain.base);
    poll_every(SECOND / 1000, "another backup", is_replaced).await;
    truncate(&source, &newest_file(&source));
    sleep(5 * SECOND).await;
    let base = format!("{PREFIX}{}", Base::key(chain.id, chain.base));
    assert!(source.world.object_store.object(&base).is_some());
    assert!(backups(&source).delete_error.contains("damaged"));
}
