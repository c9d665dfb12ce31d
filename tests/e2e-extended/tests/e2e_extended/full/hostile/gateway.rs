//! Users of one gateway who ask for gigabytes and read nothing, while another user of it keeps working.

use std::time::Duration;

use flotilla_e2e::cluster::eventually;
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::hostile::h2::{self, RawConnection};
use flotilla_proto::v1;
use flotilla_types::Wire;
use futures::future::try_join_all;

use super::fixture::AttackFixture;

/// A `SETTINGS` payload with a flow-control window of zero, so that the node cannot send any response.
const NO_WINDOW: [u8; 6] = [0, 4, 0, 0, 0, 0];
const TIMEOUT: Duration = Duration::from_secs(50);
const VALUE_BYTES: usize = 1024 * 1024;

#[tokio::test(flavor = "multi_thread")]
async fn unread_gets_scans_and_watches_through_the_gateway_take_bounded_memory_and_block_no_other_user() {
    let _permit = limiter::acquire(Weight::Heavy).await;
    let fixture = AttackFixture::setup().await;
    let client = fixture.cluster.client_with_timeout(TIMEOUT).await;
    for index in 0..8 {
        client.put(format!("large-{index}"), vec![7; VALUE_BYTES]).await.expect("a put");
    }
    let follower = fixture.node % 3 + 1;
    let get = |key: &'static str| v1::GetRequest { key: key.into(), stale: false };
    let scan = v1::ScanRequest { prefix: "large-".into(), ..Default::default() };
    let watch = v1::WatchRequest { prefix: "large-".into(), list: true, ..Default::default() };
    let attack = async {
        let mut open = Vec::new();
        for (method, body) in
            [("Get", get("large-0").to_bytes()), ("Scan", scan.to_bytes()), ("Watch", watch.to_bytes())]
        {
            let headers = h2::grpc_headers(&format!("/flotilla.v1.Kv/{method}"), &[]);
            let address = &fixture.cluster.node(follower).spec().listen;
            let mut connection = RawConnection::handshake(address, &NO_WINDOW).await;
            for stream in (1..).step_by(2).take(1000) {
                connection.call(stream, &headers, &body).await;
            }
            open.push(connection);
        }
        let mut kv = fixture.cluster.gateway(follower);
        for round in 0..20 {
            let put = v1::PutRequest { key: "small".into(), value: vec![round].into(), ..Default::default() };
            kv.put(put).await.expect("a small put");
            assert_eq!(kv.get(get("small")).await.expect("a small get").into_inner().value, vec![round]);
            let large = kv.get(get("large-1")).await.expect("a large get").into_inner();
            assert_eq!(large.value.len(), VALUE_BYTES);
        }
        drop(open);
        // A user who does read gets all responses, although they are more than a connection may hold.
        eventually("all large gets succeed", TIMEOUT, async || {
            let gets = (0..50).map(|_| async { kv.clone().get(get("large-2")).await.map(drop) });
            try_join_all(gets).await.map_err(|status| status.to_string())
        })
        .await;
    };
    fixture.attack("unread gets, scans and watches", Box::pin(attack)).await;
    fixture.finish().await;
}
