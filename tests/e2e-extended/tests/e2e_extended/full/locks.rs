//! The migration lock: uncontended use, contention, failing work, a late release, and a race.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_admin::{MigrationLockError, MigrationLockOptions, with_migration_lock};
use flotilla_client::ErrorKind;
use flotilla_e2e::cluster::Cluster;
use flotilla_proto::ctrl_v1::Code;
use futures::future::join_all;
use tokio::sync::Barrier;

const TTL: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn migration_lock_is_mutually_exclusive() {
    let cluster = Cluster::builder().start().await;
    let client = cluster.client().await;
    let first = cluster.client().await.admin();
    let second = cluster.client().await.admin();
    let options = MigrationLockOptions::default();
    let admin = client.admin();

    // Uncontended. The second iteration shows that the lock was released.
    for _ in 0..2 {
        let result =
            with_migration_lock(&first, "one", options, async |grant| Ok::<_, ()>(grant.token)).await;
        assert!(result.expect("the lock is uncontended") > 0);
    }

    // Held by another client: the second client fails after its retries, without running the work.
    let held = first.lock_migrations("one", TTL, Duration::ZERO).await.expect("the lock is free");
    let started = Instant::now();
    let refused =
        with_migration_lock(&second, "two", options, async |_| Err::<(), _>("the work ran without the lock"))
            .await;
    match refused.expect_err("the lock is held") {
        MigrationLockError::NotAcquired(error) => {
            assert_eq!(error.kind(), ErrorKind::Admin(Code::Refused), "{error}")
        }
        MigrationLockError::Work(message) => panic!("{message}"),
    }
    // Five attempts of 1 s each, and four pauses of 1 s with 10% jitter. The simulator checks both bounds.
    let elapsed = started.elapsed().as_secs_f64();
    assert!(elapsed >= 8.5, "the client stopped retrying after {elapsed} s");

    // Released after half a second: the waiting client acquires the lock with a greater fencing token.
    let release = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        admin.unlock_migrations(held.token).await.expect("the token is current");
    };
    let acquire = with_migration_lock(&second, "two", options, async |grant| Ok::<_, ()>(grant.token));
    let (token, ()) = tokio::join!(acquire, release);
    assert!(token.expect("the lock was released in time") > held.token);

    // An error from the work is not retried, and the lock is released afterwards.
    let attempts = AtomicU64::new(0);
    let failed = with_migration_lock(&first, "one", options, async |_| {
        attempts.fetch_add(1, Ordering::Relaxed);
        Err::<(), _>("work failed")
    });
    assert!(matches!(failed.await, Err(MigrationLockError::Work("work failed"))));
    assert_eq!(attempts.load(Ordering::Relaxed), 1);
    let next = second.lock_migrations("two", TTL, Duration::ZERO).await.expect("the lock was released");
    second.unlock_migrations(next.token).await.expect("the token is current");

    // Two clients race for the lock. Exactly one wins, and the other gets an error.
    let no_wait = MigrationLockOptions { timeout: Duration::ZERO, retries: 0, ..options };
    // The winner holds the lock until the other client has its answer.
    let answered = &Barrier::new(2);
    let racers = [(&first, "one"), (&second, "two")].map(|(admin, holder)| async move {
        let hold = async |_| {
            answered.wait().await;
            Ok::<_, ()>(())
        };
        let result = with_migration_lock(admin, holder, no_wait, hold).await;
        if result.is_err() {
            answered.wait().await;
        }
        result
    });
    let results = join_all(racers).await;
    assert!(results[0].is_ok() != results[1].is_ok(), "{results:?}");
}
