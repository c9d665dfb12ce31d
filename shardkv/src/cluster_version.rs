//! The cluster version that each command needs. The matches list every kind, so that a new one does not
//! compile until it has a version.

use bytes::Bytes;
use flotilla_types::cluster_version::{FIRST, SECOND, THIRD};
use flotilla_types::keys::{is_keyspace, is_page};

use crate::api::command::Kind;
use crate::api::op::{Kind as OpKind, Op};
use crate::api::recovery::StepKind;
use crate::api::restore::{FollowStep, RestoreRows};
use crate::api::txn::Condition;
use crate::api::{Row, RowKind, Txn};
use crate::values::{DataRow, SessionRow};

pub(crate) fn required_version(kind: &Kind) -> u32 {
    match kind {
        Kind::Write(write) => write.op.as_ref().map_or(FIRST, op_version),
        Kind::Prepare(prepare) => txn_version(&prepare.part),
        Kind::FollowRestore(command) => command.step.as_ref().map_or(FIRST, follow_version),
        Kind::Recovery(command) => command.kind.as_ref().map_or(FIRST, recovery_version),
        Kind::RestoreRows(batch) => rows_version(batch),
        Kind::HoldExpiry(hold) if hold.renews => THIRD,
        Kind::PublishRestore(publish) if publish.is_cutover => THIRD,
        Kind::Reconfigure(_)
        | Kind::InsertShards(_)
        | Kind::Seal(_)
        | Kind::DeleteShards(_)
        | Kind::AckSourceGc(_)
        | Kind::Tick(_)
        | Kind::Expire(_)
        | Kind::SettledReported(_)
        | Kind::Freeze(_)
        | Kind::Thaw(_)
        | Kind::RenewFreeze(_)
        | Kind::ExpireFreeze(_)
        | Kind::SetFence(_)
        | Kind::OpenRestore(_)
        | Kind::PublishRestore(_)
        | Kind::AbandonRestore(_)
        | Kind::ResetClock(_)
        | Kind::AbandonMove(_)
        | Kind::Finish(_)
        | Kind::Inquire(_)
        | Kind::RenewFeeds(_)
        | Kind::Archive(_)
        | Kind::HoldExpiry(_)
        | Kind::GracePeriod(_)
        | Kind::TrackPrefixes(_) => FIRST,
    }
}

fn txn_version(txn: &Txn) -> u32 {
    let conditions = txn.compares.iter().filter_map(|compare| compare.condition.as_ref());
    let own = if txn.is_large() { SECOND } else { FIRST };
    txn.ops().map(op_version).chain(conditions.map(condition_version)).fold(own, u32::max)
}

fn op_version(op: &Op) -> u32 {
    let Some(kind) = &op.kind else { return FIRST };
    match kind {
        OpKind::Txn(txn) => txn_version(txn),
        OpKind::Keyspace(_) => THIRD,
        OpKind::Get(_)
        | OpKind::Put(_)
        | OpKind::Append(_)
        | OpKind::Delete(_)
        | OpKind::CompareAndSet(_)
        | OpKind::Increment(_)
        | OpKind::Expire(_)
        | OpKind::KeepAlive(_) => FIRST,
    }
}

fn condition_version(condition: &Condition) -> u32 {
    match condition {
        Condition::Value(_)
        | Condition::Version(_)
        | Condition::Exists(_)
        | Condition::AbsentSince(_)
        | Condition::KeySetVersion(_)
        | Condition::Unchanged(_) => FIRST,
    }
}

fn follow_version(step: &FollowStep) -> u32 {
    match step {
        FollowStep::Stage(batch) => batch.parts.iter().map(rows_version).fold(FIRST, u32::max),
        FollowStep::Reload(()) | FollowStep::Apply(_) | FollowStep::Finalize(_) => FIRST,
    }
}

// A backup may be from a cluster with keyspaces. An older replica cannot decode their headers, and would
// treat their leases and their large responses differently.
fn rows_version(batch: &RestoreRows) -> u32 {
    let is_large = |value: &Bytes| value.len() >= SessionRow::WEIGHT_BYTES;
    let is_of_keyspace = |row: &Row| match (row.kind(), &row.value) {
        (_, None) => false,
        (RowKind::Data, Some(value)) => {
            is_keyspace(&row.key)
                || is_page(&row.key) && DataRow::decode_header(value).is_some_and(|it| it.expires_at_ms != 0)
        }
        (RowKind::Session, Some(value)) => {
            is_large(value) && SessionRow::decode(value).and_then(|it| it.result.value).is_some()
        }
    };
    if batch.rows.iter().any(is_of_keyspace) { THIRD } else { FIRST }
}

fn recovery_version(kind: &StepKind) -> u32 {
    match kind {
        StepKind::Pause(_) | StepKind::Reset(_) | StepKind::FinishRefill(_) => FIRST,
    }
}
