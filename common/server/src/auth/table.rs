//! The level of access that each RPC and HTTP route needs.
//!
//! Paths are compared byte for byte, as the routers do: there is no decoding and no normalisation. A path
//! that is missing here is not served, even by a node that does not enforce access control.

use http::Method;

use self::Level::{Admin, AdminRead, FormerNode, Node, Public, User};

/// Who may make a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Level {
    /// Anyone, without credentials.
    Public,
    /// Any enabled user. If the call names keys, its handler must check them with the
    /// [`Caller`](crate::auth::Caller).
    User,
    /// An admin. The call changes nothing.
    AdminRead,
    /// An admin. The call is written to the audit log.
    Admin,
    /// A node, on the peer port.
    Node,
    /// Like `Node`, but also a node that has been removed, so that it can find that out.
    FormerNode,
}

impl Level {
    /// Returns whether the call exists only on the peer port.
    pub fn is_node_only(self) -> bool {
        matches!(self, Node | FormerNode)
    }
}

/// The methods of one service, by level.
pub type Methods = &'static [(Level, &'static [&'static str])];

/// Every gRPC service.
pub const RPCS: &[(&str, Methods)] = &[
    (
        "flotilla.v1.Kv",
        &[
            (User, &["Get", "Put", "Append", "Delete", "CompareAndSet", "Increment", "Expire", "KeepAlive"]),
            (User, &["Txn", "Scan", "Count", "DeletePrefix", "Watch", "Lock", "Unlock"]),
        ],
    ),
    (
        "flotilla.kv.v1.ShardKvService",
        &[
            (User, &["Command", "CommandStream", "Scan", "Changes", "PollLock"]),
            (User, &["GetStatus", "ListLeaders"]),
            (AdminRead, &["GetDigest"]),
            (Admin, &["ResetClock", "Compact"]),
            (Node, &["GetShardsData", "DeleteShardsData", "Reserve", "PollKey"]),
        ],
    ),
    ("flotilla.kv.v1.TxnService", &[(Node, &["Steps", "LargeCommand"])]),
    (
        "flotilla.raft.v1.RaftService",
        &[(Node, &["StreamAppends", "CheckLeaders", "Vote", "TransferLeader", "InstallSnapshot"])],
    ),
    (
        "flotilla.ctrl.v1.ShardCtrlerService",
        &[
            (User, &["Query", "WatchConfig", "GetStatus", "GetSchedulerStatus"]),
            (AdminRead, &["PlanJoin", "PlanRebalance", "GetAccess"]),
            (Admin, &["Lock", "Unlock"]),
            (Admin, &["Join", "Leave", "Move", "CancelMove", "MoveMany", "Configure", "ResetClock"]),
            (Admin, &["ChangeReplicas", "Drain", "Finalize", "RemoveNode", "TransferLeader", "ChangeAccess"]),
            (Node, &["Register", "Report", "ReportLoads", "NodeHeartbeat"]),
            (Node, &["FinishReplicaChange", "TransferLocalLeader", "WatchTopology"]),
        ],
    ),
    (
        "flotilla.migration.v1.MigrationService",
        &[
            (AdminRead, &["Get", "List", "Watch", "Files", "Parts", "GetBackups"]),
            (Admin, &["Preflight", "Start", "Cancel", "Retry", "Forget", "SetSchedule", "ChangeCutover"]),
            (Node, &["Propose", "GetWorkerStatus", "CheckDirectory", "WriteIncrement"]),
        ],
    ),
    ("flotilla.export.v1.ExportService", &[(User, &["Begin", "Read", "Renew"]), (Node, &["Step"])]),
    ("flotilla.freeze.v1.FreezeService", &[(Admin, &["Thaw"]), (Node, &["Step", "Cut"])]),
    ("flotilla.redis.v1.RedisService", &[(Node, &["Deliver", "Count", "Clients", "Forward"])]),
    ("flotilla.etcd.v1.KeyspaceService", &[(AdminRead, &["List", "Read"]), (Admin, &["Write"])]),
    ("flotilla.restore.v1.RestoreService", &[(Admin, &["Run"]), (Node, &["Step", "ReadFile"])]),
    (
        "flotilla.recovery.v1.RecoveryService",
        &[(AdminRead, &["Inspect"]), (Admin, &["Begin", "Finish"]), (Node, &["Step"])],
    ),
    (
        "flotilla.bootstrap.v1.BootstrapService",
        &[(Admin, &["Init"]), (Node, &["AcceptPlan"]), (FormerNode, &["Identify"])],
    ),
    (
        "flotilla.monitor.v1.MonitorService",
        &[
            (User, &["GetActivity", "GetKeyspaces"]),
            (AdminRead, &["GetDiagnostics", "GetLogFilter"]),
            (Admin, &["SetLogFilter"]),
        ],
    ),
    ("grpc.health.v1.Health", &[(Public, &["Check"]), (User, &["Watch"])]),
    ("grpc.reflection.v1.ServerReflection", &[(User, &["ServerReflectionInfo"])]),
    ("grpc.reflection.v1alpha.ServerReflection", &[(User, &["ServerReflectionInfo"])]),
];

/// Returns the level of the RPC at `path`, which is `/package.Service/Method`, or `None` if there is none.
pub fn rpc_level(path: &str) -> Option<Level> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    let (_, levels) = RPCS.iter().find(|(name, _)| *name == service)?;
    levels.iter().find(|(_, methods)| methods.contains(&method)).map(|(level, _)| *level)
}

/// Returns the level of an HTTP request, or `None` if there is no such route.
pub fn http_level(method: &Method, path: &str) -> Option<Level> {
    match path {
        "/healthz" | "/readyz" | "/v1/openapi.json" => Some(Public),
        _ if path == "/" || path.strip_prefix("/assets/").is_some_and(|name| !name.contains('/')) => {
            Some(Public)
        }
        "/metrics" | "/v1" | "/api/overview" => Some(User),
        "/api/move" | "/api/cancel-move" | "/api/transfer-leader" | "/api/drain" => Some(Admin),
        _ if path.starts_with("/v1/") || path.starts_with("/api/databases/") => Some(User),
        "/api/cloud-migration" if matches!(*method, Method::GET | Method::HEAD) => Some(AdminRead),
        "/api/cloud-migration" | "/api/cloud-migration/cancel" => Some(Admin),
        _ => None,
    }
}
