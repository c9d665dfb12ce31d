//! A node keeps to its memory limit with many groups, large values and more data than that.

use bytes::Bytes;
use flotilla_e2e::cluster::limiter::Weight;
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, key_in_shard};
use futures::stream::{self, StreamExt};

const MIB: usize = 1024 * 1024;
const LIMIT_BYTES: usize = 256 * MIB;
const GROUPS: u32 = 32;

/// Returns the highest resident memory that the node's process has had.
fn peak_memory_bytes(cluster: &Cluster, node: u64) -> usize {
    let pid = cluster.node(node).pid().expect("the node is running").as_raw_nonzero();
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process's status");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("the peak");
    line.trim().trim_end_matches(" kB").parse::<usize>().expect("a number") * 1024
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_and_follower_of_many_groups_stay_within_a_quarter_above_the_memory_limit() {
    let builder = Cluster::builder().nodes(2).controllers(1).shards(GROUPS).weight(Weight::Heavy);
    let cluster = builder.setting("memory_limit_bytes", LIMIT_BYTES).start().await;
    let client = cluster.client_with_timeout(WAIT_TIMEOUT).await;
    let groups: Vec<(u64, &[u64])> = (1..=GROUPS).map(|gid| (gid.into(), &[1, 2][..])).collect();
    cluster.join(&client, &groups).await;

    // Each group gets many small values, and then large ones, which it must not keep once it is idle.
    let mut noise = vec![0; 5 * MIB];
    rand::fill(&mut noise[..]);
    let noise = Bytes::from(noise);
    let mut written_bytes = 0;
    for (keys, len, clients) in [(0..64, 32 * 1024, 128), (64..66, 4 * MIB, 8)] {
        let rows = keys.flat_map(|nth| (0..GROUPS).map(move |shard| (shard, nth)));
        let rows: Vec<_> = (0..)
            .zip(rows)
            .map(|(at, (shard, nth))| {
                let start = at * 509 % MIB;
                (key_in_shard(shard, GROUPS, nth), noise.slice(start..start + len))
            })
            .collect();
        written_bytes += rows.len() * len;
        let put = async |(key, value): (String, Bytes)| {
            client.put(key, value).await.expect("a put");
        };
        stream::iter(rows.clone()).for_each_concurrent(clients, put).await;
        let get = async |(key, value): (String, Bytes)| {
            let stored = client.get(key.clone()).await.expect("a get");
            assert!(stored.is_some_and(|stored| stored.value == value), "{key} has the wrong value");
        };
        stream::iter(rows).for_each_concurrent(clients, get).await;
    }
    assert!(written_bytes > LIMIT_BYTES);

    let peaks = [1, 2].map(|node| peak_memory_bytes(&cluster, node));
    eprintln!("peak memory in MiB: {:?}", peaks.map(|bytes| bytes / MIB));
    assert!(peaks.iter().all(|peak| *peak <= LIMIT_BYTES + LIMIT_BYTES / 4), "{peaks:?}");
    cluster.finish().await;
}
