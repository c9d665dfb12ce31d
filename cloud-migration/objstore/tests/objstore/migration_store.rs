//! Tests the migration store's HTTP API, including misbehaving clients and lost responses.

use std::time::Duration;

use crate::support::proxy::{self, Fault};
use crate::support::seaweed::Seaweed;
use crate::support::{
    BUCKET, STORE_TOKEN, credentials, fake_s3, fast_retries, open_url, random_bytes, start_migration_store,
    store_token,
};
use flotilla_objstore::{Location, MigrationStore, STORE_TOKEN_VAR, ServerOptions, Target};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Shorter than the server's 10 s header read timeout, so a connection closed within it was evicted.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

#[tokio::test]
async fn idle_connections_do_not_block_clients() {
    let fake = fake_s3::start().await;
    let options = ServerOptions::new(format!("s3://{BUCKET}/store"));
    let store =
        MigrationStore::new(&options, &credentials(&fake.endpoint).with(STORE_TOKEN_VAR, STORE_TOKEN))
            .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let stop = CancellationToken::new();
    let serving = tokio::spawn(store.serve(listener, stop.clone()));
    let client = open_url(&format!("http://{address}"), &store_token());

    let request = "POST /api/v2/migration HTTP/1.1\r\ncontent-length: 2\r\n\r\n{";
    let mut idle_connections = Vec::new();
    for sent in ["", &request[..40], request] {
        idle_connections.clear();
        // Exceed the server's limit of 256 connections.
        for _ in 0..260 {
            let mut connection = TcpStream::connect(address).await.unwrap();
            connection.write_all(sent.as_bytes()).await.unwrap();
            idle_connections.push(connection);
        }
        client.check_writable().await.unwrap();
        let read =
            timeout(CLOSE_TIMEOUT, idle_connections[0].read_u8()).await.expect("the oldest is evicted");
        assert!(read.is_err(), "the incomplete request {sent:?} got a response");
    }
    stop.cancel();
    timeout(CLOSE_TIMEOUT, serving).await.expect("idle connections do not delay shutdown").unwrap();
}

#[tokio::test]
async fn read_only_store_credentials_fail_preflight() {
    let fake = fake_s3::start().await;
    let read_only = |request: &proxy::RequestInfo| match &request.method[..] {
        "PUT" => Fault::Status(403, "AccessDenied"),
        _ => Fault::Pass,
    };
    let proxy = proxy::start(&fake.endpoint, read_only).await;
    let url = start_migration_store(&proxy.endpoint, Duration::from_secs(60)).await;
    let target = open_url(&url, &store_token());
    let error = target.check_writable().await.unwrap_err();
    assert_eq!((error.code(), error.is_retryable()), ("target_denied", false), "{error}");
}

/// Sends a request that must succeed. Returns the response's ETag and JSON body, or empty values if absent.
async fn http_request(method: Method, url: &str, body: Vec<u8>) -> (String, Value) {
    let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).build().unwrap();
    let request = client.request(method, url).header("content-type", "application/json").body(body);
    // A presigned URL needs no token.
    let request = if url.contains("/api/v2/") { request.bearer_auth(STORE_TOKEN) } else { request };
    let response = request.send().await.unwrap().error_for_status().unwrap();
    let etag = response.headers().get("etag").map_or("", |etag| etag.to_str().unwrap()).to_owned();
    (etag, serde_json::from_slice(&response.bytes().await.unwrap()).unwrap_or_default())
}

#[tokio::test]
async fn web_page_gets_no_url_under_any_host_name() {
    let fake = fake_s3::start().await;
    let store = start_migration_store(&fake.endpoint, Duration::from_secs(60)).await;
    let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).build().unwrap();
    let create = || client.post(format!("{store}/api/v2/migration")).header("host", "page.invalid");
    for (request, status) in [
        (create(), 401),
        (create().header("origin", "http://page.invalid"), 403),
        (create().header("origin", "null").bearer_auth(STORE_TOKEN), 403),
    ] {
        assert_eq!(request.send().await.unwrap().status().as_u16(), status);
    }
    assert!(fake.log.lock().is_empty());
    assert!(create().bearer_auth(STORE_TOKEN).send().await.unwrap().status().is_success());
}

