//! Calls that are open while the rules change.

use futures::channel::mpsc;
use futures::{FutureExt, StreamExt};
use http_body_util::BodyExt;

use super::*;
use crate::auth::public_calls::PUBLIC_CALLS_MAX;

const STREAM: &str = "/flotilla.kv.v1.ShardKvService/CommandStream";
const ADMIN_STREAM: &str = "/flotilla.migration.v1.MigrationService/Watch";

fn channel_body() -> (mpsc::UnboundedSender<&'static str>, Body) {
    let (sender, receiver) = mpsc::unbounded();
    (sender, Body::from_stream(receiver.map(Ok::<_, Infallible>)))
}

/// Opens a call whose handler ignores the request and responds with what the returned sender gets.
async fn open(
    access: &Access,
    port: Port,
    request: Request,
) -> (mpsc::UnboundedSender<&'static str>, tonic::body::Body) {
    let (sender, body) = channel_body();
    let body = std::sync::Arc::new(parking_lot::Mutex::new(Some(body)));
    let routes = Router::new().fallback(move || std::future::ready(body.lock().take().expect("one call")));
    let mut body = guarded(access, port, routes).oneshot(request).await.expect("infallible").into_body();
    sender.unbounded_send("first").expect("the stream is open");
    assert!(body.frame().await.expect("a frame").expect("no error").is_data());
    (sender, body)
}

async fn assert_ended(mut body: tonic::body::Body) {
    let trailers = body.frame().await.expect("a frame").expect("no error").into_trailers().expect("trailers");
    let status = Status::from_header_map(&trailers).expect("a status");
    assert_eq!(status.code(), Code::Unavailable, "an ended stream must not claim that nothing was executed");
    assert!(body.frame().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn idle_and_busy_streams_end_when_their_caller_loses_access() {
    let access = secure();
    let (_sender, mut idle) = open(&access, Port::Client, As::Token("reader").request(STREAM)).await;
    assert!(idle.frame().now_or_never().is_none());
    let idle = tokio::spawn(assert_ended(idle));
    let (busy_sender, busy) = open(&access, Port::Client, As::Token("admin").request(ADMIN_STREAM)).await;
    let (kept_sender, mut kept) = open(&access, Port::Client, As::Token("admin").request(STREAM)).await;
    tokio::task::yield_now().await;

    // The reader is deleted, and the admin becomes an ordinary user.
    access.set_rules(&rules(&[("admin", &[])]));
    let woken = tokio::time::timeout(std::time::Duration::from_secs(60), idle).await;
    woken.expect("the change wakes the stream").expect("the stream ends");
    busy_sender.unbounded_send("secret").expect("the stream is open");
    assert_ended(busy).await;
    kept_sender.unbounded_send("second").expect("the stream is open");
    assert!(kept.frame().await.expect("a frame").expect("no error").is_data());
}

#[tokio::test]
async fn streams_of_a_node_end_when_it_is_removed() {
    let access = secure();
    let append = As::Node(2).request("/flotilla.raft.v1.RaftService/StreamAppends");
    let mut relayed = As::Node(2).request(STREAM);
    caller(&access, "reader").delegate(relayed.headers_mut());
    let streams = [open(&access, Port::Peer, append).await, open(&access, Port::Peer, relayed).await];
    let removed_disks = vec![RemovedDisk { node: 2, disk: 2, replaced: false }];
    access.set_registry(&Registry { removed_disks, ..Registry::default() });
    for (sender, body) in streams {
        sender.unbounded_send("second").expect("the stream is open");
        assert_ended(body).await;
    }
}

#[tokio::test]
async fn body_that_is_held_back_until_after_a_revocation_does_not_reach_the_handler() {
    for is_revoked in [false, true] {
        let access = secure();
        let (sender, body) = channel_body();
        let handler = async |request: Request| axum::Extension(request.into_body().collect().await.is_ok());
        let routes = guarded(&access, Port::Client, Router::new().fallback(handler));
        let request = As::Token("admin").request("/flotilla.ctrl.v1.ShardCtrlerService/Leave");
        let mut response = Box::pin(routes.oneshot(request.map(|_| body)));
        assert!((&mut response).now_or_never().is_none());
        if is_revoked {
            access.set_rules(&rules(&[]));
        }
        sender.unbounded_send("request").expect("the call is open");
        drop(sender);
        assert_eq!(response.await.expect("infallible").extensions().get(), Some(&!is_revoked));
    }
}

#[tokio::test]
async fn denied_request_is_answered_without_reading_its_body() {
    let (sender, body) = channel_body();
    let request = As::Anonymous.request(STREAM).map(|_| body);
    assert_eq!(call(&secure(), Port::Client, request).await.err(), Some(Code::Unauthenticated));
    assert!(sender.is_closed(), "the node still holds the body");
}

#[tokio::test]
async fn unfinished_health_checks_are_bounded_and_do_not_block_new_ones() {
    let handler = async |body: bytes::Bytes| body;
    let routes = guarded(&secure(), Port::Client, Router::new().fallback(handler));
    let check =
        |body| routes.clone().oneshot(As::Anonymous.request("/grpc.health.v1.Health/Check").map(|_| body));
    let mut held = Vec::new();
    for _ in 0..2 * PUBLIC_CALLS_MAX {
        let (sender, body) = channel_body();
        let mut call = Box::pin(check(body));
        assert!((&mut call).now_or_never().is_none());
        held.push((sender, call));
    }
    held.retain_mut(|(_, call)| call.now_or_never().is_none());
    assert_eq!(held.len(), PUBLIC_CALLS_MAX);
    let response = check(Body::from("alive")).await.expect("infallible");
    assert_eq!(response.into_body().collect().await.expect("a body").to_bytes(), "alive");
}

#[tokio::test]
async fn event_stream_of_a_revoked_caller_ends_with_a_failure_event() {
    let access = secure();
    let handler = async || {
        let events = futures::stream::pending::<Result<&'static str, Infallible>>();
        ([("content-type", "text/event-stream")], Body::from_stream(events))
    };
    let routes = guarded(&access, Port::Http, Router::new().fallback(handler));
    let response = routes.oneshot(As::Token("reader").request("/v1/watch")).await.expect("infallible");
    access.set_rules(&rules(&[]));
    let body = response.into_body().collect().await.expect("an orderly end").to_bytes();
    assert!(body.starts_with(b"event: failure\ndata: {\"code\":\"UNAUTHENTICATED\""), "{body:?}");
}
