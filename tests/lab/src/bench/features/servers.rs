//! Starts and stops the systems of a row, on the loopback interface, and connects to them.
//!
//! Flotilla is the cluster of `flotilla up`, and its clients are spread over all nodes. etcd has three
//! members and default settings, and its clients call the leader. Valkey has `appendfsync always`, and two
//! replicas for which it does not wait. Secure peers use TLS also among themselves, as Flotilla does.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use flotilla_cli::{ClusterDir, running_node};
use flotilla_env::Credentials;
use flotilla_env::tls::{Socket, Tls};
use hyper::Method;
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio_rustls::TlsConnector;

use super::tools::{command, run};
use super::{Settings, http, resp};
use crate::bench::long_run::sum_series;
use crate::bench::processes::Processes;
use crate::bench::store::{AnyStore, EtcdStore, OPERATION_TIMEOUT};
use crate::bench::target::Target;

/// The distances from a Flotilla node's gRPC port to its other ports.
pub const HTTP_OFFSET: u16 = 100;
pub const REDIS_OFFSET: u16 = 200;
const PEER_OFFSET: u16 = 300;
const ETCD_OFFSET: u16 = 400;
/// The distance between the base ports of two systems.
const SYSTEM_PORTS: u16 = 30;
const PEER_SERVERS: u16 = 3;
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The role of a system in the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, strum::Display)]
pub enum Kind {
    Flotilla,
    /// Another build of Flotilla.
    #[strum(to_string = "the baseline")]
    Baseline,
    #[strum(to_string = "etcd")]
    Etcd,
    Valkey,
}

/// The servers of one system, which are killed when it is dropped.
pub struct System<'a> {
    pub kind: Kind,
    pub settings: &'a Settings,
    /// A directory for imports, exports and backups.
    pub files: PathBuf,
    data: PathBuf,
    /// The directory of the certificates, if the system is secure.
    certs: Option<PathBuf>,
    program: PathBuf,
    base_port: u16,
    credentials: Credentials,
    /// The first port of each server that clients call.
    ports: Vec<u16>,
    processes: Processes,
    children: Vec<Child>,
}

