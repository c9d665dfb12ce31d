//! Finds and runs the programs that the rows need.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use tokio::process::Command;

/// The programs of a repository's `scripts/tool.sh`.
pub struct Tools {
    repository: PathBuf,
    found: Mutex<BTreeMap<&'static str, PathBuf>>,
}

impl Tools {
    /// Looks for nothing until a row needs it.
    pub fn new(repository: PathBuf) -> Self {
        Self { repository, found: Mutex::default() }
    }

    /// Returns the path of a program. The first call may install it.
    pub(super) fn find(&self, name: &'static str) -> Result<PathBuf> {
        if let Some(path) = self.found.lock().get(name) {
            return Ok(path.clone());
        }
        let script = self.repository.join("scripts/tool.sh");
        let output = std::process::Command::new(&script).arg(name).stderr(Stdio::inherit()).output();
        let output =
            output.with_context(|| format!("cannot run {}: check --repository", script.display()))?;
        ensure!(output.status.success(), "{name} is unavailable");
        let path = PathBuf::from(String::from_utf8(output.stdout)?.trim_end());
        self.found.lock().insert(name, path.clone());
        Ok(path)
    }

    /// Builds the Python client in `dir` unless it is there, and returns the directory to import it from.
    pub(super) async fn python_client(&self, dir: &Path) -> Result<PathBuf> {
        let site = dir.join("python");
        if !site.exists() {
            let mut pip = command(self.find("python")?);
            pip.args(["-m", "pip", "install", "--no-index", "--no-deps", "--no-build-isolation", "--target"]);
            run(pip.arg(&site).arg(self.repository.join("client/python"))).await?;
        }
        Ok(site)
    }

    /// Returns the versions of the peers that have been used.
    pub async fn peer_versions(&self) -> Result<Vec<String>> {
        let mut versions = Vec::new();
        for name in ["etcd", "redis-server"] {
            let path = self.found.lock().get(name).cloned();
            if let Some(path) = path {
                versions.push(version(&path).await?);
            }
        }
        Ok(versions)
    }
}

/// Returns the first line of a program's `--version`.
pub async fn version(program: &Path) -> Result<String> {
    Ok(run(command(program).arg("--version")).await?.lines().next().unwrap_or_default().to_owned())
}

/// Returns a command without input, whose process is killed when it is dropped.
pub(super) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null()).kill_on_drop(true).env("no_proxy", "127.0.0.1");
    // These belong to another cluster.
    for name in ["ENDPOINTS", "CA_CERT", "CERT", "KEY", "TOKEN", "CERTS_DIR"] {
        command.env_remove(format!("FLOTILLA_{name}"));
    }
    command
}

/// Runs `command`, which must succeed, and returns its standard output.
pub(super) async fn run(command: &mut Command) -> Result<String> {
    let program = Path::new(command.as_std().get_program()).display().to_string();
    let output = command.output().await.with_context(|| format!("cannot run {program}"))?;
    ensure!(
        output.status.success(),
        "{program} has failed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8(output.stdout)?)
}
