//! A problem: what is wrong, since when, and what to do about it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Serialize, Serializer};

/// How urgent a problem is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Requests fail, or data is at risk.
    Critical,
    /// The cluster serves requests, but needs attention.
    Warning,
}

macro_rules! kinds {
    ($($(#[doc = $about:literal])* $kind:ident $name:literal $severity:ident $is_advisory:literal;)*) => {
        /// The kinds of problems, with causes before their effects. `wiki/Monitoring.md` explains each.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum ProblemKind {
            $($(#[doc = $about])* $kind,)*
        }

        impl ProblemKind {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            /// Returns the name in JSON. Scripts depend on it.
            pub fn name(self) -> &'static str {
                match self { $(Self::$kind => $name,)* }
            }

            /// Returns the usual severity of this kind.
            pub fn severity(self) -> Severity {
                match self { $(Self::$kind => Severity::$severity,)* }
            }

            /// Returns whether a cluster with this problem still counts as healthy. A rolling restart waits
            /// for health, so it must not wait for the problems that it causes or that it cannot end.
            pub fn is_advisory(self) -> bool {
                match self { $(Self::$kind => $is_advisory,)* }
            }
        }
    };
}

kinds! {
    /// No node returned a config, so the owners of the shards are unknown.
    ControllerUnreachable "controller_unreachable" Critical false;
    /// A group has no leader that a quorum of its voters answers.
    NoQuorum "no_quorum" Critical false;
    /// A group has a quorum, but its leader does not respond to the probe.
    LeaderUnreachable "leader_unreachable" Critical false;
    /// A node's groups refuse writes that add data.
    DiskFull "disk_full" Critical false;
    /// A node's disk does not finish reads or writes.
    DiskStalled "disk_stalled" Critical false;
    /// The scrub found corruption that the cluster cannot repair by itself.
    DataCorrupt "data_corrupt" Critical false;
    /// A replica has stopped because it has committed entries that a leader lacks.
    ReplicaDiverged "replica_diverged" Critical false;
    /// Replicas hold different data at the same applied index.
    DigestMismatch "digest_mismatch" Critical false;
    /// A voter has lost entries that it acknowledged, and its leader cannot remove it.
    ReplicaReverted "replica_reverted" Critical false;
    /// A cutover to a standby has fenced the cluster. This is only a warning while it is being prepared.
    Cutover "cutover" Critical false;
    /// A standby was promoted without a cutover, so this cluster and that one may both accept writes.
    StandbyPromoted "standby_promoted" Critical false;
    /// Groups are read-only. This is only a warning while a backup needs it.
    Frozen "frozen" Critical false;
    /// A restore blocks all requests. This is only a warning for a standby that is merely far behind.
    RestoreOpen "restore_open" Critical false;
    /// Replicated time is ahead of the clocks.
    ClockJump "clock_jump" Critical false;
    /// Shards refuse every write with a new idempotency key.
    IdempotencyKeysFull "idempotency_keys_full" Critical false;
    /// No group with a quorum serves some shards.
    ShardsUnserved "shards_unserved" Critical false;
    /// A group is starting or changing its leader, and has the voters to succeed.
    Electing "electing" Warning false;
    /// A node does not respond.
    NodeUnreachable "node_unreachable" Warning false;
    /// A node responds at an endpoint, but not at the address that it advertises.
    WrongAdvertise "wrong_advertise" Warning false;
    /// A node runs, but is not part of the cluster.
    NodeWaiting "node_waiting" Warning false;
    /// The link between two nodes is broken, or a replica runs but has no contact with its leader.
    PeerUnreachable "peer_unreachable" Warning false;
    /// A replica has stopped with an error.
    ReplicaStopped "replica_stopped" Warning false;
    /// A replica runs, but does not apply entries, or its links are too slow for it to lead.
    ReplicaStalled "replica_stalled" Warning false;
    /// A node does not run a replica that the registry places on it.
    ReplicaMissing "replica_missing" Warning false;
    /// A node has no space for a snapshot that it needs.
    SnapshotRefused "snapshot_refused" Warning false;
    /// A replica is far behind its leader.
    ReplicaLagging "replica_lagging" Warning false;
    /// A node's clock differs from the others, or has just jumped.
    ClockSkew "clock_skew" Warning false;
    /// A shard move makes no progress.
    MoveStuck "move_stuck" Warning false;
    /// A replica change makes no progress.
    ReplicaChangeStuck "replica_change_stuck" Warning false;
    /// A prepared transaction does not release its locks.
    TransactionStuck "transaction_stuck" Warning false;
    /// The backup schedule fails or is overdue.
    BackupFailing "backup_failing" Warning false;
    /// A restore or a recovery has lost the backup schedule, and no operator has set or declined one since.
    NoBackup "no_backup" Warning false;
    /// A node is about to run out of memory.
    MemoryLow "memory_low" Warning false;
    /// A recovery from a lost quorum has not finished.
    RecoveryIncomplete "recovery_incomplete" Warning false;
    /// A group has fewer replicas than the cluster setting `replicas`.
    UnderReplicated "under_replicated" Warning false;
    /// A group has no quorum without one of the cluster's zones.
    QuorumInOneZone "quorum_in_one_zone" Warning false;
    /// The cluster is a standby that keeps up with its backup. It serves no requests until it is promoted.
    Standby "standby" Warning true;
    /// The operator has chosen one node, one zone or fewer than three replicas.
    NoRedundancy "no_redundancy" Warning true;
    /// A node takes no bulk data.
    DiskLow "disk_low" Warning true;
    /// A node's fsyncs are slow.
    DiskSlow "disk_slow" Warning true;
    /// The scrub could not read some data.
    ScrubFailed "scrub_failed" Warning true;
    /// A node's certificate expires soon.
    CertificateExpiring "certificate_expiring" Warning true;
    /// A node cannot use a file that it will need, or the nodes differ in a setting that must be the same.
    Misconfigured "misconfigured" Warning true;
    /// The bucket forbids the deletion of expired backups, which may be on purpose.
    DeletionForbidden "deletion_forbidden" Warning true;
    /// A user holds nearly all of its share of a resource. Other users are still served.
    ShareExhausted "share_exhausted" Warning true;
    /// An etcd keyspace has reached its quota. Other keyspaces are still served.
    KeyspaceFull "keyspace_full" Warning true;
    /// An etcd keyspace uses 80% of its quota.
    KeyspaceNearlyFull "keyspace_nearly_full" Warning true;
    /// A group has been refusing writes at one of its limits for several seconds.
    WritesRefused "writes_refused" Warning true;
    /// A user's Redis request has recently failed at a limit on its size or its time.
    RequestTooLarge "request_too_large" Warning true;
    /// One shard alone overloads its group, so no move can relieve that group.
    HotShard "hot_shard" Warning true;
    /// A node responds only through a relay.
    NodeRelayed "node_relayed" Warning true;
    /// The nodes run different versions.
    MixedVersions "mixed_versions" Warning true;
    /// Every node supports a higher cluster version than the cluster has.
    UpgradeNotFinalized "upgrade_not_finalized" Warning true;
    /// The scheduler cannot make a replica change that is due.
    SchedulerBlocked "scheduler_blocked" Warning true;
}

impl Serialize for ProblemKind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

/// Something that an operator should know. The texts start in lower case and have no final full stop.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Problem {
    /// The kind of problem.
    pub kind: ProblemKind,
    /// How urgent it is.
    pub severity: Severity,
    /// Whether it is a step of a routine operation, such as a Join, a drain or a backup, and ends by itself.
    /// The cluster is not healthy until then, but needs no attention.
    pub in_progress: bool,
    /// What is wrong, and why.
    pub message: String,
    /// What to do. Commands are in backticks.
    pub next_step: String,
    /// The Unix time in milliseconds since which the problem is known to exist. Nodes measure it in memory,
    /// so it may be later than the real start after a restart or a leader change.
    pub since_ms: Option<u64>,
    /// The nodes that need attention, in ascending order.
    pub nodes: Vec<u64>,
    /// The affected groups, in ascending order. 0 is the controller.
    pub groups: Vec<u64>,
}

impl Problem {
    /// Creates a problem with the usual severity of `kind`.
    pub fn new(kind: ProblemKind, message: impl Into<String>, next_step: impl Into<String>) -> Self {
        let severity = kind.severity();
        let message = message.into();
        let next_step = next_step.into();
        Self {
            kind,
            severity,
            in_progress: false,
            message,
            next_step,
            since_ms: None,
            nodes: Vec::new(),
            groups: Vec::new(),
        }
    }

    /// Makes it a warning that is [in progress](Self::in_progress), if `is_routine`.
    pub(super) fn routine_if(self, is_routine: bool) -> Self {
        if is_routine { Self { severity: Severity::Warning, in_progress: true, ..self } } else { self }
    }

    /// Sets the start to `age_ms` before `now_ms`.
    pub(super) fn aged(self, now_ms: u64, age_ms: impl Into<Option<u64>>) -> Self {
        Self { since_ms: age_ms.into().map(|age_ms| now_ms.saturating_sub(age_ms)), ..self }
    }

    pub(super) fn on_nodes(self, nodes: impl IntoIterator<Item = u64>) -> Self {
        Self { nodes: BTreeSet::from_iter(nodes).into_iter().collect(), ..self }
    }

    pub(super) fn in_groups(self, gids: impl IntoIterator<Item = u64>) -> Self {
        Self { groups: BTreeSet::from_iter(gids).into_iter().collect(), ..self }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.message, self.next_step)
    }
}

/// Collects groups by the cause of their problem, so that a dead node with 100 groups is not 100 problems.
pub(super) struct ByCause<C>(BTreeMap<C, (Vec<u64>, Option<u64>)>);

impl<C: Ord> ByCause<C> {
    pub fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Records that group `gid` has been affected by `cause` for `age_ms`.
    pub fn add(&mut self, cause: C, gid: u64, age_ms: Option<u64>) {
        let (gids, oldest_ms) = self.0.entry(cause).or_default();
        gids.push(gid);
        *oldest_ms = age_ms.max(*oldest_ms);
    }

    /// Returns one problem for each cause, with its groups and the earliest start.
    pub fn into_problems(self, now_ms: u64, describe: impl Fn(&C, &[u64]) -> Problem) -> Vec<Problem> {
        let problem = |(cause, (gids, age_ms)): (C, (Vec<u64>, Option<u64>))| {
            describe(&cause, &gids).in_groups(gids).aged(now_ms, age_ms)
        };
        self.0.into_iter().map(problem).collect()
    }
}
