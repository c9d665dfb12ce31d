//! Connects to the source of a copy, and fails over among its endpoints.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_env::tls::{Socket, explain_foreign_certificate, pem};
use flotilla_etcd_messages::rpc::{AuthenticateRequest, AuthenticateResponse};
use futures::{StreamExt, stream};
use hyper_util::rt::TokioIo;
use prost::Message;
use rustls::pki_types::ServerName;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore};
use rustls_platform_verifier::BuilderVerifierExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Extensions, Request, Status, Streaming};
use tonic_prost::ProstCodec;

use super::parse_name;
use crate::{endpoints, exit};

/// The environment variable with the password of `--from-user`.
pub const PASSWORD_VAR: &str = "FLOTILLA_FROM_PASSWORD";
/// The largest response that is accepted.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

// The doc comment of a flattened struct would become part of the help text.
#[derive(clap::Args, Debug)]
pub struct SourceArgs {
    /// The source's comma-separated client addresses, each HOST:PORT or a URL
    from: String,
    /// If the source is Flotilla and its caller an admin, the keyspace to read [default: the user's
    /// keyspace, or `default`]
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    pub from_keyspace: Option<String>,
    /// PEM file with the source's CA certificates. Setting it turns on TLS [default: those of the system]
    #[arg(long, value_name = "FILE")]
    from_ca_cert: Option<PathBuf>,
    /// PEM file with a client certificate for the source [default: none]
    #[arg(long, value_name = "FILE", requires = "from_key")]
    from_cert: Option<PathBuf>,
    /// PEM file with the private key of --from-cert [default: none]
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    from_key: Option<PathBuf>,
    /// A user of the source who may read all keys. The password or token is taken from the environment
    /// variable FLOTILLA_FROM_PASSWORD [default: none]
    #[arg(long, value_name = "USER")]
    from_user: Option<String>,
}

impl SourceArgs {
    /// Names the keyspace that these flags select, if the source is Flotilla.
    pub fn describe_keyspace(&self) -> String {
        match &self.from_keyspace {
            Some(name) => format!("keyspace {name}"),
            None if self.from_user.is_none() && self.from_cert.is_none() => "keyspace default".to_owned(),
            None => "the user's keyspace (`default` if it has none)".to_owned(),
        }
    }
}

/// Makes calls to any endpoint of the source that answers.
#[derive(Clone)]
pub struct Connector {
    addresses: Vec<String>,
    tls: Option<TlsConnector>,
    keyspace: Option<String>,
    login: Option<AuthenticateRequest>,
    /// The timeout of one attempt.
    timeout: Duration,
    /// For how long a call is retried. Every endpoint is tried at least once.
    pub retry_time: Duration,
    /// The index in `addresses` of the endpoint in use.
    current: usize,
    connection: Option<Connection>,
}

/// An authenticated connection to one endpoint.
#[derive(Clone)]
pub struct Connection {
    channel: Channel,
    metadata: MetadataMap,
}

impl Connector {
    /// Checks the flags and reads the files that they name. No error quotes `FROM` or `--from-user`, where a
    /// user may have put a password.
    pub fn new(args: &SourceArgs, timeout: Duration) -> Result<Self> {
        if args.from.contains('@') || args.from_user.as_ref().is_some_and(|user| user.contains(':')) {
            let advice = format!("pass the user's name as --from-user, and the password in {PASSWORD_VAR}");
            return Err(exit::usage_error(advice));
        }
        let uses_tls =
            args.from.contains("https://") || args.from_ca_cert.is_some() || args.from_cert.is_some();
        if uses_tls && args.from.contains("http://") {
            return Err(exit::usage_error(
                "FROM has an http:// address, but https://, --from-ca-cert or --from-cert asks for TLS",
            ));
        }
        let bare = args.from.replace("https://", "").replace("http://", "").replace("/,", ",");
        let addresses = endpoints::parse(bare.trim_end_matches('/')).map_err(exit::usage_error)?.0;
        let login = args.from_user.clone().map(|name| match std::env::var(PASSWORD_VAR) {
            Ok(password) => {
                Ok(AuthenticateRequest { name, password: password.trim_end_matches(['\r', '\n']).to_owned() })
            }
            Err(_) => Err(exit::usage_error(format!("--from-user needs the password in {PASSWORD_VAR}"))),
        });
        let tls = uses_tls.then(|| tls_connector(args)).transpose();
        Ok(Self {
            addresses,
            tls: tls.map_err(|error| exit::usage_error(exit::format_chain(&error)))?,
            keyspace: args.from_keyspace.clone(),
            login: login.transpose()?,
            timeout,
            retry_time: Duration::ZERO,
            current: 0,
            connection: None,
        })
    }

