//! The connection loop: the order of pipelines, the bounds on memory, malformed input, and closing.

use std::time::Duration;

use flotilla_e2e::cluster::Cluster;
use tokio::io::AsyncWriteExt;
use tokio::time::{sleep, timeout};

use crate::redis::{Connection, address, encode, one_small_node, start};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

fn bulk(text: &str) -> String {
    format!("${}\r\n{text}", text.len())
}

/// Sends `input` on a new connection, and returns the replies that come before the node closes it.
async fn replies_until_closed(mut connection: Connection, input: &[u8]) -> Vec<String> {
    connection.write(input).await;
    let mut replies = Vec::new();
    while let Some(reply) = connection.read().await {
        replies.push(reply);
    }
    replies
}

/// Reads `count` replies that must all be the string `value`.
async fn read_copies(connection: &mut Connection, value: &str, count: usize) {
    let expected = bulk(value);
    for index in 0..count {
        let reply = connection.read().await.unwrap_or_default();
        assert!(reply == expected, "reply {index} of {count} is {reply:.200}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_answers_in_order_and_closes_cleanly() {
    let cluster = start(one_small_node().http()).await;
    commands_are_counted(&cluster).await;
    half_closed_pipeline_is_answered_in_order(&cluster).await;
    malformed_input_ends_the_connection(&cluster).await;
    idle_connections_release_their_buffers(&cluster).await;
    reset_connection_runs_its_writes_but_not_its_reads(&cluster).await;
    shutdown_loses_no_acknowledged_write(&cluster).await;
    cluster.finish().await;
}

async fn commands_are_counted(cluster: &Cluster) {
    let mut connection = Connection::open(cluster, 1).await;
    for command in ["SET counted x", "INCR counted", "GET counted", "TTL counted", "NONSENSE", "CLIENT ID"] {
        connection.run(command).await;
    }
    let requests = |operation: &str, outcome: &str| {
        format!(r#"gateway_requests_total{{protocol="redis",operation="{operation}",outcome="{outcome}"}}"#)
    };
    let commands = |command: &str| format!(r#"redis_commands_total{{command="{command}"}}"#);
    let expected = [
        (requests("put", "ok"), 1.0),
        (requests("increment", "rejected"), 1.0),
        (requests("get", "ok"), 2.0),
        (commands("ttl"), 1.0),
        (commands("unknown"), 1.0),
        (commands("client|id"), 1.0),
        ("redis_connections".to_owned(), 1.0),
    ];
    for (name, value) in expected {
        assert_eq!(cluster.metric(1, &name).await, value, "{name}");
    }
}

async fn half_closed_pipeline_is_answered_in_order(cluster: &Cluster) {
    let mut input = String::new();
    let mut expected = Vec::new();
    let mut counters = [0; 7];
    for step in 0..1500 {
        let key = step * step % 7;
        let other = step % 3 + 4;
        let (command, reply) = match step % 100 {
            13 if key != other => {
                counters[key] = step;
                counters[other] = step;
                (format!("MSET k{key} {step} k{other} {step}"), "+OK".to_owned())
            }
            40 => ("CLIENT GETNAME".to_owned(), "$-1".to_owned()),
            41..45 => (format!("ECHO {step}"), bulk(&step.to_string())),
            50..70 => (format!("GET k{key}"), bulk(&counters[key].to_string())),
            _ => {
                counters[key] += 1;
                (format!("INCR k{key}"), format!(":{}", counters[key]))
            }
        };
        input.extend([&command, "\r\n"]);
        expected.push(Some(reply));
    }
    let mut connection = Connection::open(cluster, 1).await;
    connection.write(format!("{input}*2\r\n$3\r\nDEL\r\n$2\r\nk0").as_bytes()).await;
    connection.stream.shutdown().await.expect("the socket is open");
    for (reply, command) in expected.into_iter().chain([None]).zip(input.lines().chain(["the end"])) {
        assert_eq!(connection.read().await, reply, "{command}");
    }
    Connection::open(cluster, 1).await.expect("EXISTS k0", ":1").await;
}

async fn malformed_input_ends_the_connection(cluster: &Cluster) {
    let too_large = [b"*2\r\n$4\r\nECHO\r\n$34000000\r\n".as_slice(), &vec![b'x'; 100 * KIB]].concat();
    let too_large_error = "-ERR Protocol error: the command exceeds the limit of 32 MiB: send fewer or \
                           smaller arguments";
    let cases: [(&[u8], &[&str]); 4] = [
        (b"SET a 1\r\n*1\r\nx\r\nSET evil 1\r\n", &["+OK", "-ERR Protocol error: expected '$', got 'x'"]),
        (&too_large, &[too_large_error]),
        (b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\nSET evil 1\r\n", &[]),
        (b"SET a 1\r\nQUIT\r\nSET evil 1\r\n", &["+OK", "+OK"]),
    ];
    for (input, expected) in cases {
        assert_eq!(replies_until_closed(Connection::open(cluster, 1).await, input).await, expected);
    }
    Connection::open(cluster, 1).await.expect("EXISTS evil", ":0").await;
}

async fn idle_connections_release_their_buffers(cluster: &Cluster) {
    const CONNECTIONS: usize = 500;
    let value = "x".repeat(40 * KIB);
    let burst = [encode(&["ECHO", &value]), b"ECHO x\r\n".repeat(200)].concat();
    let mut connections = Vec::new();
    let mut resident = Vec::new();
    // The first round lets the allocator reach its working size.
    for count in [50, CONNECTIONS] {
        for _ in 0..count {
            let mut connection = Connection::open(cluster, 1).await;
            connection.write(&burst).await;
            read_copies(&mut connection, &value, 1).await;
            read_copies(&mut connection, "x", 200).await;
            connections.push(connection);
        }
        let (_, page) = cluster.http(1, "GET /metrics", "").await;
        let bytes = page.lines().find_map(|line| line.strip_prefix("process_resident_memory_bytes "));
        resident.push(bytes.and_then(|bytes| bytes.parse::<f64>().ok()).expect("the resident memory"));
    }
    let bytes_each = (resident[1] - resident[0]) / CONNECTIONS as f64;
    assert!(bytes_each < 20_000.0, "an idle connection takes {bytes_each} bytes");
}

async fn reset_connection_runs_its_writes_but_not_its_reads(cluster: &Cluster) {
    let gets = async || cluster.metric(1, r#"redis_commands_total{command="get"}"#).await;
    let mut connection = Connection::open(cluster, 1).await;
    let value = "v".repeat(MIB);
    let before = gets().await;
    assert_eq!(connection.call(&["SET", "large", &value]).await, "+OK");
    connection.write(("GET large\r\n".repeat(500) + "SET after-reset 1\r\n").as_bytes()).await;
    read_copies(&mut connection, &value, 1).await;
    drop(connection);
    let mut observer = Connection::open(cluster, 1).await;
    let written = async {
        while observer.call(&["EXISTS", "after-reset"]).await != ":1" {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(Duration::from_secs(60), written).await.expect("the write runs");
    let started = gets().await - before;
    assert!(started < 100.0, "{started} of 500 reads ran although their client had gone");
}

async fn shutdown_loses_no_acknowledged_write(cluster: &Cluster) {
    let idle = Connection::open(cluster, 1).await;
    let mut busy = Connection::open(cluster, 1).await;
    busy.write(&b"INCR last\r\n".repeat(5000)).await;
    assert_eq!(busy.read().await.as_deref(), Some(":1"));
    let (replies, ()) = tokio::join!(replies_until_closed(busy, b""), cluster.stop(&[1]));
    assert!(replies_until_closed(idle, b"").await.is_empty());
    let acknowledged = 1 + replies.iter().filter(|reply| reply.starts_with(':')).count();
    cluster.restart(&[1]);
    let stored = cluster.client().await.get("last").await.expect("the node has restarted").expect("a value");
    let stored: usize = String::from_utf8_lossy(&stored.value).parse().expect("an integer");
    assert!(stored >= acknowledged, "{acknowledged} increments were acknowledged, and {stored} stored");
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_reads_late_gets_every_reply_or_one_clear_error() {
    let cluster = start(Cluster::single_node()).await;
    let large = "v".repeat(MIB);
    let echoed = "e".repeat(64 * KIB);
    assert_eq!(Connection::open(&cluster, 1).await.call(&["SET", "large", &large]).await, "+OK");
    let echoes = |bytes: usize| encode(&["ECHO", &echoed]).repeat(bytes / echoed.len());
    // The replies exceed the connection's quota, and the commands after them exceed the kernel's buffers.
    let below_the_limit = async {
        let mut connection = Connection::open(&cluster, 1).await;
        connection.write(&[b"GET large\r\n".repeat(48), echoes(15 * MIB)].concat()).await;
        // A read waits at most a second for memory.
        sleep(Duration::from_secs(2)).await;
        read_copies(&mut connection, &large, 48).await;
        read_copies(&mut connection, &echoed, 15 * MIB / echoed.len()).await;
        connection.expect("PING", "+PONG").await;
    };
    let above_the_limit = async {
        let input = [echoes(96 * MIB), b"SET late 1\r\n".to_vec()].concat();
        let mut replies = replies_until_closed(Connection::open(&cluster, 1).await, &input).await;
        let error = replies.pop().unwrap_or_default();
        assert!(error.starts_with("-ERR the pipeline exceeds the limit"), "{error:.200}");
        let expected = bulk(&echoed);
        assert!(replies.len() * echoed.len() >= 7 * MIB && replies.iter().all(|reply| *reply == expected));
    };
    tokio::join!(below_the_limit, above_the_limit);
    Connection::open(&cluster, 1).await.expect("EXISTS late", ":0").await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn secure_port_refuses_plaintext_and_large_commands_before_authentication() {
    let cluster = start(Cluster::single_node().secure()).await;
    let plaintext = Connection::connect(address(&cluster, 1), None).await;
    let replies = replies_until_closed(plaintext, b"PING\r\n").await;
    assert!(matches!(&replies[..], [reply] if reply.starts_with("-ERR") && reply.contains("rediss://")));

    for (input, length) in [("*11\r\n", "multibulk"), ("*1\r\n$16385\r\n", "bulk")] {
        let connection = Connection::open_anonymous(&cluster, 1).await;
        let error = format!("-ERR Protocol error: unauthenticated {length} length");
        assert_eq!(replies_until_closed(connection, input.as_bytes()).await, [error]);
    }

    let mut connection = Connection::open(&cluster, 1).await;
    let value = "v".repeat(MIB);
    assert_eq!(connection.call(&["SET", "k", &value]).await, "+OK");
    connection.write(b"GET k\r\nGET k\r\n").await;
    connection.stream.shutdown().await.expect("the socket is open");
    read_copies(&mut connection, &value, 2).await;
    assert_eq!(connection.read().await, None);
    cluster.finish().await;
}
