//! The initial members of a group are voters before their nodes have created them.

use std::time::Duration;

use flotilla_client::NewGroup;
use flotilla_sim::host::Crash;
use flotilla_types::GroupId;
use tokio::time::sleep;

use crate::scripted;

#[test]
fn initial_member_that_is_replaced_before_it_exists_still_votes() {
    scripted::with_cluster(scripted::plan(7, 2, vec![(1, vec![1, 2, 3])]), async |world, client| {
        sleep(Duration::from_secs(10)).await;
        assert!(world.crash(5, Crash::Kill));
        client.admin().join(vec![NewGroup { gid: 2, nodes: vec![4, 5, 6] }]).await.expect("a join");
        sleep(Duration::from_secs(10)).await;
        // The replacement cannot catch up, so node 5 remains a voter.
        scripted::separate(&world, &[7], &[4, 5, 6]);
        client.admin().change_replicas(GroupId(2), 7, 5).await.expect("a replica change");
        sleep(Duration::from_secs(1)).await;

        assert!(world.crash(6, Crash::Kill));
        world.start(5);
        sleep(Duration::from_secs(20)).await;
        for key in 0..16 {
            client.put(key.to_string(), "value").await.expect("nodes 4 and 5 are a quorum");
        }
    });
}
