//! An acknowledged keep-alive is never lost, not even to a Redis command that rewrites the TTL.

use std::cell::Cell;
use std::time::Duration;

use flotilla_types::shard_of_key;
use tokio::time::sleep;

use super::keyspace::{Connection, disturb};
use crate::scripted;

const HOUR: Duration = Duration::from_secs(3600);
const SHARDS: u32 = 2;
/// A key of the shard that [`disturb`] moves.
const KEY: &str = "b";

#[test]
fn keep_alive_survives_redis_writes_faults_and_moves() {
    assert_eq!(shard_of_key(KEY.as_bytes(), SHARDS).get(), 0);
    let plan = scripted::plan(3, SHARDS, vec![(1, vec![1, 2, 3]), (2, vec![1, 2, 3])]);
    scripted::with_cluster(plan, async |world, client| {
        client.put_with_ttl(KEY, "v", HOUR).await.expect("a write");
        let mut connection = Connection::open(&world, 1).await;
        let mut ttl = HOUR;
        for round in 0..3 {
            scripted::converge(&world, &client).await;
            let gid = client.read(KEY).await.expect("a read").gid;
            Box::pin(scripted::place_leader(&world, &client, gid, 3)).await;
            let races = Cell::new(0);
            let race = async {
                while races.replace(races.get() + 1) < 30 {
                    ttl += HOUR;
                    let command = format!("SET {KEY} v KEEPTTL");
                    let (reply, kept) =
                        tokio::join!(connection.run(&command), client.keep_alive(KEY, ttl, None));
                    assert_eq!(reply, "+OK");
                    assert!(kept.expect("a keep-alive").is_some());
                    let left = client.read(KEY).await.expect("a read").ttl.expect("a TTL");
                    assert!(left + HOUR / 2 > ttl, "round {round}: {left:?} remain of {ttl:?}");
                }
            };
            let fault = async {
                while races.get() < 5 {
                    sleep(Duration::from_millis(1)).await;
                }
                disturb(&world, &client, round).await;
            };
            tokio::join!(Box::pin(race), Box::pin(fault));
        }

        // The client may have read the TTL after `WATCH`.
        assert_eq!(connection.run(&format!("WATCH {KEY}")).await, "+OK");
        client.keep_alive(KEY, ttl + HOUR, None).await.expect("a keep-alive");
        assert_eq!(connection.run("MULTI").await, "+OK");
        assert_eq!(connection.run(&format!("SET {KEY} v KEEPTTL")).await, "+QUEUED");
        assert_eq!(connection.run("EXEC").await, "*-1");
    });
}
