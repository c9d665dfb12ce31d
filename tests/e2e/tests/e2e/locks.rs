//! The named lock, over real processes: used alone, held by another, around work that fails, given back late, and raced for.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_client::{ErrorKind, LockError, LockOptions};
use flotilla_e2e::cluster::Cluster;
use flotilla_proto::ctrl_v1::Code;

const TTL: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn named_lock_is_mutually_exclusive() {
    let cluster = Cluster::builder().start().await;
    let client = cluster.client().await;
    let (first, second) = (cluster.client().await.admin(), cluster.client().await.admin());
    let options = LockOptions::default();
    let admin = client.admin();

    // Used alone; and again, for it is given back.
    for _ in 0..2 {
        let result = first.with_lock("alone", "one", options, async |grant| Ok::<_, ()>(grant.token)).await;
        assert!(result.expect("nobody else wants it") > 0);
    }

    // Held by another: the second gives up after its retries, and has not begun.
    let held = first.lock("held", "one", TTL, Duration::ZERO).await.expect("nobody has it");
    let started = Instant::now();
    let refused = second.with_lock("held", "two", options, async |_| Err::<(), _>("it has begun")).await;
    match refused.expect_err("somebody holds it") {
        LockError::NotAcquired(error) => assert_eq!(error.kind(), ErrorKind::Admin(Code::Refused), "{error}"),
        LockError::Work(message) => panic!("{message}"),
    }
    // Five attempts of a second with four pauses of a second, each a tenth more or less.
    let elapsed = started.elapsed().as_secs_f64();
    assert!((8.5..12.0).contains(&elapsed), "it gave up after {elapsed} s");

    // The work's own error is not tried again, and the lock is free afterwards.
    let attempts = AtomicU64::new(0);
    let failed = first.with_lock("fails", "one", options, async |_| {
        attempts.fetch_add(1, Ordering::Relaxed);
        Err::<(), _>("the work's own")
    });
    assert!(matches!(failed.await, Err(LockError::Work("the work's own"))));
    assert_eq!(attempts.load(Ordering::Relaxed), 1);
    second.lock("fails", "two", TTL, Duration::ZERO).await.expect("it was given back");

    // Given back after half a second: the second one gets it, with a greater token.
    let release = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        admin.unlock("held", held.token).await.expect("its own");
    };
    let acquire = second.with_lock("held", "two", options, async |grant| Ok::<_, ()>(grant.token));
    let (token, ()) = tokio::join!(acquire, release);
    assert!(token.expect("it is free by then") > held.token);

    // Two first uses race: one wins, and the other hears of it.
    let no_wait = LockOptions { timeout: Duration::ZERO, retries: 0, ..options };
    let hold = async |_| {
        tokio::time::sleep(Duration::from_secs(1)).await;
        Ok::<_, ()>(())
    };
    let (a, b) = tokio::join!(
        first.with_lock("race", "one", no_wait, hold),
        second.with_lock("race", "two", no_wait, hold)
    );
    assert!(a.is_ok() != b.is_ok(), "{a:?} {b:?}");
}
