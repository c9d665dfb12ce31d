//! More moves than a leader starts at a time.

use std::time::Duration;

use flotilla_proto::kv_v1::ShardPhase;
use flotilla_types::{GroupId, ShardId};
use tokio::time::{Instant, sleep};

use crate::scripted;

const SHARDS: u32 = 450;
/// In simulated time. The pulls that fail come first, and each has a turn at the slots for moves.
const TIME_MAX: Duration = Duration::from_secs(600);

#[test]
fn shards_that_a_source_lacks_do_not_hold_up_those_that_it_has() {
    let groups = vec![(1, vec![4]), (2, vec![1, 2, 3]), (3, vec![1, 2, 3])];
    scripted::with_cluster(scripted::plan(4, SHARDS, groups), async |world, client| {
        scripted::converge(&world, &client).await;
        let config = client.admin().query(None).await.expect("a response").config.expect("a config");
        let shards_of = |gid| -> Vec<ShardId> {
            config.owners().filter(|(_, owner)| *owner == GroupId(gid)).map(|(shard, _)| shard).collect()
        };
        let held = shards_of(2);
        assert!(shards_of(1).last() < held.first());
        // Group 2 cannot get its 75 shards of group 1, and they come first among those that it must pass on.
        scripted::separate(&world, &[4], &[1, 2, 3]);
        for gid in [1, 2] {
            client.admin().leave([GroupId(gid)]).await.expect("a new config");
        }
        let have_arrived = || {
            let machine = scripted::leader_replica(&world, 3).machine();
            held.iter().all(|shard| machine.phase(*shard) == ShardPhase::Serving)
        };
        let started = Instant::now();
        while !have_arrived() {
            assert!(started.elapsed() < TIME_MAX, "group 3 does not serve the shards that group 2 had");
            sleep(Duration::from_secs(1)).await;
        }
    });
}
