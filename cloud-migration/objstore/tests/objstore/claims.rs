//! Tests which cluster counts as the writer of a schedule's prefix.

use std::collections::BTreeSet;

use flotilla_dump::{Claim, Point};
use flotilla_objstore::{ObjstoreError, Ownership, Target, Writer};

use crate::chain::Backup;

const DUMP: &str = "20270101T000000Z-m1-a1-ours";

/// Returns a cluster with the id of the points that [`Backup`] writes. Token 0 is cluster version 2.
fn cluster(bootstrap: u64, previous_token: u64, token: u64) -> Writer {
    Writer { cluster: "ours".to_owned(), bootstrap, previous_token, token, ..Writer::default() }
}

async fn ownership(target: &Target, writer: &Writer) -> Ownership {
    target.ownership(&target.read_claims().await.unwrap(), writer).await.unwrap()
}

async fn claim(target: &Target, writer: &Writer) -> Claim {
    let claims = target.read_claims().await.unwrap();
    assert_eq!(target.ownership(&claims, writer).await.unwrap(), Ownership::Claimable);
    let claim = target.put_claim(&claims, writer, 99, 0).await.unwrap().unwrap();
    assert_eq!(ownership(target, writer).await, Ownership::Own(claim.clone()));
    claim
}

async fn assert_refused(target: &Target, writer: &Writer, reason: &str) {
    let found = ownership(target, writer).await;
    assert!(matches!(&found, Ownership::Foreign(text) if text.contains(reason)), "{writer:?}: {found:?}");
}

#[tokio::test]
async fn one_of_two_new_clusters_gets_an_empty_prefix() {
    let backup = Backup::new();
    let target = &backup.target;
    target.check_not_scheduled().await.unwrap();
    let empty = target.read_claims().await.unwrap();
    claim(target, &cluster(1, 0, 10)).await;
    assert_eq!(target.put_claim(&empty, &cluster(2, 0, 20), 99, 0).await.unwrap(), None);
    for token in [0, 20] {
        assert_refused(target, &cluster(2, 0, token), "with the same id").await;
    }
    assert_refused(target, &Writer { cluster: "theirs".to_owned(), ..cluster(2, 0, 0) }, "cluster ours")
        .await;
    assert!(matches!(target.check_not_scheduled().await, Err(ObjstoreError::Invalid(_))));
}

#[tokio::test]
async fn renewal_fences_every_copy_of_the_disks_and_survives_pruning_and_damage() {
    let backup = Backup::new();
    let target = &backup.target;
    let first = claim(target, &cluster(1, 0, 10)).await;
    assert!(target.is_newest_claim(&first).await.unwrap());
    for token in 11..=14 {
        assert_eq!(claim(target, &cluster(1, token - 1, token)).await.history(0), first.history(0));
    }
    target.delete_old_claims().await.unwrap();
    assert_eq!(target.list_objects(Claim::PREFIX).await.unwrap().len(), 2);
    assert!(!target.is_newest_claim(&first).await.unwrap());
    for copy in [cluster(1, 0, 0), cluster(1, 0, 10), cluster(1, 12, 13), cluster(1, 13, 77)] {
        assert_refused(target, &copy, "copy of its disks").await;
    }
    backup.write(&Claim::key(5), b"corrupt");
    assert_refused(target, &cluster(2, 0, 0), "with the same id").await;
    assert_eq!(claim(target, &cluster(1, 13, 14)).await.number, 6);
}

#[tokio::test]
async fn copy_with_the_newest_token_is_refused_for_points_that_it_does_not_know() {
    let backup = Backup::new();
    let target = &backup.target;
    claim(target, &cluster(1, 0, 10)).await;
    backup.add_chain(1, 20..=30, &[20]);
    let at = |number| Writer { point: Some((1, number)), newest_chain: 1, ..cluster(1, 0, 10) };
    assert!(matches!(ownership(target, &at(29)).await, Ownership::Own(_)), "one point may be unrecorded");
    for behind in [at(28), at(3), cluster(1, 0, 10)] {
        assert_refused(target, &behind, "copy of its disks").await;
    }
}

