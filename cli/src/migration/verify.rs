//! `flotilla migration verify`: whether a dump at a target is whole. Needs no cluster.

use anyhow::Result;
use flotilla_dump::MANIFEST_NAME;
use flotilla_objstore::{ObjstoreError, VerifyEvents, VerifyReport};
use serde_json::{Value, json};

use super::target::{self, TargetArgs};
use crate::GlobalArgs;
use crate::progress::Progress;
use crate::{exit, output, table};

/// Arguments of `flotilla migration verify`.
#[derive(clap::Args, Debug)]
pub struct VerifyArgs {
    /// The target.
    #[command(flatten)]
    target: TargetArgs,
    /// Read every byte: blocks, digests, counts and the checksum over all rows. Without it, lengths and ETags are compared
    #[arg(long)]
    deep: bool,
}

/// Shows how far the reading is.
struct VerifyProgress(std::sync::Mutex<Progress>);

impl VerifyProgress {
    fn with(&self, update: impl FnOnce(&Progress)) {
        // A thread that panicked while showing progress has spoilt nothing but the picture.
        update(&self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner));
    }
}

impl VerifyEvents for VerifyProgress {
    fn bytes_verified(&self, bytes: u64) {
        self.with(|progress| progress.advance(bytes));
    }
}

/// Looks, and says what was found.
pub async fn run(common: &GlobalArgs, args: VerifyArgs) -> Result<()> {
    let target = target::open(&args.target)?;
    let progress = VerifyProgress(Progress::bytes(None).into());
    let verified =
        target.verify(args.deep, &progress).await.map_err(|error| explain_error(&args.target.url, &error))?;
    drop(progress);
    if common.json {
        output::json(&as_json(&verified))?
    } else {
        output::raw(&[as_text(&verified).as_bytes()])?
    }
    if verified.damaged.is_empty() { Ok(()) } else { Err(exit::silent_failure()) }
}

fn explain_error(url: &str, error: &ObjstoreError) -> anyhow::Error {
    match error {
        ObjstoreError::NotFound { key } if key == MANIFEST_NAME => {
            let reason = "there was never a dump, or the migration did not end";
            exit::failure(format!("{url}: no {MANIFEST_NAME} here, so this is no whole dump: {reason}"))
        }
        other => target::to_exit_error(other),
    }
}

fn as_json(verified: &VerifyReport) -> Value {
    let VerifyReport { manifest, damaged, sums } = verified;
    let damaged: Vec<Value> = damaged
        .iter()
        .map(|(key, error)| json!({ "file": key, "code": error.code(), "message": error.to_string() }))
        .collect();
    json!({
        "whole": damaged.is_empty(),
        "deep": sums.is_some(),
        "cluster": manifest.cluster,
        "migration": manifest.migration,
        "attempt": manifest.attempt,
        "shards": manifest.shards,
        "config": manifest.config,
        "frozen_at_ms": manifest.frozen_at_ms,
        "files": manifest.files.len(),
        "bytes": manifest.bytes,
        "raw_bytes": manifest.raw_bytes,
        "sums": manifest.sums,
        "wrong": damaged,
    })
}

fn as_text(verified: &VerifyReport) -> String {
    let VerifyReport { manifest, damaged, sums } = verified;
    let mut text = format!(
        "dump of cluster {}, migration {} (attempt {}), configuration {}, {} shards\n",
        manifest.cluster, manifest.migration, manifest.attempt, manifest.config, manifest.shards
    );
    text += &format!(
        "  {} files, {} ({} of rows): {} keys, {} sessions, checksum {}\n",
        manifest.files.len(),
        table::format_bytes(manifest.bytes),
        table::format_bytes(manifest.raw_bytes),
        manifest.sums.data.rows,
        manifest.sums.sessions.rows,
        manifest.sums.data.checksum,
    );
    let method = if sums.is_some() {
        "every byte was read"
    } else {
        "lengths and ETags were compared; --deep reads every byte"
    };
    for (_, error) in damaged {
        text += &format!("  damaged: {error}\n");
    }
    match damaged.len() {
        0 => text + &format!("whole: {method}\n"),
        count => text + &format!("NOT whole: {count} of {} files damaged; {method}\n", manifest.files.len()),
    }
}
