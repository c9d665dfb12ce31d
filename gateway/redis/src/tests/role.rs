//! Tests of what a node says about its role, to load balancers and to libraries.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_server::auth::{Access, Enforcement};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::timeout;

use super::{INFO, connect, server_on, silent_gateway};
use crate::RedisServer;

/// Returns all that the connection receives until it is closed.
async fn read_all(mut client: DuplexStream) -> String {
    let mut text = String::new();
    let read = timeout(Duration::from_secs(60), client.read_to_string(&mut text)).await;
    read.expect("the connection is closed").unwrap();
    text
}

/// Returns a new connection that has sent `commands`, which are separated by semicolons.
async fn send(server: &RedisServer, commands: &str) -> DuplexStream {
    let mut client = connect(server, 64 * 1024);
    client.write_all(format!("{commands};").replace(';', "\r\n").as_bytes()).await.unwrap();
    client
}

/// Asserts that the reply to the last of each case's commands contains the text beside them.
async fn check(server: &RedisServer, cases: &[(&str, &str)]) {
    for (commands, expected) in cases {
        let (before, last) = commands.rsplit_once(';').unwrap_or(("", commands));
        let text = read_all(send(server, &format!("{before};ROLE BOGUS;{last};QUIT")).await).await;
        let (_, reply) = text.split_once("'role' command\r\n").expect(&text);
        assert!(reply.replace("\r\n", " ").contains(expected), "{commands}: {reply}");
    }
}

#[tokio::test(start_paused = true)]
async fn node_is_a_primary_without_replicas_exactly_while_it_serves() {
    let is_down = Arc::new(AtomicBool::new(false));
    let flag = is_down.clone();
    let reason = move || flag.load(Ordering::Relaxed).then(|| "no quorum".to_owned());
    let server = RedisServer::new(&silent_gateway(), Access::new(Enforcement::Off), INFO, reason);
    let serving = [
        ("PING", "+PONG"),
        ("ROLE", "master :0 *0"),
        ("INFO replication", "role:master connected_slaves:0"),
        ("HELLO", "role $6 master"),
        ("SENTINEL REPLICAS mymaster", "*0"),
        ("SENTINEL MASTER mymaster", "num-slaves $1 0"),
    ];
    check(&server, &serving).await;

    is_down.store(true, Ordering::Relaxed);
    let down = [
        ("ROLE", "*5 $5 slave"),
        ("INFO replication", "role:slave master_host:? master_port:0 master_link_status:down"),
        ("HELLO", "role $7 replica"),
        ("CLUSTER INFO", "cluster_state:fail"),
    ];
    check(&server, &down).await;
    let closed = read_all(send(&server, "PING;ECHO a").await).await;
    assert_eq!(closed, "-CLUSTERDOWN this node is not serving, so use another: no quorum\r\n");
    let mut told = send(&server, "ROLE").await;
    assert_eq!(told.read_u8().await.unwrap(), b'*');

    is_down.store(false, Ordering::Relaxed);
    assert!(read_all(told).await.contains("slave"));
    check(&server, &serving).await;
}

/// The commands are those with which that library opens its two kinds of connections.
#[tokio::test(start_paused = true)]
async fn stack_exchange_redis_finds_a_sentinel_and_then_a_standalone_server() {
    let sentinel = "HELLO 3;SENTINEL MASTERS;INFO replication";
    let data = "HELLO 3;CLIENT SETINFO lib-name SE.Redis;CONFIG GET databases;SENTINEL MASTERS";
    let cases = [
        (&*format!("{sentinel};INFO server"), "redis_mode:sentinel"),
        (&*format!("{sentinel};SUBSCRIBE +switch-master;PING;INFO server"), "redis_mode:sentinel"),
        (&*format!("{sentinel};SELECT 1;INFO server"), "redis_mode:standalone"),
        (&*format!("{data};INFO server"), "redis_mode:standalone"),
        (&*format!("{data};INFO cluster"), "cluster_enabled:0"),
        (&*format!("{data};CLUSTER NODES"), "cluster support disabled"),
        ("CLIENT SETINFO lib-name redis-py;SENTINEL MASTERS;CLUSTER NODES", "myself,master"),
    ];
    check(&server_on(&silent_gateway()), &cases).await;
}
