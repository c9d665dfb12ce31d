//! The backup schedule and its retention. `TestCtrler` also checks after every command that a restart would
//! load the same state, and that a refused command changed nothing.

use flotilla_cloud_migration::command::{
    Assign, BackupDeleted, CompensationDone, Empty, FileDone, FileDumped, FilePlan, FilesPlanned,
    GroupFrozen, GroupRef, Kind, NodeRef, RecordPoint, RestoreAction, RunSchedule, SetProgress, SetSchedule,
};
use flotilla_cloud_migration::{
    BackupRecord, BackupSchedule, Backups, FileMeta, FreezeAck, FreezeUntil, Job, JobFailure, JobOptions,
    JobState, JobTarget, limits,
};
use flotilla_shardctrler::api::command;
use flotilla_shardctrler::api::recovery::{Begin, Recover, Step};
use flotilla_shardctrler::api::{RecoveredGroup, Recovery, RecoveryAction};
use flotilla_shardctrler::{Code, Response};
use flotilla_shardctrler_testkit::{TestCtrler, create_job, migration};
use flotilla_types::cluster_version::{FIRST, SECOND};

const MINUTE: u64 = 60_000;
pub const HOUR: u64 = 60 * MINUTE;
/// 2024-02-29 00:00:00 UTC.
pub const MIDNIGHT: u64 = 1_709_164_800_000;

/// A controller with one group, and its leader's clock.
pub struct Cluster {
    pub ctrler: TestCtrler,
    pub now_ms: u64,
}

fn target(url: &str) -> Option<JobTarget> {
    Some(JobTarget { url: url.to_owned(), ..JobTarget::default() })
}

pub fn hourly(url: &str, keep: u32) -> BackupSchedule {
    BackupSchedule { target: target(url), interval_ms: HOUR, keep, ..BackupSchedule::default() }
}

pub fn continuous(keep: u32) -> BackupSchedule {
    BackupSchedule { point_interval_ms: 5000, ..hourly("s3://b/p/", keep) }
}

pub fn failure() -> JobFailure {
    JobFailure { code: "target_denied".to_owned(), ..JobFailure::default() }
}

fn ids(records: &[BackupRecord]) -> Vec<u64> {
    records.iter().map(|record| record.job).collect()
}

impl Cluster {
    /// Returns a cluster at midnight, with an hourly schedule that keeps `keep` backups.
    pub fn new(keep: u32) -> Self {
        Self::at_version(FIRST, keep)
    }

    pub fn at_version(cluster_version: u32, keep: u32) -> Self {
        let mut cluster = Self { ctrler: TestCtrler::with_one_group(cluster_version), now_ms: MIDNIGHT };
        cluster.set(Some(hourly("s3://b/p/", keep)));
        cluster
    }

    /// Like [`Self::new`], with a continuous backup.
    fn continuous(keep: u32) -> Self {
        let mut cluster = Self::new(keep);
        cluster.set(Some(continuous(keep)));
        cluster
    }

    pub fn try_apply(&mut self, id: u64, kind: Kind) -> Response {
        self.ctrler.apply_at(self.now_ms, migration(id, 1, kind))
    }

    pub fn apply(&mut self, id: u64, kind: Kind) -> Response {
        let response = self.try_apply(id, kind.clone());
        assert_eq!(response.code(), Code::Ok, "{kind:?}: {}", response.message);
        response
    }

    pub fn backups(&self) -> Backups {
        (**self.ctrler.state_machine.backups()).clone()
    }

    fn job(&self, id: u64) -> &Job {
        &self.ctrler.state_machine.migrations()[&id]
    }

    pub fn set(&mut self, schedule: Option<BackupSchedule>) {
        self.apply(0, Kind::SetSchedule(SetSchedule { schedule }));
    }

    /// Runs the schedule at `now_ms`, and returns the id of the job that it started.
    fn run_at(&mut self, now_ms: u64) -> Option<u64> {
        self.now_ms = now_ms;
        let response = self.try_apply(0, Kind::RunSchedule(RunSchedule::default()));
        (response.code() == Code::Ok && response.migration > 0).then_some(response.migration)
    }

    pub fn start_manual(&mut self) -> u64 {
        self.apply(0, create_job("s3://b/p/manual")).migration
    }

