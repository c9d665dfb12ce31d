//! A replica's timings and limits, and the openraft configuration derived from them.

use flotilla_types::StateMachine;
use flotilla_types::limits::COMMAND_BYTES_MAX;

use super::force::ForcedMembership;
use crate::error::StoreError;
use crate::ids::ReplicaId;
use crate::transport::snapshot::INSTALL_TIMEOUT;

/// Options for [`crate::Group::open`].
#[derive(Clone)]
pub struct GroupOptions<M: StateMachine> {
    /// The replica to open or create.
    pub replica: ReplicaId,
    /// The options passed to [`StateMachine::open`].
    pub machine_options: M::Options,
    /// Raft intervals and timeouts.
    pub timings: RaftTimings,
    /// Size limits of entries, queues and the log.
    pub limits: GroupLimits,
    /// Makes the replica the only voter of a group that has lost its quorum. This can lose acknowledged
    /// writes.
    pub forced: Option<ForcedMembership<M::Command>>,
}

impl<M: StateMachine> GroupOptions<M> {
    /// Returns options with the default timings and limits.
    pub fn new(replica: ReplicaId, machine_options: M::Options) -> Self {
        let timings = RaftTimings::default();
        let limits = GroupLimits::default();
        Self { replica, machine_options, timings, limits, forced: None }
    }
}

/// A replica's intervals and timeouts, in milliseconds.
///
/// If a leader fails without closing its connections, the group is unavailable for about one leader lease
/// (`election_ms_max`) plus one election timeout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftTimings {
    /// The heartbeat interval. It is tripled while all members reply, if the leader lease allows that.
    pub heartbeat_ms: u64,
    /// The lower bound of the randomized election timeout.
    pub election_ms_min: u64,
    /// The upper bound of the randomized election timeout, and the duration of the leader lease. Followers
    /// reject vote requests during the lease; reads never rely on it.
    pub election_ms_max: u64,
    /// For how long an AppendEntries request may make no progress. Replication then starts again.
    pub append_ms_max: u64,
    /// The timeout of a proposal. It applies separately to the time in the queue and to the wait for the
    /// commit. The latter is extended while large entries are in flight to the followers.
    pub propose_ms_max: u64,
    /// The longest interval for which a leader with many concurrent writers delays a small entry, so that
    /// more writes can join it. It is multiplied by the number of waiting groups, up to 8. 0 disables
    /// lingering.
    pub linger_ms_max: u64,
}

impl RaftTimings {
    /// The default heartbeat interval.
    pub(crate) const HEARTBEAT_MS: u64 = 100;

    /// The default heartbeat interval while all members reply.
    pub(crate) const IDLE_HEARTBEAT_MS: u64 = 3 * Self::HEARTBEAT_MS;

    /// Returns the heartbeat interval while all members reply: three times `heartbeat_ms` if the lease allows
    /// it, otherwise `heartbeat_ms`.
    ///
    /// If one heartbeat times out, the next must still be sent within the leader lease. Once the lease has
    /// expired, the leader suspends its heartbeats for a while.
    pub(crate) fn idle_heartbeat_ms(&self) -> u64 {
        let idle_ms = Self::IDLE_HEARTBEAT_MS / Self::HEARTBEAT_MS * self.heartbeat_ms;
        let next_try_ms = idle_ms + self.heartbeat_reply_ms_max() + self.heartbeat_ms;
        if next_try_ms <= self.election_ms_max { idle_ms } else { self.heartbeat_ms }
    }

    /// Returns how long a follower can go without contact before a heartbeat counts as missed.
    pub(crate) fn leader_silence_ms_max(&self) -> u64 {
        self.idle_heartbeat_ms() + 3 * self.heartbeat_ms / 2
    }

    /// Returns for how long contact with a quorum or with the leader counts as recent.
    pub(crate) fn quorum_timeout(&self) -> std::time::Duration {
        std::time::Duration::from_millis(2 * self.election_ms_max)
    }

    /// Returns for how long a group must be idle before it hibernates. A group that is written less often
    /// pays an extra round trip for each write.
    pub(crate) fn idle_before_hibernation(&self) -> std::time::Duration {
        std::time::Duration::from_millis(5 * self.election_ms_max)
    }

    /// Returns for how long a leader without a quorum alternately suspends and sends its heartbeats.
    pub(crate) fn quorum_probe_ms(&self) -> u64 {
        (4 * self.election_ms_max).max(2_000)
    }

    /// Returns openraft's timeout for a heartbeat reply.
    pub(crate) fn heartbeat_reply_ms_max(&self) -> u64 {
        (5 * self.heartbeat_ms / 2).min(self.election_ms_min.saturating_sub(1))
    }
}

