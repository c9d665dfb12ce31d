//! The command line and the files of a `flotilla node` process, for the end-to-end tests and the chaos runs.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use crate::process::ServerProcess;

const SETTINGS_FILE: &str = "settings.toml";

/// The arguments, settings and environment of a node process.
#[derive(Clone, Debug)]
pub struct NodeSpec {
    /// The node id.
    pub node: u64,
    /// The cluster id, as 32 hex digits.
    pub cluster: String,
    /// The gRPC listen address for clients.
    pub listen: String,
    /// The address that clients use: the listen address, or a proxy in front of it.
    pub advertise: String,
    /// The gRPC listen address for other nodes.
    pub peer_listen: String,
    /// The address that other nodes use: the peer listen address, or a proxy in front of it.
    pub peer_advertise: String,
    /// The HTTP listen address, if HTTP is enabled.
    pub http: Option<String>,
    /// The listen address for Redis clients, if the node serves them.
    pub redis: Option<String>,
    /// The listen address for etcd clients, if the node serves them.
    pub etcd: Option<String>,
    /// The node ids and peer addresses of the controller's initial replicas.
    pub controllers: Vec<(u64, String)>,
    /// The number of shards, for `flotilla init`.
    pub shards: u32,
    /// The failure domain, or empty for none.
    pub zone: String,
    /// The contents of the TOML settings file.
    pub settings: String,
    /// Additional environment variables.
    pub env_vars: Vec<(String, String)>,
}

impl NodeSpec {
    /// Creates `dir` with the settings file, and returns a process that logs there. Does not start it.
    ///
    /// # Errors
    /// Fails if the directory or the file cannot be written.
    pub fn create(&self, dir: &Path) -> Result<ServerProcess> {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        fs::write(dir.join(SETTINGS_FILE), &self.settings)?;
        Ok(ServerProcess::new(self.node, dir.join("log")))
    }

    /// Returns the arguments to `flotilla` that start the node that [`Self::create`] prepared in `dir`.
    pub fn arguments(&self, dir: &Path, data_dir: &Path) -> Vec<String> {
        let controllers: Vec<_> =
            self.controllers.iter().map(|(node, address)| format!("{node}={address}")).collect();
        let pairs = [
            ("--node", self.node.to_string()),
            ("--cluster", self.cluster.clone()),
            ("--dir", data_dir.display().to_string()),
            ("--listen", self.listen.clone()),
            ("--advertise", self.advertise.clone()),
            ("--peer-listen", self.peer_listen.clone()),
            ("--peer-advertise", self.peer_advertise.clone()),
            ("--controllers", controllers.join(",")),
            ("--settings", dir.join(SETTINGS_FILE).display().to_string()),
        ];
        let mut arguments = vec!["node".to_owned()];
        arguments.extend(pairs.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]));
        if let Some(redis) = &self.redis {
            arguments.extend(["--redis".to_owned(), redis.clone()]);
        }
        if let Some(etcd) = &self.etcd {
            arguments.extend(["--etcd".to_owned(), etcd.clone()]);
        }
        if let Some(http) = &self.http {
            arguments.extend(["--http".to_owned(), http.clone()]);
        }
        if !self.zone.is_empty() {
            arguments.extend(["--zone".to_owned(), self.zone.clone()]);
        }
        arguments
    }
}
