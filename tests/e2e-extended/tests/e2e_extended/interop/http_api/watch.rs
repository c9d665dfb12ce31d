//! `GET /v1/watch`, read with `curl --no-buffer`.

use std::process::Stdio;

use flotilla_e2e::cluster::Cluster;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout};

use super::curl::{Curl, OPENAPI, check_schema};
use super::start;

/// A stream of server-sent events, with the id that an `EventSource` would send when it reconnects.
pub struct EventStream {
    lines: Lines<BufReader<ChildStdout>>,
    last_id: Option<String>,
    _curl: Child,
}

impl EventStream {
    /// Returns once the watch is established.
    pub async fn open(curl: &Curl, query: &str) -> Self {
        let mut command = curl.command();
        command.args(["--no-buffer", "--include", &format!("{}/v1/watch?{query}", curl.url)]);
        let mut child = command.stdout(Stdio::piped()).spawn().expect("curl is installed");
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut stream = Self { lines, last_id: None, _curl: child };
        let head = stream.paragraph().await;
        assert!(head.contains(&"content-type: text/event-stream".to_owned()), "{query}: {head:?}");
        assert_eq!(stream.message().await, ("progress".to_owned(), json!({})));
        stream
    }

    async fn paragraph(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        loop {
            match self.lines.next_line().await.unwrap() {
                Some(line) if line.is_empty() => return lines,
                Some(line) => lines.push(line),
                None => panic!("the stream ended after {lines:?}"),
            }
        }
    }

    async fn message(&mut self) -> (String, Value) {
        let lines = self.paragraph().await;
        let field = |name: &str| lines.iter().find_map(|line| Some(line.strip_prefix(name)?.to_owned()));
        self.last_id = field("id: ").or(self.last_id.take());
        let name = field("event: ").unwrap();
        let data = field("data: ").unwrap().parse().unwrap();
        let schema = if name == "failure" { "Error" } else { "Event" };
        check_schema(&name, &OPENAPI["components"]["schemas"][schema], &data);
        (name, data)
    }

    /// Returns the data of the next message that is not `progress`, which must be named `expected`.
    pub async fn expect(&mut self, expected: &str) -> Value {
        loop {
            let (name, data) = self.message().await;
            if name != "progress" {
                assert_eq!(name, expected, "{data}");
                return data;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn event_stream_resumes_after_any_event_by_last_event_id() {
    let (cluster, client) = start(Cluster::builder(), 1).await;
    let curl = Curl::new(&cluster, 1, "http");
    for query in ["key=", "key=a&prefix=a", "start=b&end=a", "cursor=%FF", "list=maybe"] {
        curl.send(&format!("GET /v1/watch?{query}")).await.expect_error(400, "INVALID_ARGUMENT");
    }
    curl.header("Last-Event-ID", "17").send("GET /v1/watch").await.expect_error(400, "INVALID_ARGUMENT");
    curl.send("HEAD /v1/watch").await.expect(200);

    let mut first = EventStream::open(&curl, "prefix=%7Bw%7D").await;
    let start = first.last_id.clone().expect("the first message has an id");
    // A value must not be able to forge a message.
    let forged = "a\n\nevent: delete\rdata: {}\n\n";
    let ops = flotilla_client::Ops::new().put("{w}text", forged).put(&b"{w}\xff"[..], &b"\0"[..]);
    assert!(client.txn(ops).await.unwrap().succeeded);
    client.delete("{w}text").await.unwrap();
    let event = first.expect("put").await;
    assert_eq!([&event["key"], &event["value"]], ["{w}text", forged]);
    assert_eq!(event["more"], true);

    // This resumes between the two events of the transaction. The header overrides the query.
    let reconnect = curl.header("Last-Event-ID", &first.last_id.unwrap());
    let mut second = EventStream::open(&reconnect, &format!("prefix=%7Bw%7D&cursor={start}")).await;
    let event = second.expect("put").await;
    assert_eq!([&event["key_base64"], &event["value_base64"]], ["e3d9/w==", "AA=="]);
    assert_eq!(event.get("more"), None);
    let event = second.expect("delete").await;
    assert!(event["key"] == "{w}text" && event.get("value").is_none(), "{event}");

    let mut list = EventStream::open(&curl, "list&keys_only").await;
    list.expect("reset_all").await;
    let event = list.expect("listed").await;
    assert!(event["key_base64"] == "e3d9/w==" && event.get("value").is_none(), "{event}");
    assert_eq!(list.last_id, None, "an incomplete list cannot be resumed");
    list.expect("list_done").await;
    assert!(list.last_id.is_some());

    let (failure, ()) = tokio::join!(list.expect("failure"), cluster.stop(&[1]));
    assert!(failure["code"] == "SHUTTING_DOWN" && failure["retryable"] == true, "{failure}");
    cluster.check_process_health();
}
