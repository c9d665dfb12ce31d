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
        // The new group can elect no leader, and node 5 hears of it only after its replica has been replaced.
        scripted::separate(&world, &[4], &[6]);
        assert!(world.crash(5, Crash::Kill));
        client.admin().join(vec![NewGroup { gid: 2, nodes: vec![4, 5, 6] }]).await.expect("a join");
        client.admin().change_replicas(GroupId(2), 7, 5).await.expect("a replica change");

        assert!(world.crash(6, Crash::Kill));
        world.start(5);
        sleep(Duration::from_secs(20)).await;
        let registry = client.admin().registry().await.expect("the registry");
        assert!(registry.group(2).is_some_and(|group| group.initialised), "the group never had a leader");
    });
}
