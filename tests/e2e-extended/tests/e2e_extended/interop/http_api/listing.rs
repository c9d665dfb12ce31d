//! A listing of one page and a count never show a part of a Redis `MSET` or `RENAME`.

use std::cell::Cell;

use flotilla_e2e::cluster::Cluster;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::curl::Curl;

const KEYS: usize = 8;
const READS: usize = 60;

#[tokio::test(flavor = "multi_thread")]
async fn listing_and_count_are_of_one_instant_beside_a_writer_of_transactions() {
    let builder = Cluster::single_node().shards(8).http().redis();
    let (cluster, _) = builder.start_with_groups(&[(1, &[1]), (2, &[1])]).await;
    let address = cluster.node(1).spec().redis.clone().expect("the cluster was built with Redis");
    let mut redis = BufReader::new(TcpStream::connect(address).await.unwrap());
    let mut run = async |command: String| {
        redis.write_all(format!("{command}\r\n").as_bytes()).await.unwrap();
        let mut reply = String::new();
        redis.read_line(&mut reply).await.unwrap();
        assert_eq!(reply, "+OK\r\n", "{command}");
    };
    let mset = |step: usize| (0..KEYS).fold("MSET".to_owned(), |all, key| format!("{all} set/{key} {step}"));
    run(mset(0) + " moved/0 v").await;

    let is_done = Cell::new(false);
    let write = async {
        for step in (1..).take_while(|_| !is_done.get()) {
            run(mset(step)).await;
            run(format!("RENAME moved/{} moved/{step}", step - 1)).await;
        }
    };
    let read = async {
        // One curl sends all requests, because its start takes longer than they do.
        let curl = Curl::new(&cluster, 1, "http");
        let urls = ["kv?prefix=set/", "count?prefix=moved/"].map(|path| format!("{}/v1/{path}", curl.url));
        let output = curl.command().args(urls.iter().cycle().take(2 * READS)).output().await.unwrap();
        is_done.set(true);
        let replies = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
        replies.map(Result::unwrap).collect::<Vec<_>>()
    };
    let ((), replies) = tokio::join!(write, read);
    assert_eq!(replies.len(), 2 * READS);
    for pair in replies.chunks(2) {
        let values: Vec<_> = pair[0]["entries"].as_array().unwrap().iter().map(|it| &it["value"]).collect();
        assert_eq!(values, [values[0]; KEYS]);
        assert_eq!(pair[1]["count"], 1, "{}", pair[1]);
    }
    assert_ne!(replies[0], replies[2 * READS - 2], "the writer has starved");
    cluster.finish().await;
}
