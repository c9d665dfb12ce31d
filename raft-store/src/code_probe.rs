//! The names of the [code probes](flotilla_env::failpoints) in this crate.

flotilla_env::names! {
    /// Every probe that this crate declares.
    ALL;
    /// A replica became leader.
    ELECTION_WON = "election_won";
    /// A leader transfer succeeded.
    LEADER_TRANSFERRED = "leader_transferred";
    /// A leader began to hibernate.
    GROUP_HIBERNATED = "group_hibernated";
    /// A hibernating leader was woken.
    GROUP_WOKEN = "group_woken";
    /// A hibernating leader woke because no quorum had confirmed its checks.
    HIBERNATION_LOST_QUORUM = "hibernation_lost_quorum";
    /// A member that knows of a later term refused to confirm a leader's reads or its quorum.
    READ_CHECK_REFUSED = "read_check_refused";
    /// A snapshot was built.
    SNAPSHOT_BUILT = "snapshot_built";
    /// A follower continued a snapshot of which it had kept a part.
    SNAPSHOT_RESUMED = "snapshot_resumed";
    /// A snapshot from a leader was installed.
    SNAPSHOT_INSTALLED = "snapshot_installed";
    /// A replica applied a log entry that carried a sideloaded SST.
    SST_INGESTED = "sst_ingested";
    /// The log was purged.
    LOG_PURGED = "log_purged";
    /// The voters of a group were changed.
    REPLICA_REPLACED = "replica_replaced";
}