fn local(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

impl<'a> System<'a> {
    /// Prepares a system in `dir`, and fails if one of its ports is in use.
    pub fn new(kind: Kind, is_secure: bool, dir: &Path, settings: &'a Settings) -> Result<Self> {
        let (position, program) = match kind {
            Kind::Flotilla => (0, settings.binary.clone()),
            Kind::Baseline => (1, settings.baseline.clone().context("there is no baseline")?),
            Kind::Etcd => (2, settings.tools.find("etcd")?),
            Kind::Valkey => (2, settings.tools.find("redis-server")?),
        };
        let base_port = settings.base_port + position * SYSTEM_PORTS;
        for port in
            (1..=PEER_SERVERS).flat_map(|server| [0, PEER_OFFSET].map(|offset| base_port + offset + server))
        {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port));
            listener.with_context(|| format!("cannot use port {port}: choose another --base-port"))?;
        }
        let files = dir.join(format!("files-{position}"));
        fs::create_dir(&files)?;
        let issuer = if kind == Kind::Baseline { position } else { 0 };
        Ok(Self {
            kind,
            settings,
            files,
            data: dir.join(format!("data-{position}")),
            certs: is_secure.then(|| dir.join(format!("data-{issuer}/certs"))),
            program,
            base_port,
            credentials: Credentials::default(),
            ports: Vec::new(),
            processes: Processes::default(),
            children: Vec::new(),
        })
    }

    fn is_flotilla(&self) -> bool {
        matches!(self.kind, Kind::Flotilla | Kind::Baseline)
    }

    /// Starts the servers on the data that they have, and returns when they serve.
    pub async fn start(&mut self) -> Result<()> {
        let started = match self.kind {
            Kind::Flotilla | Kind::Baseline => Box::pin(self.start_flotilla()).await,
            Kind::Etcd => Box::pin(self.start_etcd()).await,
            Kind::Valkey => Box::pin(self.start_valkey()).await,
        };
        started.with_context(|| format!("cannot start {}", self.kind))
    }

    async fn start_flotilla(&mut self) -> Result<()> {
        let mut up = command(&self.program);
        up.args(["up", "--detach", "--base-port", &self.base_port.to_string(), "--dir"]).arg(&self.data);
        up.args(self.certs.as_ref().map(|_| "--secure")).args(&self.settings.cluster_flags);
        run(up.env("FLOTILLA_BACKUP_DIRS", &self.files)).await?;
        let nodes = self.nodes();
        self.ports = (self.base_port + 1..).take(nodes.len()).collect();
        self.processes = Processes::new(nodes.iter().map(|(pid, _)| *pid));
        if let Some(certs) = &self.certs {
            let as_root = async |words: &[&str]| {
                let mut cli = self.cli()?;
                cli.current_dir(certs).args(["--ca-cert", "ca.crt"]);
                run(cli.args(["--cert", "client-root.crt", "--key", "client-root.key"]).args(words)).await
            };
            as_root(&["role", "add", "bench", "--admin"]).await?;
            let token = as_root(&["user", "add", "bench", "--role", "bench"]).await?;
            self.credentials = Credentials { tls: self.tls()?, token: Some(token.parse()?) };
            // Each node learns of the user a moment later.
            self.wait_until(async || self.log_entries().await).await?;
        }
        Ok(())
    }

    /// Returns the id of each running Flotilla node, and a function that kills it.
    fn nodes(&self) -> Vec<(u32, impl Fn() -> Result<()> + use<>)> {
        let Ok(Some(dir)) = ClusterDir::open(&self.data) else { return Vec::new() };
        let running = dir.nodes().filter_map(|node| running_node(&dir.node_dir(node)));
        running.map(|node| (node.pid().cast_unsigned(), move || node.kill())).collect()
    }

    fn tls(&self) -> Result<Option<Tls>> {
        Ok(self.certs.as_ref().map(|certs| Tls::client(&certs.join("ca.crt"), None)).transpose()?)
    }

    fn etcd_url(&self, offset: u16, member: u16) -> String {
        let scheme = if self.certs.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", local(self.base_port + offset + member))
    }

    /// Returns the flags that `etcd` and `etcdutl snapshot restore` have in common.
    fn etcd_member_flags(&self, member: u16) -> Vec<String> {
        let members =
            (1..=PEER_SERVERS).map(|other| format!("{other}={}", self.etcd_url(PEER_OFFSET, other)));
        vec![
            format!("--name={member}"),
            format!("--data-dir={}/{member}", self.data.display()),
            format!("--initial-cluster={}", members.collect::<Vec<_>>().join(",")),
            format!("--initial-advertise-peer-urls={}", self.etcd_url(PEER_OFFSET, member)),
        ]
    }

    async fn start_etcd(&mut self) -> Result<()> {
        for member in 1..=PEER_SERVERS {
            let mut flags = self.etcd_member_flags(member);
            flags.push(format!("--listen-peer-urls={}", self.etcd_url(PEER_OFFSET, member)));
            flags.push(format!("--listen-client-urls={}", self.etcd_url(0, member)));
            flags.push(format!("--advertise-client-urls={}", self.etcd_url(0, member)));
            // The clients ping every 2 seconds while their watches are silent.
            flags.push("--grpc-keepalive-min-time=1s".to_owned());
            if let Some(certs) = self.certs.as_ref().map(|certs| certs.display()) {
                flags.push(format!("--peer-trusted-ca-file={certs}/ca.crt"));
                for port in ["", "peer-"] {
                    flags.push(format!("--{port}cert-file={certs}/node-{member}.crt"));
                    flags.push(format!("--{port}key-file={certs}/node-{member}.key"));
                }
            }
            self.spawn(member, &flags)?;
        }
        self.credentials.tls = self.tls()?;
        let find_leader = async || {
            for port in self.base_port + 1..=self.base_port + PEER_SERVERS {
                let mut member = EtcdStore::connect(&local(port), &self.credentials, OPERATION_TIMEOUT)?;
                if member.is_leader().await? {
                    return Ok((port, member));
                }
            }
            anyhow::bail!("there is no leader")
        };
        let (port, mut leader) = self.wait_until(find_leader).await?;
        self.ports = vec![port];
        if self.certs.is_some() {
            self.credentials.token = Some(leader.enable_authentication().await?.parse()?);
        }
        Ok(())
    }

    /// Creates the data of all members from a snapshot.
    pub async fn restore_etcd(&self, snapshot: &Path) -> Result<()> {
        for member in 1..=PEER_SERVERS {
            let mut etcdutl = command(self.program.with_file_name("etcdutl"));
            run(etcdutl.args(["snapshot", "restore"]).arg(snapshot).args(self.etcd_member_flags(member)))
                .await?;
        }
        Ok(())
    }

    async fn start_valkey(&mut self) -> Result<()> {
        let primary = self.base_port + 1;
        let password = format!("{:032x}", rand::random::<u128>());
        for server in 1..=PEER_SERVERS {
            let dir = self.data.join(server.to_string());
            fs::create_dir_all(&dir)?;
            let port = self.base_port + server;
            let mut config = format!(
                "bind 127.0.0.1\ndir {dir:?}\nsave \"\"\nappendonly yes\nappendfsync always\n\
                 repl-diskless-sync-delay 0\n"
            );
            config += &match self.certs.as_ref().map(|certs| certs.display()) {
                None => format!("port {port}\n"),
                Some(certs) => format!(
                    "port 0\ntls-port {port}\ntls-replication yes\ntls-auth-clients no\n\
                     tls-ca-cert-file \"{certs}/ca.crt\"\ntls-cert-file \"{certs}/node-{server}.crt\"\n\
                     tls-key-file \"{certs}/node-{server}.key\"\nrequirepass {password}\nmasterauth {password}\n"
                ),
            };
            if port != primary {
                config += &format!("replicaof 127.0.0.1 {primary}\n");
            }
            let path = dir.join("valkey.conf");
            fs::write(&path, config)?;
            self.spawn(server, &[path.display().to_string()])?;
        }
        self.ports = vec![primary];
        if self.certs.is_some() {
            self.credentials = Credentials { tls: self.tls()?, token: Some(password.parse()?) };
        }
        self.wait_until(async || {
            // A replica gets no writes until its first acknowledgement, so this waits for one.
            let mut connection = resp::Connection::open(self, 0).await?;
            connection.command(&["PUBLISH", "started", "yes"]).await?;
            ensure!(connection.command(&["WAIT", "2", "100"]).await? == "2", "a replica is missing");
            Ok(())
        })
        .await
    }

    fn spawn(&mut self, server: u16, arguments: &[String]) -> Result<()> {
        let log = File::create(self.files.join(format!("log-{server}")))?;
        let mut command = std::process::Command::new(&self.program);
        command.args(arguments).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.children.push(command.spawn()?);
        self.processes = Processes::new(self.children.iter().map(Child::id));
        Ok(())
    }

    async fn wait_until<T>(&self, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            match Box::pin(attempt()).await {
                Err(_) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
                result => {
                    let log = fs::read_to_string(self.files.join("log-1")).unwrap_or_default();
                    return result
                        .with_context(|| log.lines().last().unwrap_or("it is not ready").to_owned());
                }
            }
        }
    }

    /// Kills the servers, and returns when their ports are free.
    pub fn stop(&mut self) {
        for mut child in self.children.drain(..) {
            // It may have ended already.
            let _ = child.kill();
            let _ = child.wait();
        }
        for (_, kill) in self.nodes() {
            let _ = kill();
        }
        let is_bound = |port: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_err();
        let deadline = Instant::now() + START_TIMEOUT;
        while (self.ports.iter().any(is_bound) || !self.nodes().is_empty()) && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
        self.ports.clear();
        self.processes = Processes::default();
    }

    pub fn delete_data(&self) -> Result<()> {
        Ok(fs::remove_dir_all(&self.data)?)
    }

    /// Returns the CPU time that the running servers have used.
    pub fn cpu(&self) -> Duration {
        self.processes.usage().cpu
    }

    /// Returns the number of log entries that Flotilla's running nodes have proposed, or 0 for a peer.
    pub async fn log_entries(&self) -> Result<f64> {
        let mut entries = 0.0;
        for node in (0..self.ports.len()).filter(|_| self.is_flotilla()) {
            let page =
                http::Connection::open(self, node).await?.send(Method::GET, "/metrics", Bytes::new()).await?;
            let count = sum_series(&page, "flotilla_raft_commit_duration_seconds_count");
            entries += count.context("the metrics lack the number of commits")?;
        }
        Ok(entries)
    }

    /// Returns the addresses that clients call. `offset` selects the protocol of a Flotilla node.
    pub fn addresses(&self, offset: u16) -> Vec<String> {
        self.ports.iter().map(|port| local(if self.is_flotilla() { port + offset } else { *port })).collect()
    }

    /// Returns the address for connection number `index`.
    pub fn address(&self, offset: u16, index: usize) -> String {
        self.addresses(offset).swap_remove(index % self.ports.len())
    }

    pub fn token(&self) -> Option<&str> {
        self.credentials.token.as_ref().map(|token| token.secret())
    }

    /// Opens a socket, with TLS if the system is secure.
    pub async fn connect(&self, address: &str) -> Result<Box<dyn Socket>> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let Some(tls) = &self.credentials.tls else { return Ok(Box::new(socket)) };
        let connector = TlsConnector::from(Arc::new(tls.client_config()));
        Ok(Box::new(Box::pin(connector.connect("127.0.0.1".try_into()?, socket)).await?))
    }

    /// Opens gRPC connection number `index` for `clients` callers. `target` selects Flotilla's client.
    pub async fn open(&self, target: Target, index: usize, clients: usize) -> Result<AnyStore> {
        if self.kind == Kind::Etcd || target == Target::Etcd {
            let address = self.address(ETCD_OFFSET, index);
            return Ok(AnyStore::Etcd(EtcdStore::connect(&address, &self.credentials, START_TIMEOUT)?));
        }
        let addresses = self.addresses(0);
        Ok(Box::pin(AnyStore::open(target, &addresses, &self.credentials, index, clients, START_TIMEOUT))
            .await?)
    }

    /// Returns the system's command-line client, with the flags that name the servers.
    pub fn cli(&self) -> Result<Command> {
        let endpoints = ["--endpoints".to_owned(), self.addresses(0).join(",")];
        let (program, flags) = match self.kind {
            Kind::Flotilla | Kind::Baseline => (self.program.clone(), endpoints),
            Kind::Etcd => (self.settings.tools.find("etcdctl")?, endpoints),
            Kind::Valkey => {
                (self.settings.tools.find("redis-cli")?, ["-p".to_owned(), self.ports[0].to_string()])
            }
        };
        let mut cli = command(program);
        cli.args(flags);
        Ok(cli)
    }
}

impl Drop for System<'_> {
    fn drop(&mut self) {
        self.stop();
    }
}
