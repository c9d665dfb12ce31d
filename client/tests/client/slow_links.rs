//! Tests of large values on a link that is too slow to carry them within any fixed timeout of the client.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Bytes, Client, ScanOptions, ScanRange};
use flotilla_proto::kv_v1::{Code, Reply};
use flotilla_test_support::link::{self, LinkFault, LinkPair};
use tokio::net::{TcpListener, TcpStream};

use crate::fake::{Behavior, FakeCluster, FakeNode, connect, ok, refuse};

const BYTES_PER_SECOND: u32 = 125_000;
const TIMEOUT: Duration = Duration::from_secs(3);

/// Returns a value whose transfer outlasts the timeouts of an attempt, of the call and of both sides' pings.
fn large_value() -> Bytes {
    vec![7; 7 * BYTES_PER_SECOND as usize].into()
}

/// Starts a node that advertises the address of a throttled proxy.
async fn start() -> (Arc<FakeCluster>, FakeNode, Client) {
    let (cluster, mut node) = FakeCluster::single().await;
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = std::mem::replace(&mut node.address, proxy.local_addr().unwrap().to_string());
    cluster.topology.send_modify(|(_, registry)| registry.nodes[0].address.clone_from(&node.address));
    let links = Arc::new(LinkPair { forward: Arc::default(), reverse: Arc::default() });
    for link in [&links.forward, &links.reverse] {
        link.set_fault(LinkFault::Throttled { bytes_per_second: BYTES_PER_SECOND });
    }
    tokio::spawn(async move {
        while let Ok((downstream, _)) = proxy.accept().await {
            let upstream = TcpStream::connect(&target).await.unwrap();
            let links = links.clone();
            tokio::spawn(async move { link::relay(downstream, upstream, &links, 0).await });
        }
    });
    let client = connect(&[&node]).await.with_idle_timeout(TIMEOUT);
    (cluster, node, client)
}

#[tokio::test]
async fn large_put_and_the_call_behind_it_are_sent_once() {
    let (_cluster, node, client) = start().await;
    let (large, small) = tokio::join!(client.put("large", large_value()), client.put("small", "value"));
    large.unwrap();
    small.unwrap();
    assert_eq!(node.received().len(), 2);
}

#[tokio::test]
async fn large_value_is_requested_once() {
    let (_cluster, node, client) = start().await;
    node.on_command(|_, command| Behavior::Reply(Reply { value: Some(large_value()), ..ok(command) }));
    assert_eq!(client.get("key").await.unwrap().unwrap().value, large_value());
    assert_eq!(node.received().len(), 1);
}

#[tokio::test]
async fn large_page_is_requested_once() {
    let (cluster, node, client) = start().await;
    cluster.put("key", large_value());
    let mut scan = client.scan(ScanRange::All, ScanOptions::default());
    assert_eq!(scan.next_page().await.unwrap().unwrap().len(), 1);
    assert_eq!(node.state.scans.lock().len(), 1);
}

#[tokio::test]
async fn explicit_timeout_ends_a_transfer_that_makes_progress() {
    let (_cluster, _node, client) = start().await;
    assert!(client.with_timeout(TIMEOUT).put("key", large_value()).await.unwrap_err().is_indeterminate());
}

#[tokio::test]
async fn large_write_is_retried_after_a_long_replication() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(|nth, command| match nth {
        0 => Behavior::ReplyAfter(TIMEOUT, refuse(Code::Timeout, 1)),
        _ => Behavior::Reply(ok(command)),
    });
    connect(&[&node]).await.with_idle_timeout(TIMEOUT).put("key", large_value()).await.unwrap();
}
