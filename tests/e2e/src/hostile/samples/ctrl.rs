//! Sample requests for the controller service.

use flotilla_proto::bootstrap_v1::{AcceptPlanRequest, IdentifyRequest, InitRequest, Plan, plan};
use flotilla_proto::ctrl_v1::access::{Change, NewUser};
use flotilla_proto::ctrl_v1::{
    CancelMove, CancelMoveRequest, ChangeReplicas, ChangeReplicasRequest, Configure, ConfigureRequest, Drain,
    DrainRequest, FinishReplicaChange, FinishReplicaChangeRequest, GetSchedulerStatusRequest,
    GetStatusRequest, Join, JoinRequest, Leave, LeaveRequest, Lock, LockRequest, Move, MoveMany,
    MoveManyRequest, MoveRequest, NewGroup, NodeHeartbeat, NodeHeartbeatRequest, PlanRebalanceRequest,
    QueryRequest, Register, RegisterRequest, RemoveNode, RemoveNodeRequest, Report, ReportLoadsRequest,
    ReportRequest, ShardLoad, TransferLeaderRequest, TransferLocalLeaderRequest, Unlock, UnlockRequest,
    WatchConfigRequest, node_heartbeat,
};
use flotilla_proto::ctrl_v1::{
    ChangeAccessRequest, Finalize, FinalizeRequest, GetAccessRequest, PlanJoinRequest, WatchTopologyRequest,
};
use flotilla_types::Wire;

use super::{SampleRequest, UNUSED_ID, sample};

fn ctrl(method: &str, request: &impl Wire) -> SampleRequest {
    sample("ctrl.v1.ShardCtrlerService", method, request)
}

/// Returns a request for every method.
pub fn requests() -> Vec<SampleRequest> {
    [shard_requests(), node_requests(), replica_requests(), other_requests()].into_iter().flatten().collect()
}

