//! `flotilla backup verify`: checks that a dump is complete and intact. It needs no cluster.

use anyhow::Result;
use flotilla_dump::{Base, MANIFEST_NAME, Manifest};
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
    /// Only check that every file exists with the right size and ETag. This misses corruption
    #[arg(long)]
    quick: bool,
    /// Download every file and verify its blocks, digests, row counts and checksum, as is the default
    #[arg(long = "deep", conflicts_with = "quick")]
    _deep: bool,
}

/// What a verification has established. Only one that has read every byte calls a backup valid.
pub struct Verdict<'d> {
    depth: VerifyDepth,
    /// The key and the error of each damaged object.
    damaged: &'d [(String, ObjstoreError)],
}

impl<'d> Verdict<'d> {
    /// Judges a verification of `depth` that has found the objects in `damaged`.
    pub fn new(depth: VerifyDepth, damaged: &'d [(String, ObjstoreError)]) -> Self {
        Self { depth, damaged }
    }

    /// Adds the verdict to the JSON object `report`. The field `valid` is absent if that is unknown.
    pub fn add_to(&self, mut report: Value) -> Value {
        let is_deep = self.depth == VerifyDepth::Deep;
        if is_deep || !self.damaged.is_empty() {
            report["valid"] = self.damaged.is_empty().into();
        }
        report["deep"] = is_deep.into();
        let describe = |(key, error): &(String, ObjstoreError)| {
            let message = error.to_string();
            json!({ "file": key, "code": error.code(), "message": message })
        };
        report["damaged"] = self.damaged.iter().map(describe).collect();
        report
    }

    /// Returns the last line of the report. `extent` says what a deep verification has read.
    pub fn describe(&self, extent: &str) -> String {
        match (self.damaged.len(), self.depth) {
            (0, VerifyDepth::Deep) => format!("backup is valid: {extent}"),
            (0, VerifyDepth::Shallow) => {
                "no file is missing or has the wrong size, but the contents were NOT checked; omit --quick \
                 to read every byte"
                    .to_owned()
            }
            (1, _) => "backup is INVALID: 1 file is damaged".to_owned(),
            (count, _) => format!("backup is INVALID: {count} files are damaged"),
        }
    }

    /// Fails with exit code 1 and no message if the backup is damaged.
    pub fn into_result(self) -> Result<()> {
        if self.damaged.is_empty() { Ok(()) } else { Err(exit::silent_failure()) }
    }
}

/// Runs `flotilla backup verify`.
pub async fn run(global: &GlobalArgs, args: VerifyArgs) -> Result<()> {
    let target = target::open(&args.target)?;
    let progress = Progress::bytes(None);
    let depth = if args.quick { VerifyDepth::Shallow } else { VerifyDepth::Deep };
    let verified = target.verify(depth, |bytes| progress.advance(bytes)).await;
    if matches!(verified, Err(ObjstoreError::NotFound { .. }))
        && !matches!(target.address(), TargetAddress::MigrationStore { .. })
        && !target.list_objects(Base::PREFIX).await.map_err(target::to_exit_error)?.is_empty()
    {
        return super::chain::verify(global, &args.target, &target, depth, progress).await;
    }
    let verified = verified.map_err(|error| explain_error(&args.target.url, error))?;
    drop(progress);
    let verdict = Verdict::new(depth, &verified.damaged);
    if global.json {
        output::json(&verdict.add_to(as_json(&verified.manifest)))?;
    } else {
        output::raw(&[as_text(&verified).as_bytes()])?;
        output::line(verdict.describe("every byte was read"))?;
    }
    verdict.into_result()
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

fn as_json(manifest: &Manifest) -> Value {
    json!({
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
    })
}

fn as_text(verified: &VerifyReport) -> String {
    let VerifyReport { manifest, damaged, .. } = verified;
    let mut text = format!(
        "backup of cluster {}, migration {} (attempt {}), config {}, {} shards\n",
        manifest.cluster, manifest.migration, manifest.attempt, manifest.config, manifest.shards
    );
    let other_rows = match manifest.sums.pages {
        0 => String::new(),
        rows => format!(", {rows} rows of Redis collections and etcd keyspaces"),
    };
    text += &format!(
        "  {} files, {} ({} uncompressed): {} keys{other_rows}, {} sessions, checksum {}\n",
        manifest.files.len(),
        table::format_bytes(manifest.bytes),
        table::format_bytes(manifest.raw_bytes),
        manifest.sums.keys(),
        manifest.sums.sessions.rows,
        manifest.sums.data.checksum,
    );
    for (_, error) in damaged {
        text += &format!("  damaged: {error}\n");
    }
    text
}
