//! `flotilla backup list URL`, and `flotilla backup verify` for a continuous backup. They need no cluster.

use std::path::PathBuf;

use anyhow::Result;
use flotilla_dump::Manifest;
use flotilla_objstore::{ChainReport, ObjstoreError, RestorableRange, Target, VerifyDepth};
use flotilla_proto::duration::format_time_millis;
use serde_json::{Value, json};

use super::target::{self, TargetArgs, to_exit_error};
use crate::progress::Progress;
use crate::{GlobalArgs, exit, output, table};

/// Runs `flotilla backup list URL`.
pub async fn list(global: &GlobalArgs, url: String, credentials_file: Option<PathBuf>) -> Result<()> {
    let args = TargetArgs { url, credentials_file };
    let progress = Progress::spinner();
    progress.set_label("checking every point");
    let check_dump =
        async |dump: &Target, manifest: &Manifest| dump.check_lengths(manifest).await.map(|()| Vec::new());
    let ChainReport { ranges, damaged } =
        Box::pin(check(&args, &target::open(&args)?, VerifyDepth::Shallow, check_dump)).await?;
    drop(progress);
    for (key, error) in &damaged {
        output::stderr_line(format_args!("warning: {}", describe_damage(key, error)));
    }
    if global.json {
        output::json(&as_json(&args.url, &ranges))
    } else if ranges.is_empty() {
        Err(exit::failure(format!(
            "{} does not exist or has no restorable points; use the URL of a schedule with --continuous, \
             after its first backup, or check a full backup with `flotilla backup verify`",
            args.url
        )))
    } else {
        output::raw(&[as_text(&ranges).as_bytes()])?;
        output::stderr_line("only sizes were checked; `flotilla backup verify` reads every byte");
        Ok(())
    }
}

/// Verifies every base, point and increment from which `target` can be restored.
pub async fn verify(
    global: &GlobalArgs,
    args: &TargetArgs,
    target: &Target,
    depth: VerifyDepth,
    progress: Progress,
) -> Result<()> {
    let check_dump = async |dump: &Target, _: &Manifest| {
        dump.verify(depth, |bytes| progress.advance(bytes)).await.map(|it| it.damaged)
    };
    let ChainReport { ranges, damaged } = Box::pin(check(args, target, depth, check_dump)).await?;
    drop(progress);
    if ranges.is_empty() && damaged.is_empty() {
        return Err(exit::failure(format!("{} has no restorable point; see `flotilla status`", args.url)));
    }
    let verdict = super::verify::Verdict::new(depth, &damaged);
    if global.json {
        output::json(&verdict.add_to(json!({ "chains": as_json(&args.url, &ranges) })))?;
    } else {
        output::raw(&[as_text(&ranges).as_bytes()])?;
        for (key, error) in &damaged {
            output::line(format!("  damaged: {}", describe_damage(key, error)))?;
        }
        output::line(verdict.describe("every byte that these times need was read"))?;
    }
    verdict.into_result()
}

/// Finds the damage in `target`, and the times that remain. `check_dump` returns the damaged files of a base.
async fn check(
    args: &TargetArgs,
    target: &Target,
    depth: VerifyDepth,
    check_dump: impl AsyncFn(&Target, &Manifest) -> Result<Vec<(String, ObjstoreError)>, ObjstoreError>,
) -> Result<ChainReport> {
    let mut report = ChainReport::default();
    let mut intact = Vec::new();
    for base in target.read_bases(&mut report).await.map_err(to_exit_error)? {
        let url = base.url(&args.url);
        let dump = target::open(&TargetArgs { url: url.clone(), ..args.clone() })?;
        let checked = async { check_dump(&dump, &dump.get_base_manifest(&url).await?).await };
        match Box::pin(checked).await {
            Ok(files) if files.is_empty() => intact.push(base),
            Ok(files) => report.damaged.extend(files.into_iter().map(|it| (base.name.clone(), it.1))),
            Err(error) if error.is_corruption() => report.damaged.push((base.name, error)),
            Err(error) => return Err(to_exit_error(error)),
        }
    }
    for bases in intact.chunk_by(|a, b| a.chain == b.chain) {
        target.verify_points(bases, depth, &mut report).await.map_err(to_exit_error)?;
    }
    Ok(report)
}

fn describe_damage(key: &str, error: &ObjstoreError) -> String {
    let message = error.to_string();
    if message.contains(key) { message } else { format!("{key}: {message}") }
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
