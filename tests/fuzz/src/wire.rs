//! Every message that a method of a service takes or answers. Many of them are commands of the log as well, so decoding must
//! be total and stable.

use bytes::Bytes;
use flotilla_proto::{ctrl_v1, freeze_v1, kv_v1, migration_v1, raft_v1, restore_v1};
use flotilla_types::{ShardConfig, Wire};

/// What one kind of message is called, and what it must hold to.
pub struct Kind {
    /// With its module: `flotilla_proto::kv_v1::ScanRequest`.
    pub name: fn() -> &'static str,
    check: fn(Bytes),
}

/// What the first byte chooses from. Append only: the corpus depends on the order. The corpus test fails if a method
/// of the services takes or answers something else.
pub const MESSAGES: &[Kind] = &[
    of::<kv_v1::CommandRequest>(),
    of::<kv_v1::CommandResponse>(),
    of::<kv_v1::CommandBatchRequest>(),
    of::<kv_v1::CommandBatchResponse>(),
    of::<kv_v1::CommandStreamRequest>(),
    of::<kv_v1::CommandStreamResponse>(),
    of::<kv_v1::ScanRequest>(),
    of::<kv_v1::ScanResponse>(),
    of::<kv_v1::GetShardsDataRequest>(),
    of::<kv_v1::GetShardsDataResponse>(),
    of::<kv_v1::DeleteShardsDataRequest>(),
    of::<kv_v1::DeleteShardsDataResponse>(),
    of::<kv_v1::GetStatusRequest>(),
    of::<kv_v1::GetStatusResponse>(),
    of::<kv_v1::GetLedRequest>(),
    of::<kv_v1::GetLedResponse>(),
    of::<kv_v1::GetDigestRequest>(),
    of::<kv_v1::GetDigestResponse>(),
    of::<kv_v1::Chunk>(),
    of::<kv_v1::Command>(),
    of::<kv_v1::Response>(),
    of::<ctrl_v1::JoinRequest>(),
    of::<ctrl_v1::LeaveRequest>(),
    of::<ctrl_v1::MoveRequest>(),
    of::<ctrl_v1::RegisterRequest>(),
    of::<ctrl_v1::ReportRequest>(),
    of::<ctrl_v1::LockRequest>(),
    of::<ctrl_v1::UnlockRequest>(),
    of::<ctrl_v1::AdminResponse>(),
    of::<ctrl_v1::QueryRequest>(),
    of::<ctrl_v1::QueryResponse>(),
    of::<ctrl_v1::WatchConfigRequest>(),
    of::<ctrl_v1::WatchConfigResponse>(),
    of::<ctrl_v1::GetStatusRequest>(),
    of::<ctrl_v1::GetStatusResponse>(),
    of::<flotilla_shardctrler::api::command::Command>(),
    of::<ShardConfig>(),
    of::<ctrl_v1::CancelMoveRequest>(),
    of::<ctrl_v1::MoveManyRequest>(),
    of::<ctrl_v1::ConfigureRequest>(),
    of::<ctrl_v1::ReportLoadsRequest>(),
    of::<ctrl_v1::ReportLoadsResponse>(),
    of::<ctrl_v1::PlanRebalanceRequest>(),
    of::<ctrl_v1::PlanRebalanceResponse>(),
    of::<ctrl_v1::ChangeReplicasRequest>(),
    of::<ctrl_v1::PlacedRequest>(),
    of::<ctrl_v1::DrainRequest>(),
    of::<ctrl_v1::TransferLeaderRequest>(),
    of::<ctrl_v1::HandOverRequest>(),
    of::<ctrl_v1::HandOverResponse>(),
    of::<ctrl_v1::BeatRequest>(),
    of::<ctrl_v1::BeatResponse>(),
    of::<ctrl_v1::GetCareRequest>(),
    of::<ctrl_v1::GetCareResponse>(),
    of::<migration_v1::PreflightRequest>(),
    of::<migration_v1::PreflightResponse>(),
    of::<migration_v1::StartRequest>(),
    of::<migration_v1::ChangeResponse>(),
    of::<migration_v1::CancelRequest>(),
    of::<migration_v1::RetryRequest>(),
    of::<migration_v1::ForgetRequest>(),
    of::<migration_v1::GetRequest>(),
    of::<migration_v1::GetResponse>(),
    of::<migration_v1::ListRequest>(),
    of::<migration_v1::ListResponse>(),
    of::<migration_v1::WatchRequest>(),
    of::<migration_v1::WatchResponse>(),
    of::<migration_v1::FilesRequest>(),
    of::<migration_v1::FilesResponse>(),
    of::<migration_v1::PartsRequest>(),
    of::<migration_v1::PartsResponse>(),
    of::<migration_v1::ProposeRequest>(),
    of::<migration_v1::WorkRequest>(),
    of::<migration_v1::WorkResponse>(),
    of::<freeze_v1::FreezeRequest>(),
    of::<freeze_v1::FreezeResponse>(),
    of::<restore_v1::RunRequest>(),
    of::<restore_v1::Progress>(),
    of::<restore_v1::StepRequest>(),
    of::<restore_v1::StepResponse>(),
    of::<raft_v1::AppendRequest>(),
    of::<raft_v1::AppendReply>(),
    of::<raft_v1::VoteRequest>(),
    of::<raft_v1::VoteReply>(),
    of::<raft_v1::TransferLeaderRequest>(),
    of::<raft_v1::TransferLeaderReply>(),
    of::<raft_v1::SnapshotFrame>(),
    of::<raft_v1::SnapshotReply>(),
    of::<raft_v1::Heartbeats>(),
    of::<raft_v1::HeartbeatReplies>(),
    of::<restore_v1::ReadFileRequest>(),
    of::<restore_v1::Beat>(),
];

const fn of<T: Wire + PartialEq + std::fmt::Debug>() -> Kind {
    Kind { name: std::any::type_name::<T>, check: check::<T> }
}

/// One message: its kind, then its bytes.
pub fn run(data: &[u8]) {
    let Some((kind, body)) = data.split_first() else { return };
    (MESSAGES[usize::from(*kind) % MESSAGES.len()].check)(Bytes::copy_from_slice(body));
}

fn check<T: Wire + PartialEq + std::fmt::Debug>(bytes: Bytes) {
    let Ok(value) = T::decode_from(bytes) else { return };
    let again = value.to_bytes();
    match T::decode_from(again.clone()) {
        Ok(decoded) => assert_eq!(decoded, value, "decoding what was encoded gives another value"),
        // What is nested to the decoder's limit may be deeper once it is written out in full.
        Err(error) => assert!(error.detail.contains("recursion limit"), "own bytes do not decode: {error}"),
    }
    let _ = format!("{value:?}");
}
