//! The named lock, over real processes: used alone, held by another, around work that fails, given back late, and raced for.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_client::{Kind, LockManner, Locked};
use flotilla_e2e::cluster::Cluster;
use flotilla_proto::ctrl_v1::Code;

const TTL: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn one_works_at_a_time() {
    let cluster = Cluster::builder().start().await;
    let client = cluster.client().await;
    let (one, two) = (cluster.client().await.admin(), cluster.client().await.admin());
    let manner = LockManner::default();
    let admin = client.admin();

    // Used alone; and again, for it is given back.
    for _ in 0..2 {
        let done = one.under_lock("alone", "one", manner, async |grant| Ok::<_, ()>(grant.token)).await;
        assert!(done.expect("nobody else wants it") > 0);
    }

    // Held by another: the second gives up after its retries, and has not begun.
    let held = one.lock("held", "one", TTL, Duration::ZERO).await.expect("nobody has it");
    let began = Instant::now();
    let refused = two.under_lock("held", "two", manner, async |_| Err::<(), _>("it has begun")).await;
    match refused.expect_err("somebody holds it") {
        Locked::NotTaken(error) => assert_eq!(error.kind(), Kind::Admin(Code::Refused), "{error}"),
        Locked::Work(what) => panic!("{what}"),
    }
    // Five attempts of a second with four pauses of a second, each a tenth more or less.
    let took = began.elapsed().as_secs_f64();
    assert!((8.5..12.0).contains(&took), "it gave up after {took} s");

    // The work's own error is not tried again, and the lock is free afterwards.
    let tries = AtomicU64::new(0);
    let failed = one.under_lock("fails", "one", manner, async |_| {
        tries.fetch_add(1, Ordering::Relaxed);
        Err::<(), _>("the work's own")
    });
    assert!(matches!(failed.await, Err(Locked::Work("the work's own"))));
    assert_eq!(tries.load(Ordering::Relaxed), 1);
    two.lock("fails", "two", TTL, Duration::ZERO).await.expect("it was given back");

    // Given back after half a second: the second one gets it, with a greater token.
    let giving = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        admin.unlock("held", held.token).await.expect("its own");
    };
    let taking = two.under_lock("held", "two", manner, async |grant| Ok::<_, ()>(grant.token));
    let (token, ()) = tokio::join!(taking, giving);
    assert!(token.expect("it is free by then") > held.token);

    // Two first uses race: one wins, and the other hears of it.
    let at_once = LockManner { timeout: Duration::ZERO, retries: 0, ..manner };
    let hold = async |_| {
        tokio::time::sleep(Duration::from_secs(1)).await;
        Ok::<_, ()>(())
    };
    let (a, b) = tokio::join!(
        one.under_lock("race", "one", at_once, hold),
        two.under_lock("race", "two", at_once, hold)
    );
    assert!(a.is_ok() != b.is_ok(), "{a:?} {b:?}");
}