    /// Takes the job through all its states. The cleanup of the node's local files stays pending.
    fn complete(&mut self, id: u64) {
        let enter =
            |state: JobState| Kind::SetProgress(SetProgress { state: state.into(), ..Default::default() });
        self.apply(id, Kind::Claim(NodeRef { node: 1 }));
        self.apply(id, enter(JobState::Setup));
        let freeze = self.apply(id, Kind::PinConfig(Empty {})).token;
        let blake3 = vec![1; 32].into();
        let row_checksum = vec![1; 64].into();
        let meta = FileMeta { length: 9, rows: 1, raw_bytes: 9, blake3, row_checksum, ..FileMeta::default() };
        for kind in [
            Kind::GroupFrozen(GroupFrozen { gid: 1, freeze, ack: Some(FreezeAck::default()) }),
            enter(JobState::Dump),
            Kind::Assign(Assign { gid: 1, node: 1, previous_assignment: 0 }),
            Kind::FilesPlanned(FilesPlanned {
                gid: 1,
                offset: 0,
                files: vec![FilePlan::default()],
                last: true,
            }),
            Kind::FileDumped(FileDumped { file: 0, meta: Some(meta) }),
            Kind::FreezeVerified(GroupRef { gid: 1 }),
            Kind::CompensationDone(CompensationDone { kind: 0, id: 1, thaw_unconfirmed: false }),
            enter(JobState::Upload),
            Kind::FileDone(FileDone { file: 0, etag: "e".to_owned() }),
            enter(JobState::Done),
        ] {
            self.apply(id, kind);
        }
    }

    fn fail(&mut self, id: u64) {
        self.apply(id, Kind::Claim(NodeRef { node: 1 }));
        self.apply(id, Kind::Fail(failure()));
    }

    /// Records a point, as a leader does that has read the chain id `epoch`.
    pub fn record_point(&mut self, epoch: u64, (chain, number): (u64, u64), base: u64) -> Code {
        let target = self.backups().schedule.and_then(|schedule| schedule.target);
        let point = RecordPoint { target, chain, number, base, time_ms: self.now_ms, ..Default::default() };
        self.ctrler.apply(migration(0, epoch, Kind::RecordPoint(point))).code()
    }

    pub fn back_up_at(&mut self, now_ms: u64) -> u64 {
        let id = self.run_at(now_ms).expect("a backup is due");
        self.complete(id);
        id
    }
}

#[test]
fn each_due_time_starts_exactly_one_backup() {
    let mut cluster = Cluster::new(9);
    let first = cluster.run_at(MIDNIGHT + 3_723_000).expect("the first backup is due at once");
    let url = cluster.job(first).target.clone().unwrap_or_default().url;
    assert_eq!(url, "s3://b/p/20240229T010203Z-m1-a1-01234567");
    assert_eq!(cluster.run_at(MIDNIGHT + 3_723_000), None, "a duplicate command");
    cluster.complete(first);
    cluster.ctrler.reopen();
    assert_eq!(cluster.run_at(MIDNIGHT + 3_723_000), None, "a late duplicate");
    assert_eq!(cluster.run_at(MIDNIGHT + 2 * HOUR - 1), None);
    cluster.back_up_at(MIDNIGHT + 2 * HOUR + 900);
    assert_eq!(cluster.backups().due_ms, MIDNIGHT + 3 * HOUR, "a late start does not shift the schedule");

    cluster.set(Some(BackupSchedule {
        interval_ms: 24 * HOUR,
        offset_ms: 3 * HOUR,
        ..hourly("s3://b/p", 9)
    }));
    assert_eq!(cluster.backups().due_ms, MIDNIGHT + 27 * HOUR, "03:00 today is too soon after 02:00");
}

