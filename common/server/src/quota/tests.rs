//! The limits of a node and of its connections.

use futures::FutureExt;
use tokio::time::sleep;

use super::*;

const NODE_BYTES_SOFT_MAX: usize = 128 * 1024 * 1024;
const VALUE_BYTES: usize = 8 * 1024 * 1024;

/// Counts large replies for as long as the quota allows.
fn fill(client: &ClientQuota) -> Vec<MemoryPermit> {
    std::iter::from_fn(|| client.has_memory(VALUE_BYTES).then(|| client.acquire_memory(VALUE_BYTES))?)
        .collect()
}

#[test]
fn each_class_and_kind_indexes_its_own_resource() {
    assert!(Work::ALL.into_iter().enumerate().all(|(index, work)| work as usize == index));
    let node = NodeQuota::default();
    assert!(ResourceKind::ALL.into_iter().all(|kind| node.resource(kind).kind() == Some(kind)));
}

#[tokio::test(start_paused = true)]
async fn unread_replies_block_only_their_own_connection() {
    let node = Arc::new(NodeQuota::default());
    let slow = node.connect();
    let other = node.connect();
    let mut unread = fill(&slow);
    assert_eq!(unread.len() * VALUE_BYTES, CLIENT_BYTES_MAX);
    sleep(2 * STALL_TIMEOUT).await;
    assert!(!slow.wait_for_memory(0).await && other.has_memory(VALUE_BYTES));
    assert!(!slow.is_evicted(), "a slow client may stay while the node has memory");
    let (has_memory, ()) = tokio::join!(slow.wait_for_memory(0), async { drop(unread.pop()) });
    assert!(has_memory);
}

#[tokio::test(start_paused = true)]
async fn full_node_serves_small_replies_and_evicts_only_stalled_connections() {
    let node = Arc::new(NodeQuota::default());
    let clients: Vec<_> = (0..100).map(|_| node.connect()).collect();
    let mut unread: Vec<_> = clients.iter().map(fill).collect();
    assert_eq!(unread.iter().flatten().count() * VALUE_BYTES, NODE_BYTES_SOFT_MAX);
    let other = node.connect();
    assert!(other.has_memory(100_000) && !other.wait_for_memory(VALUE_BYTES).await);
    assert!(!clients.iter().any(ClientQuota::is_evicted), "no connection has stalled yet");
    sleep(STALL_TIMEOUT).await;
    // The first client receives a reply and asks for another.
    unread[0].pop();
    unread[0].extend(fill(&clients[0]));
    other.wait_for_memory(VALUE_BYTES).await;
    let evicted: Vec<_> = (0..clients.len()).filter(|index| clients[*index].is_evicted()).collect();
    assert_eq!(evicted, [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn slow_transfer_is_not_a_stall() {
    let node = Arc::new(NodeQuota::default());
    let slow = node.connect();
    let _request = slow.acquire_memory(NODE_BYTES_SOFT_MAX);
    for _ in 0..20 {
        slow.record_transfer(PROGRESS_BYTES / 2);
        assert!(!node.connect().wait_for_memory(VALUE_BYTES).await);
    }
    assert!(!slow.is_evicted());
}

#[tokio::test(start_paused = true)]
async fn open_calls_are_limited_but_every_connection_gets_a_few() {
    let budget = MemoryBudget::new(flotilla_resources::memory::LIMIT_BYTES_MIN);
    let node = Arc::new(NodeQuota::new(&budget, Share::Connections));
    let open_all = |()| -> Vec<_> {
        let client = node.connect();
        (0..5000).map_while(|_| client.may_open_call().then(|| client.footprint())).collect()
    };
    for _ in 0..2 {
        let calls = [(); 2].map(open_all);
        assert_eq!(calls.each_ref().map(Vec::len), [1024 + CLIENT_CALLS_GUARANTEED, CLIENT_CALLS_GUARANTEED]);
    }
}

#[tokio::test(start_paused = true)]
async fn hard_limit_evicts_only_the_largest_connection() {
    let node = Arc::new(NodeQuota::default());
    let large = node.connect();
    let small = node.connect();
    let _unread = large.acquire_memory(2 * NODE_BYTES_SOFT_MAX);
    assert!(!large.is_evicted());
    let replies = [(); 3].map(|()| small.track(vec![0; COUNTED_BYTES_MIN].into()));
    assert!(large.is_evicted() && !small.is_evicted());
    let clone = replies[0].slice(1..);
    drop(replies);
    assert_eq!(small.0.unsent(), COUNTED_BYTES_MIN);
    drop(clone);
    assert_eq!(small.0.unsent(), 0);
}

#[tokio::test(start_paused = true)]
async fn critical_pressure_closes_the_largest_connections_first_and_spares_small_ones() {
    let budget = MemoryBudget::new(flotilla_resources::memory::LIMIT_BYTES_MIN);
    let node = Arc::new(NodeQuota::new(&budget, Share::Connections));
    let clients = [(); 3].map(|()| node.connect_from("127.0.0.1:1".parse().ok()));
    let _idle_calls: Vec<_> = (0..1000).map(|_| clients[0].footprint()).collect();
    let _unread = clients[1].acquire_memory(VALUE_BYTES);
    for (pressure, evicted) in [
        (Pressure::High, [false, false, false]),
        (Pressure::Critical, [true, false, false]),
        (Pressure::Critical, [true, true, false]),
        (Pressure::Critical, [true, true, false]),
    ] {
        budget.set_pressure(pressure);
        clients[2].footprint().record_message(1000);
        assert_eq!(clients.each_ref().map(ClientQuota::is_evicted), evicted);
        sleep(SHED_INTERVAL).await;
    }
}

#[tokio::test(start_paused = true)]
async fn flood_of_expensive_requests_leaves_permits_for_other_connections() {
    let node = Arc::new(NodeQuota::default());
    let flood = node.connect();
    let other = node.connect();
    let permits: Vec<_> = (0..1000).filter_map(|_| flood.permit(Work::Read).now_or_never()).collect();
    assert_eq!(permits.len(), 2);
    assert!(other.permit(Work::Read).now_or_never().is_some());
    assert!(flood.permit(Work::Report).now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn only_the_reader_of_large_values_keeps_taking_permits() {
    let node = Arc::new(NodeQuota::default());
    let large = node.connect();
    let small = node.connect();
    (0..100_000).for_each(|_| small.record_read(1000, ReadPath::Inline));
    assert!(!small.reads_need_permit());
    large.record_read(VALUE_BYTES, ReadPath::Inline);
    for _ in 0..10 {
        assert!(large.reads_need_permit());
        large.record_read(VALUE_BYTES, ReadPath::Queued);
        sleep(Duration::from_millis(50)).await;
        assert!(!small.reads_need_permit());
    }
    sleep(LARGE_READ_MEMORY).await;
    assert!(!large.reads_need_permit());
}
