//! The commands in the controller's Raft log.

pub use super::generated::command::Kind;
pub use super::generated::{
    AutoJoin, Bootstrap, CancelMove, ChangeReplicas, Command, Configure, Drain, Finalize,
    FinishReplicaChange, Join, Leave, Lock, Move, MoveMany, NewGroup, Register, RemoveNode, Report,
    ResetClock, Unlock,
};
