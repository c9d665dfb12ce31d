//! `KEYS` in a script sees no phantoms, and does not starve.

use std::cell::Cell;
use std::time::Duration;

use flotilla_client::Ops;
use futures::future::{join, join_all};

use super::keyspace::{Connection, disturb};
use crate::scripted;

const WRITERS: usize = 4;
const STEPS: usize = 5;

/// Each script creates a key of its own and counts those of all. No key is read, so only the comparison of
/// the key sets keeps two scripts from getting the same count.
#[test]
fn scripts_that_count_and_create_keys_are_serializable_among_other_writers() {
    let plan = scripted::plan(3, 6, vec![(1, vec![1, 2, 3]), (2, vec![1, 2, 3])]);
    scripted::with_cluster(plan, async |world, client| {
        scripted::converge(&world, &client).await;
        Box::pin(scripted::place_leader(&world, &client, 1, 3)).await;
        let is_done = Cell::new(false);
        let count = async |writer: usize| {
            let mut connection = Connection::open(&world, [1, 2][writer % 2]).await;
            let mut counts = Vec::new();
            for step in 0..STEPS {
                let script = "redis.call('set', KEYS[1], 1) return #redis.call('keys', 'seat:*')";
                let reply = connection.run(&format!("EVAL \"{script}\" 1 seat:{writer}:{step}")).await;
                counts.push(reply[1..].parse::<usize>().unwrap_or_else(|_| panic!("{reply}")));
            }
            counts
        };
        let create_others = async |writer: usize| {
            let mut connection = Connection::open(&world, 3).await;
            for step in (0..u32::MAX).take_while(|_| !is_done.get()) {
                assert_eq!(connection.run(&format!("SET other:{writer}:{step} v")).await, "+OK");
            }
        };
        let check = async {
            let (counts, ()) = join(join_all((0..WRITERS).map(&count)), disturb(&world, &client, 0)).await;
            is_done.set(true);
            let mut counts = counts.concat();
            counts.sort_unstable();
            assert_eq!(counts, (1..=WRITERS * STEPS).collect::<Vec<_>>());
        };
        Box::pin(join(check, join_all((0..WRITERS).map(&create_others)))).await;
    });
}

#[test]
fn a_script_lists_keys_that_keep_expiring() {
    let plan = scripted::plan(3, 6, vec![(1, vec![1, 2, 3]), (2, vec![1, 2, 3])]);
    scripted::with_cluster(plan, async |world, client| {
        let put = |ops: Ops, n: u64| ops.put_with_ttl(format!("t{n}"), "v", Duration::from_millis(2 * n));
        client.txn((1..=1500).fold(Ops::new(), put)).await.expect("the writes");
        let mut connection = Connection::open(&world, 1).await;
        let script = "local keys = redis.call('keys', 't*') return #keys - redis.call('del', unpack(keys))";
        assert_eq!(connection.run(&format!("EVAL \"{script}\" 0")).await, ":0");
        assert_eq!(connection.run("DBSIZE").await, ":0");
    });
}
