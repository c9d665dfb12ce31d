//! The certificates and users of a [secure](super::ClusterBuilder::secure) cluster.

use std::path::{Path, PathBuf};

use flotilla_admin::users;
use flotilla_client::Client;
use flotilla_client::access::{Change, Grant};
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_env::tls::Tls;
use flotilla_env::{Credentials, Environment};

use super::binary::{self, CommandOutput};
use super::wait::WAIT_TIMEOUT;
use super::{Cluster, eventually};

/// Runs `flotilla cert` on the certificates in `certs_dir`.
pub async fn cert(certs_dir: &Path, arguments: &[&str]) -> CommandOutput {
    binary::run(&[&["cert", "--certs-dir", &certs_dir.display().to_string()], arguments].concat()).await
}

/// Creates a CA and the certificates of `root` and of nodes 1 to `nodes`, for 127.0.0.1 and ::1. Returns the
/// credentials of `root`.
pub async fn create_certificates(certs_dir: &Path, nodes: u64) -> Credentials {
    cert(certs_dir, &["create-ca"]).await.expect(0, &[]);
    cert(certs_dir, &["create-client", "root"]).await.expect(0, &[]);
    for node in 1..=nodes {
        cert(certs_dir, &["create-node", &node.to_string(), "--hosts", "127.0.0.1,::1"]).await.expect(0, &[]);
    }
    Credentials { tls: Some(load_tls(certs_dir, "client-root")), token: None }
}

/// Loads `ca.crt` and the certificate `<stem>.crt` for use by a client.
pub fn load_tls(certs_dir: &Path, stem: &str) -> Tls {
    let [cert, key] = ["crt", "key"].map(|extension| certs_dir.join(format!("{stem}.{extension}")));
    Tls::client(&certs_dir.join("ca.crt"), Some((&cert, &key))).expect("the certificate can be loaded")
}

/// Adds a user with a role of the same name, waits until every node knows them, and returns the token.
pub async fn add_user(root: &Client, name: &str, grants: Vec<Grant>) -> String {
    users::add_role(&root.admin(), name, grants).await.expect("the role is added");
    let (token, _) = users::add_user(&root.admin(), name, &[name]).await.expect("the user is added");
    wait_for_rules(root).await;
    token
}

/// Changes the access rules, and waits until every node applies them.
pub async fn change_access(root: &Client, change: Change) {
    users::change_access(&root.admin(), change).await.expect("the rules are changed");
    wait_for_rules(root).await;
}

/// A change waits only a few seconds for the nodes, which is not enough on a slow host.
async fn wait_for_rules(root: &Client) {
    eventually("all nodes confirm the rules", WAIT_TIMEOUT, async || {
        let status = users::access_rules(&root.admin()).await.map_err(|error| error.to_string())?.status;
        status.unconfirmed_nodes.is_empty().then_some(()).ok_or(format!("{status:?}"))
    })
    .await;
}

impl Cluster {
    /// Returns the directory of `ca.crt`, `ca.key`, `node-N.crt`, `client-root.crt` and their keys.
    pub fn certs_dir(&self) -> PathBuf {
        self.dir().join("certs")
    }

    /// Returns the credentials of `root`, which the harness uses. They are empty for an open cluster.
    pub fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Returns the certificate of the user `name`, and creates it if necessary. It does not add the user.
    pub async fn user_tls(&self, name: &str) -> Tls {
        let dir = self.certs_dir();
        let stem = format!("client-{name}");
        if !dir.join(format!("{stem}.crt")).exists() {
            cert(&dir, &["create-client", name]).await.expect(0, &[]);
        }
        load_tls(&dir, &stem)
    }

    /// Returns the certificate of `node`, with which a test can call peer ports.
    pub fn node_tls(&self, node: u64) -> Tls {
        load_tls(&self.certs_dir(), &format!("node-{node}"))
    }

    /// Returns the cluster's CA without a client certificate.
    pub fn anonymous_tls(&self) -> Tls {
        Tls::client(&self.certs_dir().join("ca.crt"), None).expect("the CA can be loaded")
    }

    /// Returns a connection to the client port of `node` that presents `token` and no certificate.
    pub fn service_with_token(&self, node: u64, token: &str) -> GrpcService {
        let token = token.parse().expect("a token");
        let env = Environment::real().with_credentials(Some(&self.anonymous_tls()), Some(&token));
        env.network.connect(&self.node(node).spec().listen, ConnectionClass::Client).expect("an address")
    }

    /// Runs `flotilla` with the cluster's CA and `credentials`, such as `["--token", token]`, not as root.
    pub async fn flotilla_as(&self, credentials: &[&str], arguments: &[&str]) -> CommandOutput {
        let endpoints = self.endpoints().join(",");
        let ca_cert = self.certs_dir().join("ca.crt");
        let global =
            ["--endpoints", &endpoints, "--timeout", "60s", "--ca-cert", &ca_cert.display().to_string()];
        binary::run(&[&global, credentials, arguments].concat()).await
    }

    /// Returns the flags with which a command acts as root, followed by `arguments`.
    pub fn as_root(&self, arguments: &[&str]) -> Vec<String> {
        let files = [("--ca-cert", "ca.crt"), ("--cert", "client-root.crt"), ("--key", "client-root.key")];
        let files = files.into_iter().filter(|_| self.credentials.tls.is_some());
        let flags = files.map(|(flag, file)| format!("{flag}={}", self.certs_dir().join(file).display()));
        flags.chain(arguments.iter().map(|argument| (*argument).to_owned())).collect()
    }
}
