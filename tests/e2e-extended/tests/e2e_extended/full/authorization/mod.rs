//! Access control on a secure cluster, from the side of an attacker. The unit tests of `flotilla-server` have
//! the full table of RPCs and callers; these tests show that a real node applies it.

mod forgery;
mod keys;
mod nodes;
mod routes;

use std::time::Duration;

use flotilla_client::{Client, ClientOptions};
use flotilla_e2e::cluster::{Cluster, ClusterBuilder, secure};
use flotilla_env::Environment;
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_env::tls::Tls;
use flotilla_proto::ctrl_v1::access::{Grant, Permission};

/// A secure cluster in which node 1 hosts the controller and group 1, which has the only shard.
struct Fixture {
    cluster: Cluster,
    root: Client,
}

impl Fixture {
    async fn start(builder: ClusterBuilder) -> Self {
        let cluster = builder.controllers(1).shards(1).secure().start().await;
        let root = cluster.client().await;
        cluster.join(&root, &[(1, &[1])]).await;
        Self { cluster, root }
    }

    /// Adds a user with a role of the same name, and returns its token.
    async fn add_user(&self, name: &str, permissions: &[Permission], prefix: &str) -> String {
        let grants = permissions.iter().map(|permission| Grant::new(*permission, prefix)).collect();
        secure::add_user(&self.root, name, grants).await
    }

    /// Returns a connection to the client port of node 1.
    fn service(&self, token: Option<&str>) -> GrpcService {
        connect(&self.cluster.endpoints()[0], &self.cluster.anonymous_tls(), token)
    }

    /// Returns a client with a long timeout. If it retried a denial, the test would time out.
    async fn client(&self, token: &str) -> Client {
        let options = ClientOptions::new(self.cluster.endpoints()).timeout(Duration::from_secs(3600));
        let options = options.tls(self.cluster.anonymous_tls()).token(token.parse().expect("a token"));
        Client::connect_with(options, &Environment::real()).await.expect("the user is admitted")
    }
}

fn connect(address: &str, tls: &Tls, token: Option<&str>) -> GrpcService {
    let token = token.map(|token| token.parse().expect("a token"));
    let env = Environment::real().with_credentials(Some(tls), token.as_ref());
    env.network.connect(address, ConnectionClass::Client).expect("an address")
}