#[test]
fn daily_schedule_set_in_the_afternoon_runs_at_midnight_from_cluster_version_2() {
    let daily = || Some(BackupSchedule { interval_ms: 24 * HOUR, ..hourly("s3://b/p", 9) });
    for (cluster_version, due_ms) in [(FIRST, MIDNIGHT + 48 * HOUR), (SECOND, MIDNIGHT + 24 * HOUR)] {
        let mut cluster = Cluster::at_version(cluster_version, 9);
        cluster.now_ms = MIDNIGHT + 14 * HOUR + 25 * MINUTE;
        cluster.set(daily());
        let cancelled = cluster.run_at(cluster.now_ms).expect("the first backup is due at once");
        cluster.apply(cancelled, Kind::Cancel(Empty {}));
        assert_eq!(cluster.backups().next_attempt_ms(), due_ms);
        cluster.set(daily());
        cluster.back_up_at(cluster.now_ms);
        assert_eq!(cluster.backups().next_attempt_ms(), due_ms);
        cluster.set(daily());
        assert_eq!(cluster.backups().next_attempt_ms(), due_ms);
    }
}

#[test]
fn downtime_and_clock_jumps_cause_neither_a_burst_nor_a_gap() {
    let mut cluster = Cluster::new(9);
    cluster.back_up_at(MIDNIGHT);
    let next_year = MIDNIGHT + 365 * 24 * HOUR;
    cluster.back_up_at(next_year - MINUTE);
    assert_eq!(cluster.run_at(next_year), None, "neither the missed times nor one a minute later are due");

    assert_eq!(cluster.run_at(MIDNIGHT + 10 * MINUTE), None, "setting the clock back starts nothing");
    assert_eq!(cluster.run_at(MIDNIGHT + HOUR - 1), None);
    cluster.back_up_at(MIDNIGHT + HOUR);
    assert_eq!(cluster.backups().last_good.map(|last| last.taken_ms), Some(MIDNIGHT + HOUR));
    assert_eq!(cluster.run_at(0), None, "the leader does not trust its clock");
    assert_eq!(cluster.backups().due_ms, MIDNIGHT + 2 * HOUR);
}

#[test]
fn failed_backup_is_retried_with_backoff_and_cancelled_one_is_skipped() {
    let mut cluster = Cluster::new(1);
    let mut delays = Vec::new();
    for attempt in 0..11 {
        if attempt % 2 == 0 {
            let id = cluster.run_at(cluster.now_ms).expect("the retry is due");
            cluster.fail(id);
        } else {
            cluster.apply(0, Kind::RunSchedule(RunSchedule { failed_check: Some(failure()) }));
        }
        let failed_ms = cluster.now_ms;
        let retry_ms = cluster.backups().retry_ms;
        assert_eq!(cluster.run_at(retry_ms - 1), None);
        delays.push((retry_ms - failed_ms) / 1000);
        cluster.now_ms = retry_ms;
    }
    assert_eq!(delays, [10, 20, 40, 80, 160, 320, 640, 1280, 2560, 3600, 3600]);
    assert_eq!((cluster.backups().failures, cluster.backups().last_failure), (11, Some(failure())));
    cluster.back_up_at(MIDNIGHT + 5 * HOUR);
    assert_eq!((cluster.backups().failures, cluster.backups().last_failure), (0, None));

    let id = cluster.run_at(MIDNIGHT + 6 * HOUR).expect("a backup is due");
    cluster.apply(id, Kind::Cancel(Empty {}));
    assert_eq!(cluster.run_at(MIDNIGHT + 7 * HOUR - 1), None);
    cluster.set(Some(hourly("s3://b/p", 1)));
    assert!(cluster.run_at(cluster.now_ms).is_some(), "setting the schedule again retries at once");
}

#[test]
fn only_own_backups_expire_and_only_after_a_newer_one_succeeded() {
    let mut cluster = Cluster::new(2);
    let manual = cluster.start_manual();
    assert_eq!((cluster.run_at(MIDNIGHT), cluster.backups().failures), (None, 0), "it waits its turn");
    cluster.complete(manual);
    let [first, second] = [0, 1].map(|hour| cluster.back_up_at(MIDNIGHT + hour * HOUR));
    cluster.set(Some(hourly("s3://b/p", 1)));
    let failed = cluster.run_at(MIDNIGHT + 2 * HOUR).expect("a backup is due");
    cluster.fail(failed);
    let manual = cluster.start_manual();
    cluster.complete(manual);
    assert_eq!(
        (ids(&cluster.backups().kept), ids(&cluster.backups().expired)),
        (vec![first, second], vec![])
    );

    let third = cluster.back_up_at(MIDNIGHT + 3 * HOUR);
    assert_eq!(
        (ids(&cluster.backups().kept), ids(&cluster.backups().expired)),
        (vec![third], vec![first, second])
    );
    let deleted =
        |error: &str| Kind::BackupDeleted(BackupDeleted { error: error.to_owned(), ..Default::default() });
    assert_eq!(cluster.try_apply(third, deleted("")).code(), Code::NotFound);
    cluster.apply(first, deleted("denied"));
    assert_eq!(ids(&cluster.backups().expired), [second, first], "a failure does not block the others");
    cluster.apply(second, deleted(""));
    assert!(cluster.backups().delete_error.ends_with("denied"));
    cluster.apply(first, deleted(""));
    assert_eq!((cluster.backups().expired, cluster.backups().delete_error), (vec![], String::new()));
}

