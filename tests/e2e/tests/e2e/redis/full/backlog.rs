//! The largest requests that must work on nodes with 4 GiB, and the report of one that does not fit.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_e2e::cluster::limiter::Weight;
use flotilla_e2e::cluster::{Cluster, secure};
use flotilla_proto::ctrl_v1::access::{Grant, Permission};

use crate::redis::{Connection, one_small_node, start};

/// Like BullMQ's `drain`, this reads and deletes six keys that it does not declare for each job.
const DRAIN: &str = "for _, id in ipairs(redis.call('lrange', KEYS[1], 0, -1)) do
        local job = 'job:' .. id
        redis.call('hget', job, 'parentKey')
        redis.call('del', job, job .. ':a', job .. ':b', job .. ':c', job .. ':d', job .. ':e')
    end
    return redis.call('del', KEYS[1])";
/// Laravel's `migrateExpiredJobs`, but for its reply.
const MIGRATE: &str = "local val = redis.call('zrangebyscore', KEYS[1], '-inf', ARGV[1])
    redis.call('zremrangebyrank', KEYS[1], 0, #val - 1)
    for i = 1, #val, 100 do
        redis.call('rpush', KEYS[2], unpack(val, i, math.min(i + 99, #val)))
        for j = i, math.min(i + 99, #val) do redis.call('rpush', KEYS[3], 1) end
    end
    return #val";

/// Runs `statement` for each `i` up to `count`, in scripts of `step` statements.
async fn fill(connection: &mut Connection, count: usize, step: usize, statement: &str) {
    for first in (1..=count).step_by(step) {
        let script = format!("for i = {first}, {} do {statement} end", first + step - 1);
        assert_eq!(connection.call(&["EVAL", &script, "0"]).await, "$-1");
    }
}

/// Returns the reply to `request`, while another client keeps sending `write`, which must not fail.
async fn beside_writes(cluster: &Cluster, request: &[&str], write: &str) -> String {
    let is_done = AtomicBool::new(false);
    let large = async {
        let reply = Connection::open(cluster, 1).await.call(request).await;
        is_done.store(true, Ordering::Relaxed);
        reply
    };
    let writes = async {
        let mut connection = Connection::open(cluster, 1).await;
        while !is_done.load(Ordering::Relaxed) {
            let reply = connection.run(write).await;
            assert!(!reply.starts_with('-'), "{write}: {reply}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::join!(large, writes).0
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_is_cleaned_up_with_one_request_while_others_write() {
    let cluster =
        start(Cluster::single_node().weight(Weight::Heavy).setting("memory_limit_bytes", 4_u64 << 30)).await;
    let mut client = Connection::open(&cluster, 1).await;

    let add_job = "redis.call('rpush', 'wait', i) redis.call('hset', 'job:' .. i, 'n', i)";
    fill(&mut client, 30_000, 10_000, add_job).await;
    assert_eq!(beside_writes(&cluster, &["EVAL", DRAIN, "1", "wait"], "RPUSH wait 0").await, ":1");
    client.expect("EXISTS job:1 job:30000", ":0").await;

    fill(&mut client, 100_000, 50_000, "redis.call('zadd', 'delayed', i, i .. ('x'):rep(1000))").await;
    let migrate = ["EVAL", MIGRATE, "3", "delayed", "queue", "notify", "100000"];
    assert_eq!(beside_writes(&cluster, &migrate, "ZINCRBY delayed 1000000 later").await, ":100000");
    client.expect("LLEN queue", ":100000").await;

    fill(&mut client, 200_000, 200_000, "redis.call('set', 'k' .. i, 'v')").await;
    let keys: Vec<_> = (1..=200_000).map(|index| format!("k{index}")).collect();
    let with_keys = |name| [vec![name], keys.iter().map(String::as_str).collect()].concat();
    let values = beside_writes(&cluster, &with_keys("MGET"), "SET k1 v").await;
    assert!(values == format!("*200000{}", "\r\n$1\r\nv".repeat(200_000)), "{values:.200}");
    assert_eq!(beside_writes(&cluster, &with_keys("DEL"), "SET k1 v").await, ":200000");

    fill(&mut client, 1_000_000, 200_000, "redis.call('zadd', 'registry', i, 'job:' .. i)").await;
    let remove = ["ZREMRANGEBYSCORE", "registry", "0", "100000"];
    assert_eq!(beside_writes(&cluster, &remove, "ZINCRBY registry 1000000 later").await, ":100000");
    client.expect("ZRANK registry job:100001", ":0").await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn log_and_status_name_the_user_and_the_command_that_does_not_fit() {
    let cluster = start(one_small_node().secure()).await;
    let grants = vec![Grant::new(Permission::Read, "k")];
    let token = secure::add_user(&cluster.client().await, "ada", grants).await;
    let mut ada = Connection::log_in(&cluster, 1, &token).await;
    let keys: String = (0..110_000).map(|index| format!(" k{index}")).collect();
    for _ in 0..2 {
        assert!(ada.run(&format!("MGET{keys}")).await.starts_with("-ERR the request reads more than 104857"));
    }
    let log = cluster.node(1).log_text();
    let lines: Vec<_> = log.lines().filter(|line| line.contains("has exceeded a limit")).collect();
    assert!(matches!(lines[..], [line] if line.contains("ada") && line.contains("mget")), "{lines:?}");
    let status = cluster.flotilla(&["--json", "status"]).await.json().to_string();
    assert!(status.contains("the Redis command MGET of user ada failed"), "{status}");
    cluster.finish().await;
}
