//! Faults that aim at the archiver, in moments that the nemesis rarely hits.

use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::{POLL_INTERVAL, PREFIX};
use crate::objstore::Sender;
use crate::plan::FaultClass;
use crate::world::World;

/// The longest pause, in which a successor can be elected and write a point.
const PAUSE_DURATION_MAX: Duration = Duration::from_secs(10);

/// Injects the faults that the run's classes allow, and ends them by `deadline`.
pub(super) async fn inject(world: &World, deadline: Instant) {
    let rng = world.rng.fork("archiver faults", 0);
    let has = |class| world.plan.classes.contains(&class);
    // A cut can be wrong only if clients complete a write in a group that has answered, and then one in a
    // group that has not. Slow links delay those writes too, so only the cut's requests are delayed here.
    // Some of them arrive after the write pause has ended.
    if has(FaultClass::Failpoints) || has(FaultClass::Network) && rng.permille(500) {
        world.net.set_slow_method(Some("Cut"));
    }
    if has(FaultClass::Pause) && rng.permille(500) {
        delay_commit(world, deadline).await;
    }
    sleep_until(deadline).await;
    world.net.set_slow_method(None);
}

fn is_commit(request: &Request<Bytes>) -> bool {
    let path = request.uri().path();
    request.method() == Method::PUT && path.contains("/continuous/0") && path.contains(".json")
}

/// Pauses the archiver while it commits a point. Its request arrives once a successor has written that point.
async fn delay_commit(world: &World, deadline: Instant) {
    let store = &world.object_store;
    let Ok(Some((node, request))) = timeout_at(deadline, store.intercept(is_commit)).await else { return };
    let (_, name) = request.uri().path().split_once(PREFIX).expect("a point is under the prefix");
    let key = format!("{PREFIX}{name}");
    let at_ns = world.stopwatch.now_ns();
    world.pause(node);
    let deliver = async {
        while store.object(&key).is_none() {
            sleep(POLL_INTERVAL).await;
        }
        world.count("late_commits", 1);
        store.handle(Sender { cluster: 0, host: node }, request).await
    };
    drop(timeout_at(deadline.min(Instant::now() + PAUSE_DURATION_MAX), deliver).await);
    world.resume(node);
    world.record_fault(at_ns, "pause", &[node], "the archiver", &format!("it was writing {key}"));
}
