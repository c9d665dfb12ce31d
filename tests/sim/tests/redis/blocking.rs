//! Blocked clients on node 4, which has no replica, and writers on node 1.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_sim::host::Crash;
use flotilla_sim::run;
use flotilla_sim::world::World;
use flotilla_types::{GroupId, shard_of_key};
use tokio::time::{sleep, timeout};

use super::keyspace::Connection;
use crate::scripted;

const SHARDS: u32 = 4;
/// Long enough for a few requests, and shorter than a poll.
const SETTLE: Duration = Duration::from_millis(300);

fn with_writer(script: impl AsyncFnOnce(&Arc<World>, &Client, &mut Connection)) {
    let plan = scripted::plan(4, SHARDS, vec![(1, vec![1, 2, 3]), (2, vec![1, 2, 3])]);
    scripted::with_cluster(plan, async |world, client| {
        scripted::converge(&world, &client).await;
        let mut writer = Connection::open(&world, 1).await;
        Box::pin(script(&world, &client, &mut writer)).await;
    });
}

async fn block(world: &Arc<World>, commands: &str) -> Connection {
    let mut connection = Connection::open(world, 4).await;
    connection.send(commands).await;
    sleep(SETTLE).await;
    connection
}

/// Returns the lines that arrive without a pause, apart from lengths. The end of the connection is `closed`.
async fn received(connection: &mut Connection) -> String {
    let mut lines = Vec::new();
    while let Ok(line) = timeout(SETTLE, connection.read_line()).await {
        if line.is_empty() {
            lines.push("closed".to_owned());
            break;
        }
        if !line.starts_with(['*', '$']) || line.ends_with("-1") {
            lines.push(line);
        }
    }
    lines.join(" ")
}

#[test]
fn clients_are_served_in_order_and_a_closed_one_pops_nothing() {
    with_writer(async |world, _, writer| {
        let mut closed = block(world, "BLPOP q 0\r\nPING").await;
        closed.send("RPUSH q late").await;
        let mut other_type = block(world, "BZPOPMIN q 60").await;
        let mut other_database = block(world, "SELECT 1\r\nBLPOP q 0").await;
        let mut clients = Vec::new();
        for _ in 0..20 {
            clients.push(block(world, "BLPOP unused q q 0\r\nPING").await);
        }
        drop(closed);
        sleep(SETTLE).await;
        assert_eq!(writer.run("RPUSH q 0").await, ":1");
        sleep(SETTLE).await;
        let rest: Vec<_> = (1..=20).map(|number: u32| number.to_string()).collect();
        assert_eq!(writer.run(&format!("RPUSH q {}", rest.join(" "))).await, ":20");
        for (number, client) in clients.iter_mut().enumerate() {
            assert_eq!(received(client).await, format!("q {number} +PONG"));
        }
        assert_eq!(other_type.read_line().await, "*-1");
        assert_eq!(writer.run("MOVE q 1").await, ":1");
        assert_eq!(received(&mut other_database).await, "+OK q 20");
        let counts = || ["PollKey", "Forward"].map(|method| scripted::messages(world, method));
        sleep(Duration::from_secs(11)).await;
        let before = counts();
        sleep(Duration::from_secs(5)).await;
        assert!(before[1] > 0 && counts() == before, "polls and streams end after their clients");
    });
}

#[test]
fn oldest_client_of_all_nodes_goes_before_later_writes_and_a_silent_node_is_skipped() {
    with_writer(async |world, _, writer| {
        let mut clients = Vec::new();
        for node in [4, 1, 2, 4, 3, 1, 4, 2] {
            let mut client = Connection::open(world, node).await;
            client.send("BLPOP q 0").await;
            sleep(SETTLE).await;
            clients.push(client);
        }
        for (number, client) in clients[..6].iter_mut().enumerate() {
            assert_eq!(writer.run(&format!("RPUSH q {number}")).await, ":1");
            assert_eq!(writer.run(["DEL q", "RPUSHX q late"][number % 2]).await, ":0");
            assert_eq!(received(client).await, format!("q {number}"));
        }
        world.pause(4);
        sleep(2 * SETTLE).await;
        assert_eq!(writer.run("RPUSH q last").await, ":1");
        sleep(SETTLE).await;
        assert_eq!(received(&mut clients[7]).await, "q last");
        sleep(Duration::from_millis(1500)).await;
        run::heal(world);
        assert_eq!(writer.run("RPUSH q later").await, ":1");
        sleep(SETTLE).await;
        assert_eq!(received(&mut clients[6]).await, "q later");
    });
}

#[test]
fn pop_in_the_pipeline_of_a_push_does_not_overtake_a_client_of_another_node() {
    with_writer(async |world, _, writer| {
        assert_eq!(writer.run("XGROUP CREATE s g $ MKSTREAM").await, "+OK");
        let group_read = "XREADGROUP GROUP g a BLOCK 0 STREAMS s >";
        for (blocked, pipeline, replies, served) in [
            ("BLPOP q 0", "RPUSH q x\r\nLPOP q", ":1 $-1", "q x"),
            ("BLPOP q 0", "RPUSH q x y\r\nLPOP q", ":2 y", "q x"),
            ("BLPOP q 0", "RPUSH q x\r\nDEL q", ":1 :0", "q x"),
            ("BLPOP q 0", "RPUSH q x\r\nLMOVE q {q}taken LEFT LEFT", ":1 $-1", "q x"),
            ("BLPOP q 0", "RPUSH t x\r\nRENAME t q\r\nLPOP q", ":1 +OK $-1", "q x"),
            ("BZPOPMIN z 0", "ZADD z 1 x\r\nZREM z x", ":1 :0", "z x 1"),
            (group_read, "XADD s 1-0 f v\r\nXREADGROUP GROUP g b STREAMS s >", "1-0 *-1", "s 1-0 f v"),
            (group_read, "XADD s 2-0 f v\r\nXTRIM s MAXLEN 0", "2-0 :2", "s 2-0 f v"),
            (group_read, "XADD s 3-0 f v\r\nXDEL s 3-0", "3-0 :1", "s 3-0 f v"),
            (group_read, "XADD s 4-0 f v\r\nXGROUP SETID s g $", "4-0 +OK", "s 4-0 f v"),
            (
                "BLPOP q 0",
                "RPUSH q x\r\nMULTI\r\nLPOP q\r\nRPUSH q y\r\nEXEC",
                ":1 +OK +QUEUED +QUEUED $-1 :1",
                "q x",
            ),
        ] {
            let mut client = block(world, blocked).await;
            writer.send(pipeline).await;
            assert_eq!(received(writer).await, replies, "{pipeline}");
            assert_eq!(received(&mut client).await, served, "{pipeline}");
        }
    });
}

