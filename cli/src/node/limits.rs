//! Reads the process's limits on memory and open files into the node settings.

use std::process::Command;

use anyhow::Result;
use flotilla_node::{NodeSettings, budgets};
use flotilla_resources::memory::LIMIT_BYTES_MIN;
use flotilla_resources::platform;
use rustix::process::{Resource, getrlimit};

use crate::exit;
use crate::units::Unit;

const MEMORY_LIMIT_VARIABLE: &str = "FLOTILLA_MEMORY_LIMIT_BYTES";
const MIB: usize = 1024 * 1024;

/// Fills in the limit on open files and, unless it is set, the memory limit. Logs the resulting budgets.
pub fn detect(settings: &mut NodeSettings) -> Result<()> {
    settings.open_files_limit = getrlimit(Resource::Nofile).current;
    let format = |bytes: usize| Unit::Bytes.format(bytes as u64);
    let mut source = "--memory-limit-bytes".to_owned();
    match platform::memory_limit() {
        Some(found) if settings.memory_limit_bytes == 0 => {
            source = found.source.display().to_string();
            if found.bytes < LIMIT_BYTES_MIN {
                return Err(exit::failure(format!(
                    "the memory limit in {source} is {}, but a node needs at least {}: raise the limit",
                    format(found.bytes),
                    format(LIMIT_BYTES_MIN)
                )));
            }
            settings.memory_limit_bytes = round_down(found.bytes);
        }
        Some(found) if found.bytes < settings.memory_limit_bytes => tracing::warn!(
            available = format(found.bytes),
            source = %found.source.display(),
            "--memory-limit-bytes exceeds the available memory, so the node may be killed under load"
        ),
        None if settings.memory_limit_bytes == 0 => source = "a guess; set --memory-limit-bytes".to_owned(),
        _ => {}
    }
    let describe = |(name, value): (String, u64)| format!("{name}={}", Unit::of(&name).format(value));
    let budgets: Vec<String> = budgets(settings).into_iter().map(describe).collect();
    tracing::info!(memory_limit_from = source, "limits and budgets: {}", budgets.join(" "));
    Ok(())
}

/// Gives the node that `command` starts an equal share of this host's memory, which `nodes` nodes use. A
/// limit in the environment takes precedence.
pub fn share_memory(command: &mut Command, nodes: u32) {
    if std::env::var_os(MEMORY_LIMIT_VARIABLE).is_none()
        && let Some(found) = platform::memory_limit()
    {
        let share = round_down(found.bytes / nodes.max(1) as usize).max(LIMIT_BYTES_MIN);
        command.env(MEMORY_LIMIT_VARIABLE, share.to_string());
    }
}

/// Rounds a limit so that the shares, which are fractions of it, are round numbers.
fn round_down(bytes: usize) -> usize {
    bytes - bytes % (32 * MIB)
}
