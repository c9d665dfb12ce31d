//! Finds what would make a running node fail later, for the problem `misconfigured` of `flotilla status`.
//!
//! None of it keeps the node from starting, because the node can serve without backups and with the
//! certificates that it has loaded. The data directory is checked when it is opened.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flotilla_env::tls::Tls;
use flotilla_node::NodeSettings;
use flotilla_objstore::{BACKUP_KEY_VAR, Credentials};
use flotilla_proto::kv_v1::NodeSetup;
use rustix::fs::{Access, access};
use tokio::sync::watch;

use crate::units::Unit;

const INTERVAL: Duration = Duration::from_secs(5);

/// Keeps `report` up to date. It has a thread of its own, because a backup directory may be a hung mount.
pub fn watch(
    settings: NodeSettings,
    tls: Option<Tls>,
    report: watch::Sender<Option<NodeSetup>>,
) -> io::Result<()> {
    let run = move || {
        loop {
            report.send_replace(Some(inspect(&settings, tls.as_ref())));
            std::thread::sleep(INTERVAL);
        }
    };
    std::thread::Builder::new().name("flotilla-setup".to_owned()).spawn(run).map(drop)
}

fn inspect(settings: &NodeSettings, tls: Option<&Tls>) -> NodeSetup {
    let mut errors = backup_dir_errors(&settings.backup_dirs);
    errors.extend(tls.and_then(|tls| tls.check_files().err()).map(|error| error.to_string()));
    let keyring = Credentials::from_env().keyring().map_err(|error| errors.push(error.to_string()));
    let key_id = keyring.as_ref().map_or("", |keyring| keyring.write_key_id());
    let credentials = credentials_names(&settings.backup_credentials_dir, &mut errors);
    let dirs = settings.backup_dirs.iter().map(|dir| dir.components().as_path().display().to_string());
    // A follower with shorter timeouts than its leader's heartbeats allow keeps starting elections. Any node
    // may have to write or read the files of a backup.
    let shared_settings = [
        ("--heartbeat", Unit::Milliseconds.format(settings.heartbeat_ms)),
        ("--election-min", Unit::Milliseconds.format(settings.election_min_ms)),
        ("--election-max", Unit::Milliseconds.format(settings.election_max_ms)),
        ("--backup-dirs", list(dirs.collect())),
        ("the files in --backup-credentials-dir", list(credentials)),
        (BACKUP_KEY_VAR, if key_id.is_empty() { "none".to_owned() } else { format!("key {key_id}") }),
    ];
    NodeSetup {
        shared_settings: shared_settings.map(|(name, value)| (name.to_owned(), value)).into(),
        errors,
    }
}

fn list(mut items: Vec<String>) -> String {
    items.sort();
    if items.is_empty() { "none".to_owned() } else { items.join(",") }
}

/// Returns errors only if no directory can take a backup, because the others may be meant for restores.
fn backup_dir_errors(dirs: &[PathBuf]) -> Vec<String> {
    let error = |dir: &PathBuf| {
        let error = io::Error::from(access(dir, Access::WRITE_OK | Access::EXEC_OK).err()?);
        Some(format!("cannot write to {} of --backup-dirs: {error}", dir.display()))
    };
    dirs.iter().map(error).collect::<Option<_>>().unwrap_or_default()
}

/// Returns the names of the credentials files in `dir`, and adds an error for each that cannot be loaded.
fn credentials_names(dir: &Path, errors: &mut Vec<String>) -> Vec<String> {
    if dir.as_os_str().is_empty() {
        return Vec::new();
    }
    let entries = std::fs::read_dir(dir).map_err(|error| {
        errors.push(format!("cannot read --backup-credentials-dir {}: {error}", dir.display()));
    });
    let names =
        entries.into_iter().flatten().flatten().map(|it| it.file_name().to_string_lossy().into_owned());
    // Kubernetes keeps hidden entries in the volume of a Secret, which may also hold a cloud's key file.
    let is_credentials = |name: &String| {
        let is_key_file = [".json", ".pem", ".crt"].iter().any(|suffix| name.ends_with(suffix));
        !name.starts_with('.') && !is_key_file && !dir.join(name).is_dir()
    };
    let mut names: Vec<String> = names.filter(is_credentials).collect();
    names.sort();
    let load = |name: &String| Credentials::load(Some(&dir.join(name)))?.keyring();
    errors.extend(names.iter().filter_map(|name| load(name).err()).map(|error| error.to_string()));
    names
}
