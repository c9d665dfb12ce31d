//! Which nodes answer `PING`. The HTTP and gRPC checks of load balancers have the same verdict.

use std::sync::Arc;

use flotilla_sim::failover::{NodeFault, end_faults};
use flotilla_sim::host::Crash;
use flotilla_sim::net::HostId;
use flotilla_sim::world::World;
use tokio::time::sleep;

use super::keyspace::Connection;
use crate::scripted::{self, SECOND};

/// Asserts that the `steady` nodes pass for 8 s, and that `node` has the verdict `passes` by then.
async fn expect(world: &Arc<World>, steady: &[HostId], node: HostId, passes: bool) {
    let ping = async |node| Connection::open(world, node).await.run("PING").await;
    for _ in 0..16 {
        sleep(SECOND / 2).await;
        for other in steady {
            assert_eq!(ping(*other).await, "+PONG", "node {other}, while node {node} changes to {passes}");
        }
    }
    let reply = ping(node).await;
    assert!(reply.starts_with(if passes { "+PONG" } else { "-CLUSTERDOWN" }), "node {node}: {reply}");
}

#[test]
fn only_a_node_that_is_cut_off_fails_and_it_passes_again_by_itself() {
    scripted::with_cluster(scripted::plan(3, 2, vec![(1, vec![1, 2, 3])]), async |world, client| {
        for fault in [NodeFault::CutOff, NodeFault::CannotSend] {
            scripted::converge(&world, &client).await;
            for gid in [0, 1] {
                Box::pin(scripted::place_leader(&world, &client, gid, 1)).await;
            }
            fault.inject(&world, 1);
            expect(&world, &[2, 3], 1, false).await;
            end_faults(&world, 1).await;
            expect(&world, &[2, 3], 1, true).await;
        }
        let probes = scripted::messages(&world, "ListLeaders");
        expect(&world, &[2, 3], 1, true).await;
        assert_eq!(scripted::messages(&world, "ListLeaders"), probes, "an idle cluster sends no probes");
    });
}

#[test]
fn node_without_shards_passes_while_it_reaches_any_with_or_without_the_controller() {
    let plan = scripted::plan(5, 2, vec![(1, vec![4]), (2, vec![5])]);
    scripted::with_cluster(plan, async |world, client| {
        scripted::converge(&world, &client).await;
        let kill = |node| NodeFault::Crash(Crash::Kill).inject(&world, node);
        kill(4);
        expect(&world, &[1, 2, 3], 5, true).await;
        kill(5);
        expect(&world, &[], 1, false).await;
        end_faults(&world, 5).await;
        expect(&world, &[], 1, true).await;
        kill(2);
        kill(3);
        expect(&world, &[1], 5, true).await;
    });
}