#[test]
fn backups_of_a_removed_or_redirected_schedule_never_expire() {
    for replacement in [None, Some(hourly("s3://b/other", 1))] {
        let mut cluster = Cluster::new(1);
        cluster.back_up_at(MIDNIGHT);
        let running = cluster.run_at(MIDNIGHT + HOUR).expect("a backup is due");
        cluster.set(replacement);
        cluster.complete(running);
        assert_eq!(cluster.backups().last_good.map(|last| last.job), Some(running));
        cluster.set(Some(hourly("s3://b/p", 1)));
        let new = cluster.back_up_at(MIDNIGHT + HOUR);
        assert_eq!((ids(&cluster.backups().kept), cluster.backups().expired), (vec![new], vec![]));
    }
}

#[test]
fn last_good_backup_outlives_its_job() {
    let mut cluster = Cluster::new(1);
    let good = cluster.back_up_at(MIDNIGHT);
    cluster.apply(good, Kind::CompensationDone(CompensationDone { kind: 1, id: 1, thaw_unconfirmed: false }));
    for _ in 0..limits::JOBS_MAX {
        let id = cluster.start_manual();
        cluster.fail(id);
    }
    assert!(!cluster.ctrler.state_machine.migrations().contains_key(&good));
    assert_eq!(cluster.backups().last_good.map(|last| (last.job, last.taken_ms)), Some((good, MIDNIGHT)));
}

#[test]
fn node_that_never_cleans_up_does_not_stop_the_schedule() {
    let mut cluster = Cluster::new(1);
    for hour in 0..=limits::JOBS_MAX as u64 {
        let id = cluster.back_up_at(MIDNIGHT + hour * HOUR);
        assert!(cluster.job(id).is_cleanup_pending());
    }
}

#[test]
fn schedule_waits_for_an_open_restore() {
    let mut cluster = Cluster::new(1);
    let config = cluster.apply(0, Kind::Restore(RestoreAction { restore: 7, ..Default::default() })).token;
    assert_eq!((cluster.run_at(MIDNIGHT), cluster.backups().failures), (None, 0));
    cluster.apply(0, Kind::Restore(RestoreAction { restore: 7, step: 1, config, ..Default::default() }));
    cluster.back_up_at(MIDNIGHT);
}

#[test]
fn invalid_schedules_are_refused() {
    let mut cluster = Cluster::new(1);
    let valid = || hourly("s3://b/p", 1);
    let with = |options| BackupSchedule { options: Some(options), ..valid() };
    let keep_files = JobOptions { keep_files: true, ..JobOptions::default() };
    for (schedule, expected) in [
        (hourly("s3://b/p", 0), "keep: 0"),
        (hourly("s3://key:secret@b/p", 1), "target.url"),
        (hourly("https://store", 1), "migration store"),
        (BackupSchedule { point_interval_ms: 99, ..valid() }, "point_interval_ms"),
        (BackupSchedule { point_interval_ms: 60_001, ..valid() }, "point_interval_ms"),
        (BackupSchedule { interval_ms: 999, ..valid() }, "interval_ms"),
        (BackupSchedule { interval_ms: u64::MAX, ..valid() }, "interval_ms"),
        (BackupSchedule { offset_ms: HOUR, ..valid() }, "offset_ms"),
        (with(JobOptions { keep_objects: true, ..JobOptions::default() }), "keep_objects"),
        (with(JobOptions { freeze_until: FreezeUntil::Done.into(), ..keep_files }), "freeze_until done"),
    ] {
        let response = cluster.try_apply(0, Kind::SetSchedule(SetSchedule { schedule: Some(schedule) }));
        assert_eq!(response.code(), Code::Invalid, "{expected}");
        assert!(response.message.contains(expected) && !response.message.contains("secret"), "{response:?}");
    }
}

