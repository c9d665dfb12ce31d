//! The commands that name no key: logins, iteration, and what a node reports about the cluster.

use std::collections::BTreeSet;

use flotilla_client::access::{Change, Grant, Permission, Role};
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually, secure};
use flotilla_types::{GroupId, ShardId};

use crate::redis::{Connection, SHARDS, address, encode, start};

/// Returns the bulk strings of a reply, none of which may contain a line break.
fn strings(reply: &str) -> Vec<String> {
    assert!(!reply.starts_with('-'), "{reply}");
    reply.split("\r\n").filter(|line| !line.starts_with(['*', '$', ':'])).map(str::to_owned).collect()
}

/// Sets the keys `{prefix}0` and so on, and returns them.
async fn populate(connection: &mut Connection, prefix: &str, count: usize) -> BTreeSet<String> {
    let keys: Vec<String> = (0..count).map(|index| format!("{prefix}{index}")).collect();
    for keys in keys.chunks(1000) {
        connection.expect(&format!("MSET {} v", keys.join(" v ")), "+OK").await;
    }
    keys.into_iter().collect()
}

/// Makes one call of an iteration, and returns the next cursor and the keys.
async fn scan(connection: &mut Connection, cursor: &str, options: &str) -> (String, Vec<String>) {
    let mut keys = strings(&connection.run(&format!("SCAN {cursor} {options}")).await);
    (keys.remove(0), keys)
}

/// Runs an iteration from `cursor` to its end, with each call on the next of `connections`.
async fn scan_rest(connections: &mut [&mut Connection], cursor: &str, options: &str) -> Vec<String> {
    let mut cursor = cursor.to_owned();
    let mut found = Vec::new();
    for call in 0..1000 {
        let (next, keys) = scan(connections[call % connections.len()], &cursor, options).await;
        found.extend(keys);
        if next == "0" {
            found.sort();
            return found;
        }
        cursor = next;
    }
    panic!("SCAN {options} does not end");
}

