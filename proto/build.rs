//! Compiles `proto/*.proto` without protoc: protox parses, tonic-prost-build generates.

use std::error::Error;
use std::path::PathBuf;

use prost::Message;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let mut files: Vec<PathBuf> =
        std::fs::read_dir("proto")?.map(|entry| entry.map(|entry| entry.path())).collect::<Result<_, _>>()?;
    files.retain(|path| path.extension().is_some_and(|ext| ext == "proto"));
    files.sort();
    let descriptors = protox::compile(&files, ["proto"])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let mut config = tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        .build_transport(false)
        .codec_path("crate::codec::ReservingCodec");
    for (message, path) in EXTERN {
        config = config.extern_path(*message, *path);
    }
    config.compile_fds(descriptors)?;
    Ok(())
}

/// The messages that are not generated, because another crate defines them by hand. The state machines and
/// the gRPC services thereby share one Rust type.
const EXTERN: &[(&str, &str)] = &[
    (".flotilla.ctrl.v1.ShardConfig", "::flotilla_types::ShardConfig"),
    (".flotilla.kv.v1.Op", "::flotilla_shardkv_api::Op"),
    (".flotilla.kv.v1.Get", "::flotilla_shardkv_api::Get"),
    (".flotilla.kv.v1.Put", "::flotilla_shardkv_api::Put"),
    (".flotilla.kv.v1.Append", "::flotilla_shardkv_api::Append"),
    (".flotilla.kv.v1.Delete", "::flotilla_shardkv_api::Delete"),
    (".flotilla.kv.v1.CompareAndSet", "::flotilla_shardkv_api::CompareAndSet"),
    (".flotilla.kv.v1.Txn", "::flotilla_shardkv_api::Txn"),
    (".flotilla.kv.v1.Compare", "::flotilla_shardkv_api::Compare"),
    (".flotilla.kv.v1.AttemptId", "::flotilla_shardkv_api::txn::AttemptId"),
    (".flotilla.kv.v1.IntentId", "::flotilla_shardkv_api::txn::IntentId"),
    (".flotilla.kv.v1.Prepare", "::flotilla_shardkv_api::txn::Prepare"),
    (".flotilla.kv.v1.Evaluation", "::flotilla_shardkv_api::txn::Evaluation"),
    (".flotilla.kv.v1.Vote", "::flotilla_shardkv_api::txn::Vote"),
    (".flotilla.kv.v1.ReadVote", "::flotilla_shardkv_api::txn::ReadVote"),
    (".flotilla.kv.v1.Verdict", "::flotilla_shardkv_api::txn::Verdict"),
    (".flotilla.kv.v1.Finish", "::flotilla_shardkv_api::txn::Finish"),
    (".flotilla.kv.v1.Resolution", "::flotilla_shardkv_api::txn::Resolution"),
    (".flotilla.kv.v1.Inquire", "::flotilla_shardkv_api::txn::Inquire"),
    (".flotilla.kv.v1.Increment", "::flotilla_shardkv_api::Increment"),
    (".flotilla.kv.v1.Expire", "::flotilla_shardkv_api::Expire"),
    (".flotilla.kv.v1.IdempotencyKey", "::flotilla_shardkv_api::IdempotencyKey"),
    (".flotilla.kv.v1.WriteId", "::flotilla_shardkv_api::WriteId"),
    (".flotilla.kv.v1.Code", "::flotilla_shardkv_api::Code"),
    (".flotilla.kv.v1.Hint", "::flotilla_shardkv_api::Hint"),
    (".flotilla.kv.v1.Reply", "::flotilla_shardkv_api::Reply"),
    (".flotilla.kv.v1.ScanRow", "::flotilla_shardkv_api::ScanRow"),
    (".flotilla.kv.v1.EventKind", "::flotilla_shardkv_api::feed::EventKind"),
    (".flotilla.kv.v1.Event", "::flotilla_shardkv_api::feed::Event"),
    (".flotilla.kv.v1.FeedPosition", "::flotilla_shardkv_api::feed::FeedPosition"),
    (".flotilla.kv.v1.ShardChanges", "::flotilla_shardkv_api::feed::ShardChanges"),
    (".flotilla.kv.v1.TransferPhase", "::flotilla_shardkv_api::TransferPhase"),
    (".flotilla.kv.v1.TransferCursor", "::flotilla_shardkv_api::TransferCursor"),
    (".flotilla.kv.v1.ShardPhase", "::flotilla_shardkv_api::ShardPhase"),
    (".flotilla.kv.v1.ShardStatus", "::flotilla_shardkv_api::ShardStatus"),
    (".flotilla.kv.v1.IntentStatus", "::flotilla_shardkv_api::IntentStatus"),
    (".flotilla.kv.v1.MoveStatus", "::flotilla_shardkv_api::MoveStatus"),
    (".flotilla.kv.v1.Freeze", "::flotilla_shardkv_api::freeze::Freeze"),
    (".flotilla.kv.v1.Thaw", "::flotilla_shardkv_api::freeze::Thaw"),
    (".flotilla.kv.v1.RenewFreeze", "::flotilla_shardkv_api::freeze::RenewFreeze"),
    (".flotilla.kv.v1.FreezeProof", "::flotilla_shardkv_api::FreezeProof"),
    (".flotilla.kv.v1.GroupStatus", "::flotilla_shardkv_api::GroupStatus"),
    (".flotilla.ctrl.v1.NewGroup", "::flotilla_shardctrler_api::command::NewGroup"),
    (".flotilla.ctrl.v1.Join", "::flotilla_shardctrler_api::command::Join"),
    (".flotilla.ctrl.v1.Leave", "::flotilla_shardctrler_api::command::Leave"),
    (".flotilla.ctrl.v1.Move", "::flotilla_shardctrler_api::command::Move"),
    (".flotilla.ctrl.v1.CancelMove", "::flotilla_shardctrler_api::command::CancelMove"),
    (".flotilla.ctrl.v1.MoveMany", "::flotilla_shardctrler_api::command::MoveMany"),
    (".flotilla.ctrl.v1.Configure", "::flotilla_shardctrler_api::command::Configure"),
    (".flotilla.ctrl.v1.ClusterSettings", "::flotilla_shardctrler_api::ClusterSettings"),
    (".flotilla.ctrl.v1.Register", "::flotilla_shardctrler_api::command::Register"),
    (".flotilla.ctrl.v1.Report", "::flotilla_shardctrler_api::command::Report"),
    (".flotilla.ctrl.v1.Lock", "::flotilla_shardctrler_api::command::Lock"),
    (".flotilla.ctrl.v1.Unlock", "::flotilla_shardctrler_api::command::Unlock"),
    (".flotilla.ctrl.v1.ChangeReplicas", "::flotilla_shardctrler_api::command::ChangeReplicas"),
    (".flotilla.ctrl.v1.FinishReplicaChange", "::flotilla_shardctrler_api::command::FinishReplicaChange"),
    (".flotilla.ctrl.v1.Drain", "::flotilla_shardctrler_api::command::Drain"),
    (".flotilla.ctrl.v1.RemoveNode", "::flotilla_shardctrler_api::command::RemoveNode"),
    (".flotilla.ctrl.v1.RemovedDisk", "::flotilla_shardctrler_api::RemovedDisk"),
    (".flotilla.ctrl.v1.ChangeCause", "::flotilla_shardctrler_api::ChangeCause"),
    (".flotilla.ctrl.v1.ReplicaChange", "::flotilla_shardctrler_api::ReplicaChange"),
    (".flotilla.ctrl.v1.Replica", "::flotilla_shardctrler_api::Replica"),
    (".flotilla.ctrl.v1.GroupState", "::flotilla_shardctrler_api::GroupState"),
    (".flotilla.ctrl.v1.GroupRecord", "::flotilla_shardctrler_api::GroupRecord"),
    (".flotilla.ctrl.v1.NodeRecord", "::flotilla_shardctrler_api::NodeRecord"),
    (".flotilla.ctrl.v1.Registry", "::flotilla_shardctrler_api::Registry"),
    (".flotilla.ctrl.v1.Recovery", "::flotilla_shardctrler_api::Recovery"),
    (".flotilla.ctrl.v1.Recovery.RecoveryPhase", "::flotilla_shardctrler_api::RecoveryPhase"),
    (".flotilla.ctrl.v1.RecoveredGroup", "::flotilla_shardctrler_api::RecoveredGroup"),
    (".flotilla.ctrl.v1.RecoveredGroup.RecoveryAction", "::flotilla_shardctrler_api::RecoveryAction"),
    (".flotilla.ctrl.v1.ShardLosses", "::flotilla_shardctrler_api::ShardLosses"),
    (".flotilla.ctrl.v1.RefillSource", "::flotilla_shardctrler_api::RefillSource"),
    (".flotilla.ctrl.v1.AccessRules", "::flotilla_shardctrler_api::access::AccessRules"),
    (".flotilla.ctrl.v1.AccessChange", "::flotilla_shardctrler_api::access::AccessChange"),
    (".flotilla.ctrl.v1.User", "::flotilla_shardctrler_api::access::User"),
    (".flotilla.ctrl.v1.TokenRecord", "::flotilla_shardctrler_api::access::TokenRecord"),
    (".flotilla.ctrl.v1.Role", "::flotilla_shardctrler_api::access::Role"),
    (".flotilla.ctrl.v1.Grant", "::flotilla_shardctrler_api::access::Grant"),
    (".flotilla.ctrl.v1.NewUser", "::flotilla_shardctrler_api::access::NewUser"),
    (".flotilla.ctrl.v1.UserRole", "::flotilla_shardctrler_api::access::UserRole"),
    (".flotilla.ctrl.v1.NewToken", "::flotilla_shardctrler_api::access::NewToken"),
    (".flotilla.ctrl.v1.UserToken", "::flotilla_shardctrler_api::access::UserToken"),
    (".flotilla.ctrl.v1.Code", "::flotilla_shardctrler_api::Code"),
    (".flotilla.ctrl.v1.Response", "::flotilla_shardctrler_api::Response"),
    (".flotilla.migration.v1.JobState", "::flotilla_cloud_migration_api::JobState"),
    (".flotilla.migration.v1.JobTarget", "::flotilla_cloud_migration_api::JobTarget"),
    (".flotilla.migration.v1.JobOptions", "::flotilla_cloud_migration_api::JobOptions"),
    (".flotilla.migration.v1.Job", "::flotilla_cloud_migration_api::Job"),
    (".flotilla.migration.v1.JobOwner", "::flotilla_cloud_migration_api::JobOwner"),
    (".flotilla.migration.v1.JobFreeze", "::flotilla_cloud_migration_api::JobFreeze"),
    (".flotilla.migration.v1.JobGroup", "::flotilla_cloud_migration_api::JobGroup"),
    (".flotilla.migration.v1.FreezeAck", "::flotilla_cloud_migration_api::FreezeAck"),
    (".flotilla.migration.v1.JobTotals", "::flotilla_cloud_migration_api::JobTotals"),
    (".flotilla.migration.v1.Compensation", "::flotilla_cloud_migration_api::Compensation"),
    (".flotilla.migration.v1.JobFailure", "::flotilla_cloud_migration_api::JobFailure"),
    (".flotilla.migration.v1.JobEvent", "::flotilla_cloud_migration_api::JobEvent"),
    (".flotilla.migration.v1.DumpFile", "::flotilla_cloud_migration_api::DumpFile"),
    (".flotilla.migration.v1.FileMeta", "::flotilla_cloud_migration_api::FileMeta"),
    (".flotilla.migration.v1.MultipartUpload", "::flotilla_cloud_migration_api::MultipartUpload"),
    (".flotilla.migration.v1.UploadedPart", "::flotilla_cloud_migration_api::UploadedPart"),
    (".flotilla.migration.v1.JobOptions.FreezeUntil", "::flotilla_cloud_migration_api::FreezeUntil"),
    (
        ".flotilla.migration.v1.Compensation.CompensationKind",
        "::flotilla_cloud_migration_api::CompensationKind",
    ),
    (".flotilla.migration.v1.DumpFile.FileStage", "::flotilla_cloud_migration_api::FileStage"),
    (".flotilla.migration.v1.BackupSchedule", "::flotilla_cloud_migration_api::BackupSchedule"),
    (".flotilla.migration.v1.BackupRecord", "::flotilla_cloud_migration_api::BackupRecord"),
    (".flotilla.migration.v1.Backups", "::flotilla_cloud_migration_api::Backups"),
    (".flotilla.migration.v1.RestoreRecord", "::flotilla_cloud_migration_api::RestoreRecord"),
    (".flotilla.migration.v1.RestoreRecord.RestoreOutcome", "::flotilla_cloud_migration_api::RestoreOutcome"),
];
