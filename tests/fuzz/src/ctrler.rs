//! Applies arbitrary commands to the controller's state machine.
//!
//! After each command the test kit checks that the stored rows match the in-memory state, config numbers
//! increase by one, shards are balanced after a join or leave, and no member id is reused. This target also
//! checks that a retried request gets the same response.

use bytes::Bytes;
use flotilla_shardctrler::Options;
use flotilla_shardctrler::api::command::Command;
use flotilla_types::Wire;
use flotilla_types::cluster_version::{FIRST, SupportedVersions};

use super::choices::Choices;
use flotilla_shardctrler_testkit::TestCtrler;

/// Bounds the time per input. Longer inputs would add no coverage.
const COMMANDS_MAX: usize = 60;
const BYTES_MAX: usize = 8 * 1024;

/// Limits that are small enough for short inputs to reach.
const SMALL_LIMITS: Options = Options {
    cluster_versions: SupportedVersions { min: FIRST, max: u32::MAX },
    retained_configs_min: 3,
    retained_configs_max: 8,
    cached_responses_max: 4,
    retained_torn_down_groups: 2,
};

/// Runs one input: a byte that selects the shard count, followed by length-prefixed commands.
pub fn run(data: &[u8]) {
    if data.len() > BYTES_MAX {
        return;
    }
    let Some((first, rest)) = data.split_first() else { return };
    let mut ctrler = TestCtrler::bootstrapped(SMALL_LIMITS, 1 + u32::from(first % 12), 3);
    for frame in Choices::split_frames(rest).take(COMMANDS_MAX) {
        let Ok(command) = Command::decode_from(Bytes::copy_from_slice(frame)) else { continue };
        let response = ctrler.apply_command(command.clone());
        if command.request_id != 0 {
            assert_eq!(ctrler.apply_command(command), response, "a retry got a different response");
        }
    }
    ctrler.reopen();
}
