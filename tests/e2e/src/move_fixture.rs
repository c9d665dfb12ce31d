//! One shard full of rows that goes from group 1 to group 2, slowly enough to be caught at each step.
//!
//! Group 1, the source, is on nodes 4 to 6; group 2, the target, is on nodes 1 to 3, with the controller. An appender
//! writes to the shard all the while. Rewriting some rows during the copy leaves a delta that takes its time, too: so
//! the seal, and what comes after it, can be seen.

use std::time::Duration;

use flotilla_client::Client;
use flotilla_proto::kv_v1::{MoveStatus, ShardPhase};
use flotilla_types::ShardId;
use flotilla_types::slot::shard_of_key;

use crate::cluster::{Cluster, ClusterBuilder, ClusterView, shards_of};
use crate::datasets::Rows;
use crate::load::Appenders;
use crate::rows::{assert_scan, put_all};

/// The group that has the shard at first, and its nodes.
pub const SOURCE: u64 = 1;
/// See [`SOURCE`].
pub const SOURCE_NODES: &[u64] = &[4, 5, 6];
/// The group that gets it.
pub const TARGET: u64 = 2;
/// See [`TARGET`].
pub const TARGET_NODES: &[u64] = &[1, 2, 3];

const SHARDS: u32 = 4;
const ROWS: usize = 60;
const ROW_BYTES: usize = 1000;
/// The copy takes [`ROWS`] times [`ROW_BYTES`] divided by this: three seconds. The delta is not slowed: it lasts some forty commits.
const BYTES_PER_SECOND: u64 = 20_000;
/// A new leader may not have applied the last pieces yet when it says how far it is.
const LAG_BYTES: u64 = 4 * 1024;
/// Each append makes the value longer that has to travel, so they are few.
const APPEND_INTERVAL: Duration = Duration::from_millis(20);
/// How many rows are written again during the copy.
const REWRITTEN_ROWS: usize = 40;

/// A cluster with one shard that is about to move, or moving.
pub struct MoveFixture {
    /// The cluster.
    pub cluster: Cluster,
    /// A client.
    pub client: Client,
    /// The shard.
    pub shard: u32,
    /// The configuration of the move, once it was ordered.
    pub config: u64,
    tag: String,
    rows: Rows,
    appenders: Appenders,
}

impl MoveFixture {
    /// The usual cluster for it.
    pub fn builder() -> ClusterBuilder {
        Cluster::builder().nodes(6).shards(SHARDS).slow_moves(BYTES_PER_SECOND)
    }

    /// Everything is ready, nothing moves yet.
    pub async fn prepare() -> Self {
        Self::prepare_with(Self::builder()).await
    }

    /// The same in a cluster that differs from the usual one.
    pub async fn prepare_with(builder: ClusterBuilder) -> Self {
        let cluster = builder.start().await;
        let client = cluster.client().await;
        cluster.join(&client, &[(SOURCE, SOURCE_NODES), (TARGET, TARGET_NODES)]).await;
        let shard = shards_of(&cluster.config(&client).await, SOURCE)[0];
        let tag = hashtag_for_shard(shard, SHARDS);
        let rows = Self::make_rows(&tag, ROWS, "first");
        put_all(&client, &rows).await;
        let appenders = Appenders::start_on_keys(&cluster, [format!("{tag}appended")], APPEND_INTERVAL).await;
        appenders.wait_for_acks(10).await;
        Self { cluster, client, shard, config: 0, tag, rows, appenders }
    }

    fn make_rows(tag: &str, count: usize, label: &str) -> Rows {
        let value = |index: usize| {
            let mut value = format!("{label} {index} ").into_bytes();
            value.resize(ROW_BYTES, b'.');
            value
        };
        (0..count).map(|index| (format!("{tag}row-{index:04}").into_bytes(), value(index))).collect()
    }

    /// A key of the shard, in front of all rows: it is copied first.
    pub fn early_key(&self, name: &str) -> String {
        format!("{}a-{name}", self.tag)
    }

    /// Orders the move.
    pub async fn request_move(&mut self) {
        self.config = self.cluster.move_no_wait(&self.client, self.shard, TARGET).await;
    }

    /// Waits until a good part of the rows has arrived, and a good part has not. Gives the bytes that have.
    pub async fn wait_mid_copy(&self) -> u64 {
        let shard = self.shard;
        self.cluster
            .wait_view("the copy is under way", |view| {
                let moving = Self::progress(view, shard).ok_or("it does not move")?;
                let expected = (ROWS * ROW_BYTES / 6) as u64;
                if moving.bytes_done >= expected { Ok(moving.bytes_done) } else { Err(format!("{moving:?}")) }
            })
            .await
    }

