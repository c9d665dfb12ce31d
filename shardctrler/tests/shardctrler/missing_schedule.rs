//! The mark of a cluster that has lost its backup schedule in a restore.

use flotilla_cloud_migration::command::{Kind as JobKind, RestoreAction, RestoreStep, SetSchedule};
use flotilla_cloud_migration::{BackupSchedule, JobTarget};
use flotilla_shardctrler_testkit::{TestCtrler, migration};
use flotilla_types::cluster_version::{SECOND, THIRD};

use crate::access::Cluster;

const SCHEDULED: &str = "s3://b/prod/20270131T030000Z-m17-a1-0123abcd/";

fn end_restore(cluster: &mut Cluster, url: &str, end: RestoreStep) {
    for step in [RestoreStep::Open, end] {
        let config = cluster.0.state_machine.latest_config().num;
        let action = RestoreAction {
            restore: 1,
            step: step.into(),
            url: url.into(),
            config,
            ..RestoreAction::default()
        };
        cluster.job(JobKind::Restore(action));
    }
}

fn schedule(url: &str) -> BackupSchedule {
    BackupSchedule {
        target: Some(JobTarget { url: url.into(), ..JobTarget::default() }),
        interval_ms: 60_000,
        keep: 1,
        ..BackupSchedule::default()
    }
}

fn set_schedule(cluster: &mut Cluster, url: Option<&str>) {
    cluster.job(JobKind::SetSchedule(SetSchedule { schedule: url.map(schedule) }));
}

fn is_marked(cluster: &Cluster) -> bool {
    cluster.0.state_machine.backups().unscheduled_since_ms != 0
}

#[test]
fn only_the_published_backup_of_a_schedule_marks_a_cluster_without_one() {
    for (version, own, url, end, expected) in [
        (THIRD, None, SCHEDULED, RestoreStep::Publish, true),
        (SECOND, None, SCHEDULED, RestoreStep::Publish, false),
        (THIRD, Some("s3://b/own"), SCHEDULED, RestoreStep::Publish, false),
        (THIRD, None, "s3://b/20270131T030000Z", RestoreStep::Publish, false),
        (THIRD, None, SCHEDULED, RestoreStep::Abandon, false),
    ] {
        let mut cluster = Cluster(TestCtrler::with_one_group(version));
        set_schedule(&mut cluster, own);
        end_restore(&mut cluster, url, end);
        assert_eq!(is_marked(&cluster), expected, "version {version}, {own:?}, {url}, {end:?}");
    }
}

#[test]
fn decision_of_an_operator_outlasts_a_repeated_restore() {
    for decision in [Some("s3://b/own"), None] {
        let mut cluster = Cluster(TestCtrler::with_one_group(THIRD));
        end_restore(&mut cluster, SCHEDULED, RestoreStep::Publish);
        set_schedule(&mut cluster, decision);
        end_restore(&mut cluster, SCHEDULED, RestoreStep::Publish);
        assert!(!is_marked(&cluster), "{decision:?}");
    }
}

#[test]
fn own_schedule_is_due_after_a_restore() {
    let mut cluster = Cluster(TestCtrler::with_one_group(THIRD));
    // The other commands are applied at 1 ms, so to them this backup is due in the future.
    let set = JobKind::SetSchedule(SetSchedule { schedule: Some(schedule("s3://b/own")) });
    cluster.0.apply_at(1000, migration(0, 0, set));
    assert!(!cluster.0.state_machine.backups().is_due(1));
    end_restore(&mut cluster, SCHEDULED, RestoreStep::Publish);
    assert!(cluster.0.state_machine.backups().is_due(1));
}
