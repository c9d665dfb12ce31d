//! A migration store among strangers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::support::proxy::Fault;
use crate::support::seaweed::Seaweed;
use crate::support::{BUCKET, credentials, impatient};
use flotilla_objstore::{Credentials, Location, MigrationStore, ServerOptions, Target};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Less than a connection may be silent while there is room.
const SOON: Duration = Duration::from_secs(5);

#[tokio::test]
async fn a_crowd_that_asks_nothing_keeps_nobody_out() {
    let fake = crate::support::fake::start().await;
    let options = ServerOptions::new(format!("s3://{BUCKET}/store"));
    let store = MigrationStore::new(&options, &credentials(&fake.endpoint)).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, stop) = (listener.local_addr().unwrap(), CancellationToken::new());
    let serving = tokio::spawn(store.serve(listener, stop.clone()));
    let location = Location { url: format!("http://{address}"), ..Location::default() };
    let honest = Target::with(&location, &Credentials::default(), impatient()).unwrap();

    let request = "POST /api/v2/migration HTTP/1.1\r\ncontent-length: 2\r\n\r\n{";
    let mut crowd = Vec::new();
    for said in ["", &request[..40], request] {
        crowd.clear();
        // More than there is room for.
        for _ in 0..260 {
            let mut stranger = TcpStream::connect(address).await.unwrap();
            stranger.write_all(said.as_bytes()).await.unwrap();
            crowd.push(stranger);
        }
        honest.check_writable().await.unwrap();
        let heard = timeout(SOON, crowd[0].read_u8()).await.expect("the first ones made room");
        assert!(heard.is_err(), "there is no answer to {said:?}");
    }
    stop.cancel();
    timeout(SOON, serving).await.expect("nobody holds up the end").unwrap().unwrap();
}

#[tokio::test]
async fn a_store_whose_keys_cannot_write_says_so_beforehand() {
    let fake = crate::support::fake::start().await;
    let read_only = |seen: &crate::support::proxy::Seen| match &seen.method[..] {
        "PUT" => Fault::Status(403, "AccessDenied"),
        _ => Fault::Pass,
    };
    let proxy = crate::support::proxy::start(&fake.endpoint, read_only).await;
    let url = crate::support::migration_store(&proxy.endpoint, Duration::from_secs(60), None).await;
    let location = Location { url, ..Location::default() };
    let target = Target::with(&location, &Credentials::default(), impatient()).unwrap();
    let error = target.check_writable().await.unwrap_err();
    assert_eq!((error.code(), error.is_retryable()), ("target_denied", false), "{error}");
}

/// A request that must succeed; gives the ETag and the JSON of its answer, as far as it has them.
async fn ask(method: Method, url: &str, body: Vec<u8>) -> (String, Value) {
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let request = client.request(method, url).header("content-type", "application/json").body(body);
    let answer = request.send().await.unwrap().error_for_status().unwrap();
    let etag = answer.headers().get("etag").map_or("", |etag| etag.to_str().unwrap()).to_owned();
    (etag, serde_json::from_slice(&answer.bytes().await.unwrap()).unwrap_or_default())
}

/// Somebody who knows nothing of files sends a dump as one object: whole, or in parts. Each call meets a store that has just started.
#[tokio::test(flavor = "multi_thread")]
async fn the_plain_protocol_will_do_and_no_store_remembers_anything() {
    let Some(server) = Seaweed::start(BUCKET) else { return };
    let call = async |method, path: &str, body: Value| {
        let store = crate::support::migration_store(&server.endpoint(), Duration::from_secs(60), None).await;
        ask(method, &format!("{store}/api/v2/migration{path}"), body.to_string().into()).await.1
    };
    let send =
        async |url: &Value, bytes: &[u8]| ask(Method::PUT, url.as_str().unwrap(), bytes.into()).await.0;
    let dump = crate::support::bytes(6 * crate::support::MIB);
    for in_parts in [false, true] {
        let made = call(Method::POST, "", json!({})).await;
        let id = made["id"].as_str().unwrap();
        if in_parts {
            let begun = call(Method::PUT, &format!("/{id}/multipart"), json!({ "part_count": 2 })).await;
            let (urls, (first, second)) = (&begun["multipart_urls"], dump.split_at(5 * crate::support::MIB));
            let etags = json!({ "2": send(&urls["2"], second).await, "1": send(&urls["1"], first).await });
            let all =
                json!({ "multipart_upload_id": begun["multipart_upload_id"], "multipart_etags": etags });
            call(Method::PUT, &format!("/{id}/multipart/complete"), all).await;
        } else {
            send(&made["upload_url"], &dump).await;
        }
        call(Method::PUT, &format!("/{id}/uploaded"), json!({})).await;
        assert!(server.read_object(BUCKET, &format!("store/{id}/dump.kvd")).unwrap() == dump);
    }
}

#[tokio::test]
async fn a_lost_answer_does_not_spoil_a_registration() {
    let fake = crate::support::fake::start().await;
    let lost = Arc::new(AtomicBool::new(false));
    let once = lost.clone();
    let lose_one = move |seen: &crate::support::proxy::Seen| {
        let is_it = seen.method == "PUT" && seen.path.ends_with("MIGRATION.json");
        if is_it && !once.swap(true, Ordering::Relaxed) { Fault::LoseReply } else { Fault::Pass }
    };
    let proxy = crate::support::proxy::start(&fake.endpoint, lose_one).await;
    crate::support::open(crate::support::Mode::Store, &proxy.endpoint).await;
    assert!(lost.load(Ordering::Relaxed));
}

/// Each of up to ten thousand URLs would repeat it.
#[tokio::test]
async fn a_long_upload_id_is_refused() {
    let fake = crate::support::fake::start().await;
    let store = crate::support::migration_store(&fake.endpoint, Duration::from_secs(60), None).await;
    let made = ask(Method::POST, &format!("{store}/api/v2/migration"), Vec::new()).await.1;
    let url = format!("{store}/api/v2/migration/{}/multipart", made["id"].as_str().unwrap());
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    for (bytes, status) in [(1024, 200), (1025, 400), (0, 400)] {
        let body = json!({ "part_count": 2, "multipart_upload_id": "a".repeat(bytes) }).to_string();
        let request = client.put(&url).header("content-type", "application/json").body(body);
        assert_eq!(request.send().await.unwrap().status().as_u16(), status, "{bytes} bytes");
    }
}
