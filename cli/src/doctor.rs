//! `flotilla doctor`: gathers what is needed to diagnose a cluster into one archive.
//!
//! The archive holds no secret because of where its contents come from: the command reads no file and no
//! environment variable, and it never asks for the access rules, which hold the hashes of tokens.

use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use flate2::Compression;
use flate2::write::GzEncoder;
use flotilla_admin::FailedCall;
use flotilla_admin::health::ClusterView;
use flotilla_proto::monitor_v1::GetDiagnosticsRequest;
use futures::{StreamExt, stream};
use serde_json::json;
use tempfile::NamedTempFile;

use crate::ctl::show;
use crate::{GlobalArgs, exit, monitor, output, probe, status};

/// Arguments of `flotilla doctor`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "The archive holds the cluster's status and topology, and each node's status, settings, \
        metrics and recent log. It holds no values, tokens, private keys or object store credentials, but it \
        does hold addresses, paths and user names, and an error message may quote a key. The command needs \
        no quorum. It names the nodes that it could not reach, and succeeds if it has written the archive."
)]
pub struct DoctorArgs {
    /// Archive to create [default: flotilla-doctor-TIME.tar.gz]
    file: Option<PathBuf>,
}

/// Writes files into one directory of a `.tar.gz` archive.
struct Archive<W: Write> {
    tar: tar::Builder<GzEncoder<W>>,
    dir: String,
    mtime: u64,
}

impl<W: Write> Archive<W> {
    fn add(&mut self, name: &str, text: &str) -> io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(self.mtime);
        self.tar.append_data(&mut header, format!("{}/{name}", self.dir), text.as_bytes())
    }
}

/// Runs `flotilla doctor`.
pub async fn run(global: &GlobalArgs, args: DoctorArgs) -> Result<()> {
    let now = SystemTime::now().max(UNIX_EPOCH);
    let stamp = humantime::format_rfc3339_seconds(now).to_string().replace(['-', ':'], "");
    let dir = format!("flotilla-doctor-{stamp}");
    let path = args.file.unwrap_or_else(|| format!("{dir}.tar.gz").into());
    let exists = || exit::usage_error(format!("{} already exists; name another file", path.display()));
    if path.exists() {
        return Err(exists());
    }
    let cannot_write = || format!("cannot write {}", path.display());
    let mut view = probe::detailed_view(global).await?;
    // The archive is meant for other people, who must not learn the application's keys.
    view.nodes.iter_mut().flat_map(|node| &mut node.status).for_each(|status| status.busy_keys.clear());
    let parent = output::dir_of(&path);
    // Only its owner can read the file, and it gets its name only when it is complete.
    let file = NamedTempFile::new_in(parent).with_context(cannot_write)?;
    let mtime = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let tar = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    let mut archive = Archive { tar, dir, mtime };
    add_cluster(&mut archive, &view).with_context(cannot_write)?;
    let missing = add_nodes(&mut archive, global, &view).await.with_context(cannot_write)?;
    if missing.len() == view.nodes.len() {
        missing.iter().try_for_each(|(_, reason)| exit::stop_if_denied(reason))?;
    }
    let missing: Vec<String> = missing.iter().map(|(node, reason)| format!("{node}: {reason}")).collect();
    if !missing.is_empty() {
        archive.add("missing.txt", &(missing.join("\n") + "\n")).with_context(cannot_write)?;
    }
    let file = archive.tar.into_inner().and_then(GzEncoder::finish).with_context(cannot_write)?;
    file.persist_noclobber(&path).map_err(|failed| match failed.error.kind() {
        ErrorKind::AlreadyExists => exists(),
        _ => anyhow::Error::new(failed.error).context(cannot_write()),
    })?;
    let total = view.nodes.len();
    let collected = view.nodes.len() - missing.len();
    if global.json {
        let file = path.to_string_lossy();
        return output::json(&json!({ "file": file, "nodes": collected, "missing": missing }));
    }
    for text in &missing {
        output::stderr_line(format_args!("warning: the archive lacks {text}; copy its log from its host"));
    }
    output::line(format_args!(
        "wrote {} with the diagnostics of {collected} of {total} nodes",
        path.display()
    ))
}

fn add_cluster(archive: &mut Archive<impl Write>, view: &ClusterView) -> io::Result<()> {
    let health = flotilla_admin::health::assess(view);
    let registry = &view.registry;
    archive.add("status.txt", &status::render_text(view, &health))?;
    archive.add("status.json", &format!("{:#}\n", status::render_json(view, &health)))?;
    let settings = registry.settings.unwrap_or_default();
    let settings = flotilla_proto::ctrl_v1::settings::SETTINGS.iter().map(|it| {
        (it.name, it.value(&settings).map(|value| crate::units::Unit::of_setting(it).format(value)))
    });
    let topology = json!({
        "config": view.config.as_ref().map(|config| show::config_json(config, registry)),
        "groups": show::groups_json(registry),
        "nodes": show::nodes_json(registry, &view.scheduler.clone().unwrap_or_default()),
        "cluster_settings": settings.collect::<std::collections::BTreeMap<_, _>>(),
    });
    archive.add("topology.json", &format!("{topology:#}\n"))
}

/// Adds a directory for each node. Returns the nodes that sent no diagnostics, each with the reason.
async fn add_nodes(
    archive: &mut Archive<impl Write>,
    global: &GlobalArgs,
    view: &ClusterView,
) -> io::Result<Vec<(String, FailedCall)>> {
    let environment = global.environment();
    let cluster = view.cluster.parse().ok();
    let calls = view.nodes.iter().map(async |node| {
        (node, monitor::call(global, &environment, cluster, node, GetDiagnosticsRequest {}).await)
    });
    let mut responses = std::pin::pin!(stream::iter(calls).buffer_unordered(monitor::CALLS_MAX));
    let mut missing = Vec::new();
    while let Some((node, response)) = responses.next().await {
        let mut add = |name: &str, text: &str| archive.add(&format!("node-{}/{name}", node.node), text);
        if let Ok(status) = &node.status {
            add("replicas.txt", &format!("{status:#?}\n"))?;
        }
        match response {
            Ok(diagnostics) => {
                add("settings.json", &diagnostics.settings)?;
                add("metrics.txt", &diagnostics.metrics)?;
                add("log.txt", &diagnostics.log)?;
            }
            Err(reason) => missing.push((format!("node {} ({})", node.node, node.address), reason)),
        }
    }
    missing.sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(missing)
}
