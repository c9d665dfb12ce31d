//! Commands on keys, transactions and group commit: what a comparison with Redis cannot show.

use std::sync::atomic::{AtomicBool, Ordering};

use flotilla_e2e::cluster::{Cluster, key_in_shard, secure};
use flotilla_proto::ctrl_v1::access::{Grant, Permission};
use futures::future::join_all;

use super::{Connection, SHARDS, encode, one_small_node, start};

const MIB: usize = 1024 * 1024;

/// Sends `commands` in one pipeline, and returns their replies.
async fn pipeline(connection: &mut Connection, commands: &[&str]) -> Vec<String> {
    let requests = commands.iter().flat_map(|command| encode(&command.split(' ').collect::<Vec<_>>()));
    connection.write(&requests.collect::<Vec<_>>()).await;
    let mut replies = Vec::new();
    for _ in commands {
        replies.push(connection.read().await.expect("the connection stays open"));
    }
    replies
}

/// Runs `commands` in a transaction, and returns the reply of `EXEC`.
async fn exec(connection: &mut Connection, commands: &[&str]) -> String {
    pipeline(connection, &[&["MULTI"], commands, &["EXEC"]].concat()).await.pop().expect("a reply")
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_and_transactions_keep_their_semantics_limits_and_permissions() {
    let cluster = start(one_small_node().secure()).await;
    let mut first = Connection::open(&cluster, 1).await;
    let mut second = Connection::open(&cluster, 1).await;
    check_that_all_paths_agree(&mut first).await;
    check_watch(&mut first, &mut second).await;
    check_permissions(&cluster, &mut first).await;
    check_many_keys(&mut first).await;
    check_large_values(&mut first).await;
    check_that_a_batch_survives_its_members(&cluster).await;
    cluster.finish().await;
}

/// A command has the same reply as a direct operation, in a merged pipeline, in `EXEC` and on an overlay.
async fn check_that_all_paths_agree(connection: &mut Connection) {
    const FAR: &str = ":99999999999000";
    let steps = [
        ("DEL k", ":0"),
        ("SET k 1 XX", "$-1"),
        ("EXPIRE k 1000", ":0"),
        ("SETNX k 5", ":1"),
        ("SET k 6 NX EX 1000", "$-1"),
        ("INCRBY k 9223372036854775807", "-ERR increment or decrement would overflow"),
        ("EXPIREAT k 99999999999", ":1"),
        ("DECR k", ":4"),
        ("APPEND k x", ":2"),
        ("INCR k", "-ERR value is not an integer or out of range"),
        ("SET k 7 KEEPTTL GET", "$2\r\n4x"),
        ("PEXPIRETIME k", FAR),
        ("GETSET k 8", "$1\r\n7"),
        ("TTL k", ":-1"),
        ("GETEX k PXAT 99999999999000", "$1\r\n8"),
        ("PEXPIRETIME k", FAR),
        ("PEXPIRE k 0", ":1"),
        ("GET k", "$-1"),
        ("SET k 9 EXAT 1", "+OK"),
        ("APPEND k ", ":0"),
        ("GETDEL k", "$0\r\n"),
        ("EXISTS k", ":0"),
    ];
    let (commands, replies): (Vec<_>, Vec<_>) = steps.into_iter().unzip();
    for (command, reply) in steps {
        connection.expect(command, reply).await;
    }
    for (command, reply) in steps {
        assert_eq!(exec(connection, &[command]).await, format!("*1\r\n{reply}"), "{command}");
    }
    for (command, reply) in steps {
        assert_eq!(
            exec(connection, &[command, "PING"]).await,
            format!("*2\r\n{reply}\r\n+PONG"),
            "{command}"
        );
    }
    assert_eq!(pipeline(connection, &commands).await, replies);
    assert_eq!(exec(connection, &commands).await, format!("*{}\r\n{}", steps.len(), replies.join("\r\n")));
    // The store refuses this transaction as a whole, but Redis does not roll back.
    let reply = exec(connection, &["SET text x", "INCR text", "INCR count"]).await;
    assert_eq!(reply, "*3\r\n+OK\r\n-ERR value is not an integer or out of range\r\n:1");
    connection.expect("MGET text count", "*2\r\n$1\r\nx\r\n$1\r\n1").await;
}

async fn check_watch(watcher: &mut Connection, other: &mut Connection) {
    let watched = key_in_shard(0, SHARDS, 0);
    let written = key_in_shard(SHARDS - 1, SHARDS, 0);
    let cases: [(&str, &[&str], bool); 8] = [
        ("SET @ 1", &[], true),
        ("SET @ 1", &["SET @ 1"], false),
        ("SET @ 1", &["SETNX @ 2", "PERSIST @", "GETEX @"], true),
        ("SET @ 1", &["PEXPIREAT @ 1"], false),
        ("DEL @", &["DEL @"], true),
        ("DEL @", &["SET @ 1"], false),
        ("DEL @", &["SET @ 1", "DEL @"], false),
        ("SET @ 1 PXAT 1", &[], true),
    ];
    // The first transaction is direct, and the second needs an overlay.
    for (before, between, succeeds) in cases {
        for write in [format!("INCR {written}"), format!("SETRANGE {written} 0 1")] {
            other.run(&format!("DEL {written}")).await;
            other.run(&before.replace('@', &watched)).await;
            watcher.expect(&format!("WATCH {watched}"), "+OK").await;
            for command in between {
                other.run(&command.replace('@', &watched)).await;
            }
            watcher.expect(&format!("WATCH {watched}"), "+OK").await;
            let expected = if succeeds { "*1\r\n:1" } else { "*-1" };
            assert_eq!(exec(watcher, &[&write]).await, expected, "{before}, {between:?}, {write}");
            other.expect(&format!("EXISTS {written}"), if succeeds { ":1" } else { ":0" }).await;
        }
    }
    // A pipelined transaction must not run without the protection that it asked for.
    let too_many: Vec<_> = (0..104_858).map(|index| format!("w{index}")).collect();
    watcher.expect(&format!("WATCH {}", too_many.join(" ")), "-ERR a connection may watch 104857 keys").await;
    assert_eq!(exec(watcher, &["SET unprotected 1"]).await, "*-1");
}

async fn check_many_keys(connection: &mut Connection) {
    let keys = (0..16_384).map(|index| format!("many{index}")).collect::<Vec<_>>().join(" ");
    connection.expect(&format!("MSET {} v", keys.replace(' ', " v ")), "+OK").await;
    connection.expect(&format!("MGET {keys}"), &format!("*16384{}", "\r\n$1\r\nv".repeat(16_384))).await;
    let others = (0..200_000).map(|index| format!("o{index}")).collect::<Vec<_>>().join(" ");
    for command in ["MGET", "EXISTS", "DEL"] {
        connection
            .expect(
                &format!("{command} {keys} {others} more"),
                "-ERR the request reads more than 104857 keys",
            )
            .await;
    }
    connection.expect(&format!("EXISTS {keys} many0"), ":16385").await;
    connection.expect(&format!("DEL {keys}"), ":16384").await;
    assert!(connection.call(&["SET", "", "v"]).await.starts_with("-ERR the key is 0 bytes"));
}

async fn check_large_values(connection: &mut Connection) {
    let value = "v".repeat(MIB / 2);
    let bulk = format!("${}\r\n{value}", value.len());
    for key in ["large1", "large2", "large3"] {
        assert_eq!(connection.call(&["SET", key, &value]).await, "+OK");
    }
    // This reads more than one transaction of the store may return.
    for key in ["huge1", "huge2"] {
        connection.expect(&format!("SETRANGE {key} {} x", 5 * MIB), ":5242881").await;
    }
    assert_eq!(exec(connection, &["STRLEN huge1", "STRLEN huge2"]).await, "*2\r\n:5242881\r\n:5242881");
    assert!(connection.run("MGET large1 none large2").await == format!("*3\r\n{bulk}\r\n$-1\r\n{bulk}"));
    connection.expect("EXISTS large1 large2 large3 none", ":3").await;
    assert!(connection.run("GETDEL large3").await == bulk);
    assert!(exec(connection, &["GET large1", "DEL large1"]).await == format!("*2\r\n{bulk}\r\n:1"));
    connection.expect(&format!("SETRANGE large2 {} x", 8 * MIB), "-ERR string exceeds maximum").await;
    let left = key_in_shard(0, SHARDS, 1);
    let right = key_in_shard(1, SHARDS, 1);
    let copies = [format!("COPY huge1 {left}"), format!("COPY huge2 {right}")];
    let too_many = (0..7).map(|index| format!("COPY huge1 copy{index}")).chain(copies.clone());
    let too_many: Vec<_> = too_many.collect();
    let reply = exec(connection, &too_many.iter().map(String::as_str).collect::<Vec<_>>()).await;
    assert!(reply.starts_with("-EXECABORT") && reply.contains("42949672"), "{reply}");
    connection.expect(&format!("EXISTS {left} {right} copy0"), ":0").await;
    assert_eq!(exec(connection, &[&copies[0], &copies[1]]).await, "*2\r\n:1\r\n:1");
}

/// Requests that exceed a limit, and clients that disconnect, share a queue with others.
async fn check_that_a_batch_survives_its_members(cluster: &Cluster) {
    const SCRIPT: &str = "local n = tonumber(ARGV[1]) \
                          if n > 0 then for i = 1, 5 do redis.call('setrange', 'extra' .. i, 2^23 - 1, 'x') end \
                          redis.call('setrange', 'extra6', n - 1, 'x') end \
                          return redis.call('incr', KEYS[1])";
    let mut connections = join_all((0..18).map(|_| Connection::open(cluster, 1))).await;
    for (index, connection) in connections.iter_mut().enumerate() {
        // The first size is too large for the overlay, and the second only with the commit's comparisons.
        let extra_bytes = ["0", "0", "2000000", "0", "0", "1006587"][index % 6];
        connection.write(&encode(&["EVAL", SCRIPT, "1", "shared", extra_bytes])).await;
    }
    let mut counts = Vec::new();
    for (index, mut connection) in connections.into_iter().enumerate().filter(|(index, _)| index % 6 != 0) {
        let reply = connection.read().await.expect("a reply");
        match index % 3 {
            2 => assert!(reply.starts_with("-ERR") && reply.contains("42949672"), "{index}: {reply}"),
            _ => counts.push(integer(&reply)),
        }
    }
    counts.sort_unstable();
    assert!(counts.is_sorted_by(|left, right| left < right) && counts.last() <= Some(&12), "{counts:?}");
    Connection::open(cluster, 1).await.expect("EXISTS extra1", ":0").await;
}

async fn check_permissions(cluster: &Cluster, root: &mut Connection) {
    let read = Permission::Read;
    let write = Permission::Write;
    let grants = [(read, "own/"), (write, "own/"), (write, "inbox/"), (read, "news/")];
    let grants = grants.map(|(permission, prefix)| Grant::new(permission, prefix)).into();
    let token = secure::add_user(&cluster.client().await, "ada", grants).await;
    root.expect("MSET inbox/1 41 news/1 n own/1 o", "+OK").await;
    let mut ada = Connection::open_anonymous(cluster, 1).await;
    ada.expect("GET own/1", "-NOAUTH").await;
    ada.expect(&format!("AUTH {token}"), "+OK").await;
    let reads = "GET @,GETEX @,GETDEL @,GETSET @ 1,SET @ 1 nx Get,GETRANGE @ 0 1,INCR @,DECRBY @ 0,\
                 INCRBYFLOAT @ 0,MGET own/1 @,EXISTS own/1 @,TTL @,RENAME @ own/2,RENAMENX @ own/2,\
                 COPY @ own/2,WATCH own/1 @,SUBSCRIBE own/1 @,SSUBSCRIBE @,PUBSUB NUMSUB @,\
                 ZINCRBY @ 0 a,ZUNIONSTORE own/2 2 own/3 @,ZRANGESTORE own/2 @ 0 1,BITOP OR own/2 @,\
                 SETBIT @ 0 0,SORT @ STORE own/2";
    let writes = "SET @ 1,APPEND @ 1,SETRANGE @ 0 1,MSET own/1 1 @ 1,MSETNX own/2 1 @ 1,DEL own/1 @,\
                  EXPIRE @ 0,PERSIST @,GETEX @ EX 1,RENAME @ own/2,RENAME own/1 @,COPY own/1 @ REPLACE,\
                  PUBLISH @ 1,SPUBLISH @ 1,ZMPOP 2 own/2 @ MIN,ZDIFFSTORE @ 1 own/2,BITOP OR @ own/1,\
                  SORT own/2 STORE own/3 GET store STORE @";
    ada.expect("RPUSH own/list 1", ":1").await;
    for command in ["SORT own/list BY inbox/*", "SORT_RO own/list GET inbox/*"] {
        ada.expect(command, "-NOPERM").await;
    }
    for (commands, key) in [(reads, "inbox/1"), (writes, "news/1")] {
        for command in commands.replace('@', key).split(',') {
            ada.expect(command, "-NOPERM").await;
            assert!(
                exec(&mut ada, &["SET own/1 changed", command]).await.starts_with("-EXECABORT"),
                "{command}"
            );
        }
    }
    root.expect("MGET inbox/1 news/1 own/1 own/2", "*4\r\n$2\r\n41\r\n$1\r\nn\r\n$1\r\no\r\n$-1").await;
    // These need the gateway to read what the user may not.
    ada.expect("SETRANGE inbox/1 1 2", ":2").await;
    ada.expect("COPY news/1 inbox/2", ":1").await;
    root.expect("MGET inbox/1 inbox/2", "*2\r\n$2\r\n42\r\n$1\r\nn").await;

    ada.expect("PSUBSCRIBE news/* new?/1", "-NOPERM").await;
    // A connection that becomes another user keeps only the subscriptions which that user may have.
    let mut subscriber = Connection::open(cluster, 1).await;
    subscriber.run("HELLO 3").await;
    subscriber.run("SUBSCRIBE inbox/1").await;
    subscriber.expect(&format!("AUTH {token}"), "+OK").await;
    subscriber.expect("PSUBSCRIBE own/*", ">3\r\n$10\r\npsubscribe\r\n$5\r\nown/*\r\n:2").await;
    ada.expect("PUBSUB CHANNELS", "*0").await;
    ada.expect("PUBLISH own/1 open", ":1").await;
    assert!(subscriber.read().await.is_some_and(|message| message.ends_with("open")));
    root.run("PUBLISH inbox/1 secret").await;
    assert_eq!(subscriber.read().await, None);
}

fn integer(reply: &str) -> i64 {
    reply.rsplit([':', '\n']).next().and_then(|last| last.parse().ok()).unwrap_or_else(|| panic!("{reply:?}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn gateways_that_contend_for_hot_keys_all_make_progress_and_lose_no_update() {
    const CLIENTS_PER_NODE: usize = 8;
    const ROUNDS: usize = 10;
    let cluster = start(Cluster::builder()).await;
    let up = key_in_shard(0, SHARDS, 0);
    let down = key_in_shard(SHARDS - 1, SHARDS, 0);
    let transfer = [format!("INCRBYFLOAT {down} -1"), format!("INCRBYFLOAT {up} 1")];
    let finished = [(); 3].map(|()| AtomicBool::new(false));
    let is_finished = || finished.iter().all(|node| node.load(Ordering::Relaxed));
    // Every gateway stays busy until all have made progress, so one that always won would starve the others.
    let writers = (0..3 * CLIENTS_PER_NODE).map(async |index: usize| {
        let mut connection = Connection::open(&cluster, 1 + index as u64 % 3).await;
        let mut seen = Vec::new();
        while !is_finished() {
            seen.push(integer(&exec(&mut connection, &[&transfer[0], &transfer[1]]).await));
            finished[index % 3].fetch_or(seen.len() >= ROUNDS, Ordering::Relaxed);
        }
        seen
    });
    let reader = async {
        let mut connection = Connection::open(&cluster, 2).await;
        while !is_finished() {
            let reply = connection.run(&format!("MGET {up} {down}")).await;
            let numbers = reply.split("\r\n").filter_map(|line| line.parse::<i64>().ok());
            assert!(reply.starts_with("*2") && numbers.sum::<i64>() == 0, "half of a transaction: {reply:?}");
        }
    };
    let (seen, ()) = tokio::join!(join_all(writers), reader);
    let mut seen = seen.concat();
    seen.sort_unstable();
    assert!(seen.iter().copied().eq(1..=seen.len() as i64), "each transfer sees its own count: {seen:?}");
    let client = cluster.client().await;
    let stored = client.get(up).await.expect("a read").expect("the key");
    assert_eq!(stored.value, seen.len().to_string());
    // One of the two shards also has the receipts of forwarded transfers, which take versions.
    let commits = stored.version.min(client.get(down).await.expect("a read").expect("the key").version);
    assert!(commits < seen.len() as u64, "{} transfers took {commits} commits", seen.len());
    cluster.finish().await;
}
