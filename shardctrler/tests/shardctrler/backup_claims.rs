//! What the controller records about the prefix of a schedule: claims, promotions and refused deletions.

use flotilla_cloud_migration::command::{BackupDeleted, Empty, Kind, ScheduleRefused};
use flotilla_cloud_migration::{ClaimRecord, PromotionRecord};
use flotilla_shardctrler::api::Command;
use flotilla_shardctrler::{Code, ShardCtrler};
use flotilla_shardctrler_testkit::migration;
use flotilla_types::StateMachine;
use flotilla_types::cluster_version::THIRD;

use crate::backup_schedule::{Cluster, HOUR, MIDNIGHT, continuous, failure};

impl Cluster {
    /// Records a claim, as a leader does that has read the token `epoch`.
    fn record_claim(&mut self, epoch: u64, url: &str, token: u64, is_takeover: bool) -> Code {
        let claim = ClaimRecord { url: url.to_owned(), token, is_takeover, ..ClaimRecord::default() };
        self.ctrler.apply_at(self.now_ms, migration(0, epoch, Kind::RecordClaim(claim))).code()
    }
}

#[test]
fn claim_is_a_compare_and_set_and_outlives_its_schedule_with_the_last_point() {
    let mut cluster = Cluster::at_version(THIRD, 1);
    cluster.set(Some(continuous(1)));
    cluster.record_point(0, (1, 4), 0);
    assert_eq!(cluster.record_claim(0, "s3://b/p", 7, false), Code::Ok);
    assert_eq!(cluster.record_claim(0, "s3://b/p", 8, false), Code::Fenced);
    let claim =
        |cluster: &Cluster| cluster.backups().claim("s3://b/p").map(|it| (it.token, it.chain, it.point));
    assert_eq!(claim(&cluster), Some((7, 1, 4)));
    cluster.record_point(1, (1, 5), 0);
    for other in 0..40 {
        assert_eq!(cluster.record_claim(0, &format!("s3://b/{other}"), 1, false), Code::Ok);
    }
    cluster.set(None);
    assert_eq!(cluster.record_claim(7, "s3://b/p", 9, false), Code::Ok);
    assert_eq!((claim(&cluster), cluster.backups().claims.len()), (Some((9, 1, 5)), 16));
}

#[test]
fn refused_schedule_fails_at_once_and_a_takeover_hides_its_backups_from_retention() {
    let mut cluster = Cluster::at_version(THIRD, 1);
    cluster.set(Some(continuous(1)));
    cluster.record_point(0, (1, 0), 0);
    cluster.back_up_at(MIDNIGHT);
    cluster.back_up_at(MIDNIGHT + HOUR);
    assert_eq!(cluster.record_claim(0, "s3://b/p", 1, false), Code::Ok);
    let refused = Kind::ScheduleRefused(ScheduleRefused { url: "s3://b/p".to_owned(), failure: failure() });
    cluster.apply(0, refused.clone());
    assert_eq!((cluster.backups().failures, cluster.backups().expired.len()), (1, 1));

    assert_eq!(cluster.record_claim(1, "s3://b/p", 2, true), Code::Ok);
    assert_eq!(cluster.try_apply(0, refused).code(), Code::Fenced, "it is from before the takeover");
    let backups = cluster.backups();
    assert!(backups.kept.is_empty() && backups.expired.is_empty() && backups.last_failure.is_none());
    assert_eq!(backups.chain.map(|chain| chain.id), Some(0));
    cluster.record_point(0, (2, 0), 0);
    cluster.back_up_at(cluster.now_ms);
    assert_eq!(cluster.backups().expired, []);
}

fn promoted(chain: u64, point: u64) -> Kind {
    Kind::RecordPromotion(PromotionRecord { chain, point, ..PromotionRecord::default() })
}

#[test]
fn promotion_outlives_its_schedule_and_only_a_later_one_follows_its_dismissal() {
    let forbidden = Kind::BackupDeleted(BackupDeleted { is_forbidden: true, ..BackupDeleted::default() });
    for kind in [promoted(2, 5), Kind::DismissPromotion(Empty {}), forbidden] {
        let command = Command { request_id: 0, now_ms: 1, kind: Some(migration(0, 0, kind)) };
        assert_eq!(ShardCtrler::required_version(&command), THIRD);
    }
    let mut cluster = Cluster::at_version(THIRD, 1);
    let mut open_after = |kind| {
        cluster.apply(0, kind);
        cluster.set(None);
        cluster.backups().open_promotion().map(|it| (it.chain, it.point, it.found_ms))
    };
    assert_eq!(open_after(Kind::DismissPromotion(Empty {})), None);
    assert_eq!(open_after(promoted(2, 5)), Some((2, 5, MIDNIGHT)));
    assert_eq!(open_after(Kind::DismissPromotion(Empty {})), None);
    assert_eq!([promoted(2, 5), promoted(1, 9)].map(&mut open_after), [None; 2]);
    assert_eq!(open_after(promoted(3, 1)), Some((3, 1, MIDNIGHT)));
}

#[test]
fn backup_that_the_bucket_refuses_to_delete_is_remembered_until_it_is_gone() {
    let mut cluster = Cluster::at_version(THIRD, 1);
    let first = cluster.back_up_at(MIDNIGHT);
    cluster.back_up_at(MIDNIGHT + HOUR);
    for (error, is_forbidden, expired) in
        [("denied", true, 1), ("timeout", false, 1), ("denied", true, 1), ("", false, 0)]
    {
        let deleted = BackupDeleted { error: error.to_owned(), is_withdrawal: false, is_forbidden };
        cluster.apply(first, Kind::BackupDeleted(deleted));
        let backups = cluster.backups();
        assert_eq!((backups.is_deletion_forbidden, backups.expired.len()), (is_forbidden, expired));
    }
}