    /// Returns the address of the endpoint in use.
    pub fn address(&self) -> &str {
        &self.addresses[self.current]
    }

    /// Returns the timeout of one attempt.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Makes the next call connect to the next endpoint, and authenticate again.
    pub fn fail_over(&mut self) {
        self.connection = None;
        self.current = (self.current + 1) % self.addresses.len();
    }

    /// Runs `attempt`, which must only read, on one endpoint after another until it succeeds.
    ///
    /// # Errors
    /// Fails with exit code 5 if the source denies access, with 1 if it refuses the request, and otherwise
    /// with 3.
    pub async fn retry<T>(
        &mut self,
        mut attempt: impl AsyncFnMut(Connection) -> Result<T, Status>,
    ) -> Result<T> {
        let started = Instant::now();
        let mut failures = 0;
        loop {
            // A token may have expired, so only the denial of a new one is final.
            let is_new = self.connection.is_none();
            let timeout = self.timeout;
            let call = Box::pin(async { attempt(self.connect().await?).await });
            let status = match tokio::time::timeout(timeout, call).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded("no response within --timeout"),
            };
            let problem = format!("the source at {}: {}", self.address(), describe(&status));
            if is_new && let Some(error) = final_error(&status, &problem) {
                return Err(error);
            }
            failures += 1;
            if is_new && failures >= self.addresses.len() && started.elapsed() >= self.retry_time {
                return Err(exit::unreachable(format!(
                    "cannot read {problem}; check that it runs, that this is its client port, and whether it \
                     needs TLS (--from-ca-cert) or a client certificate (--from-cert)"
                )));
            }
            self.fail_over();
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn connect(&mut self) -> Result<Connection, Status> {
        if let Some(connection) = &self.connection {
            return Ok(connection.clone());
        }
        let address = self.address().to_owned();
        let endpoint = Endpoint::from_shared(format!("http://{address}"));
        let endpoint = endpoint.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let tls = self.tls.clone();
        let dial = tower::service_fn(move |_| Box::pin(dial(address.clone(), tls.clone())));
        let mut metadata = MetadataMap::new();
        // A member that is cut off from its leader then ends the watch, instead of falling silent.
        metadata.insert("hasleader", MetadataValue::from_static("true"));
        let header = |text: &str| text.parse().map_err(|_| Status::internal("its token is not valid text"));
        if let Some(keyspace) = &self.keyspace {
            metadata.insert("flotilla-keyspace", header(keyspace)?);
        }
        let mut connection = Connection { channel: endpoint.connect_with_connector_lazy(dial), metadata };
        if let Some(login) = self.login.clone() {
            let response = connection.call("/etcdserverpb.Auth/Authenticate", login).await;
            let AuthenticateResponse { token, .. } = response.map_err(|status| match status.code() {
                Code::InvalidArgument => Status::unauthenticated(status.message()),
                _ => status,
            })?;
            connection.metadata.insert("token", header(&token)?);
        }
        Ok(self.connection.insert(connection).clone())
    }
}

impl Connection {
    /// Calls the unary method at `path`.
    pub async fn call<M, R>(&self, path: &'static str, message: M) -> Result<R, Status>
    where
        M: Message + 'static,
        R: Message + Default + 'static,
    {
        let request = Request::from_parts(self.metadata.clone(), Extensions::new(), message);
        let mut client = self.client().await?;
        let response = client.unary(request, PathAndQuery::from_static(path), ProstCodec::default());
        Ok(response.await?.into_inner())
    }

    /// Opens the bidirectional stream at `path`, and sends only `message` on it.
    pub async fn open<M, R>(&self, path: &'static str, message: M) -> Result<Streaming<R>, Status>
    where
        M: Message + 'static,
        R: Message + Default + 'static,
    {
        let messages = stream::iter([message]).chain(stream::pending());
        let request = Request::from_parts(self.metadata.clone(), Extensions::new(), messages);
        let mut client = self.client().await?;
        let response = client.streaming(request, PathAndQuery::from_static(path), ProstCodec::default());
        Ok(response.await?.into_inner())
    }

    async fn client(&self) -> Result<Grpc<Channel>, Status> {
        let mut client = Grpc::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        client.ready().await.map_err(|error| Status::from_error(error.into()))?;
        Ok(client)
    }
}

async fn dial(address: String, tls: Option<TlsConnector>) -> std::io::Result<TokioIo<Box<dyn Socket>>> {
    let socket = TcpStream::connect(&address).await?;
    socket.set_nodelay(true)?;
    let Some(tls) = tls else { return Ok(TokioIo::new(Box::new(socket))) };
    let host = address.rsplit_once(':').map_or("", |(host, _)| host.trim_matches(['[', ']']));
    let host = ServerName::try_from(host.to_owned()).map_err(std::io::Error::other)?;
    let explain = |error| explain_foreign_certificate(&error).map_or(error, std::io::Error::other);
    Ok(TokioIo::new(Box::new(tls.connect(host, socket).await.map_err(explain)?)))
}

fn tls_connector(args: &SourceArgs) -> Result<TlsConnector> {
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions()?;
    let builder = match &args.from_ca_cert {
        Some(path) => {
            let mut roots = RootCertStore::empty();
            pem::read_certificates(path)?.into_iter().try_for_each(|root| roots.add(root))?;
            builder.with_root_certificates(roots)
        }
        None => builder.with_platform_verifier()?,
    };
    let mut config = match args.from_cert.as_ref().zip(args.from_key.as_ref()) {
        Some((cert, key)) => {
            let signer = pem::signing_key(&pem::read(key)?);
            let signer =
                signer.map_err(|problem| anyhow::anyhow!("cannot use {}: {problem}", key.display()))?;
            let identity = CertifiedKey::new(pem::read_certificates(cert)?, signer);
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(TlsConnector::from(Arc::new(config)))
}

/// Returns the error for the user, unless another attempt may succeed. `problem` describes `status`.
fn final_error(status: &Status, problem: &str) -> Option<anyhow::Error> {
    let credentials = "--from-user or --from-cert must name a user who may read all keys";
    match status.code() {
        _ if status.source().is_some() => None,
        Code::Unauthenticated | Code::PermissionDenied => {
            Some(exit::denied(format!("cannot read {problem}; {credentials}")))
        }
        // This is etcd's code for a request without a user.
        Code::InvalidArgument => {
            Some(exit::failure(format!("cannot read {problem}; if needed, {credentials}")))
        }
        Code::FailedPrecondition | Code::NotFound | Code::OutOfRange => {
            Some(exit::failure(format!("cannot read {problem}")))
        }
        Code::Unimplemented => Some(exit::failure(format!(
            "cannot read {problem}; name etcd's client port, or a node's etcd port"
        ))),
        _ => None,
    }
}

/// Returns the root cause of `status`.
fn describe(status: &Status) -> String {
    match std::iter::successors(status.source(), |&cause| cause.source()).last() {
        Some(cause) => cause.to_string(),
        None if status.message().is_empty() => status.code().description().to_lowercase(),
        None => status.message().to_owned(),
    }
}