#[test]
fn backups_from_before_a_recovery_never_expire() {
    let mut cluster = Cluster::continuous(1);
    cluster.record_point(0, (1, 0), 0);
    cluster.back_up_at(MIDNIGHT);
    cluster.back_up_at(MIDNIGHT + HOUR);
    cluster.run_at(MIDNIGHT + 2 * HOUR).expect("a backup is due");
    let registry = cluster.ctrler.state_machine.registry().clone();
    let group = registry.group(1).expect("the group has joined");
    let forced = RecoveredGroup {
        gid: 1,
        incarnation: group.incarnation,
        action: RecoveryAction::Force.into(),
        survivor: Some(group.replicas[0]),
        replicas_wanted: 1,
    };
    let recovery = Some(Recovery { id: 2, plan: 1, groups: vec![forced], ..Recovery::default() });
    let begin = Box::new(Begin { recovery, revision: registry.revision, ..Begin::default() });
    let response = cluster.ctrler.apply(command::Kind::Recover(Recover { step: Some(Step::Begin(begin)) }));
    assert_eq!(response.code(), Code::Ok, "{}", response.message);
    let backups = cluster.backups();
    assert_eq!((ids(&backups.kept), ids(&backups.expired)), (vec![], vec![]));
    assert!(backups.last_good.is_some() && backups.schedule.is_some());
    assert_eq!(backups.chain.map(|chain| chain.id), Some(0), "the chain has ended");
    assert_eq!((backups.running, backups.retry_ms), (0, 0), "the cancelled backup is not skipped");
}

#[test]
fn migration_ids_follow_skipped_freeze_ids() {
    let mut cluster = Cluster::new(1);
    cluster.apply(0, Kind::SkipFreezeIds(1 << 40));
    let id = cluster.back_up_at(MIDNIGHT);
    assert!(cluster.ctrler.state_machine.last_freeze_id() - id < 1 << 32, "nodes would refuse the freeze");
}

#[test]
fn later_restore_of_a_backup_issues_greater_fencing_tokens() {
    let first_token = |now_ms| {
        let mut cluster = Cluster { now_ms, ..Cluster::new(1) };
        let open = RestoreAction { restore: 7, ..Default::default() };
        let config = cluster.apply(0, Kind::Restore(open.clone())).token;
        cluster.apply(0, Kind::Restore(RestoreAction { step: 1, config, ..open }));
        let lock = command::Lock { holder: "b".into(), ttl_ms: 1000, ..Default::default() };
        cluster.ctrler.apply_at(now_ms, command::Kind::Lock(lock)).token
    };
    assert!(first_token(MIDNIGHT + MINUTE) > first_token(MIDNIGHT) + 1_000_000);
}

#[test]
fn schedule_can_change_its_key_but_not_lose_it() {
    let with_key = |key_id: &str| {
        let target = target("s3://b/q").map(|target| JobTarget { key_id: key_id.to_owned(), ..target });
        Some(BackupSchedule { target, ..hourly("", 1) })
    };
    let mut cluster = Cluster::new(1);
    cluster.set(with_key("old"));
    cluster.set(with_key("new"));
    let response = cluster.try_apply(0, Kind::SetSchedule(SetSchedule { schedule: with_key("") }));
    assert_eq!(response.code(), Code::Refused);
    let id = cluster.run_at(MIDNIGHT).unwrap();
    assert_eq!(cluster.job(id).target.as_ref().unwrap().key_id, "new");
}