fn sorted(keys: &[&BTreeSet<String>]) -> Vec<String> {
    keys.iter().copied().flatten().cloned().collect::<BTreeSet<_>>().into_iter().collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn scan_keys_dbsize_and_flush_cover_all_shards_of_a_node_that_admits_it_does_not_fsync() {
    let cluster = start(Cluster::single_node().env_vars(&[("FLOTILLA_UNSAFE_NO_FSYNC", "true")])).await;
    let mut first = Connection::open(&cluster, 1).await;
    let mut second = Connection::open(&cluster, 1).await;
    assert_eq!(strings(&first.run("CONFIG GET APPENDF*").await), ["appendfsync", "no"]);
    first.expect("CONFIG SET appendfsync always", "-ERR CONFIG SET failed").await;
    first.expect("WAITAOF 1 0 0", "-ERR only 0 of 1 copies").await;
    first.expect("WAITAOF 1 0 100", "*2\r\n:0\r\n:0").await;

    let plain = populate(&mut first, "k", 300).await;
    let tagged = populate(&mut first, "{t}", 150).await;
    let both = &mut [&mut first, &mut second];
    assert_eq!(scan_rest(both, "0", "COUNT 7").await, sorted(&[&plain, &tagged]), "each key appears once");
    assert_eq!(scan_rest(both, "0", "MATCH {t}* COUNT 50").await, sorted(&[&tagged]));
    assert_eq!(scan_rest(both, "0", "MATCH *29[89]").await, ["k298", "k299"]);
    assert_eq!(scan(&mut first, "0", "MATCH k29? COUNT 1").await.0, "0", "the prefix narrows the range");
    assert_eq!(strings(&first.run("KEYS k*").await), sorted(&[&plain]));

    let mut cursor = "0".to_owned();
    let mut deleted = 0;
    while deleted == 0 || cursor != "0" {
        let (next, keys) = scan(&mut first, &cursor, "MATCH k* COUNT 25").await;
        if !keys.is_empty() {
            first.expect(&format!("DEL {}", keys.join(" ")), &format!(":{}", keys.len())).await;
        }
        cursor = next;
        deleted += keys.len();
    }
    first.expect("DBSIZE", ":150").await;

    populate(&mut first, "many", 10_000).await;
    first.expect("DBSIZE", ":10150").await;
    assert!(first.run("INFO keyspace").await.contains("db0:keys=10150,expires=0,avg_ttl=0\r\n"));
    first.expect("FLUSHALL ASYNC", "+OK").await;
    first.expect("DBSIZE", ":0").await;

    let id = second.run("CLIENT ID").await.replace(':', "");
    first.expect(&format!("CLIENT KILL ID {id}"), ":1").await;
    assert_eq!(second.read().await, None);
    first.write(&[encode(&["QUIT"]), encode(&["SET", "late", "v"])].concat()).await;
    assert_eq!((first.read().await.as_deref(), first.read().await), (Some("+OK"), None));
    Connection::open(&cluster, 1).await.expect("EXISTS late", ":0").await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn user_sees_only_its_keys_and_changes_of_its_rights_reach_an_open_connection() {
    let cluster = start(Cluster::single_node().secure()).await;
    let admin = cluster.client().await;
    let grants = ["a/", "a/1", "c/"].map(|prefix| Grant::new(Permission::Read, prefix));
    let token = secure::add_user(&admin, "ada", grants.into()).await;
    let mut root = Connection::open(&cluster, 1).await;
    let a = populate(&mut root, "a/", 80).await;
    let c = populate(&mut root, "c/", 80).await;
    populate(&mut root, "b/", 20).await;

    let mut ada = Connection::open_anonymous(&cluster, 1).await;
    for command in ["PING", "GET a/1", "HELLO 3", "INFO", "SCAN 0", "CLUSTER SLOTS", "COMMAND", "MULTI"] {
        ada.expect(command, "-NOAUTH").await;
    }
    for command in ["SENTINEL MASTERS", "ROLE", "SUBSCRIBE +switch-master"] {
        ada.expect(command, "-NOAUTH").await;
    }
    ada.expect("AUTH guess", "-WRONGPASS").await;
    ada.expect(&format!("AUTH root {token}"), "-WRONGPASS").await;
    assert!(ada.run(&format!("HELLO 2 AUTH default {token} SETNAME app")).await.starts_with("*14"));
    assert_eq!(scan_rest(&mut [&mut ada], "0", "COUNT 5").await, sorted(&[&a, &c]));
    assert_eq!(strings(&ada.run("KEYS *").await), sorted(&[&a, &c]));
    assert_eq!(strings(&ada.run("KEYS c/7").await), ["c/7"]);
    ada.expect("KEYS b*", "*0").await;
    ada.expect("DBSIZE", ":160").await;
    for command in ["FLUSHALL", "FLUSHDB", "CLIENT KILL ID 1", "CONFIG SET list-compress-depth 1", "GET b/1"]
    {
        ada.expect(command, "-NOPERM").await;
    }
    assert!(ada.run("SENTINEL MASTERS").await.contains("mymaster"));
    for command in ["SUBSCRIBE +switch-master", "UNSUBSCRIBE"] {
        assert!(ada.run(command).await.starts_with("*3"), "{command}");
    }
    let own = ada.run("CLIENT LIST").await;
    let all = root.run("CLIENT LIST").await;
    assert!(own.contains("name=app") && !own.contains("user=root"), "{own}");
    assert!(all.contains("user=ada") && all.contains("user=root"), "{all}");

    let read = |key| ["EVAL", "return redis.call('GET', ARGV[1])", "0", key];
    assert!(ada.call(&read("a/1")).await.starts_with("-NOPERM"));
    let role = |permission, prefix| Role { name: "ada".into(), grants: vec![Grant::new(permission, prefix)] };
    secure::change_access(&admin, Change::Grant(role(Permission::Script, ""))).await;
    assert_eq!(ada.call(&read("a/1")).await, "$1\r\nv");
    assert!(ada.call(&read("b/1")).await.starts_with('-'), "a script has only its caller's permissions");
    secure::change_access(&admin, Change::Revoke(role(Permission::Read, "c/"))).await;
    ada.expect("DBSIZE", ":80").await;
    ada.expect("RESET", "+RESET").await;
    ada.expect("GET a/1", "-NOAUTH").await;
    ada.expect(&format!("AUTH ada {token}"), "+OK").await;

    // A refused token does not leave the connection with the user of its certificate.
    root.expect("AUTH guess", "-WRONGPASS").await;
    root.expect("GET b/1", "-NOAUTH").await;
    root.expect("RESET", "+RESET").await;
    root.expect("FLUSHDB", "+OK").await;
    secure::change_access(&admin, Change::DisableUser("ada".into())).await;
    assert_eq!(ada.read().await, None, "the idle connection is closed");
    let mut ada = Connection::open_anonymous(&cluster, 1).await;
    ada.expect(&format!("AUTH {token}"), "-WRONGPASS").await;

    for parts in [["request denied", "belongs to another user"], ["redis FLUSHDB", "deleted 180 keys"]] {
        cluster.node(1).wait_for_log(&parts).await;
        assert!(!cluster.node(1).log_text().contains(&token));
    }
    cluster.finish().await;
}

/// Waits until `CLUSTER SLOTS` gives all slots to one node that leads a group.
async fn wait_for_slots(cluster: &Cluster, connection: &mut Connection, owners: &[u64]) {
    eventually("the slots are at a leader", WAIT_TIMEOUT, async || {
        let mut expected = Vec::new();
        for gid in owners {
            expected.push(address(cluster, cluster.wait_leader(*gid).await));
        }
        let reply = connection.run("CLUSTER SLOTS").await;
        let nodes = reply.split_once("\r\n:0\r\n:16383\r\n").ok_or_else(|| reply.clone())?.1;
        let lines: Vec<&str> = nodes.split("\r\n").collect();
        let primary = lines[2..4].concat();
        expected.contains(&primary).then_some(()).ok_or(format!("{primary} is not among {expected:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slots_and_scans_follow_a_shard_move_and_a_failover() {
    let cluster = start(Cluster::builder()).await;
    let client = cluster.client().await;
    let owners = cluster.wait_settled(&client).await.shards;
    let victim = cluster.wait_leader(1).await;
    let mut doomed = Connection::open(&cluster, victim).await;
    let mut second = Connection::open(&cluster, victim % 3 + 1).await;
    let mut third = Connection::open(&cluster, (victim + 1) % 3 + 1).await;
    wait_for_slots(&cluster, &mut second, &owners).await;
    let keys = populate(&mut second, "k", 100 * SHARDS as usize).await;
    second.expect("WAIT 2 0", "-ERR only 1 of 2 copies").await;
    second.expect("WAIT 2 100", ":1").await;
    second.expect("WAITAOF 1 1 0", "*2\r\n:1\r\n:1").await;
    assert_eq!(strings(&second.run("CONFIG GET appendfsync").await), ["appendfsync", "always"]);

    let (cursor, mut found) = scan(&mut doomed, "0", "COUNT 10").await;
    assert_eq!(found.len(), 10);
    client.admin().move_shard(ShardId(0), GroupId(3 - owners[0])).await.expect("the move starts");
    let owners = cluster.wait_settled(&client).await.shards;
    let (cursor, more) = scan(&mut doomed, &cursor, "COUNT 10").await;
    assert!(more.iter().all(|key| !found.contains(key)), "the position outlasts the move");
    found.extend(more);

    cluster.kill9(&[victim]);
    for gid in [1, 2] {
        cluster.wait_leader_other_than(gid, victim).await;
    }
    wait_for_slots(&cluster, &mut second, &owners).await;
    // No node knows the cursor that it gets.
    found.extend(scan_rest(&mut [&mut second, &mut third], &cursor, "COUNT 10").await);
    assert_eq!(found.into_iter().collect::<BTreeSet<_>>(), keys);
    cluster.restart(&[victim]);
    cluster.finish().await;
}
