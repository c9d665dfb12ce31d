//! A fixture that moves one populated shard from group 1 to group 2, slowly enough to observe each phase.
//!
//! The source, group 1, runs on nodes 4 to 6. The target, group 2, runs on nodes 1 to 3, with the controller.
//! An appender writes to the shard throughout.

use std::time::Duration;

use flotilla_client::Client;
use flotilla_proto::kv_v1::{MoveStatus, ShardPhase};
use flotilla_types::ShardId;
use flotilla_types::slot::shard_of_key;

use crate::cluster::{Cluster, ClusterBuilder, ClusterView, shards_of};
use crate::datasets::Rows;
use crate::load::Appenders;
use crate::rows::{assert_scan, put_all};

/// The gid of the source group.
pub const SOURCE: u64 = 1;
/// The nodes of the source group.
pub const SOURCE_NODES: &[u64] = &[4, 5, 6];
/// The gid of the target group.
pub const TARGET: u64 = 2;
/// The nodes of the target group.
pub const TARGET_NODES: &[u64] = &[1, 2, 3];

const SHARDS: u32 = 4;
const ROWS: usize = 60;
const ROW_BYTES: usize = 1000;
/// At this rate the base phase ([`ROWS`] times [`ROW_BYTES`]) takes three seconds. The limit applies until
/// the seal.
const BYTES_PER_SECOND: u64 = 20_000;
/// The tolerance for reported progress: a new leader may not have applied the last few chunks yet.
const LAG_BYTES: u64 = 4 * 1024;
/// Appends are infrequent, because each one enlarges a value that the move has to copy.
const APPEND_INTERVAL: Duration = Duration::from_millis(20);
/// The number of rows that [`MoveFixture::rewrite_rows`] overwrites.
const REWRITTEN_ROWS: usize = 40;

/// A cluster with one shard that is about to move, or moving.
pub struct MoveFixture {
    /// The cluster.
    pub cluster: Cluster,
    /// A client connected to the cluster.
    pub client: Client,
    /// The shard to move.
    pub shard: u32,
    /// The number of the config that starts the move, or 0 before the move is requested.
    pub config: u64,
    tag: String,
    rows: Rows,
    appenders: Appenders,
}

impl MoveFixture {
    /// Returns the builder for the fixture's default cluster.
    pub fn builder() -> ClusterBuilder {
        Cluster::builder().nodes(6).shards(SHARDS).slow_moves(BYTES_PER_SECOND)
    }

    /// Starts the cluster, fills the shard and starts the appender. Does not start the move.
    pub async fn prepare() -> Self {
        Self::prepare_with(Self::builder()).await
    }

