//! The commands by which a group takes part in a recovery from a lost quorum, and its report of the shard
//! copies that it holds.

pub use super::generated::recovery_step::Kind as StepKind;
pub use super::generated::{CopyReport, FinishRefill, Pause, RecoveryStep, Reset, ShardCopy};