#[tokio::test]
async fn registration_survives_lost_response() {
    let fake = fake_s3::start().await;
    let is_marker_put =
        |request: &proxy::RequestInfo| request.method == "PUT" && request.path.ends_with("MIGRATION.json");
    let proxy = proxy::start(&fake.endpoint, Fault::LoseReply.in_first(1, is_marker_put)).await;
    crate::support::open(crate::support::Mode::Store, &proxy.endpoint).await;
    assert_eq!(proxy.faults_injected(), 1);
}

/// The upload id is repeated in up to 10,000 URLs, so a long one would inflate the response.
#[tokio::test]
async fn oversized_upload_id_is_rejected() {
    let fake = fake_s3::start().await;
    let store = start_migration_store(&fake.endpoint, Duration::from_secs(60)).await;
    let created = http_request(Method::POST, &format!("{store}/api/v2/migration"), Vec::new()).await.1;
    let url = format!("{store}/api/v2/migration/{}/multipart", created["id"].as_str().unwrap());
    let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).build().unwrap();
    for (bytes, status) in [(1024, 200), (1025, 400), (0, 400)] {
        let body = json!({ "part_count": 2, "multipart_upload_id": "a".repeat(bytes) }).to_string();
        let request =
            client.put(&url).bearer_auth(STORE_TOKEN).header("content-type", "application/json").body(body);
        assert_eq!(request.send().await.unwrap().status().as_u16(), status, "{bytes} bytes");
    }
}

#[tokio::test]
async fn other_web_servers_fail_preflight() {
    let fake = fake_s3::start().await;
    for status in [200, 400, 404, 501] {
        let server = proxy::start(&fake.endpoint, move |_| Fault::Status(status, "Hello")).await;
        let target = open_url(&server.endpoint, &store_token());
        assert!(target.check_writable().await.is_err(), "{status}");
    }
}

#[tokio::test]
async fn upload_is_created_despite_a_busy_store_and_may_have_the_maximum_of_parts() {
    let fake = fake_s3::start().await;
    let store = start_migration_store(&fake.endpoint, Duration::from_secs(60)).await;
    let fail_first_create = Fault::Status(503, "SlowDown").in_first(1, |it| it.path.ends_with("/multipart"));
    let proxy = proxy::start(&store, fail_first_create).await;
    let mut location = Location { url: proxy.endpoint.clone(), ..Location::default() };
    let open = |at: &Location| Target::with_credentials(at, &store_token(), fast_retries()).unwrap();
    location.external_id = open(&location).register().await.unwrap();
    let target = open(&location);
    let upload = target.bucket().unwrap().create_upload("large.kvd", 10_000).await.unwrap();
    assert_eq!(proxy.faults_injected(), 1);
    for part in [9985, 10_000] {
        target.bucket().unwrap().presign_part("large.kvd", &upload, part).await.unwrap();
    }
}

mod interop {
    use super::*;

    /// A client of the base protocol uploads a dump as one object, with a single PUT or in parts. Each API
    /// call goes to a newly started migration store, which shows that the service is stateless.
    #[tokio::test(flavor = "multi_thread")]
    async fn single_file_protocol_works_across_store_restarts() {
        let server = Seaweed::start(BUCKET);
        let call = async |method, path: &str, body: Value| {
            let store = start_migration_store(&server.endpoint(), Duration::from_secs(60)).await;
            http_request(method, &format!("{store}/api/v2/migration{path}"), body.to_string().into()).await.1
        };
        let send = async |url: &Value, bytes: &[u8]| {
            http_request(Method::PUT, url.as_str().unwrap(), bytes.into()).await.0
        };
        let dump = random_bytes(6 * crate::support::MIB);
        for multipart in [false, true] {
            let created = call(Method::POST, "", json!({})).await;
            let id = created["id"].as_str().unwrap();
            if multipart {
                let initiated =
                    call(Method::PUT, &format!("/{id}/multipart"), json!({ "part_count": 2 })).await;
                let urls = &initiated["multipart_urls"];
                let (first, second) = dump.split_at(5 * crate::support::MIB);
                let etags =
                    json!({ "2": send(&urls["2"], second).await, "1": send(&urls["1"], first).await });
                let all = json!({ "multipart_upload_id": initiated["multipart_upload_id"], "multipart_etags": etags });
                call(Method::PUT, &format!("/{id}/multipart/complete"), all).await;
            } else {
                send(&created["upload_url"], &dump).await;
            }
            call(Method::PUT, &format!("/{id}/uploaded"), json!({})).await;
            assert!(server.read_object(BUCKET, &format!("store/{id}/dump.kvd")).unwrap() == dump);
        }
    }
}