    /// Orders the move and waits until it is in the middle of its copy; gives the bytes that have arrived.
    pub async fn move_to_mid_copy(&mut self) -> u64 {
        self.request_move().await;
        let bytes_copied = self.wait_mid_copy().await;
        let view = self.cluster.view().await;
        assert_eq!(view.phase(TARGET, self.shard), ShardPhase::Pulling, "{}", view.describe());
        bytes_copied
    }

    /// Writes many rows again, so that they travel a second time.
    pub async fn rewrite_rows(&mut self) {
        let rewritten = Self::make_rows(&self.tag, REWRITTEN_ROWS, "second");
        put_all(&self.client, &rewritten).await;
        self.rows.extend(rewritten);
    }

    /// Waits until the source has stopped serving the shard.
    pub async fn wait_sealed(&self) {
        let check_sealed = |view: &ClusterView| match view.phase(SOURCE, self.shard) {
            ShardPhase::Sealed => Ok(()),
            phase => Err(format!("it is {phase:?}")),
        };
        self.cluster.spin_wait_view("the shard is sealed", check_sealed).await;
    }

    /// Waits until the target has all rows and takes what changed meanwhile.
    pub async fn wait_delta_phase(&self) {
        let shard = self.shard;
        self.cluster
            .spin_wait_view("the delta is under way", |view| {
                let moving = Self::progress(view, shard).ok_or("it does not move")?;
                if moving.step == "delta" { Ok(()) } else { Err(format!("{moving:?}")) }
            })
            .await;
    }

    /// How far the move is, as the target's leader says.
    pub fn progress(view: &ClusterView, shard: u32) -> Option<&MoveStatus> {
        view.shard(TARGET, shard).filter(|status| status.phase() == ShardPhase::Pulling)?.moving.as_ref()
    }

    /// The move goes on from where it was, not from the beginning.
    pub async fn assert_resumes_from(&self, bytes: u64) {
        let shard = self.shard;
        self.cluster
            .wait_view("the move goes on", |view| {
                let phase = view.phase(TARGET, shard);
                if phase == ShardPhase::Absent {
                    return Err("no leader says anything".to_owned());
                }
                if let Some(moving) = Self::progress(view, shard) {
                    assert!(
                        moving.bytes_done + LAG_BYTES >= bytes,
                        "it began again: {bytes} bytes were there, now {moving:?}"
                    );
                }
                Ok(())
            })
            .await;
    }

    /// Until all rows are there, the target's leader has got no more than is installed beyond the `before` bytes that it took over, and the
    /// pieces in flight.
    pub async fn assert_little_resent(&self, before: u64) {
        let shard = self.shard;
        self.cluster
            .spin_wait_view("all rows are there", |view| {
                let leader = view.leader(TARGET).ok_or("nobody leads")?;
                let Some(moving) = Self::progress(view, shard).filter(|moving| moving.step == "rows") else {
                    return Ok(());
                };
                let received: u64 = leader.replica.moves.iter().map(|progress| progress.bytes).sum();
                // A piece has one row here, and its cursors are a tenth of that.
                let needed = moving.bytes_done.saturating_sub(before) * 9 / 8;
                assert!(
                    received <= needed + LAG_BYTES,
                    "{received} bytes came for {moving:?}, after {before}"
                );
                Err(format!("{moving:?}"))
            })
            .await;
    }

    /// Waits until the shard is served by the target and the source owes nothing.
    pub async fn wait_settled(&self) {
        self.cluster.wait_settled(&self.client).await;
    }

    /// The shard has arrived: judges rows, appends and replicas. Every node must run again.
    pub async fn finish(self) {
        let config = self.config;
        self.finish_at(TARGET, config).await;
    }

    /// The same where the shard ends at this group, by this configuration.
    pub async fn finish_at(self, gid: u64, config: u64) {
        self.wait_settled().await;
        self.appenders.wait_for_acks(10).await;
        self.appenders.stop_and_verify(&self.client).await;
        assert_scan(&self.client, &format!("{}row-", self.tag), &self.rows).await;
        let found = self.client.get(format!("{}row-0000", self.tag)).await.expect("a read").expect("a row");
        assert_eq!((found.gid, found.config), (gid, config), "who answers, and for which configuration");
        let view = self.cluster.view().await;
        let other = SOURCE + TARGET - gid;
        assert_eq!(view.phase(other, self.shard), ShardPhase::Absent, "{}", view.describe());
        self.cluster.finish().await;
    }

    /// So many more appends to the shard get through.
    pub async fn wait_for_appends(&self, appends: u64) {
        self.appenders.wait_for_acks(appends).await;
    }
}

/// A hashtag whose keys are all in this shard.
pub fn hashtag_for_shard(shard: u32, shards: u32) -> String {
    let tags = (0..).map(|index| format!("{{tag-{index}}}"));
    tags.into_iter()
        .find(|tag| shard_of_key(tag.as_bytes(), shards) == ShardId(shard))
        .expect("there is no end of tags")
}
