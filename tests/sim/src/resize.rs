//! Raises and lowers the cluster setting `replicas` among faults.

use std::time::Duration;

use flotilla_client::Client;
use flotilla_proto::ctrl_v1::{GroupState, Registry};
use tokio::time::{sleep, timeout};

use crate::run::RunError;
use crate::world::World;

const REPLICAS_FEW: u64 = 3;
const REPLICAS_MANY: u64 = 5;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long the healed cluster may take to remove the surplus replicas.
const TIMEOUT: Duration = Duration::from_secs(120);

async fn set_replicas(client: &Client, replicas: u64) {
    while client.admin().forced().configure("replicas", &replicas.to_string()).await.is_err() {
        sleep(RETRY_INTERVAL).await;
    }
}

/// Raises the setting now and lowers it halfway through the faults, if the plan has that.
pub(crate) async fn start(world: &World, client: &Client) {
    if !world.plan.resize {
        return;
    }
    set_replicas(client, REPLICAS_MANY.min(world.plan.nodes)).await;
    let delay = world.plan.fault_duration / 2;
    let client = client.clone();
    tokio::spawn(async move {
        sleep(delay).await;
        set_replicas(&client, REPLICAS_FEW).await;
    });
}

/// Checks that the controller and every group of the healed cluster reach the lower setting.
pub(crate) async fn finish(world: &World, client: &Client) -> Result<(), RunError> {
    if !world.plan.resize {
        return Ok(());
    }
    let has_converged = |registry: Registry| {
        let mut live = registry.groups.iter().filter(|group| group.state() == GroupState::Live);
        live.all(|group| group.replicas.len() as u64 == REPLICAS_FEW && group.change.is_none())
    };
    let converged = async {
        // This also shrinks the groups that admins have enlarged since.
        set_replicas(client, REPLICAS_FEW).await;
        while !client.admin().registry().await.is_ok_and(has_converged) {
            sleep(RETRY_INTERVAL).await;
        }
    };
    timeout(TIMEOUT, Box::pin(converged)).await.map_err(|_| {
        RunError::new("liveness", format!("a group does not have {REPLICAS_FEW} replicas after {TIMEOUT:?}"))
    })
}
