//! `flotilla ctl reset-clock`: undoes a clock jump.

use std::time::Duration;

use anyhow::Result;
use flotilla_admin::ClockReset;
use flotilla_client::Client;
use serde_json::json;

use crate::table::format_ranges;
use crate::{GlobalArgs, duration, output};

/// The long help of the command.
pub const AFTER_HELP: &str = "If the nodes' clocks were ahead and have been corrected, the cluster's time is \
    still ahead: no TTL or lock expires, and write ids from correct clocks are refused. `flotilla status` \
    reports this. Check that the clocks are correct, then run this command. It is refused if the clock of \
    this host differs from the nodes' clocks by more than a minute, and it is safe to repeat.\n\n\
    No expired key returns, and no retried write is applied twice. A key that got its TTL during or after \
    the clock jump keeps the rest of it. A key that got its TTL earlier expires early by the size of the \
    jump.";

/// Resets the controller and every shard, and prints what was ahead. Fails if any of them was not reached.
pub async fn run(global: &GlobalArgs, client: &Client) -> Result<()> {
    let resets = Box::pin(flotilla_admin::reset_clock(&client.admin())).await;
    let (done, failed): (Vec<_>, Vec<_>) = resets.iter().partition(|reset| reset.result.is_ok());
    let ahead = |reset: &ClockReset| reset.result.as_ref().map_or(Duration::ZERO, |ahead| *ahead);
    let done: Vec<_> = done.into_iter().filter(|reset| !ahead(reset).is_zero()).collect();
    if global.json {
        let entry = |reset: &ClockReset| {
            json!({
                "shard": reset.shard.map(flotilla_types::ShardId::get),
                "ahead_ms": u64::try_from(ahead(reset).as_millis()).unwrap_or(u64::MAX),
                "error": reset.result.as_ref().err().map(ToString::to_string),
            })
        };
        let entries = |resets: &[&ClockReset]| resets.iter().map(|reset| entry(reset)).collect::<Vec<_>>();
        output::json(&json!({ "reset": entries(&done), "failed": entries(&failed) }))?;
    } else if let Some(most) = done.iter().map(|reset| ahead(reset)).max() {
        let subject = subject(&done);
        let most = duration::format(most);
        output::line(format_args!("reset the time of {subject}, which was up to {most} ahead"))?;
        if done.iter().any(|reset| reset.shard.is_some()) {
            output::line("keys that got their TTL before the clock jump will expire early by that much")?;
        }
    } else if failed.is_empty() {
        output::line("nothing to reset: no time is ahead of the clocks")?;
    }
    let Some(error) = failed.iter().find_map(|reset| reset.result.clone().err()) else { return Ok(()) };
    let context = format!("cannot reset the time of {} (the command is safe to repeat)", subject(&failed));
    Err(anyhow::Error::new(error).context(context))
}

/// Names the targets of `resets`, for example `the controller and shards 0-3`.
fn subject(resets: &[&ClockReset]) -> String {
    let shards: Vec<u32> = resets.iter().filter_map(|reset| Some(reset.shard?.get())).collect();
    let controller = (shards.len() < resets.len()).then(|| "the controller".to_owned());
    let shards = match shards[..] {
        [] => None,
        [shard] => Some(format!("shard {shard}")),
        _ => Some(format!("shards {}", format_ranges(&shards))),
    };
    controller.into_iter().chain(shards).collect::<Vec<_>>().join(" and ")
}