impl Default for RaftTimings {
    fn default() -> Self {
        Self {
            heartbeat_ms: Self::HEARTBEAT_MS,
            election_ms_min: 300,
            election_ms_max: 650,
            append_ms_max: 2_000,
            propose_ms_max: 5_000,
            linger_ms_max: 3,
        }
    }
}

/// Returns the time that a replica gets beyond its timeouts to store or to apply `bytes`. It is zero for less
/// than 16 MiB.
pub(crate) fn large_work_time(bytes: usize) -> std::time::Duration {
    const BYTES_PER_SECOND: usize = 16 * 1024 * 1024;
    std::time::Duration::from_secs((bytes / BYTES_PER_SECOND) as u64)
}

/// Size limits of one group's entries, queues and log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupLimits {
    /// The maximum encoded size of one proposal, including its SST, unless `may_be_large` holds for it.
    pub command_bytes_max: usize,
    /// The maximum number of queued proposals.
    pub queue_proposals_max: usize,
    /// The maximum total size of the proposals that are queued or in flight. All groups of a node together
    /// are also limited by its share of memory for proposals.
    pub queue_bytes_max: usize,
    /// The capacity of the in-memory cache of the newest log entries.
    pub entry_cache_bytes_max: usize,
    /// The number of entries applied since the last snapshot that triggers a new one. Some members take their
    /// first snapshot earlier, so that members do not all build snapshots at the same time.
    pub snapshot_entries: u64,
    /// The number of bytes appended since the last snapshot that triggers a new one. Staggered like
    /// `snapshot_entries`. Replicas take snapshots earlier while all on the node exceed 16 times as much,
    /// and on a disk that is less than 128 times as large.
    pub snapshot_log_bytes: u64,
    /// The maximum number of entries that a purge keeps for slightly lagging followers. A leader may keep
    /// more for a member that is offline or receiving a snapshot.
    pub keep_entries: u64,
    /// The size limit of the entries kept under `keep_entries`. Capped at half of `entry_cache_bytes_max`.
    pub keep_bytes: usize,
    /// The minimum size of a command's bulk key-value pairs for them to be sideloaded as an SST.
    pub sideload_bytes_min: usize,
    /// The database size from which members stagger their range GC, because it keeps a CPU and the disk busy
    /// for a while.
    pub staggered_gc_bytes_min: u64,
}

impl Default for GroupLimits {
    fn default() -> Self {
        Self {
            command_bytes_max: COMMAND_BYTES_MAX,
            queue_proposals_max: 8192,
            queue_bytes_max: 64 * 1024 * 1024,
            entry_cache_bytes_max: 16 * 1024 * 1024,
            snapshot_entries: 100_000,
            snapshot_log_bytes: 32 * 1024 * 1024,
            keep_entries: 10_000,
            keep_bytes: 32 * 1024 * 1024,
            // An SST costs each replica extra fsyncs, which is not worthwhile for a few keys.
            sideload_bytes_min: 512 * 1024,
            staggered_gc_bytes_min: 128 * 1024 * 1024,
        }
    }
}

/// Builds and validates openraft's configuration.
pub(crate) fn raft_config(name: String, timings: &RaftTimings) -> Result<openraft::Config, StoreError> {
    let config = openraft::Config {
        cluster_name: name,
        // `group::heartbeat` sends the heartbeats of all groups together. openraft uses `heartbeat_interval`
        // only as the reply timeout.
        enable_heartbeat: false,
        heartbeat_interval: timings.heartbeat_reply_ms_max(),
        election_timeout_min: timings.election_ms_min,
        election_timeout_max: timings.election_ms_max,
        // `group::log_compaction` triggers snapshots and purges, because it also has to consider sizes in
        // bytes.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        purge_batch_size: 1024,
        max_payload_entries: 1024,
        install_snapshot_timeout: INSTALL_TIMEOUT.as_millis() as u64,
        // The initial delay after a replication failure, doubled on each further failure. Keep it short: it
        // precedes the first request of the next stream, so if another member is down, all writes wait for
        // it. `transport::replication` has its own backoff for unreachable peers.
        backoff: Some("10ms".to_owned()),
        // Replicate entries in parallel with the leader's own fsync.
        broadcast_submitted_on_append: Some(true),
        // A member that cannot reach a quorum must not disrupt the others by raising the term.
        enable_pre_vote: Some(true),
        // A restarted leader would campaign at once and without a pre-vote, and so depose its successor.
        enable_leader_restore: Some(false),
        // `group::heartbeat` implements this itself.
        quorum_loss_probe_interval: None,
        // A member that lost its disk rejoins with a new id, so a follower's log must never shrink.
        // `group::log_reversion` handles a disk restored from an old copy.
        allow_log_reversion: Some(false),
        ..openraft::Config::default()
    };
    config.validate().map_err(|error| StoreError::InvalidSettings(error.to_string()))
}
