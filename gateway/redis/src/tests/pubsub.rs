//! Tests of pub/sub and `CLIENT` on a node whose peer is slow or silent. The simulator covers partitions.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_env::net::{ConnectionClass, GrpcService, Network, NetworkError};
use flotilla_proto::redis_v1::redis_service_server::{RedisService, RedisServiceServer};
use flotilla_proto::redis_v1::{DeliverRequest, Publication};
use futures::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::timeout;
use tower::ServiceExt;

use super::store::Store;
use super::{batch, connect, execute, gateway_in, server_on, silent_gateway};
use crate::RedisServer;

/// The simulated time without output after which a client stops reading.
const QUIET: Duration = Duration::from_secs(30);

fn server() -> RedisServer {
    server_on(&silent_gateway())
}

/// A network on which every call reaches one node after 1.5 seconds.
struct SlowPeer(RedisServer);

impl Network for SlowPeer {
    fn connect(&self, _: &str, _: ConnectionClass) -> Result<GrpcService, NetworkError> {
        let service = RedisServiceServer::new(self.0.clone());
        Ok(GrpcService::new(tower::service_fn(move |request: http::Request<tonic::body::Body>| {
            let call = service.clone().oneshot(request).boxed();
            async move {
                tokio::time::sleep(Duration::from_millis(1500)).await;
                Ok(call.await.unwrap())
            }
        })))
    }
}

fn server_with_peer(peer: &RedisServer) -> RedisServer {
    let env = Environment { network: Arc::new(SlowPeer(peer.clone())), ..Environment::real() };
    server_on(&gateway_in(&env))
}

struct Client(DuplexStream);

impl Client {
    fn new(server: &RedisServer) -> Self {
        Self(connect(server, 1 << 16))
    }

    async fn subscribed(server: &RedisServer, channel: &str) -> Self {
        let mut client = Self::new(server);
        client.run(&format!("subscribe {channel}")).await;
        client
    }

    /// Returns the lines that arrive, without the lengths of strings, and `EOF` if the connection closes.
    async fn read(&mut self) -> String {
        let mut bytes = Vec::new();
        let end = timeout(QUIET, self.0.read_to_end(&mut bytes)).await.ok().map(|_| "EOF");
        let text = String::from_utf8(bytes).unwrap();
        let lines = text.lines().filter(|line| *line == "$-1" || !line.starts_with('$'));
        lines.chain(end).collect::<Vec<_>>().join(" ")
    }

    /// Sends a pipeline of commands, which are separated by semicolons.
    async fn run(&mut self, commands: &str) -> String {
        self.0.write_all(format!("{}\r\n", commands.replace(';', "\r\n")).as_bytes()).await.unwrap();
        self.read().await
    }
}

/// Delivers messages for the channel `a`, as another node does.
async fn deliver(
    server: &RedisServer,
    offset: u64,
    payloads: &[&str],
    dropped_age_ms: Option<u64>,
) -> Vec<u64> {
    let message = |payload: &&str| Publication {
        channel: "a".into(),
        payload: Some(payload.to_string().into()),
        ..Publication::default()
    };
    let request =
        DeliverRequest { queue: 7, offset, messages: payloads.iter().map(message).collect(), dropped_age_ms };
    server.deliver(tonic::Request::new(request)).await.unwrap().into_inner().receivers
}

#[tokio::test(start_paused = true)]
async fn channels_patterns_and_shard_channels_are_separate() {
    let server = server_with_peer(&server());
    let [mut reader, mut writer] = [(); 2].map(|()| Client::new(&server));
    assert_eq!(reader.run("unsubscribe;ping").await, "*3 unsubscribe $-1 :0 +PONG");
    assert_eq!(reader.run("subscribe a a").await, "*3 subscribe a :1 *3 subscribe a :1");
    assert_eq!(reader.run("psubscribe a*;ssubscribe a").await, "*3 psubscribe a* :2 *3 ssubscribe a :1");
    assert!(reader.run("get a").await.starts_with("-ERR Can't execute 'get': only"));
    assert_eq!(writer.run("publish a 1;spublish a 2;spublish ab 3;publish b 4").await, ":2 :1 :0 :0");
    assert_eq!(reader.run("ping x").await, "*3 message a 1 *4 pmessage a* a 1 *3 smessage a 2 *2 pong x");
    let census = "pubsub channels;pubsub shardchannels b*;pubsub numsub a a;pubsub numpat";
    assert_eq!(writer.run(census).await, "*1 a *0 *4 a :1 a :1 :1");
    assert_eq!(reader.run("punsubscribe;reset;ping").await, "*3 punsubscribe a* :1 +RESET +PONG");
    assert_eq!(reader.run("subscribe a;quit").await, "*3 subscribe a :1 +OK EOF");
    assert_eq!(writer.run(census).await, "*0 *0 *4 a :0 a :0 :0");
}

