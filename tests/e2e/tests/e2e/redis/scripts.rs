//! Scripts: atomicity under contention, what a stopped script leaves behind, and permissions.

use flotilla_client::access::{Grant, Permission};
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually, secure};
use futures::future::join_all;

use super::{Connection, encode, one_small_node, start};

const WRITE_AND_SPIN: &str = "redis.call('set', KEYS[1], 'lost') while true do pcall(math.abs, 1) end";

/// Runs `script` on `keys` until it is not refused for contention, which a stall of the host can cause.
async fn eval(connection: &mut Connection, script: &str, keys: &[&str]) -> String {
    let count = keys.len().to_string();
    loop {
        let reply = connection.call(&[&["EVAL", script, &count], keys].concat()).await;
        if !reply.starts_with("-TRYAGAIN") {
            return reply;
        }
        connection.reconnect().await;
    }
}

/// Starts a script that never ends, and returns once `killer` has killed it.
async fn spin_until_killed(victim: &mut Connection, killer: &mut Connection, key: &str) {
    eventually("SCRIPT KILL ends the script", WAIT_TIMEOUT, async || {
        victim.write(&encode(&["EVAL", WRITE_AND_SPIN, "1", key])).await;
        let reply = victim.read();
        tokio::pin!(reply);
        loop {
            killer.run("SCRIPT KILL").await;
            // If the host stalls, the time limit may come first.
            if let Ok(reply) = tokio::time::timeout(std::time::Duration::from_millis(50), &mut reply).await {
                let reply = reply.expect("the connection stays open");
                return reply.starts_with("-ERR Script killed by user").then_some(()).ok_or(reply);
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_scripts_on_three_nodes_are_atomic_also_on_undeclared_keys() {
    const CLIENTS: u64 = 9;
    const CALLS: u64 = 6;
    // The accounts are in several shards. The script declares only the counter.
    let transfer = "local n = (tonumber(redis.call('get', KEYS[1])) or 0) + 1
        local sum = 0
        for i = 0, 3 do sum = sum + (tonumber(redis.call('get', 'account' .. i)) or 0) end
        assert(sum == 0, 'saw half of a transfer')
        redis.call('incrby', 'account' .. math.random(0, 3), n)
        redis.call('decrby', 'account' .. math.random(0, 3), n)
        redis.call('set', KEYS[1], n)
        return n";
    let cluster = start(Cluster::builder()).await;
    let clients = (0..CLIENTS).map(async |client| {
        let mut connection = Connection::open(&cluster, client % 3 + 1).await;
        let mut replies = Vec::new();
        for _ in 0..CALLS {
            let reply = eval(&mut connection, transfer, &["transfers"]).await;
            replies.push(reply[1..].parse::<u64>().unwrap_or_else(|_| panic!("{reply}")));
        }
        replies
    });
    let mut numbers = join_all(clients).await.concat();
    numbers.sort_unstable();
    assert_eq!(numbers, (1..=CLIENTS * CALLS).collect::<Vec<_>>());

    // Each node has a cache of its own.
    let mut first = Connection::open(&cluster, 1).await;
    let mut second = Connection::open(&cluster, 2).await;
    let sha = first.call(&["SCRIPT", "LOAD", "return 7"]).await.replace("$40\r\n", "");
    first.expect(&format!("EVALSHA {sha} 0"), ":7").await;
    second.expect(&format!("EVALSHA {sha} 0"), "-NOSCRIPT").await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_script_writes_nothing_and_a_failed_one_keeps_its_earlier_writes() {
    let cluster = start(one_small_node()).await;
    let mut client = Connection::open(&cluster, 1).await;
    let mut other = Connection::open(&cluster, 1).await;
    let failed = eval(&mut client, "redis.call('set', KEYS[1], 'kept') error('late')", &["k"]).await;
    assert!(failed.starts_with("-ERR user_script:1: late script: "), "{failed}");

    let write = "redis.call('set', KEYS[1], 'lost')";
    for (rest, expected) in [
        ("pcall(string.rep, 'a', 2^29)", "for its memory"),
        (
            "for i = 1, 105 do local t = {} for j = 1, 2000 do t[j] = 'k' .. (i - 1) * 2000 + j end \
             redis.pcall('mset', unpack(t)) end",
            "writes more than 104857 keys",
        ),
        ("local s = ('a'):rep(2^24) return {s, s, s, s}", "for its reply"),
    ] {
        let reply = eval(&mut client, &format!("{write} {rest}"), &["k"]).await;
        assert!(reply.starts_with("-ERR") && reply.contains(expected), "{rest}: {reply:.200}");
    }
    client.expect("SCRIPT KILL", "-NOTBUSY").await;
    spin_until_killed(&mut client, &mut other, "k").await;

    // A transaction is discarded with its script.
    client.expect("MULTI", "+OK").await;
    client.expect("SET k1 lost", "+QUEUED").await;
    assert_eq!(eval(&mut client, "return ('a'):rep(2^29)", &[]).await, "+QUEUED");
    client.expect("EXEC", "-EXECABORT").await;
    client.expect("MGET k k1", "*2\r\n$4\r\nkept\r\n$-1").await;

    // Scripts on one key share commits, and a stopped one takes only its own writes with it.
    let clients = (0..8).map(async |client| {
        let mut connection = Connection::open(&cluster, 1).await;
        let (rest, expected) = if client % 2 == 0 { ("1", ":1") } else { ("('a'):rep(2^29)", "-ERR") };
        for _ in 0..5 {
            let reply =
                eval(&mut connection, &format!("redis.call('incr', KEYS[1]) return {rest}"), &["n"]).await;
            assert!(reply.starts_with(expected), "{reply}");
        }
    });
    join_all(clients).await;
    client.expect("GET n", "$2\r\n20").await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn script_has_its_callers_permissions_and_only_its_user_or_an_admin_kills_it() {
    let cluster = start(Cluster::single_node().secure()).await;
    let admin = cluster.client().await;
    let log_in = async |name, extra: Option<Permission>| {
        let mut grants = vec![Grant::new(Permission::Read, "a/"), Grant::new(Permission::Write, "a/")];
        grants.extend(extra.map(|permission| Grant::new(permission, "")));
        let token = secure::add_user(&admin, name, grants).await;
        Connection::log_in(&cluster, 1, &token).await
    };
    let mut ada = log_in("ada", Some(Permission::Script)).await;
    let mut bob = log_in("bob", Some(Permission::Script)).await;
    let mut eve = log_in("eve", None).await;
    let mut root = Connection::open(&cluster, 1).await;
    for command in ["EVAL return 0", "EVALSHA x 0", "SCRIPT LOAD return", "SCRIPT EXISTS x", "SCRIPT KILL"] {
        eve.expect(command, "-NOPERM").await;
    }
    for (command, reply) in
        [("MULTI", "+OK"), ("SET a/1 0", "+QUEUED"), ("EVAL return 0", "-NOPERM"), ("EXEC", "-EXECABORT")]
    {
        eve.expect(command, reply).await;
    }
    ada.expect("SCRIPT FLUSH", "-NOPERM").await;
    for (script, expected) in [
        ("return redis.call('set', 'a/1', 1)", "+OK"),
        ("return redis.call('get', 'b/1')", "-NOPERM"),
        ("return redis.call('rename', 'a/1', 'b/1')", "-NOPERM"),
        ("return redis.call('flushall')", "-ERR This Redis command is not allowed from script"),
        ("return {redis.acl_check_cmd('get', 'a/1'), redis.acl_check_cmd('get', 'b/1')}", "*2\r\n:1\r\n$-1"),
    ] {
        let reply = eval(&mut ada, script, &[]).await;
        assert!(reply.starts_with(expected), "{script}: {reply}");
    }

    spin_until_killed(&mut ada, &mut root, "a/1").await;
    ada.write(&encode(&["EVAL", WRITE_AND_SPIN, "1", "a/1"])).await;
    let attempts = async {
        loop {
            bob.expect("SCRIPT KILL", "-NOTBUSY").await;
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };
    let reply = tokio::select! { reply = ada.read() => reply, never = attempts => never };
    let reply = reply.expect("the connection stays open");
    assert!(reply.starts_with("-ERR the script exceeded the time limit of 5s"), "{reply}");
    root.expect("MGET a/1 b/1", "*2\r\n$1\r\n1\r\n$-1").await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_script_has_its_callers_permissions() {
    let cluster = start(Cluster::builder().nodes(2).controllers(1).secure().http()).await;
    let grants = [Permission::Read, Permission::Write].map(|permission| Grant::new(permission, "a/"));
    let grants = grants.into_iter().chain([Grant::new(Permission::Script, "")]).collect();
    let token = secure::add_user(&cluster.client().await, "ada", grants).await;
    // A blocked client makes all that push to its key use the leader, which is not on both nodes.
    let mut blocked = Connection::open(&cluster, 1).await;
    blocked.write(&encode(&["BZPOPMIN", "a/q", "0"])).await;
    let script = "redis.call('rpush', KEYS[1], 'x') return redis.call('get', 'b/secret')";
    let mut clients = Vec::new();
    for node in [1, 2] {
        clients.push(Connection::log_in(&cluster, node, &token).await);
    }
    eventually("ten scripts are forwarded", WAIT_TIMEOUT, async || {
        let mut forwarded = 0.0;
        for (node, ada) in (1..).zip(&mut clients) {
            let reply = eval(ada, script, &["a/q"]).await;
            assert!(reply.starts_with("-NOPERM access denied: user ada may not read"), "{reply}");
            forwarded += cluster.metric(node, "redis_steps_total{step=\"forward\"}").await;
        }
        if forwarded > 10.0 { Ok(()) } else { Err(format!("{forwarded} forwards")) }
    })
    .await;
    cluster.finish().await;
}
