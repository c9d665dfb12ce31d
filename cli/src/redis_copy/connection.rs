//! [`Connection`]: a connection to a Redis server, or to the Redis port of a node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use flotilla_env::Token;
use flotilla_env::dns;
use flotilla_env::tls::{Socket, Tls};
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Cmd, ErrorKind, FromRedisValue, IntoConnectionInfo, RedisConnectionInfo, Value,
    cmd,
};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use rustls_platform_verifier::BuilderVerifierExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::{GlobalArgs, exit, probe};

/// The least timeout of a pipeline. A node takes up to 10 s for each of its commits during a failover.
const REPLY_TIMEOUT_MIN: Duration = Duration::from_secs(60);

pub struct Connection {
    inner: MultiplexedConnection,
    /// The `host:port` of the server.
    pub address: String,
}

/// What a URL says besides the address. All nodes of a Redis Cluster share it.
pub struct Access {
    tls: Option<ClientConfig>,
    login: RedisConnectionInfo,
    timeout: Duration,
    /// The database that the URL names.
    pub database: Option<i64>,
}

impl Access {
    /// Parses a `redis://` or `rediss://` URL, and also returns its `host:port`.
    /// No error quotes the URL, which may hold a password.
    pub fn parse(url: &str, timeout: Duration) -> Result<(Self, String)> {
        let invalid =
            || exit::usage_error("the URL must be redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]");
        let (scheme, rest) = url.split_once("://").ok_or_else(invalid)?;
        let url = redis::parse_redis_url(&format!("redis://{rest}")).ok_or_else(invalid)?;
        let host = url.host_str().filter(|_| url.query().is_none()).ok_or_else(invalid)?;
        let address = format!("{host}:{}", url.port().unwrap_or(6379));
        let has_database = url.path().len() > 1;
        let mut login = url.into_connection_info().map_err(|_| invalid())?.redis_settings().clone();
        if let Some(password) = std::env::var("REDISCLI_AUTH").ok().filter(|_| login.password().is_none()) {
            login = login.set_password(password);
        }
        let tls = (scheme == "rediss").then(system_tls).transpose()?;
        let database = has_database.then(|| login.db());
        Ok((Self { tls, login, timeout, database }, address))
    }

    pub fn uses_tls(&self) -> bool {
        self.tls.is_some()
    }

    pub async fn connect(&self, address: &str) -> Result<Connection> {
        Connection::open(address, self.tls.clone(), &self.login, self.timeout).await
    }
}

impl Connection {
    /// Connects to the first node that answers on its Redis port. It follows the cutovers that are done.
    pub async fn to_cluster(global: &GlobalArgs) -> Result<Self> {
        let mut view = probe::cluster_view(global).await?;
        let mut fenced = Vec::new();
        while let Some(fence) = view.registry.fence.take().filter(|it| !it.endpoints.is_empty()) {
            fenced.push(view.registry.bootstrap);
            let moved = format!("a cutover has moved the data to {}", fence.endpoints.join(","));
            let successor = global.with(&fence.endpoints, global.timeout);
            view = probe::cluster_view(&successor).await.context(moved.clone())?;
            let is_successor = view.cluster == fence.successor && !fenced.contains(&view.registry.bootstrap);
            ensure!(is_successor, "{moved}, but another cluster answers there");
        }
        let mut login = RedisConnectionInfo::default();
        if let Some(token) = global.credentials.token.as_ref().map(Token::secret) {
            login = login.set_password(token);
        }
        let mut error = exit::failure("no running node has one");
        let is_up = |node: u64| view.nodes.iter().any(|it| it.node == node && it.status.is_ok());
        for node in view.registry.nodes.iter().filter(|it| !it.redis_address.is_empty() && is_up(it.node)) {
            let address = &node.redis_address;
            let tls = global.credentials.tls.as_ref().map(Tls::client_config);
            let attempt = async {
                let mut connection = Self::open(address, tls, &login, global.timeout).await?;
                let cluster = connection.cluster_id().await?;
                ensure!(cluster.as_ref() == Some(&view.cluster), "another server answers at {address}");
                Ok(connection)
            };
            match attempt.await {
                Ok(connection) => return Ok(connection),
                Err(cause) => error = cause,
            }
        }
        Err(error.context(
            "copying Redis data needs a Redis port (start a node with --redis, and with a --redis-advertise \
             that this machine can reach)",
        ))
    }

