//! Which accounts of the host a local cluster without TLS serves. The nodes enforce it on each connection.

use anyhow::Result;
use flotilla_proto::format;
use flotilla_resources::platform::SocketOwners;

use super::node::LocalNode;
use super::secure::quote;
use crate::cluster_dir::ClusterDir;
use crate::{exit, output};

/// The accounts that a node serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Accounts {
    /// Its own account and root.
    Owner,
    /// Every account, as `--insecure` asks.
    All,
}

impl Accounts {
    /// Returns the flag for a node. It always has a value, which overrides a settings file, and shows a later
    /// `up` whom the node serves.
    pub fn node_flag(self) -> [&'static str; 2] {
        ["--insecure", if self == Self::All { "true" } else { "false" }]
    }

    /// Warns if nodes that were already running serve other accounts than these.
    pub fn warn_of_other_nodes(self, dir: &ClusterDir, nodes: &[LocalNode]) {
        let [flag, owner_only] = Self::Owner.node_flag();
        let differs = |local: &&LocalNode| {
            let process = local.process().1;
            !local.is_new() && process.has_flag(flag, owner_only) != (self == Self::Owner)
        };
        let others: Vec<u64> = nodes.iter().filter(differs).map(|local| local.node.into()).collect();
        if others.is_empty() || dir.record.secure {
            return;
        }
        let access = match self {
            Self::Owner => "every account of this host can use",
            Self::All => "other accounts cannot use",
        };
        output::stderr_line(format_args!(
            "warning: {access} {}, which {} already running; run `flotilla down --dir {}`, and repeat this \
             command",
            format::nodes(others.iter().copied()),
            format::agree(&others, "was", "were"),
            quote(&dir.path().display().to_string())
        ));
    }
}

/// Returns the way to tell the accounts of this host apart. If there is none, the error suggests `remedy`.
pub fn socket_owners(remedy: &str) -> Result<SocketOwners> {
    SocketOwners::detect().map_err(|error| {
        exit::usage_error(format!(
            "cannot keep other accounts out of a cluster without TLS: {error}; {remedy}"
        ))
    })
}