#[test]
fn only_a_backup_that_starts_within_a_chain_becomes_its_base() {
    let mut cluster = Cluster::continuous(9);
    assert_eq!(cluster.run_at(MIDNIGHT), None, "the backup waits for the chain");
    cluster.record_point(0, (1, 0), 0);
    let early = cluster.run_at(MIDNIGHT).expect("the chain has started");
    cluster.record_point(1, (2, 0), 0);
    cluster.complete(early);
    assert_eq!(cluster.backups().next_base(), None);
    cluster.record_point(2, (2, 3), 0);
    let base = cluster.run_at(MIDNIGHT + MINUTE).expect("the new chain needs a base at once");
    cluster.record_point(2, (2, 4), 0);
    cluster.complete(base);
    assert_eq!(cluster.backups().next_base().map(|it| (it.job, it.after_point)), Some((base, 3)));
    assert_eq!(cluster.run_at(MIDNIGHT + 2 * MINUTE), None);
    assert_eq!(cluster.backups().stale_point_ms(cluster.now_ms), Some(2 * MINUTE));
    cluster.record_point(2, (2, 5), base);
    assert_eq!(cluster.backups().next_base(), None);
    assert_eq!(cluster.backups().stale_point_ms(cluster.now_ms), None);
    for (epoch, point) in [(2, (2, 4)), (1, (1, 9)), (1, (3, 0))] {
        assert_eq!(cluster.record_point(epoch, point, 0), Code::Fenced, "a deposed leader's {point:?}");
    }
}

#[test]
fn bases_of_new_chains_expire_nothing_and_a_base_stays_until_the_next_is_restorable() {
    let mut cluster = Cluster::continuous(1);
    for chain in 1..=3 {
        cluster.record_point(chain - 1, (chain, 0), 0);
        let base = cluster.back_up_at(MIDNIGHT + 15 * chain * MINUTE);
        cluster.record_point(chain, (chain, 1), base);
    }
    assert_eq!(ids(&cluster.backups().kept), [1, 2, 3]);
    let newest = cluster.back_up_at(MIDNIGHT + HOUR);
    for job in [1, 2] {
        assert_eq!(cluster.backups().next_deletion().map(|it| it.job), Some(job));
        cluster.apply(job, Kind::BackupDeleted(BackupDeleted::default()));
    }
    assert_eq!(cluster.backups().next_deletion(), None);
    cluster.record_point(3, (3, 2), newest);
    assert_eq!(cluster.backups().next_deletion().map(|it| it.job), Some(3));
}

#[test]
fn expired_backups_do_not_pile_up_while_points_fail() {
    let mut cluster = Cluster::continuous(1);
    cluster.record_point(0, (1, 0), 0);
    let base = cluster.back_up_at(MIDNIGHT);
    cluster.record_point(1, (1, 1), base);
    let offered = cluster.back_up_at(MIDNIGHT + HOUR);
    let mut newest = cluster.back_up_at(MIDNIGHT + 2 * HOUR);
    for hour in 3..6 {
        assert_eq!(cluster.backups().next_base(), None);
        assert_eq!(cluster.backups().next_deletion(), None);
        let expired = newest;
        newest = cluster.back_up_at(MIDNIGHT + hour * HOUR);
        // Withdrawing it from the chain would also withdraw the older base.
        assert_eq!(cluster.backups().next_deletion().map(|it| (it.job, it.chain)), Some((expired, 0)));
        cluster.apply(expired, Kind::BackupDeleted(BackupDeleted::default()));
    }
    assert_eq!(ids(&cluster.backups().expired), [base, offered]);
    cluster.record_point(1, (1, 2), offered);
    assert_eq!(cluster.backups().next_base().map(|it| it.job), Some(newest));
}

#[test]
fn chain_outlives_other_options_but_not_its_key_or_its_schedule() {
    let encrypted = |digit: &str, mut schedule: BackupSchedule| {
        schedule.target.get_or_insert_default().key_id = digit.repeat(16);
        Some(schedule)
    };
    let mut cluster = Cluster::new(1);
    cluster.set(None);
    cluster.set(encrypted("a", continuous(1)));
    cluster.record_point(0, (1, 0), 0);
    cluster.set(encrypted("a", continuous(5)));
    assert_eq!(cluster.backups().chain.map(|chain| chain.id), Some(1));
    let elsewhere = RecordPoint { target: target("s3://b/q"), chain: 1, number: 1, ..Default::default() };
    assert_eq!(cluster.try_apply(0, Kind::RecordPoint(elsewhere)).code(), Code::Fenced);
    cluster.set(encrypted("b", continuous(5)));
    assert_eq!(cluster.backups().chain.map(|chain| chain.id), Some(0));
    cluster.set(encrypted("b", hourly("s3://b/p/", 1)));
    cluster.set(None);
    assert!(cluster.backups().must_stop_archiving && cluster.backups().chain.is_none());
    cluster.apply(0, Kind::ArchivingStopped(Empty {}));
    assert!(!cluster.backups().must_stop_archiving);
}

