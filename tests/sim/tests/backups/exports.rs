//! Exports: their instant, their collections, their limits and what they may do to writers.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use flotilla_admin::users;
use flotilla_client::access::{Grant, Permission};
use flotilla_client::export::Export;
use flotilla_client::{Client, ClientError, ClientOptions, Code, ErrorKind, Ops};
use flotilla_sim::export_workload::has_checkpoints;
use flotilla_sim::host::Crash;
use flotilla_sim::net::{FIRST_CLIENT_HOST, address};
use flotilla_sim::plan::SimPlan;
use flotilla_sim::world::World;
use flotilla_types::{GroupId, ShardId};
use futures::future::{join, join_all, try_join_all};
use tokio::time::{Instant, sleep};

use crate::redis::keyspace::Connection;
use crate::scripted::{self, SECOND, converge, freeze, leader, place_leader, start_continuous_backup};

const SHARDS: u32 = 6;
const SEEDS: &str = "--exports true --shards 6 --txn-clients 6 --clients 2 --admins 1 --faults-ms 6000 \
                     --partial-failure false --restores false";

fn plan() -> SimPlan {
    scripted::plan(3, SHARDS, vec![(1, vec![1, 2, 3]), (2, vec![1, 2, 3])])
}

fn simulate(plan: SimPlan, script: impl AsyncFnOnce(Arc<World>, Client)) {
    scripted::with_cluster(plan, async |world, client| {
        converge(&world, &client).await;
        Box::pin(script(world, client)).await;
    });
}

async fn begin(client: &Client, prefix: &'static str) -> Export {
    Export::begin(client, prefix.into()).await.expect("the export begins")
}

/// Returns the words of each string and each command, after its database and its key.
async fn read(mut export: Export) -> Result<Vec<String>, ClientError> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut lines = Vec::new();
    while let Some(rows) = export.next_page().await? {
        for row in rows {
            let key = format!("{} {}", export.database(), text(&row.key));
            if row.commands.is_empty() && !row.continues {
                lines.push(format!("{key} {}", text(&row.value)));
            }
            for command in row.commands {
                let args: String = command.args.iter().map(|arg| format!(" {}", text(arg))).collect();
                lines.push(format!("{key} {}{args}", command.name));
            }
        }
    }
    export.release().await;
    Ok(lines)
}

async fn export(client: &Client, prefix: &'static str) -> Vec<String> {
    read(begin(client, prefix).await).await.expect("the export is read")
}

/// Gives the keys `a0` to `a7` the same new value again and again, and returns each write's latency.
async fn write_until(client: &Client, is_done: &Cell<bool>) -> Vec<Duration> {
    let mut latencies = Vec::new();
    while !is_done.get() {
        let started = Instant::now();
        let value = latencies.len().to_string();
        client
            .txn((0..8).fold(Ops::new(), |ops, n| ops.put(format!("a{n}"), value.clone())))
            .await
            .expect("a write");
        latencies.push(started.elapsed());
    }
    latencies
}

fn assert_whole(lines: &[String]) {
    assert!(lines.len() == 8 && lines.iter().all(|line| line[4..] == lines[0][4..]), "{lines:?}");
}

#[test]
fn concurrent_exports_are_whole_beside_a_continuous_backup_and_in_a_freeze() {
    simulate(plan(), async |world, client| {
        Box::pin(start_continuous_backup(&world, "continuous", 86_400_000, 1000)).await;
        let is_done = Cell::new(false);
        let exports = async {
            sleep(SECOND).await;
            let repeat = async |_| {
                for _ in 0..5 {
                    assert_whole(&export(&client, "a").await);
                }
            };
            join_all((0..3).map(repeat)).await;
            is_done.set(true);
        };
        Box::pin(join(write_until(&client, &is_done), exports)).await;
        client.put_with_ttl("ttl", "kept", SECOND).await.expect("a write");
        for gid in [1, 2] {
            freeze(&world, gid, 60 * SECOND).await;
        }
        sleep(2 * SECOND).await;
        assert_whole(&export(&client, "a").await);
        assert_eq!(export(&client, "t").await, ["0 ttl kept"], "no key expires in a freeze");
    });
}

