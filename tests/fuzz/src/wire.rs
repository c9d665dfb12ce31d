//! Fuzzes the decoding of every RPC request and response. Many of these messages are also stored in Raft log
//! entries, so decoding must never panic and must survive a round trip.

use bytes::Bytes;
use flotilla_proto::{
    bootstrap_v1, ctrl_v1, freeze_v1, kv_v1, migration_v1, raft_v1, recovery_v1, restore_v1,
};
use flotilla_types::{ShardConfig, Wire};

/// A message type and its round-trip check.
pub struct MessageKind {
    /// Returns the full type name, such as `flotilla_proto::kv_v1::ScanRequest`.
    pub name: fn() -> &'static str,
    check: fn(Bytes),
}

/// The message types, indexed by the first byte of the input. Only append to this list, because the corpus
/// depends on its order. A test fails if an RPC uses a message that is missing here.
pub const MESSAGES: &[MessageKind] = &[
    message_kind::<kv_v1::CommandRequest>(),
    message_kind::<kv_v1::CommandResponse>(),
    message_kind::<kv_v1::CommandBatchRequest>(),
    message_kind::<kv_v1::CommandBatchResponse>(),
    message_kind::<kv_v1::CommandStreamRequest>(),
    message_kind::<kv_v1::CommandStreamResponse>(),
    message_kind::<kv_v1::ScanRequest>(),
    message_kind::<kv_v1::ScanResponse>(),
    message_kind::<kv_v1::GetShardsDataRequest>(),
    message_kind::<kv_v1::GetShardsDataResponse>(),
    message_kind::<kv_v1::DeleteShardsDataRequest>(),
    message_kind::<kv_v1::DeleteShardsDataResponse>(),
    message_kind::<kv_v1::GetStatusRequest>(),
    message_kind::<kv_v1::GetStatusResponse>(),
    message_kind::<kv_v1::ListLeadersRequest>(),
    message_kind::<kv_v1::ListLeadersResponse>(),
    message_kind::<kv_v1::GetDigestRequest>(),
    message_kind::<kv_v1::GetDigestResponse>(),
    message_kind::<kv_v1::Chunk>(),
    message_kind::<kv_v1::Command>(),
    message_kind::<kv_v1::Response>(),
    message_kind::<ctrl_v1::JoinRequest>(),
    message_kind::<ctrl_v1::LeaveRequest>(),
    message_kind::<ctrl_v1::MoveRequest>(),
    message_kind::<ctrl_v1::RegisterRequest>(),
    message_kind::<ctrl_v1::ReportRequest>(),
    message_kind::<ctrl_v1::LockRequest>(),
    message_kind::<ctrl_v1::UnlockRequest>(),
    message_kind::<ctrl_v1::AdminResponse>(),
    message_kind::<ctrl_v1::QueryRequest>(),
    message_kind::<ctrl_v1::QueryResponse>(),
    message_kind::<ctrl_v1::WatchConfigRequest>(),
    message_kind::<ctrl_v1::WatchConfigResponse>(),
    message_kind::<ctrl_v1::GetStatusRequest>(),
    message_kind::<ctrl_v1::GetStatusResponse>(),
    message_kind::<flotilla_shardctrler::api::command::Command>(),
    message_kind::<ShardConfig>(),
    message_kind::<ctrl_v1::CancelMoveRequest>(),
    message_kind::<ctrl_v1::MoveManyRequest>(),
    message_kind::<ctrl_v1::ConfigureRequest>(),
    message_kind::<ctrl_v1::ReportLoadsRequest>(),
    message_kind::<ctrl_v1::ReportLoadsResponse>(),
    message_kind::<ctrl_v1::PlanRebalanceRequest>(),
    message_kind::<ctrl_v1::PlanRebalanceResponse>(),
    message_kind::<ctrl_v1::ChangeReplicasRequest>(),
    message_kind::<ctrl_v1::FinishReplicaChangeRequest>(),
    message_kind::<ctrl_v1::DrainRequest>(),
    message_kind::<ctrl_v1::TransferLeaderRequest>(),
    message_kind::<ctrl_v1::TransferLocalLeaderRequest>(),
    message_kind::<ctrl_v1::TransferLocalLeaderResponse>(),
    message_kind::<ctrl_v1::NodeHeartbeatRequest>(),
    message_kind::<ctrl_v1::NodeHeartbeatResponse>(),
    message_kind::<ctrl_v1::GetSchedulerStatusRequest>(),
    message_kind::<ctrl_v1::GetSchedulerStatusResponse>(),
    message_kind::<migration_v1::PreflightRequest>(),
    message_kind::<migration_v1::PreflightResponse>(),
    message_kind::<migration_v1::StartRequest>(),
    message_kind::<migration_v1::ChangeResponse>(),
    message_kind::<migration_v1::CancelRequest>(),
    message_kind::<migration_v1::RetryRequest>(),
    message_kind::<migration_v1::ForgetRequest>(),
    message_kind::<migration_v1::GetRequest>(),
    message_kind::<migration_v1::GetResponse>(),
    message_kind::<migration_v1::ListRequest>(),
    message_kind::<migration_v1::ListResponse>(),
    message_kind::<migration_v1::WatchRequest>(),
    message_kind::<migration_v1::WatchResponse>(),
    message_kind::<migration_v1::FilesRequest>(),
    message_kind::<migration_v1::FilesResponse>(),
    message_kind::<migration_v1::PartsRequest>(),
    message_kind::<migration_v1::PartsResponse>(),
    message_kind::<migration_v1::ProposeRequest>(),
    message_kind::<migration_v1::CheckDirectoryRequest>(),
    message_kind::<migration_v1::CheckDirectoryResponse>(),
    message_kind::<migration_v1::GetWorkerStatusRequest>(),
    message_kind::<migration_v1::GetWorkerStatusResponse>(),
    message_kind::<freeze_v1::FreezeRequest>(),
    message_kind::<freeze_v1::FreezeResponse>(),
    message_kind::<restore_v1::RunRequest>(),
    message_kind::<restore_v1::RestoreProgress>(),
    message_kind::<restore_v1::StepRequest>(),
    message_kind::<restore_v1::StepResponse>(),
    message_kind::<raft_v1::AppendRequest>(),
    message_kind::<raft_v1::AppendReply>(),
    message_kind::<raft_v1::VoteRequest>(),
    message_kind::<raft_v1::VoteReply>(),
    message_kind::<raft_v1::TransferLeaderRequest>(),
    message_kind::<raft_v1::TransferLeaderReply>(),
    message_kind::<raft_v1::SnapshotFrame>(),
    message_kind::<raft_v1::SnapshotReply>(),
    message_kind::<raft_v1::Heartbeats>(),
    message_kind::<raft_v1::HeartbeatReplies>(),
    message_kind::<restore_v1::ReadFileRequest>(),
    message_kind::<restore_v1::KeepAlive>(),
    message_kind::<migration_v1::SetScheduleRequest>(),
    message_kind::<migration_v1::GetBackupsRequest>(),
    message_kind::<migration_v1::GetBackupsResponse>(),
    message_kind::<kv_v1::ResetClockRequest>(),
    message_kind::<kv_v1::ResetClockResponse>(),
    message_kind::<ctrl_v1::ResetClockRequest>(),
    message_kind::<ctrl_v1::RemoveNodeRequest>(),
    message_kind::<bootstrap_v1::InitRequest>(),
    message_kind::<bootstrap_v1::InitResponse>(),
    message_kind::<bootstrap_v1::AcceptPlanRequest>(),
    message_kind::<bootstrap_v1::AcceptPlanResponse>(),
    message_kind::<bootstrap_v1::IdentifyRequest>(),
    message_kind::<bootstrap_v1::IdentifyResponse>(),
    message_kind::<recovery_v1::InspectRequest>(),
    message_kind::<recovery_v1::InspectResponse>(),
    message_kind::<recovery_v1::BeginRequest>(),
    message_kind::<recovery_v1::FinishRequest>(),
    message_kind::<recovery_v1::StepRequest>(),
    message_kind::<recovery_v1::StepResponse>(),
    message_kind::<recovery_v1::CommitResponse>(),
    message_kind::<kv_v1::CompactRequest>(),
    message_kind::<kv_v1::CompactResponse>(),
];

const fn message_kind<T: Wire + PartialEq + std::fmt::Debug>() -> MessageKind {
    MessageKind { name: std::any::type_name::<T>, check: check_round_trip::<T> }
}

/// Runs one input: a byte that selects the message type, followed by the bytes to decode.
pub fn run(data: &[u8]) {
    let Some((kind, body)) = data.split_first() else { return };
    (MESSAGES[usize::from(*kind) % MESSAGES.len()].check)(Bytes::copy_from_slice(body));
}

fn check_round_trip<T: Wire + PartialEq + std::fmt::Debug>(bytes: Bytes) {
    let Ok(value) = T::decode_from(bytes) else { return };
    let encoded = value.to_bytes();
    match T::decode_from(encoded.clone()) {
        Ok(decoded) => assert_eq!(decoded, value, "the message changed in a round trip"),
        // A message that is nested up to the decoder's recursion limit may exceed the limit once re-encoded.
        Err(error) => assert!(error.detail.contains("recursion limit"), "re-decoding failed: {error}"),
    }
    let _ = format!("{value:?}");
}