#[test]
fn chain_that_keeps_breaking_gets_its_bases_ever_later() {
    let mut cluster = Cluster::continuous(1);
    for (chain, seconds) in (1..).zip([0, 0, 0, 0, 10, 30, 70]) {
        cluster.record_point(chain - 1, (chain, 0), 0);
        let due_ms = MIDNIGHT + 1000 * seconds;
        assert_eq!(cluster.backups().next_attempt_ms().max(MIDNIGHT), due_ms);
        cluster.back_up_at(due_ms);
    }
}

#[test]
fn id_of_a_chain_is_never_used_again() {
    for off in [None, Some(hourly("s3://b/p/", 1))] {
        let mut cluster = Cluster::continuous(1);
        cluster.record_point(0, (1, 0), 0);
        cluster.back_up_at(MIDNIGHT);
        cluster.set(off);
        cluster.set(Some(continuous(1)));
        assert_eq!(cluster.record_point(0, (1, 0), 0), Code::Fenced);
        assert_eq!(cluster.record_point(0, (2, 0), 0), Code::Ok);
        assert!(cluster.backups().needs_base() && cluster.backups().next_base().is_none());
    }
}

#[test]
fn withdrawn_base_and_its_points_stay_until_the_next_regular_backup() {
    let mut cluster = Cluster::continuous(1);
    cluster.record_point(0, (1, 3), 0);
    let first = cluster.back_up_at(MIDNIGHT);
    cluster.record_point(1, (1, 7), first);
    let second = cluster.back_up_at(MIDNIGHT + HOUR);
    cluster.record_point(1, (1, 8), second);
    assert!(cluster.backups().next_deletion().is_some_and(BackupRecord::needs_withdrawal));
    for error in ["denied", "", ""] {
        cluster.apply(
            first,
            Kind::BackupDeleted(BackupDeleted {
                error: error.to_owned(),
                is_withdrawal: true,
                is_forbidden: false,
            }),
        );
        assert_eq!(cluster.backups().delete_error.is_empty(), error.is_empty());
    }
    cluster.record_point(1, (2, 0), 0);
    let extra = cluster.back_up_at(MIDNIGHT + HOUR + MINUTE);
    cluster.record_point(2, (2, 1), extra);
    assert_eq!(cluster.backups().next_deletion(), None);
    cluster.back_up_at(MIDNIGHT + 2 * HOUR);
    for (job, unused_point, used_chain) in [(first, 3, 1), (second, 7, 2)] {
        let backups = cluster.backups();
        let next = backups.next_deletion().expect("a deletion is due");
        assert_eq!((next.job, next.needs_withdrawal()), (job, job == second));
        assert_eq!(
            (backups.last_unused_point(1), backups.oldest_used_chain(next)),
            (unused_point, used_chain)
        );
        cluster.apply(job, Kind::BackupDeleted(BackupDeleted::default()));
    }
}

#[test]
fn new_chain_gets_its_base_at_once_after_an_outage_of_the_target() {
    for (code, point, is_due) in
        [("target_io", (2, 0), true), ("target_io", (1, 1), true), ("no_space", (2, 0), false)]
    {
        let mut cluster = Cluster::continuous(1);
        cluster.record_point(0, (1, 0), 0);
        let failed_check = Some(JobFailure { code: code.to_owned(), ..failure() });
        cluster.apply(0, Kind::RunSchedule(RunSchedule { failed_check }));
        let failed =
            RecordPoint { target: continuous(1).target, error: "down".to_owned(), ..Default::default() };
        cluster.apply(0, Kind::RecordPoint(failed));
        cluster.record_point(1, point, 0);
        assert_eq!(cluster.backups().is_due(MIDNIGHT), is_due);
    }
}