#[test]
fn consumer_that_blocks_during_a_pipeline_of_additions_and_reads_is_served() {
    with_writer(async |world, _, writer| {
        assert_eq!(writer.run("XGROUP CREATE s g $ MKSTREAM").await, "+OK");
        let mut consumer = Connection::open(world, 4).await;
        let pipeline = async {
            // The network splits some pipelines, and a longer run would serve the consumer by chance.
            for _ in 0..30 {
                writer.send("XADD s * f v\r\nXREADGROUP GROUP g b NOACK STREAMS s >\r\nPING").await;
                while writer.read_line().await != "+PONG" {}
            }
        };
        let reads = async {
            for _ in 0..10 {
                consumer.send("XREADGROUP GROUP g a BLOCK 0 STREAMS s >\r\nPING").await;
                while consumer.read_line().await != "+PONG" {}
            }
        };
        tokio::select! {
            biased;
            () = pipeline => panic!("the consumer has starved"),
            () = reads => {}
        }
    });
}

#[test]
fn wait_survives_moves_and_shutdowns_and_a_failed_leader_loses_no_element() {
    with_writer(async |world, client, writer| {
        let shard = shard_of_key(b"q", SHARDS);
        let target = GroupId(3 - client.config().owner(shard).get());
        for round in 0..5 {
            Box::pin(scripted::place_leader(world, client, target.get(), 3)).await;
            let mut consumer = block(world, "BLMOVE q taken LEFT RIGHT 0").await;
            match round {
                0 => {
                    Box::pin(client.admin().move_shard(shard, target)).await.expect("a move");
                    scripted::converge(world, client).await;
                }
                1 => assert!(world.crash(3, Crash::PowerCut)),
                2 => scripted::separate(world, &[3], &[1, 2]),
                3 => world.pause(3),
                _ => assert!(world.stop(3)),
            }
            assert_eq!(writer.run("RPUSH q job").await, ":1");
            sleep(Duration::from_secs(5)).await;
            assert_eq!(received(&mut consumer).await, "job", "round {round}");
            run::heal(world);
        }
        assert_eq!(writer.run("LLEN taken").await, ":5");
    });
}

#[test]
fn entry_wakes_all_readers_and_one_consumer_and_deletion_only_consumers() {
    with_writer(async |world, _, writer| {
        assert_eq!(writer.run("XGROUP CREATE s g $ MKSTREAM").await, "+OK");
        let mut served = Vec::new();
        for command in [
            "XREAD BLOCK 0 STREAMS s $",
            "XREAD BLOCK 0 STREAMS s 0",
            "XREADGROUP GROUP g a BLOCK 0 STREAMS s >",
        ] {
            served.push(block(world, command).await);
        }
        let mut consumer = block(world, "XREADGROUP GROUP g b BLOCK 0 STREAMS s >").await;
        let mut reader = block(world, "XREAD BLOCK 0 STREAMS s 5").await;
        writer.send("XADD s 1-0 f v").await;
        for client in &mut served {
            assert_eq!(received(client).await, "s 1-0 f v");
        }
        let polls = scripted::messages(world, "PollKey");
        sleep(Duration::from_secs(10)).await;
        assert!(scripted::messages(world, "PollKey") <= polls + 20, "readers keep waking each other");
        writer.send("DEL s").await;
        assert!(received(&mut consumer).await.starts_with("-NOGROUP"));
        writer.send("XADD s 6-0 f v").await;
        assert_eq!(received(&mut reader).await, "s 6-0 f v");
    });
}

#[test]
fn wait_ends_with_client_unblock_or_a_shutdown_and_never_begins_in_a_transaction() {
    with_writer(async |world, _, _| {
        let mut admin = block(world, "MULTI\r\nBLPOP q 0\r\nEXEC").await;
        assert_eq!(received(&mut admin).await, "+OK +QUEUED *-1");
        let mut consumer = Connection::open(world, 4).await;
        let unblock = format!("CLIENT UNBLOCK {}", &consumer.run("CLIENT ID").await[1..]);
        assert_eq!(admin.run(&unblock).await, ":0");
        consumer.send("BLPOP q 0\r\nBLPOP q 0\r\nBLPOP q 0").await;
        assert_eq!(received(&mut consumer).await, "");
        for (reason, reply) in [("", "*-1"), ("ERROR", "-UNBLOCKED client unblocked via CLIENT UNBLOCK")] {
            assert_eq!(admin.run(&format!("{unblock} {reason}")).await, ":1");
            assert_eq!(received(&mut consumer).await, reply);
        }
        admin.send("INFO clients").await;
        assert!(received(&mut admin).await.contains("blocked_clients:1"));
        assert!(world.stop(4));
        assert_eq!(consumer.read_line().await, "");
    });
}
