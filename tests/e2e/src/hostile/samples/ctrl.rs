//! Requests to the controller.

use flotilla_proto::ctrl_v1::{
    Beat, BeatRequest, CancelMove, CancelMoveRequest, ChangeReplicas, ChangeReplicasRequest, Configure,
    ConfigureRequest, Drain, DrainRequest, GetCareRequest, GetStatusRequest, HandOverRequest, Join,
    JoinRequest, Leave, LeaveRequest, Lock, LockRequest, Move, MoveMany, MoveManyRequest, MoveRequest,
    NewGroup, Placed, PlacedRequest, PlanRebalanceRequest, QueryRequest, Register, RegisterRequest, Report,
    ReportLoadsRequest, ReportRequest, ShardLoad, TransferLeaderRequest, Unlock, UnlockRequest,
    WatchConfigRequest, beat,
};
use flotilla_types::Wire;

use super::{NOBODY, Valid, valid};

fn ctrl(method: &str, request: &impl Wire) -> Valid {
    valid("ctrl.v1.ShardCtrlerService", method, request)
}

/// A request for every method.
pub fn requests() -> Vec<Valid> {
    [shards(), nodes(), replicas(), others()].into_iter().flatten().collect()
}

fn shards() -> Vec<Valid> {
    let join = Join { groups: vec![NewGroup { gid: 1, nodes: vec![NOBODY, NOBODY + 1] }] };
    let one = Move { shard: 1, gid: NOBODY };
    let many = MoveMany { base: 1, moves: vec![one, one] };
    let loads = vec![ShardLoad { shard: 1, bytes: u64::MAX, milli_ops: u64::MAX }];
    vec![
        ctrl("Join", &JoinRequest { request_id: 1, join: Some(join) }),
        ctrl("Leave", &LeaveRequest { request_id: 2, leave: Some(Leave { gids: vec![NOBODY] }) }),
        ctrl("Move", &MoveRequest { request_id: 3, r#move: Some(one) }),
        ctrl("CancelMove", &CancelMoveRequest { request_id: 4, cancel: Some(CancelMove { shard: 1 }) }),
        ctrl("MoveMany", &MoveManyRequest { request_id: 5, moves: Some(many) }),
        ctrl("ReportLoads", &ReportLoadsRequest { gid: NOBODY, incarnation: 1, shards: loads }),
        ctrl("PlanRebalance", &PlanRebalanceRequest { tolerance_percent: u64::MAX }),
    ]
}

fn nodes() -> Vec<Valid> {
    let (cluster, address, zone) = ("f".repeat(32), "h:1".to_owned(), "z".to_owned());
    let register = Register { cluster, node: NOBODY, disk: 3, address, zone };
    let group =
        beat::Group { gid: 1, leads: true, term: u64::MAX, lags: [(1, 2)].into(), ..Default::default() };
    let beat = Beat { node: NOBODY, disk: 3, groups: vec![group], stopping: true, stopped: vec![1] };
    vec![
        ctrl("Register", &RegisterRequest { register: Some(register) }),
        ctrl("Drain", &DrainRequest { request_id: 6, drain: Some(Drain { node: NOBODY, undo: false }) }),
        ctrl("Beat", &BeatRequest { beat: Some(beat) }),
        ctrl("GetCare", &GetCareRequest {}),
    ]
}

fn replicas() -> Vec<Valid> {
    let change = ChangeReplicas { gid: NOBODY, incarnation: 1, add: NOBODY, remove: NOBODY + 1, cause: 1 };
    let placed = Placed { gid: NOBODY, incarnation: 1, revision: 2, members: vec![3, 4] };
    let report = Report { gid: NOBODY, ..Default::default() };
    vec![
        ctrl("Report", &ReportRequest { report: Some(report) }),
        ctrl("ChangeReplicas", &ChangeReplicasRequest { request_id: 7, change: Some(change) }),
        ctrl("Placed", &PlacedRequest { placed: Some(placed) }),
        ctrl("TransferLeader", &TransferLeaderRequest { gid: NOBODY, node: NOBODY }),
        ctrl("HandOver", &HandOverRequest { gid: NOBODY, incarnation: 1, member: NOBODY }),
    ]
}

fn others() -> Vec<Valid> {
    let name = || "wild".to_owned();
    let configure = Configure { name: name(), value: "1".to_owned() };
    let lock = Lock { name: name(), holder: "h".to_owned(), ttl_ms: 50, again: false };
    vec![
        ctrl("Configure", &ConfigureRequest { request_id: 8, configure: Some(configure) }),
        ctrl("Lock", &LockRequest { request_id: 9, lock: Some(lock) }),
        ctrl("Unlock", &UnlockRequest { request_id: 10, unlock: Some(Unlock { name: name(), token: 1 }) }),
        ctrl("Query", &QueryRequest { num: Some(1), directory: true, stale: true }),
        ctrl("WatchConfig", &WatchConfigRequest { config: 1, revision: 1 }),
        ctrl("GetStatus", &GetStatusRequest {}),
    ]
}