fn shard_requests() -> Vec<SampleRequest> {
    let join = Join { groups: vec![NewGroup { gid: 1, nodes: vec![UNUSED_ID, UNUSED_ID + 1] }] };
    let shard_move = Move { shard: 1, gid: UNUSED_ID };
    let move_many = MoveMany { base: 1, moves: vec![shard_move, shard_move] };
    let shards = vec![ShardLoad { shard: 1, bytes: u64::MAX, milli_ops: u64::MAX }];
    let groups = vec![flotilla_proto::ctrl_v1::GroupLoadReport { gid: UNUSED_ID, incarnation: 1, shards }];
    vec![
        ctrl("Join", &JoinRequest { request_id: 1, join: Some(join) }),
        ctrl("Leave", &LeaveRequest { request_id: 2, leave: Some(Leave { gids: vec![UNUSED_ID] }) }),
        ctrl("Move", &MoveRequest { request_id: 3, r#move: Some(shard_move) }),
        ctrl("CancelMove", &CancelMoveRequest { request_id: 4, cancel: Some(CancelMove { shard: 1 }) }),
        ctrl("MoveMany", &MoveManyRequest { request_id: 5, moves: Some(move_many) }),
        ctrl("ReportLoads", &ReportLoadsRequest { groups }),
        ctrl("PlanJoin", &PlanJoinRequest { count: 1024 }),
        ctrl("PlanRebalance", &PlanRebalanceRequest { tolerance_percent: u64::MAX }),
    ]
}

fn node_requests() -> Vec<SampleRequest> {
    let cluster = "f".repeat(32);
    let address = "h:1".to_owned();
    let zone = "z".to_owned();
    let register = Register {
        cluster,
        node: UNUSED_ID,
        disk: 3,
        address,
        peer_address: "h:2".to_owned(),
        redis_address: "h:3".to_owned(),
        zone,
        cluster_version_min: 1,
        cluster_version_max: 1,
    };
    let group = node_heartbeat::Group {
        gid: 1,
        is_leader: true,
        term: u64::MAX,
        lags: [(1, 2)].into(),
        ..Default::default()
    };
    let heartbeat = NodeHeartbeat {
        node: UNUSED_ID,
        disk: 3,
        groups: vec![group],
        broken_links: vec![1],
        stopping: true,
        stopped_gids: vec![1],
        diverged_gids: vec![1],
        disk_low: true,
        access_revision: Some(u64::MAX),
    };
    let remove = Some(RemoveNode { node: UNUSED_ID });
    let controllers = vec![plan::Controller { node: UNUSED_ID, disk: 3, address: "h:1".to_owned() }];
    let plan = Some(Plan { id: 1, shards: 2, controllers, cluster_version: 1 });
    let bootstrap = "bootstrap.v1.BootstrapService";
    vec![
        sample(bootstrap, "Init", &InitRequest { shards: 2 }),
        sample(bootstrap, "AcceptPlan", &AcceptPlanRequest { plan }),
        sample(bootstrap, "Identify", &IdentifyRequest { disk: 3 }),
        ctrl(
            "Finalize",
            &FinalizeRequest { request_id: 41, finalize: Some(Finalize { cluster_version: 2 }) },
        ),
        ctrl("RemoveNode", &RemoveNodeRequest { request_id: 25, remove }),
        ctrl("Register", &RegisterRequest { register: Some(register), signed_copy: vec![vec![1]] }),
        ctrl(
            "Drain",
            &DrainRequest {
                request_id: 6,
                drain: Some(Drain { node: UNUSED_ID, undo: false, force: false }),
            },
        ),
        ctrl(
            "NodeHeartbeat",
            &NodeHeartbeatRequest { heartbeat: Some(heartbeat), signed_copy: vec![vec![1]] },
        ),
        ctrl("GetSchedulerStatus", &GetSchedulerStatusRequest {}),
    ]
}

fn replica_requests() -> Vec<SampleRequest> {
    let change = ChangeReplicas {
        gid: UNUSED_ID,
        incarnation: 1,
        add: UNUSED_ID,
        remove: UNUSED_ID + 1,
        cause: 1,
        force: false,
    };
    let finish_change =
        FinishReplicaChange { gid: UNUSED_ID, incarnation: 1, revision: 2, members: vec![3, 4] };
    let report = Report { gid: UNUSED_ID, ..Default::default() };
    vec![
        ctrl("Report", &ReportRequest { report: Some(report) }),
        ctrl("ChangeReplicas", &ChangeReplicasRequest { request_id: 7, change: Some(change) }),
        ctrl("FinishReplicaChange", &FinishReplicaChangeRequest { finish: Some(finish_change) }),
        ctrl("TransferLeader", &TransferLeaderRequest { gid: UNUSED_ID, node: UNUSED_ID }),
        ctrl(
            "TransferLocalLeader",
            &TransferLocalLeaderRequest { gid: UNUSED_ID, incarnation: 1, member: UNUSED_ID },
        ),
    ]
}

fn other_requests() -> Vec<SampleRequest> {
    let name = || "wild".to_owned();
    let configure = Configure { name: name(), value: "1".to_owned(), force: false };
    let lock = Lock { holder: "h".to_owned(), ttl_ms: 50, maybe_duplicate: false };
    let user = NewUser { name: name(), roles: vec![name()], token_hash: vec![7; 32] };
    let change = Some(Change::AddUser(user).into());
    vec![
        ctrl("ChangeAccess", &ChangeAccessRequest { request_id: 26, change, wait_ms: 1 }),
        ctrl("GetAccess", &GetAccessRequest {}),
        ctrl("WatchTopology", &WatchTopologyRequest { config: 1, revision: 1, access_revision: 1 }),
        ctrl("Configure", &ConfigureRequest { request_id: 8, configure: Some(configure) }),
        ctrl("Lock", &LockRequest { request_id: 9, lock: Some(lock) }),
        ctrl("Unlock", &UnlockRequest { request_id: 10, unlock: Some(Unlock { token: 1 }) }),
        ctrl("ResetClock", &flotilla_proto::ctrl_v1::ResetClockRequest { clock_ms: 9 }),
        ctrl("Query", &QueryRequest { num: Some(1), registry: true, stale: true, known: None }),
        ctrl("WatchConfig", &WatchConfigRequest { config: 1, revision: 1, deltas: true }),
        ctrl("GetStatus", &GetStatusRequest {}),
    ]
}
