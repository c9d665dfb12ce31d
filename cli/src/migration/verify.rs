//! `flotilla backup verify`: checks that a dump is complete and intact. It needs no cluster.

use anyhow::Result;
use flotilla_dump::{Base, MANIFEST_NAME};
use flotilla_objstore::{ObjstoreError, TargetAddress, VerifyDepth, VerifyReport};
use serde_json::{Value, json};

use super::target::{self, TargetArgs};
use crate::GlobalArgs;
use crate::progress::Progress;
use crate::{exit, output, table};

/// Arguments of `flotilla backup verify`.
#[derive(clap::Args, Debug)]
pub struct VerifyArgs {
    /// Where the backup to verify is stored.
    #[command(flatten)]
    target: TargetArgs,
    /// Download every file and verify its blocks, digests, row counts and checksum. By default, only sizes
    /// and ETags are compared; files in a directory have no ETags
    #[arg(long)]
    deep: bool,
}

/// Runs `flotilla backup verify`.
pub async fn run(global: &GlobalArgs, args: VerifyArgs) -> Result<()> {
    let target = target::open(&args.target)?;
    let progress = Progress::bytes(None);
    let depth = if args.deep { VerifyDepth::Deep } else { VerifyDepth::Shallow };
    let verified = target.verify(depth, |bytes| progress.advance(bytes)).await;
    if matches!(verified, Err(ObjstoreError::NotFound { .. }))
        && !matches!(target.address(), TargetAddress::MigrationStore { .. })
        && !target.list_objects(Base::PREFIX).await.map_err(target::to_exit_error)?.is_empty()
    {
        return super::chain::verify(global, &args.target, &target, depth, progress).await;
    }
    let verified = verified.map_err(|error| explain_error(&args.target.url, error))?;
    drop(progress);
    if global.json {
        output::json(&as_json(&verified))?
    } else {
        output::raw(&[as_text(&verified, target.address()).as_bytes()])?
    }
    if verified.damaged.is_empty() { Ok(()) } else { Err(exit::silent_failure()) }
}

fn explain_error(url: &str, error: ObjstoreError) -> anyhow::Error {
    match error {
        ObjstoreError::NotFound { key } if key == MANIFEST_NAME => {
            let reason = "no backup was written here, or it did not finish";
            exit::failure(format!("{url}: {MANIFEST_NAME} not found: {reason}"))
        }
        other => target::to_exit_error(other),
    }
}

/// Formats the key and the error of each damaged object.
pub fn damage_json(damaged: &[(String, ObjstoreError)]) -> Value {
    damaged
        .iter()
        .map(|(key, error)| json!({ "file": key, "code": error.code(), "message": error.to_string() }))
        .collect()
}

fn as_json(verified: &VerifyReport) -> Value {
    let VerifyReport { manifest, damaged, sums } = verified;
    json!({
        "valid": damaged.is_empty(),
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
        "damaged": damage_json(damaged),
    })
}

fn as_text(verified: &VerifyReport, address: &TargetAddress) -> String {
    let VerifyReport { manifest, damaged, sums } = verified;
    let mut text = format!(
        "backup of cluster {}, migration {} (attempt {}), config {}, {} shards\n",
        manifest.cluster, manifest.migration, manifest.attempt, manifest.config, manifest.shards
    );
    text += &format!(
        "  {} files, {} ({} uncompressed): {} keys, {} sessions, checksum {}\n",
        manifest.files.len(),
        table::format_bytes(manifest.bytes),
        table::format_bytes(manifest.raw_bytes),
        manifest.sums.keys(),
        manifest.sums.sessions.rows,
        manifest.sums.data.checksum,
    );
    let method = if sums.is_some() {
        "every byte was read"
    } else if !matches!(address, TargetAddress::Directory { .. }) {
        "sizes and ETags were compared; --deep reads every byte"
    } else {
        "only sizes were compared; --deep reads every byte"
    };
    for (_, error) in damaged {
        text += &format!("  damaged: {error}\n");
    }
    match damaged.len() {
        0 => text + &format!("backup is valid: {method}\n"),
        count => {
            text + &format!(
                "backup is INVALID: {count} of {} files are damaged; {method}\n",
                manifest.files.len()
            )
        }
    }
}
