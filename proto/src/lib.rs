//! The gRPC protocol: `.proto` files and the code generated from them.
//!
//! * `proto/*.proto` are the contract. Messages that are replicated are defined once, in an `api` crate, and
//!   mapped here by name ([`kv_v1`], [`ctrl_v1`] use them directly), so no conversion can lose a field.
//! * [`identity`]: which cluster a request is meant for.
//! * [`cursor`]: the opaque cursor of a scan, the one corner that uses bincode.

mod codec;
pub mod cursor;
pub mod identity;

/// Raft between the replicas of a group.
pub mod raft_v1 {
    #![allow(missing_docs, clippy::all, clippy::pedantic)]
    tonic::include_proto!("flotilla.raft.v1");
}

/// What a shard group serves: `ShardKvService`.
pub mod kv_v1 {
    #![allow(missing_docs, clippy::all, clippy::pedantic)]
    tonic::include_proto!("flotilla.kv.v1");
    pub use flotilla_shardkv_api::*;
}

/// How a cloud migration makes groups read-only: `FreezeService`.
pub mod freeze_v1 {
    #![allow(missing_docs, clippy::all, clippy::pedantic)]
    tonic::include_proto!("flotilla.freeze.v1");
}

/// How a dump comes back: `RestoreService`.
pub mod restore_v1 {
    #![allow(missing_docs, clippy::all, clippy::pedantic)]
    tonic::include_proto!("flotilla.restore.v1");
}

/// What the controller serves: `ShardCtrlerService`.
pub mod ctrl_v1 {
    #![allow(missing_docs, clippy::all, clippy::pedantic)]
    tonic::include_proto!("flotilla.ctrl.v1");
    pub use flotilla_shardctrler_api::command::{
        CancelMove, ChangeReplicas, Configure, Drain, FinishReplicaChange, Join, Leave, Lock, Move, MoveMany,
        NewGroup, Register, Report, Unlock,
    };
    pub use flotilla_shardctrler_api::settings;
    pub use flotilla_shardctrler_api::{
        ChangeCause, ClusterSettings, Code, GroupRecord, GroupState, NodeRecord, Registry, Replica,
        ReplicaChange, Response,
    };
    pub use flotilla_types::ShardConfig;
}

/// What any node serves about cloud migrations: `MigrationService`.
pub mod migration_v1 {
    #![allow(missing_docs, clippy::all, clippy::pedantic)]
    tonic::include_proto!("flotilla.migration.v1");
    pub use flotilla_cloud_migration_api::{
        Compensation, CompensationKind, DumpFile, FileMeta, FileStage, FreezeAck, FreezeUntil, Job, JobEvent,
        JobFailure, JobFreeze, JobGroup, JobOptions, JobOwner, JobState, JobTarget, JobTotals,
        MultipartUpload, UploadedPart,
    };

    /// A response that a node which does not lead the controller answers with a redirect.
    pub trait Redirect {
        /// Returns the redirect, or `None` if the response is the answer.
        fn redirect(&self) -> Option<&LeaderHint>;
    }

    macro_rules! redirect {
        ($($message:ty),*) => {$(
            impl Redirect for $message {
                fn redirect(&self) -> Option<&LeaderHint> {
                    self.leader.as_ref()
                }
            }
        )*};
    }
    redirect!(ChangeResponse, FilesResponse, GetResponse, ListResponse, PartsResponse, PreflightResponse);
}

/// The descriptors of every service, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