#[test]
fn export_keeps_its_instant_through_writes_expiry_moves_and_elections() {
    simulate(plan(), async |world, client| {
        // The list fills several pages of the export, and the stream has a pending entry that was deleted.
        let fill = "for n = 1, 1500 do redis.call('rpush', 'p:list', n .. string.rep('.', 1000)) end";
        let commands = format!(
            "EVAL \"{fill}\" 0;SET p:ttl 1 PX 2000;SET q 2;HSET p:hash z 1 a 2;PEXPIREAT p:hash 99999999999999;\
             XADD p:log 1 f v;XADD p:log 2 f w;XGROUP CREATE p:log g 0;XCLAIM p:log g ada 0 2 TIME 7 FORCE \
             RETRYCOUNT 3 JUSTID"
        );
        for command in commands.split(';') {
            // `run` leaves the rest of a reply unread.
            let mut redis = Connection::open(&world, 1).await;
            assert!(!redis.run(command).await.starts_with('-'), "{command}");
        }
        let mut redis = Connection::open(&world, 1).await;
        for command in ["XDEL p:log 2", "SELECT 3", "SET p:other 3", "ZADD p:zset 1.5 m", "SELECT 0"] {
            assert!(!redis.run(command).await.starts_with('-'), "{command}");
        }
        let begun = begin(&client, "p:").await;

        assert_eq!(redis.run("FLUSHALL").await, "+OK");
        for shard in (0..SHARDS).map(ShardId) {
            let target = GroupId(3 - client.config().owner(shard).get());
            client.admin().move_shard(shard, target).await.expect("a move");
        }
        place_leader(&world, &client, 1, leader(&world, 1) % 3 + 1).await;
        sleep(60 * SECOND).await;

        let (pushes, lines): (Vec<_>, Vec<_>) = read(begun)
            .await
            .expect("the export is read")
            .into_iter()
            .partition(|line| line.contains("RPUSH"));
        let elements = pushes.iter().flat_map(|line| line.split(' ').skip(3));
        assert!(elements.map(|element| element.trim_end_matches('.').parse()).eq((1..=1500).map(Ok)));
        let expected = [
            "0 p:hash DEL",
            "0 p:hash HSET z 1 a 2",
            "0 p:hash PEXPIREAT 99999999999999",
            "0 p:list DEL",
            "0 p:log DEL",
            "0 p:log XADD 1-0 f v",
            "0 p:log XADD 2-0  ",
            "0 p:log XGROUP CREATE g 0-0 ENTRIESREAD -1",
            "0 p:log XGROUP CREATECONSUMER g ada",
            "0 p:log XCLAIM g ada 0 2-0 RETRYCOUNT 3 TIME 7 FORCE JUSTID",
            "0 p:log XTRIM MINID 1-0",
            "0 p:log XDEL 2-0",
            "0 p:log XSETID 2-0 ENTRIESADDED 2 MAXDELETEDID 2-0",
            "0 p:ttl 1",
            "3 p:other SET 3",
            "3 p:zset DEL",
            "3 p:zset ZADD 1.5 m",
        ];
        assert_eq!(lines, expected);
    });
}

#[test]
fn keys_with_one_deadline_expire_together_in_an_export() {
    simulate(plan(), async |world, client| {
        let mut redis = Connection::open(&world, 1).await;
        let at_ms = world.client_env(1).clock.now_ms() + 1000;
        for n in 0..8 {
            assert_eq!(redis.run(&format!("SET a{n} v PXAT {at_ms}")).await, "+OK");
        }
        // These writes advance the time of one shard only.
        let is_done = Cell::new(false);
        let exports = async {
            let mut counts = vec![export(&client, "a").await.len()];
            while counts.last() == Some(&8) {
                counts.push(export(&client, "a").await.len());
            }
            is_done.set(true);
            assert!(counts.len() > 1 && counts.last() == Some(&0), "{counts:?}");
        };
        let writes = async {
            while !is_done.get() {
                client.put("x{a0}", "v").await.expect("a write");
            }
        };
        Box::pin(join(exports, writes)).await;
    });
}

