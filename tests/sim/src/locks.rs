//! Contenders for one lock. They share the simulated clock, so their terms can be compared exactly.

use std::time::Duration;

use flotilla_checker::invariants::dump_consistency::LOCK_KEY;
use flotilla_client::{Client, LockLost, LockOptions};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::plan::FaultClass;
use crate::run::RunError;
use crate::world::World;

const TTL: Duration = Duration::from_secs(2);

/// The latest holder of the lock.
#[derive(Default)]
struct Term {
    token: u64,
    is_active: bool,
}

/// Runs `faults`. In half of the seeds with exact clocks and no data loss, two contenders run meanwhile.
///
/// # Errors
/// Fails if `faults` does, if terms overlap, if a token does not grow, or if a renewed lock ends.
pub(crate) async fn contend_during(
    world: &World,
    client: &Client,
    faults: impl Future<Output = Result<(), RunError>>,
) -> Result<(), RunError> {
    let plan = &world.plan;
    let has_clock_faults = plan.clock_jumps || plan.classes.contains(&FaultClass::Clock);
    let loses_data = plan.loses_quorum || plan.operator_errors || plan.fake_fsync;
    if has_clock_faults || loses_data || plan.scale || !plan.seed.is_multiple_of(2) {
        return faults.await;
    }
    let latest = Mutex::default();
    tokio::select! {
        biased;
        result = faults => result,
        message = Box::pin(contend(world, client, &latest)) => Err(RunError::new("locks", message)),
        message = Box::pin(contend(world, client, &latest)) => Err(RunError::new("locks", message)),
    }
}

/// Takes the lock again and again, and returns the first violation.
async fn contend(world: &World, client: &Client, latest: &Mutex<Term>) -> String {
    loop {
        sleep(TTL / 4).await;
        let options = LockOptions { ttl: TTL, ..LockOptions::default() };
        let Ok(lock) = client.lock(LOCK_KEY, options).await else { continue };
        let token = lock.token();
        let previous = std::mem::replace(&mut *latest.lock(), Term { token, is_active: true });
        if previous.is_active {
            return format!("the tokens {} and {token} hold the lock at the same time", previous.token);
        }
        if previous.token >= token {
            return format!("the token {token} was issued after {}", previous.token);
        }
        world.count("lock_terms", 1);
        if let Ok(LockLost::Broken) = timeout(2 * TTL, lock.lost()).await {
            return format!("the lock with token {token} ended although it was renewed in time");
        }
        latest.lock().is_active = false;
    }
}
