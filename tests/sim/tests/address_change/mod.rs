//! A restart of all nodes at new addresses, where each knows only the new addresses of the controllers.

use std::time::Duration;

use flotilla_client::{Client, ClientOptions};
use flotilla_sim::host::Crash;
use flotilla_sim::net::address;
use tokio::time::sleep;

use crate::scripted;

#[test]
fn cluster_recovers_after_all_addresses_change() {
    scripted::with_cluster(scripted::plan(3, 4, vec![(1, vec![1, 2, 3])]), async |world, client| {
        client.put("key", "value").await.expect("a write");
        // Every node gets the addresses of a host that the cluster has never had.
        let new_options = |node: u64| {
            let mut options = world.node_options(node);
            options.listen = address(node + 10).parse().expect("a socket address");
            for (controller, peer_address) in &mut options.controllers {
                *peer_address = flotilla_sim::net::peer_address(controller.0 + 10);
            }
            options
        };
        (1..=3).for_each(|node| assert!(world.crash(node, Crash::Kill)));
        (1..=3).for_each(|node| world.start_with(node, new_options(node)));
        sleep(Duration::from_secs(10)).await;

        let options = ClientOptions::new([address(11)]).timeout(scripted::WAIT_TIMEOUT);
        let client = Client::connect_with(options, &world.client_env(1)).await.expect("a client");
        assert_eq!(client.get("key").await.expect("a read").expect("the key").value, "value");
    });
}
