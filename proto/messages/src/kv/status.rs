//! The JSON form of a node's status, which `build.rs` derives.

use serde::Serializer;

use super::ShardPhase;

/// Writes the name that the phase has in the `.proto` file, instead of its number.
pub(crate) fn serialize_phase<S: Serializer>(phase: &i32, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(ShardPhase::try_from(*phase).unwrap_or_default().as_str_name())
}