#[test]
fn reader_of_a_prefix_exports_only_that_and_leaves_most_of_the_time_to_writers() {
    simulate(SimPlan { users: true, sync_ms: (5, 5), ..plan() }, async |world, client| {
        let admin = client.admin();
        users::add_role(&admin, "reader", vec![Grant::new(Permission::Read, "a")]).await.expect("a role");
        let (token, _) = users::add_user(&admin, "reader", &["reader"]).await.expect("a user");
        let token = Some(token.parse().expect("a token"));
        let options = ClientOptions { endpoints: vec![address(1)], token, ..ClientOptions::default() };
        let reader = Client::connect_with(options, &world.anonymous_env(7)).await.expect("a client");
        client.put("b", "secret").await.expect("a write");
        for prefix in ["", "b"] {
            let denied = Export::begin(&reader, prefix.into()).await.map(drop).expect_err("a denial");
            assert_eq!(denied.kind(), ErrorKind::Denied, "{denied}");
        }

        let is_done = Cell::new(false);
        let exports = async {
            sleep(SECOND).await;
            let repeat = async |_| {
                for _ in 0..3 {
                    assert_whole(&export(&reader, "a").await);
                }
            };
            let started = Instant::now();
            join_all((0..3).map(repeat)).await;
            is_done.set(true);
            started.elapsed()
        };
        let (_, elapsed) = Box::pin(join(write_until(&client, &is_done), exports)).await;
        let paused_on = |(_, host): (_, &flotilla_sim::host::Host)| {
            host.with_node(|node| *node.replicas().write_pauses.total_duration.lock()).expect("the node runs")
        };
        let paused_per_group = world.hosts().map(paused_on).sum::<Duration>() / 2;
        assert!(
            !paused_per_group.is_zero() && paused_per_group < elapsed / 9,
            "{paused_per_group:?} of {elapsed:?}"
        );

        let running =
            try_join_all((0..4).map(|_| Export::begin(&reader, "a".into()))).await.expect("four exports");
        assert_eq!(running[0].readable_databases(), 1);
        let refused = Export::begin(&reader, "a".into()).await.map(drop).expect_err("a fifth export");
        assert_eq!(refused.kind(), ErrorKind::Timeout, "{refused}");
        assert_eq!(export(&client, "b").await, ["0 b secret"], "the limit is the user's own");
    });
}

#[test]
fn client_that_reaches_one_address_exports_more_large_values_than_one_page_can_cover() {
    simulate(scripted::plan(3, SHARDS, vec![(1, vec![2])]), async |world, client| {
        let value = "v".repeat(1 << 20);
        for key in 'a'..='j' {
            client.put(key.to_string(), value.clone()).await.expect("a write");
        }
        scripted::separate(&world, &[FIRST_CLIENT_HOST + 7], &[2, 3]);
        let options = ClientOptions::new([address(1)]);
        let client = Client::connect_with(options, &world.client_env(7)).await.expect("a client");
        let expected = ('a'..='j').map(|key| format!("0 {key} {value}"));
        assert!(export(&client, "").await.into_iter().eq(expected));
    });
}

mod full {
    use super::*;

    #[test]
    fn exports_match_the_history_under_faults_and_moves() {
        let names = ["exports_of_several_groups", "exports_failed", "txns_committed", "moves", "crashes"];
        crate::assert_seeds_reach(1..=3, &format!("{SEEDS} --with crash,partition"), &names);
    }

    #[test]
    fn loose_export_is_detected() {
        let is_detected = |seed| {
            let flags = "--exports true --shards 6 --txn-clients 6 --clients 1 --watchers 0 --admins 0 \
                         --faults-ms 3000 --partial-failure false --migrates false --no-faults \
                         --failpoints slow_txn_step --mutant loose-export";
            let summary = crate::run_seed(&format!("--seed {seed} {flags}"));
            summary.violations.iter().any(|(checker, _)| checker == "bank")
        };
        assert!((1..=8).any(is_detected), "no seed detected the mutant");
    }

    #[test]
    fn checkpoints_go_with_a_dead_or_stalled_exporter_and_with_their_node() {
        simulate(plan(), async |world, client| {
            let is_lost = async |export| {
                let error = read(export).await.expect_err("a checkpoint is gone");
                assert_eq!(error.kind(), ErrorKind::Refused(Code::OutDated), "{error}");
            };
            drop(begin(&client, "").await);
            assert!(has_checkpoints(&world));
            sleep(35 * SECOND).await;
            assert!(!has_checkpoints(&world));

            let stalled = begin(&client, "").await;
            sleep(640 * SECOND).await;
            assert!(!has_checkpoints(&world));
            is_lost(stalled).await;

            let interrupted = begin(&client, "").await;
            let node = leader(&world, 2);
            assert!(world.crash(node, Crash::PowerCut));
            world.start(node);
            is_lost(interrupted).await;
        });
    }
}