    async fn open(
        address: &str,
        tls: Option<ClientConfig>,
        login: &RedisConnectionInfo,
        timeout: Duration,
    ) -> Result<Self> {
        let connect = async {
            let (host, port) = address.rsplit_once(':').context("the address has no port")?;
            let port = port.parse()?;
            let resolved = dns::resolve(host, Duration::ZERO).await;
            let mut addresses = resolved.map_err(|it| exit::unreachable(it.to_string()))?.addresses;
            addresses.iter_mut().for_each(|address| address.set_port(port));
            let socket =
                TcpStream::connect(&addresses[..]).await.map_err(|it| exit::unreachable(it.to_string()))?;
            socket.set_nodelay(true)?;
            let socket: Box<dyn Socket> = match tls {
                Some(config) => {
                    let host = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())?;
                    let connected = TlsConnector::from(Arc::new(config)).connect(host, socket).await;
                    Box::new(connected.map_err(explain_handshake)?)
                }
                None => Box::new(socket),
            };
            let config =
                AsyncConnectionConfig::new().set_response_timeout(Some(timeout.max(REPLY_TIMEOUT_MIN)));
            let (inner, driver) = match MultiplexedConnection::new_with_config(login, socket, config).await {
                Err(error) if error.kind() == ErrorKind::Parse => {
                    bail!("its reply is not in the Redis protocol: check the port, and use rediss:// for TLS")
                }
                result => result?,
            };
            tokio::spawn(driver);
            anyhow::Ok(Self { inner, address: address.to_owned() })
        };
        let connected = tokio::time::timeout(timeout, Box::pin(connect)).await;
        let timed_out = || dns::explain_timeout(address, "no response within --timeout".to_owned());
        let connected = connected.unwrap_or_else(|_| Err(exit::unreachable(timed_out())));
        connected.with_context(|| format!("cannot connect to {address}"))
    }

    /// Sends `commands` together, and returns one reply for each. Those may be errors, except for denials.
    pub async fn pipeline(&mut self, commands: Vec<Cmd>) -> Result<Vec<Value>> {
        let count = commands.len();
        if count == 0 {
            return Ok(Vec::new());
        }
        let mut pipeline = redis::pipe();
        for command in commands {
            pipeline.add_command(command);
        }
        let replies = self.inner.send_packed_commands(&pipeline, 0, count).await;
        let address = &self.address;
        let replies =
            replies.map_err(|it| exit::unreachable(format!("lost the connection to {address}: {it}")))?;
        ensure!(replies.len() == count, "{address} answered {} of {count} commands", replies.len());
        let is_denial = |error: &String| error.starts_with("NOPERM") || error.starts_with("NOAUTH");
        match replies.iter().filter_map(error_text).find(is_denial) {
            Some(error) => Err(exit::denied(format!("{address} answered: {error}"))),
            None => Ok(replies),
        }
    }

    /// Sends one command. An error reply is a failure with exit code 1.
    pub async fn query<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<T> {
        let reply = self.pipeline(vec![command.clone()]).await?.remove(0);
        parse(reply).with_context(|| format!("{} answered", self.address))
    }

    /// Returns the fields of a section of `INFO`.
    pub async fn info(&mut self, section: &str) -> Result<BTreeMap<String, String>> {
        let text: String = self.query(cmd("INFO").arg(section)).await?;
        let fields = text.lines().filter_map(|line| line.split_once(':'));
        Ok(fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    /// Returns the id of the server's cluster, if it is a node of Flotilla.
    pub async fn cluster_id(&mut self) -> Result<Option<String>> {
        Ok(self.info("server").await?.remove("flotilla_cluster_id"))
    }
}

/// Returns a configuration that trusts the system's certificate authorities.
fn system_tls() -> Result<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    Ok(builder.with_safe_default_protocol_versions()?.with_platform_verifier()?.with_no_client_auth())
}

fn explain_handshake(error: std::io::Error) -> anyhow::Error {
    match flotilla_env::tls::explain_foreign_certificate(&error) {
        Some(problem) => exit::failure(format!(
            "{problem}; check the URL's host and the certificate, and name a private CA in SSL_CERT_FILE"
        )),
        None => error.into(),
    }
}

pub fn error_text(reply: &Value) -> Option<String> {
    let Value::ServerError(error) = reply else { return None };
    Some(format!("{} {}", error.code(), error.details().unwrap_or_default()))
}

pub fn parse<T: FromRedisValue>(reply: Value) -> Result<T> {
    match error_text(&reply) {
        Some(error) => Err(exit::failure(error)),
        None => Ok(T::from_redis_value(reply)?),
    }
}