    /// Like [`Self::prepare`], with a customized [`Self::builder`].
    pub async fn prepare_with(builder: ClusterBuilder) -> Self {
        let (cluster, client) =
            builder.start_with_groups(&[(SOURCE, SOURCE_NODES), (TARGET, TARGET_NODES)]).await;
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

    /// Returns a key in the shard that sorts before all the rows, so that the move copies it first.
    pub fn early_key(&self, name: &str) -> String {
        format!("{}a-{name}", self.tag)
    }

    /// Requests the move without waiting for it.
    pub async fn request_move(&mut self) {
        self.config = self.cluster.move_no_wait(&self.client, self.shard, TARGET).await;
    }

    /// Waits until at least a sixth of the rows has been copied. Returns the number of bytes copied.
    async fn wait_mid_copy(&self) -> u64 {
        let shard = self.shard;
        self.cluster
            .wait_view("the base phase is in progress", |view| {
                let moving = Self::progress(view, shard).ok_or("the shard is not moving")?;
                let expected = (ROWS * ROW_BYTES / 6) as u64;
                if moving.bytes_done >= expected { Ok(moving.bytes_done) } else { Err(format!("{moving:?}")) }
            })
            .await
    }

    /// Requests the move and waits until it is partway through the base phase. Returns the number of bytes
    /// copied.
    pub async fn move_to_mid_copy(&mut self) -> u64 {
        self.request_move().await;
        let bytes_copied = self.wait_mid_copy().await;
        let view = self.cluster.view().await;
        assert_eq!(view.phase(TARGET, self.shard), ShardPhase::Pulling, "{}", view.describe());
        bytes_copied
    }

    /// Overwrites most rows, so that the delta phase has to copy them again.
    pub async fn rewrite_rows(&mut self) {
        let rewritten = Self::make_rows(&self.tag, REWRITTEN_ROWS, "second");
        put_all(&self.client, &rewritten).await;
        self.rows.extend(rewritten);
    }

    /// Returns the move's progress as reported by the target's leader, or `None` unless the shard is
    /// `Pulling` there.
    pub fn progress(view: &ClusterView, shard: u32) -> Option<&MoveStatus> {
        view.shard(TARGET, shard).filter(|status| status.phase() == ShardPhase::Pulling)?.moving.as_ref()
    }

    /// Asserts that the move has kept its progress of `bytes` instead of starting over.
    pub async fn assert_resumes_from(&self, bytes: u64) {
        let shard = self.shard;
        self.cluster
            .wait_view("the move continues", |view| {
                let phase = view.phase(TARGET, shard);
                if phase == ShardPhase::Absent {
                    return Err("no target leader reports the shard".to_owned());
                }
                if let Some(moving) = Self::progress(view, shard) {
                    assert!(
                        moving.bytes_done + LAG_BYTES >= bytes,
                        "the move started over: {bytes} bytes had been copied, now {moving:?}"
                    );
                }
                Ok(())
            })
            .await;
    }

    /// Asserts, until the base phase ends, that the target's leader does not fetch data twice.
    ///
    /// `before` is the number of bytes already installed when that leader took over. The leader may have
    /// received only what has been installed since then, plus the chunks in flight.
    pub async fn assert_no_data_refetched(&self, before: u64) {
        let shard = self.shard;
        self.cluster
            .spin_wait_view("the base phase has finished", |view| {
                let leader = view.leader(TARGET).ok_or("no leader")?;
                let Some(moving) = Self::progress(view, shard).filter(|moving| moving.step == "rows") else {
                    return Ok(());
                };
                let received: u64 = leader.replica.moves.iter().map(|progress| progress.bytes).sum();
                // Each chunk holds one row here, and its cursors add about a tenth to its size.
                let needed = moving.bytes_done.saturating_sub(before) * 9 / 8;
                assert!(
                    received <= needed + LAG_BYTES,
                    "received {received} bytes for {moving:?}, starting from {before}"
                );
                Err(format!("{moving:?}"))
            })
            .await;
    }

    /// Waits until the target serves the shard and the source has deleted its copy.
    pub async fn wait_settled(&self) {
        self.cluster.wait_settled(&self.client).await;
    }

    /// Waits for the move to finish, then checks the rows, the appends and the replicas. All nodes must be
    /// running again.
    pub async fn finish(self) {
        self.wait_settled().await;
        self.appenders.wait_for_acks(10).await;
        self.appenders.stop_and_verify(&self.client).await;
        assert_scan(&self.client, &format!("{}row-", self.tag), &self.rows).await;
        let found = self.client.get(format!("{}row-0000", self.tag)).await.expect("a read").expect("a row");
        assert_eq!((found.gid, found.config), (TARGET, self.config), "the serving group and its config");
        let view = self.cluster.view().await;
        assert_eq!(view.phase(SOURCE, self.shard), ShardPhase::Absent, "{}", view.describe());
        self.cluster.finish().await;
    }
}

/// Returns a hashtag that hashes to `shard`, out of `shards` shards.
pub fn hashtag_for_shard(shard: u32, shards: u32) -> String {
    let tags = (0..).map(|index| format!("{{tag-{index}}}"));
    tags.into_iter()
        .find(|tag| shard_of_key(tag.as_bytes(), shards) == ShardId(shard))
        .expect("the iterator is infinite")
}
