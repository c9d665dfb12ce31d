//! Attacks on the HTTP port, which is unauthenticated and served by the same process as gRPC.

use std::time::Duration;

use flotilla_e2e::hostile::h2::{PREFACE, Raw, SETTINGS, frame};
use tokio::time::sleep;

use super::fixture::Fixture;
use super::framing::noise;

/// How many connections a crowd has.
const CONNECTIONS: usize = 1000;
/// How long one connection may last.
const TALK_MAX: Duration = Duration::from_secs(30);
/// No head and no body is so long.
const ENDLESS_BYTES: usize = 64 << 20;

const HALF_HEAD: &str = "GET /healthz HTTP/1.1\r\nhost: a\r\nx: ";
const HALF_BODY: &str = "POST /api/cloud-migration HTTP/1.1\r\nhost: a\r\ncontent-type: application/json\r\n\
                         content-length: 999999999\r\n\r\n{\"target\": \"";

#[tokio::test(flavor = "multi_thread")]
async fn the_http_port() {
    let fixture = Fixture::begin().await;
    fixture.limit_files();
    let at = fixture.cluster.node(fixture.node).plan().http.clone().expect("the cluster was built with HTTP");
    fixture.attack("noise", noise(&at)).await;
    fixture.attack("endless heads and bodies", endless(&at)).await;
    fixture.attack("a crowd that does not finish", crowd(&fixture, &at)).await;
    assert_served(&fixture).await;
    fixture.end().await;
}

async fn assert_served(fixture: &Fixture) {
    assert_eq!(fixture.cluster.http(fixture.node, "GET /healthz", "").await, (200, "ok\n".to_owned()));
}

async fn endless(at: &str) {
    for start in [HALF_HEAD, HALF_BODY] {
        let mut raw = Raw::connect(at).await;
        raw.say(start.as_bytes()).await;
        let (mut said, more) = (0, vec![b'x'; 1 << 16]);
        while raw.say(&more).await {
            said += more.len();
            assert!(said < ENDLESS_BYTES, "{said} bytes were taken without a word: {start:?}");
        }
    }
}

// While all of them are there, an operator is served; and none of them is there for ever.
async fn crowd(fixture: &Fixture, at: &str) {
    let http2 = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
    let starts = [&b""[..], HALF_HEAD.as_bytes(), HALF_BODY.as_bytes(), &http2];
    let mut crowd = Vec::new();
    for start in starts.iter().cycle().take(CONNECTIONS) {
        let mut raw = Raw::connect(at).await;
        raw.say(start).await;
        crowd.push(raw);
    }
    assert_served(fixture).await;
    sleep(TALK_MAX + Duration::from_secs(2)).await;
    for raw in &mut crowd {
        let (_, hung_up) = raw.drain(Duration::from_millis(100)).await;
        assert!(hung_up, "somebody is still listened to after {TALK_MAX:?}");
    }
}
