//! Runs the [`LockWorkload`] during the faults.

use flotilla_client::Client;
use flotilla_workload::{Clocks, LockWorkload};
use tokio_util::sync::CancellationToken;

use crate::plan::FaultClass;
use crate::run::RunError;
use crate::world::World;

/// Runs `faults`. In half of the seeds with exact clocks and no data loss, two contenders run meanwhile.
///
/// # Errors
/// Fails if `faults` does, or if the workload finds a violation.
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
    let workload = LockWorkload::new(plan.seed, Clocks::Exact);
    let never = CancellationToken::new();
    let result = tokio::select! {
        biased;
        result = faults => result,
        Err(message) = Box::pin(workload.contend(client, 0, &never)) => Err(RunError::new("locks", message)),
        Err(message) = Box::pin(workload.contend(client, 1, &never)) => Err(RunError::new("locks", message)),
    };
    world.count("lock_terms", workload.terms());
    result
}