#[tokio::test(start_paused = true)]
async fn message_arrives_between_the_confirmations_and_after_the_reply_to_its_publisher() {
    let server = server_with_peer(&server());
    let mut client = Client::new(&server);
    client.run("hello 3").await;
    assert_eq!(
        client.run("subscribe a;publish a 1;unsubscribe;publish a 2").await,
        ">3 subscribe a :1 :1 >3 message a 1 >3 unsubscribe a :0 :0"
    );
    // `PUBSUB` waits for the slow peer, so the message arrives while the subscription is unconfirmed.
    let publish = async |offset| {
        tokio::time::sleep(Duration::from_secs(1)).await;
        deliver(&server, offset, &["3"], None).await
    };
    let (replies, _) = tokio::join!(client.run("multi;subscribe a;pubsub numpat;exec"), publish(0));
    assert_eq!(replies, "+OK +QUEUED +QUEUED *2 >3 subscribe a :1 :0 >3 message a 3");
    let transaction = client.run("unsubscribe;multi;subscribe a;pubsub numpat;unsubscribe;exec");
    assert!(tokio::join!(transaction, publish(1)).0.ends_with(":0 >3 unsubscribe a :0"));
}

#[tokio::test(start_paused = true)]
async fn only_a_request_that_took_effect_publishes() {
    let server = server();
    let mut reader = Client::subscribed(&server, "a").await;
    let mut other = Client::subscribed(&server, "b").await;
    let run = async |commands: &str| Client::new(&server).run(commands).await;
    let script = "\"return redis.call('publish', 'a', 1) + 10\" 0";
    assert!(run(&format!("multi;eval {script};ping;publish a 2;exec")).await.ends_with("*3 :11 +PONG :1"));
    assert!(run(&format!("eval_ro {script}")).await.starts_with("-ERR Write commands"));
    let too_large = "multi;publish a 3;set k 1;set l 1;setrange k 5000000 x;setrange l 5000000 x;exec";
    assert!(run(too_large).await.contains("-EXECABORT"));
    assert_eq!(reader.read().await, "*3 message a 1 *3 message a 2");
    // The outcome of this commit is unknown.
    assert!(run("multi;set k 1;publish a 4;exec").await.ends_with("+QUEUED EOF"));
    assert_eq!([reader.read().await, other.read().await], ["EOF", ""]);
    assert_eq!([server.metrics().dropped_messages(), server.metrics().disconnected_subscribers()], [3, 1]);
}

#[tokio::test(start_paused = true)]
async fn subscriber_learns_of_a_commit_whose_client_was_killed() {
    let server = server();
    let mut reader = Client::subscribed(&server, "a").await;
    let mut writer = Client::new(&server);
    let id = writer.run("client id").await;
    let kill = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        Client::new(&server).run(&format!("client kill id {}", &id[1..])).await
    };
    assert_eq!(tokio::join!(writer.run("multi;set k 1;publish a 1;exec"), kill).1, ":1");
    assert_eq!(reader.read().await, "EOF", "the outcome is unknown");
}

#[tokio::test(start_paused = true)]
async fn repeated_messages_are_skipped_and_a_gap_disconnects_older_subscribers() {
    let server = server();
    let mut old = Client::subscribed(&server, "a").await;
    assert_eq!(deliver(&server, 5, &["5", "6"], None).await, [1, 1]);
    assert_eq!(deliver(&server, 6, &["6", "7"], Some(0)).await, [0, 1]);
    assert_eq!(old.read().await, "*3 message a 5 *3 message a 6 *3 message a 7");
    let mut new = Client::subscribed(&server, "a").await;
    assert_eq!(deliver(&server, 9, &["9"], Some(2 * QUIET.as_millis() as u64)).await, [1]);
    assert_eq!(deliver(&server, 8, &["8"], None).await, [0]);
    assert_eq!([old.read().await, new.read().await], ["EOF", "*3 message a 9"]);
}

