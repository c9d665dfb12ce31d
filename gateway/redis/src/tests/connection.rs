//! Tests of whole connections to a node whose groups never reply.

use flotilla_server::auth::{Access, Enforcement};
use flotilla_server::quota::ClientQuota;
use flotilla_types::NodeId;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, duplex};
use tokio_util::sync::CancellationToken;

use super::silent_gateway;
use crate::{NodeInfo, RedisServer};

#[tokio::test(start_paused = true)]
async fn info_omits_only_the_key_counts_while_groups_are_down() {
    let info = NodeInfo { node: NodeId(1), version: "test", fsyncs: true };
    let server = RedisServer::new(&silent_gateway(), Access::new(Enforcement::Off), info);
    let (mut client, stream) = duplex(4096);
    tokio::spawn(server.serve_in_memory(stream, ClientQuota::standalone(), CancellationToken::new()));
    let commands = b"PING\r\nCONFIG RESETSTAT\r\nPING\r\nBOGUS\r\nINFO all\r\nINFO keyspace\r\n";
    client.write_all(commands).await.unwrap();
    let mut text = String::new();
    client.read_to_string(&mut text).await.unwrap();
    for part in ["loading:0", "cmdstat_ping:calls=1,", "errorstat_ERR:count=1\r", "-CLUSTERDOWN"] {
        assert!(text.contains(part) && !text.contains("# Keyspace"), "{part}: {text}");
    }
}

#[tokio::test(start_paused = true)]
async fn command_in_transit_does_not_run_behind_a_transient_error() {
    for (before, after) in [
        ("GET a\r\n", "PING\r\n"),
        ("WATCH a\r\n", "PING\r\n"),
        ("GET a\r\n*1\r\n", "$4\r\nPING\r\n"),
        ("GET a\r\nPI", "NG\r\n"),
        ("WATCH a\r\nPING\r\n", "PING\r\n"),
    ] {
        let info = NodeInfo { node: NodeId(1), version: "test", fsyncs: true };
        let server = RedisServer::new(&silent_gateway(), Access::new(Enforcement::Off), info);
        let (client, stream) = duplex(4096);
        tokio::spawn(server.serve_in_memory(stream, ClientQuota::standalone(), CancellationToken::new()));
        let mut lines = BufReader::new(client).lines();
        lines.get_mut().write_all(before.as_bytes()).await.unwrap();
        let error = lines.next_line().await.unwrap().unwrap();
        assert!(error.starts_with("-CLUSTERDOWN"), "{before:?}: {error}");
        lines.get_mut().write_all(after.as_bytes()).await.unwrap();
        assert_eq!(lines.next_line().await.unwrap(), None, "{before:?}");
    }
}
