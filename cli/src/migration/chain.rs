//! `flotilla backup list URL`, and `flotilla backup verify` for a continuous backup. They need no cluster.

use std::path::PathBuf;

use anyhow::Result;
use flotilla_env::duration::format_time_millis;
use flotilla_objstore::{RestorableRange, Target, VerifyDepth, VerifyEvents};
use serde_json::{Value, json};

use super::target::{self, TargetArgs, to_exit_error};
use crate::{GlobalArgs, exit, output, table};

/// Runs `flotilla backup list URL`.
pub async fn list(global: &GlobalArgs, url: String, credentials_file: Option<PathBuf>) -> Result<()> {
    let args = TargetArgs { url, credentials_file };
    let ranges = target::open(&args)?.restorable_ranges().await.map_err(|error| to_exit_error(&error))?;
    if global.json {
        output::json(&as_json(&args.url, &ranges))
    } else if ranges.is_empty() {
        Err(exit::failure(
            "this URL has no restorable points; use that of a schedule with --continuous, after its first \
             backup, or check a full backup with `flotilla backup verify`",
        ))
    } else {
        output::raw(&[as_text(&ranges).as_bytes()])
    }
}

/// Verifies every base, point and increment from which `target` can be restored.
pub async fn verify(
    global: &GlobalArgs,
    args: &TargetArgs,
    target: &Target,
    depth: VerifyDepth,
    progress: impl VerifyEvents,
) -> Result<()> {
    let ranges = target.restorable_ranges().await.map_err(|error| to_exit_error(&error))?;
    let mut damaged = Vec::new();
    for range in &ranges {
        for base in &range.bases {
            let dump = target::open(&TargetArgs { url: base.url(&args.url), ..args.clone() })?;
            let verified = async {
                target.check_first_point(base).await?;
                dump.get_base_manifest(&base.url(&args.url)).await?;
                dump.verify(depth, &progress).await
            };
            match Box::pin(verified).await {
                Ok(report) => damaged.extend(report.damaged.into_iter().map(|it| (base.name.clone(), it.1))),
                Err(error) if error.is_corruption() => damaged.push((base.name.clone(), error)),
                Err(error) => return Err(to_exit_error(&error)),
            }
        }
        damaged.extend(target.verify_points(range, depth).await.map_err(|error| to_exit_error(&error))?);
    }
    drop(progress);
    let deep = depth == VerifyDepth::Deep;
    if global.json {
        let damaged: Vec<Value> = damaged
            .iter()
            .map(|(key, error)| json!({ "file": key, "code": error.code(), "message": error.to_string() }))
            .collect();
        let chains = as_json(&args.url, &ranges);
        let valid = damaged.is_empty();
        output::json(&json!({ "valid": valid, "deep": deep, "chains": chains, "damaged": damaged }))?;
    } else {
        output::raw(&[as_text(&ranges).as_bytes()])?;
        for (key, error) in &damaged {
            let message = error.to_string();
            let prefix = if message.contains(key.as_str()) { String::new() } else { format!("{key}: ") };
            output::line(format!("  damaged: {prefix}{message}"))?;
        }
        let verdict = if damaged.is_empty() { "valid" } else { "INVALID" };
        let method = if deep {
            "every byte that these times need was read"
        } else {
            "sizes were compared; --deep reads every byte"
        };
        output::line(format!("backup is {verdict}: {method}"))?;
    }
    if damaged.is_empty() { Ok(()) } else { Err(exit::silent_failure()) }
}

fn points(range: &RestorableRange) -> u64 {
    range.last.number.saturating_sub(range.bases[0].first) + 1
}

fn as_json(url: &str, ranges: &[RestorableRange]) -> Value {
    let describe = |range: &RestorableRange| {
        json!({
            "cluster": range.last.cluster,
            "chain": range.last.chain,
            "from_ms": range.bases[0].first_ms,
            "to_ms": range.last.time_ms,
            "points": points(range),
            "bases": range.bases.iter().map(|base| base.url(url)).collect::<Vec<_>>(),
        })
    };
    ranges.iter().map(describe).collect()
}

fn as_text(ranges: &[RestorableRange]) -> String {
    let mut rows = table::table([">chain", "restorable from", "to", ">points", ">full backups"]);
    for range in ranges {
        rows.add_row([
            range.last.chain.to_string(),
            format_time_millis(range.bases[0].first_ms),
            format_time_millis(range.last.time_ms),
            points(range).to_string(),
            range.bases.len().to_string(),
        ]);
    }
    table::render(&rows)
}