#[tokio::test(start_paused = true)]
async fn subscriber_that_does_not_read_is_disconnected() {
    let server = server();
    let mut reader = Client::subscribed(&server, "a").await;
    let payload = "x".repeat(1 << 20);
    let mut delivered = 0;
    for offset in 0..40 {
        delivered += deliver(&server, offset, &[&payload], None).await[0];
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!((32..=34).contains(&delivered), "{delivered}");
    assert!(reader.read().await.ends_with("EOF"));
}

#[tokio::test(start_paused = true)]
async fn other_tasks_run_while_one_message_is_matched() {
    let server = server();
    let mut reader = Client::new(&server);
    let patterns: Vec<_> = (0..300).map(|number| format!("*{number}")).collect();
    reader.run(&format!("psubscribe {}", patterns.join(" "))).await;
    let message =
        Publication { channel: "0".repeat(4096).into(), payload: Some("x".into()), ..Publication::default() };
    let request = DeliverRequest { messages: vec![message], ..DeliverRequest::default() };
    let mut delivery = server.deliver(tonic::Request::new(request));
    assert!(delivery.as_mut().now_or_never().is_none());
    assert_eq!(reader.run("ping x").await, "*2 pong x");
    assert_eq!(delivery.await.unwrap().into_inner().receivers, [1]);
}

#[tokio::test(start_paused = true)]
async fn subscription_beyond_a_limit_adds_no_name() {
    let server = server();
    let mut client = Client::new(&server);
    assert!(client.run(&format!("subscribe a {}", "b".repeat(4097))).await.contains("up to 4096 bytes"));
    assert!(client.run(&format!("psubscribe{}", " a".repeat(20_000))).await.contains("distinct patterns"));
    assert_eq!(server.subscriptions().topic_counts(), [0; 3]);
}

#[tokio::test(start_paused = true)]
async fn script_counts_the_receivers_on_all_nodes() {
    let peer = server();
    let server = server_with_peer(&peer);
    let mut readers = [Client::subscribed(&server, "a").await, Client::subscribed(&peer, "a").await];
    let script = "if redis.call('publish', 'a', 1) == 2 then return redis.call('publish', 'b', 2) end";
    assert_eq!(Client::new(&server).run(&format!("eval \"{script}\" 0")).await, ":0");
    for reader in &mut readers {
        assert_eq!(reader.read().await, "*3 message a 1");
    }
}

#[tokio::test(start_paused = true)]
async fn client_lists_and_kills_the_connections_of_all_nodes() {
    let peer = server();
    let mut admin = Client::new(&server_with_peer(&peer));
    let mut worker = Client::new(&peer);
    let id = worker.run("client setname worker;client id").await.replace("+OK :", "");
    let mut reader = Client::subscribed(&peer, "a").await;
    assert_eq!(admin.run("client list").await.matches("id=").count(), 3);
    let listed = admin.run(&format!("client list id {id}")).await;
    assert!(listed.contains("name=worker") && listed.matches("id=").count() == 1, "{listed}");
    let misses = format!("client kill id 1;client kill user ada;client kill 1.1.1.1:1;client unblock {id}");
    assert_eq!(admin.run(&misses).await, ":0 :0 -ERR No such client :0");
    assert_eq!(admin.run("client kill type pubsub").await, ":1");
    assert_eq!([reader.read().await, worker.read().await], ["EOF", ""]);
    assert_eq!(admin.run("client kill user default").await, ":1");
    assert_eq!(worker.read().await, "EOF");
    assert_eq!(admin.run("client kill skipme no").await, ":1 EOF");
}

#[tokio::test(start_paused = true)]
async fn node_without_a_majority_neither_counts_nor_kills() {
    let server = server();
    let mut reader = Client::subscribed(&server, "a").await;
    let replies = Client::new(&server).run("pubsub numsub a;client list;client kill type pubsub").await;
    assert_eq!(replies.matches("-ERR cannot ask node 2").count(), 3, "{replies}");
    assert_eq!(reader.read().await, "");
}

#[tokio::test(start_paused = true)]
async fn commit_publishes_in_order_although_the_task_of_a_client_is_late() {
    let env = Environment { network: Arc::new(Store::default()), ..Environment::real() };
    let server = server_on(&gateway_in(&env));
    let mut reader = Client::subscribed(&server, "a").await;
    let executor = &server.server.executor;
    let mut first = Box::pin(execute(executor, batch(&["set k 1", "publish a 1"])));
    assert!(first.as_mut().now_or_never().is_none());
    execute(executor, batch(&["set k 2", "publish a 2"])).await;
    first.await;
    assert_eq!(reader.read().await, "*3 message a 1 *3 message a 2");
}