#[tokio::test]
async fn backup_without_claims_belongs_to_the_cluster_that_remembers_it() {
    for is_continuous in [false, true] {
        let backup = Backup::new();
        let target = &backup.target;
        if is_continuous {
            backup.add_chain(1, 1..=3, &[0]);
            backup.write(&Point::key(1, 0), b"corrupt");
        } else {
            backup.write(&format!("{DUMP}/MANIFEST.json"), b"{}");
        }
        // This one has had a chain with the same id at another prefix.
        let foreign = Writer { newest_chain: 1, ..cluster(2, 0, 0) };
        assert_refused(target, &foreign, "with the same id").await;
        let own = Writer { has_scheduled: true, newest_chain: 1, ..cluster(1, 0, 0) };
        let before = claim(target, &own).await;
        assert_refused(target, &foreign, "with the same id").await;
        let finalized = claim(target, &Writer { previous_token: before.token, token: 10, ..own }).await;
        assert_eq!([before.history(0), finalized.history(0)], [0, 0], "its standbys go on");
    }
}

#[tokio::test]
async fn takeover_starts_another_history_above_the_old_chains_and_refuses_the_old_writer() {
    let backup = Backup::new();
    let target = &backup.target;
    let old = claim(target, &cluster(1, 0, 10)).await;
    backup.add_chain(1, 1..=3, &[0]);
    let periodic_backup = Some(DUMP.to_owned());
    let sharer = Writer { cluster: "theirs".to_owned(), periodic_backup, ..cluster(3, 0, 0) };
    assert_refused(target, &sharer, "cluster ours").await;
    backup.write(&format!("{DUMP}/MANIFEST.json"), b"{}");
    assert_eq!(ownership(target, &sharer).await, Ownership::Shared);

    let late = Writer { is_takeover: true, ..cluster(2, 9, 20) };
    assert_refused(target, &late, "with the same id").await;
    let new = claim(target, &Writer { previous_token: 10, ..late }).await;
    assert!(new.history(0) != old.history(0) && new.first_chain == 2, "{new:?}");
    assert_eq!(claim(target, &cluster(2, 20, 21)).await.first_chain, 2);
    assert_refused(target, &Writer { newest_chain: 1, ..cluster(1, 0, 10) }, "with the same id").await;
    assert_refused(target, &sharer, "cluster ours").await;
}

#[tokio::test]
async fn orphans_of_unknown_migrations_can_be_left_out() {
    let backup = Backup::new();
    for directory in ["m1-a1-ours", "m2-a1-ours"] {
        backup.write(&format!("{directory}/g1/s0-0.kvd"), b"");
    }
    let mut orphans = backup.target.find_orphans(&BTreeSet::new()).await.unwrap();
    let others = orphans.retain_directories(&["m1-a1-ours".to_owned()].into());
    assert_eq!(Vec::from_iter(others), ["m2-a1-ours"]);
    assert_eq!(Vec::from_iter(orphans.objects.iter().map(|it| &it.key)), ["m1-a1-ours/g1/s0-0.kvd"]);
}

#[tokio::test]
async fn periodic_backups_go_on_beside_the_chain_of_a_predecessor_without_claims() {
    let backup = Backup::new();
    backup.add_chain(1, 1..=3, &[0]);
    backup.write(&format!("{DUMP}/MANIFEST.json"), b"{}");
    backup.write("20280101T000000Z-m2-a1-ours/g1/s0-0.kvd", b"");
    let successor =
        Writer { has_scheduled: true, periodic_backup: Some(DUMP.to_owned()), ..cluster(2, 0, 0) };
    assert_eq!(ownership(&backup.target, &successor).await, Ownership::Shared);
    assert_eq!(backup.target.newest_scheduled_backup().await.unwrap().as_deref(), Some(DUMP));
}
