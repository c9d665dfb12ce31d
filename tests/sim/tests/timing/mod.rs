//! Scripted runs of backups and locks, with time bounds that a busy host could not keep in real time.

use std::sync::Arc;
use std::time::Duration;

use flotilla_admin::{MigrationLockError, MigrationLockOptions, with_migration_lock};
use flotilla_client::{Client, ErrorKind};
use flotilla_cloud_migration::JobState;
use flotilla_cloud_migration::options::{FreezeUntil, JobOptions};
use flotilla_proto::kv_v1::Code;
use flotilla_sim::migration_workload::{MigrationWorkload, read_dump};
use flotilla_sim::world::World;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::scripted::{self, SECOND, wait_for_state};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const ROWS: usize = 16;

/// Runs `script` on one group that holds [`ROWS`] rows of 1 kB.
fn simulate(script: impl AsyncFnOnce(Arc<World>, Client)) {
    scripted::with_cluster(scripted::plan(3, 2, vec![(1, vec![1, 2, 3])]), async |world, client| {
        sleep(3 * SECOND).await;
        for row in 0..ROWS {
            client.put(format!("row-{row}"), vec![b'x'; 1000]).await.expect("a write");
        }
        script(world, client).await;
    });
}

/// Returns the options of a backup that dumps for 8 s, uploads for 8 s, and thaws the group only then.
fn slow_backup() -> JobOptions {
    JobOptions {
        freeze_until: FreezeUntil::Done.into(),
        dump_bytes_per_second: 2000,
        upload_bytes_per_second: 2000,
        uncompressed: true,
        ..JobOptions::default()
    }
}

#[test]
fn keys_do_not_expire_during_freeze() {
    const TTL: Duration = Duration::from_secs(4);
    simulate(async |world, client| {
        client.put_with_ttl("expired", "x", Duration::from_millis(1)).await.expect("a write");
        client.put_with_ttl("expiring", "x", TTL).await.expect("a write");
        let put_at = Instant::now();
        let mut backups = MigrationWorkload::new(world.clone());
        let id = backups.start_with(slow_backup()).await.expect("the backup starts");
        while put_at.elapsed() < 3 * TTL {
            let found = client.get("expiring").await.expect("a read");
            assert!(found.is_some(), "the key expired {:?} after the put", put_at.elapsed());
            sleep(POLL_INTERVAL).await;
        }
        wait_for_state(&backups, id, JobState::Done).await;
        sleep(TTL + SECOND).await;
        assert!(
            client.get("expiring").await.expect("a read").is_none(),
            "the key must expire after the thaw"
        );

        let migration = world.migrations.lock()[0].clone();
        let dump = read_dump(&world, &migration, world.stopwatch.now_ns()).expect("a manifest");
        assert_eq!(
            dump.expect("a valid dump").rows.len(),
            ROWS + 1,
            "only one key expired before the freeze"
        );
    });
}

#[test]
fn cancelled_backup_aborts_uploads_that_the_store_does_not_list() {
    simulate(async |world, _| {
        world.object_store.hide_uploads();
        let mut backups = MigrationWorkload::new(world.clone());
        let options = JobOptions { multipart_bytes: 1, ..slow_backup() };
        let id = backups.start_with(options).await.expect("the backup starts");
        wait_for_state(&backups, id, JobState::Upload).await;
        sleep(SECOND).await;
        let uploads = || world.object_store.keys().1;
        assert!(!uploads().is_empty(), "an upload must be in flight");
        backups.cancel(id, &CancellationToken::new()).await;
        sleep(10 * SECOND).await;
        assert!(uploads().is_empty(), "{:?} were not aborted", uploads());
    });
}

#[test]
fn writes_resume_within_a_second_of_cancelling_a_backup() {
    for state in [JobState::Dump, JobState::Upload] {
        simulate(async |world, client| {
            let mut backups = MigrationWorkload::new(world);
            let id = backups.start_with(slow_backup()).await.expect("the backup starts");
            wait_for_state(&backups, id, state).await;
            sleep(SECOND).await;
            client.put("key", "x").await.expect_err("the group is frozen");
            backups.cancel(id, &CancellationToken::new()).await;
            let cancelled_at = Instant::now();
            while cancelled_at.elapsed() < SECOND
                && let Err(error) = client.put("key", "x").await
            {
                assert_eq!(error.kind(), ErrorKind::Refused(Code::ReadOnly), "in {state}: {error}");
                sleep(POLL_INTERVAL).await;
            }
            assert!(cancelled_at.elapsed() < SECOND, "in {state}: the group thawed too late");
        });
    }
}

/// Each attempt takes 1 s, and each pause 1 s with 10% jitter.
#[test]
fn with_lock_gives_up_after_five_attempts_and_four_pauses() {
    simulate(async |_, client| {
        let admin = client.admin();
        admin.lock_migrations("one", 60 * SECOND, Duration::ZERO).await.expect("the lock is free");
        let started = Instant::now();
        let refused =
            with_migration_lock(&admin, "two", MigrationLockOptions::default(), async |_| Ok::<_, ()>(()))
                .await;
        assert!(matches!(refused, Err(MigrationLockError::NotAcquired(_))), "{refused:?}");
        let elapsed = started.elapsed().as_secs_f64();
        assert!((8.5..10.0).contains(&elapsed), "the client stopped retrying after {elapsed} s");
    });
}
