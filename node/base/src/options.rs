//! The startup options and node settings. They are validated before the node opens any file or socket.

use std::net::SocketAddr;
use std::path::PathBuf;

use flotilla_raft_store::GroupLimits;
use flotilla_resources::platform::SocketOwners;
use flotilla_shardctrler::api::settings as cluster;
use flotilla_shardctrler::is_wildcard_address;
use flotilla_shardkv::KvLimits;
use flotilla_types::cluster_version::{SUPPORTED, SupportedVersions};
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use flotilla_types::{ClusterId, DiskId, NodeId};
use serde::{Deserialize, Serialize};

/// How far the peer port lies above the client port, unless it is set.
pub const PEER_PORT_OFFSET: u16 = 300;

/// The identity, addresses and settings that a node starts with.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// The node id: at least 1, and unique in the cluster.
    pub node: NodeId,
    /// The id of the cluster, which is the same on all of its nodes.
    pub cluster: ClusterId,
    /// The data directory. It is created if it does not exist.
    pub dir: PathBuf,
    /// The gRPC listen address for clients. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// The `host:port` at which clients reach this node; `None` advertises the listen address.
    pub advertise: Option<String>,
    /// The gRPC listen address for other nodes; see [`NodeOptions::peer_listen_address`] for `None`.
    pub peer_listen: Option<SocketAddr>,
    /// The `host:port` at which other nodes reach this node. `None` advertises the peer port on the host that
    /// is advertised to clients, or on the IP address of `peer_listen` if that is one of its own.
    pub peer_advertise: Option<String>,
    /// The HTTP listen address, for health, readiness, metrics and the REST API; `None` disables HTTP.
    pub http: Option<SocketAddr>,
    /// The listen address for the Redis protocol; `None` disables it. Port 0 selects a free port.
    pub redis: Option<SocketAddr>,
    /// The `host:port` at which Redis clients reach this node. `None` derives it from `redis`, in the same
    /// way as `peer_advertise` from `peer_listen`.
    pub redis_advertise: Option<String>,
    /// The listen address for the etcd API; `None` disables it. Port 0 selects a free port.
    pub etcd: Option<SocketAddr>,
    /// The `host:port` at which etcd clients reach this node. `None` derives it like `redis_advertise`.
    pub etcd_advertise: Option<String>,
    /// The nodes through which this node finds the controller, and on which `flotilla init` creates it, with
    /// their peer addresses.
    pub controllers: Vec<(NodeId, String)>,
    /// The failure domain, such as a rack; may be empty.
    pub zone: String,
    /// Whether callers need credentials and roles. TLS implies it. Without TLS, it suits only the simulator,
    /// because the peer port then admits no caller over TCP.
    pub enforce_access: bool,
    /// The version that the node reports, such as `0.1.0+b270948ab`. The binary supplies it, so that a new
    /// commit does not recompile this crate.
    pub version: &'static str,
    /// The tuning parameters.
    pub settings: NodeSettings,
}

/// How the cluster identifies a running node.
#[derive(Clone, Debug)]
pub struct NodeIdentity {
    /// See [`NodeOptions::cluster`].
    pub cluster: ClusterId,
    /// See [`NodeOptions::node`].
    pub node: NodeId,
    /// Changes when the data directory is wiped.
    pub disk: DiskId,
    /// Changes with every start, and so tells this process from one on a copy of the data directory.
    pub process: u64,
    /// The address that is advertised to clients.
    pub address: String,
    /// The address that is advertised to other nodes.
    pub peer_address: String,
    /// The address that is advertised to Redis clients; empty if the node does not serve them.
    pub redis_address: String,
    /// The address that is advertised to etcd clients; empty if the node does not serve them.
    pub etcd_address: String,
    /// See [`NodeOptions::version`].
    pub version: &'static str,
    /// See [`NodeSettings::cluster_versions`].
    pub cluster_versions: SupportedVersions,
}

/// The tuning parameters of one node.
///
/// An operator cannot set the fields that serde skips. Some of them are the defaults of cluster settings,
/// which tests change so that a value holds from the moment at which the cluster is created.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeSettings {
    /// The Raft heartbeat interval. It is tripled while all members respond, provided that `election_max_ms`
    /// is at least 6.5 times this value.
    pub heartbeat_ms: u64,
    /// The lower bound of the randomized election timeout; at least twice `heartbeat_ms`.
    pub election_min_ms: u64,
    /// The upper bound of the randomized election timeout, which is also the duration of the leader lease.
    pub election_max_ms: u64,
    /// How long a leader with at least 8 concurrent writes may hold back a small log entry, so that more
    /// writes share it. It is multiplied by the number of waiting groups, up to 8. 0 turns that off.
    pub linger_ms: u64,
    /// The number of applied entries after which a replica takes a snapshot and compacts its Raft log.
    pub snapshot_log_entries: u64,
    /// The size of appended entries after which a replica takes a snapshot and compacts its Raft log.
    pub snapshot_log_bytes: u64,
    /// The maximum size of a chunk of a moving shard. Chunks are smaller while there is client traffic.
    pub chunk_bytes: usize,
    /// The size of new rows from which a chunk of a shard move or restore is replicated as an SST. Replicas
    /// ingest the SST instead of writing each row.
    pub bulk_bytes_min: usize,
    /// The default of the cluster setting `move-bytes-per-second`.
    #[serde(skip)]
    pub move_bytes_per_second: u64,
    /// The default of the cluster setting `moves-max`.
    #[serde(skip)]
    pub moves_max: usize,
    /// The default of the cluster setting `snapshot-bytes-per-second`.
    #[serde(skip)]
    pub snapshot_bytes_per_second: u64,
    /// The default of the cluster setting `node-lost-after`.
    #[serde(skip)]
    pub node_lost_after_ms: u64,
    /// The default of the cluster setting `replica-changes-max`.
    #[serde(skip)]
    pub replica_changes_max: u64,
    /// The default of the cluster setting `balance-leaders-after`.
    #[serde(skip)]
    pub balance_leaders_after_ms: u64,
    /// The default of the cluster setting `balance-replicas-after`.
    #[serde(skip)]
    pub balance_replicas_after_ms: u64,
    /// The difference in traffic, in reads of small keys per second, that is too small to move shards for.
    #[serde(skip)]
    pub balance_traffic_min: u64,
    /// The difference in size that is too small to move shards for automatically.
    #[serde(skip)]
    pub balance_bytes_min: u64,
    /// The memory that the node sizes its caches and queues for. With 0, `flotilla node` uses the limit of
    /// its container or the memory of its host.
    pub memory_limit_bytes: usize,
    /// The process's limit on open files, or `None` if it has none.
    #[serde(skip)]
    pub open_files_limit: Option<u64>,
    /// The size of the RocksDB block cache, which all replicas on the node share; 0 derives it from
    /// `memory_limit_bytes`.
    pub block_cache_bytes: usize,
    /// The disk space that is held back for restarts and compactions on a full disk. 0 is an eighth of the
    /// file system, up to 128 MiB.
    pub disk_reserve_bytes: u64,
    /// The free disk space below which writes that add data are refused, until 1.5 times as much is free. 0
    /// is a quarter of the file system, up to 1 GiB.
    pub disk_free_bytes_min: u64,
    /// The pause between two passes of the scrub; 0 disables the scrub.
    pub scrub_interval_ms: u64,
    /// The rate limit for the scrub; 0 is unlimited.
    pub scrub_bytes_per_second: u64,
    /// The directories in which a `file://` target may lie. There are none by default, because the caller
    /// names the target.
    pub backup_dirs: Vec<PathBuf>,
    /// The directory of the credentials files that a backup or a restore may select by name. With an empty
    /// path, the node uses only the credentials in its environment.
    pub backup_credentials_dir: PathBuf,
    /// The host names by which clients may call the HTTP port of a node without TLS, besides IP addresses,
    /// `localhost` and the advertised host. `*` allows all.
    pub http_hosts: Vec<String>,
    /// If set, all ports serve only the node's own account and root, and this tells who has connected.
    #[serde(skip)]
    pub owner_only: Option<SocketOwners>,
    /// The time after which an unfinished write to the Raft log ends the process: at least 1000, or 0 for
    /// never. The program that runs the node enforces it, with `Node::start_disk_watchdog`.
    pub disk_stall_ms: u64,
    /// Whether to acknowledge writes without fsync, so that a power failure can lose them. For tests only.
    pub unsafe_no_fsync: bool,
    /// The limits of the shardkv state machine. They have no flag or settings-file key, because replicas with
    /// different limits would diverge. The simulator lowers them on all nodes.
    #[serde(skip)]
    pub kv_limits: KvLimits,
    /// The cluster versions that the node supports. It has no flag: tests set it to imitate another release.
    #[serde(skip)]
    pub cluster_versions: SupportedVersions,
}

impl Default for NodeSettings {
    fn default() -> Self {
        Self {
            heartbeat_ms: 100,
            election_min_ms: 300,
            election_max_ms: 650,
            linger_ms: flotilla_raft_store::RaftTimings::default().linger_ms_max,
            snapshot_log_entries: 200_000,
            snapshot_log_bytes: GroupLimits::default().snapshot_log_bytes,
            chunk_bytes: MESSAGE_BYTES_MAX / 4,
            bulk_bytes_min: GroupLimits::default().sideload_bytes_min,
            move_bytes_per_second: cluster::MOVE_BYTES_PER_SECOND_DEFAULT,
            moves_max: cluster::MOVES_MAX_DEFAULT as usize,
            snapshot_bytes_per_second: cluster::SNAPSHOT_BYTES_PER_SECOND_DEFAULT,
            node_lost_after_ms: cluster::NODE_LOST_AFTER_MS_DEFAULT,
            replica_changes_max: cluster::REPLICA_CHANGES_MAX_DEFAULT,
            balance_leaders_after_ms: cluster::BALANCE_LEADERS_AFTER_MS_DEFAULT,
            balance_replicas_after_ms: cluster::BALANCE_REPLICAS_AFTER_MS_DEFAULT,
            balance_traffic_min: 200,
            balance_bytes_min: 32 * 1024 * 1024,
            memory_limit_bytes: 0,
            open_files_limit: None,
            block_cache_bytes: 0,
            disk_reserve_bytes: 0,
            disk_free_bytes_min: 0,
            scrub_interval_ms: 24 * 3_600_000,
            scrub_bytes_per_second: 16 * 1024 * 1024,
            backup_dirs: Vec::new(),
            backup_credentials_dir: PathBuf::new(),
            http_hosts: Vec::new(),
            owner_only: None,
            disk_stall_ms: 60_000,
            unsafe_no_fsync: false,
            kv_limits: KvLimits::default(),
            cluster_versions: SUPPORTED,
        }
    }
}

/// An invalid option or node setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field} = {value}: {problem}")]
pub struct OptionsError {
    /// The name of the option or setting.
    pub field: &'static str,
    /// The rejected value.
    pub value: String,
    /// The constraint that the value violates.
    pub problem: String,
}

fn check<T: ToString>(field: &'static str, value: T, ok: bool, problem: &str) -> Result<(), OptionsError> {
    if ok {
        Ok(())
    } else {
        Err(OptionsError { field, value: value.to_string(), problem: problem.to_owned() })
    }
}

impl NodeSettings {
    /// Returns `env` with the paths that these settings allow backups and restores to use.
    pub fn with_backup_paths(&self, env: flotilla_env::Environment) -> flotilla_env::Environment {
        let credentials = Some(&*self.backup_credentials_dir).filter(|dir| !dir.as_os_str().is_empty());
        flotilla_env::Environment {
            backup_dirs: self.backup_dirs.clone().into(),
            backup_credentials_dir: credentials.map(Into::into),
            ..env
        }
    }

    /// Checks every value against its limits.
    ///
    /// # Errors
    /// Returns an [`OptionsError`] for the first setting that is out of range.
    pub fn validate(&self) -> Result<(), OptionsError> {
        let s = self;
        check(
            "heartbeat_ms",
            s.heartbeat_ms,
            (5..=10_000).contains(&s.heartbeat_ms),
            "must be from 5ms to 10s",
        )?;
        let dirs_ok = s.backup_dirs.iter().all(|dir| dir.is_absolute());
        check("backup_dirs", format!("{:?}", s.backup_dirs), dirs_ok, "must be absolute paths")?;
        let dir = &s.backup_credentials_dir;
        let dir_ok = dir.is_absolute() || dir.as_os_str().is_empty();
        check("backup_credentials_dir", dir.display(), dir_ok, "must be an absolute path")?;
        let is_name = |host: &str| host.bytes().all(|c| c.is_ascii_alphanumeric() || b".-_".contains(&c));
        let hosts_ok = s.http_hosts.iter().all(|host| host == "*" || is_name(host));
        check("http_hosts", s.http_hosts.join(","), hosts_ok, "must be host names without a port, or *")?;
        check("linger_ms", s.linger_ms, s.linger_ms <= 100, "must be from 0 to 100ms")?;
        let min_ok = s.election_min_ms >= 2 * s.heartbeat_ms && s.election_min_ms <= 60_000;
        check(
            "election_min_ms",
            s.election_min_ms,
            min_ok,
            "must be at least twice heartbeat and at most 1m",
        )?;
        let max_ok = s.election_max_ms > s.election_min_ms && s.election_max_ms <= 120_000;
        check(
            "election_max_ms",
            s.election_max_ms,
            max_ok,
            "must be greater than election_min and at most 2m",
        )?;
        check(
            "snapshot_log_entries",
            s.snapshot_log_entries,
            s.snapshot_log_entries >= 1,
            "must be at least 1",
        )?;
        check("snapshot_log_bytes", s.snapshot_log_bytes, s.snapshot_log_bytes >= 1, "must be at least 1")?;
        let chunk_ok = (1..=MESSAGE_BYTES_MAX / 4).contains(&s.chunk_bytes);
        check("chunk_bytes", s.chunk_bytes, chunk_ok, "must be from 1B to 4MiB")?;
        let stall_ok = s.disk_stall_ms == 0 || s.disk_stall_ms >= 1000;
        check("disk_stall_ms", s.disk_stall_ms, stall_ok, "must be at least 1s, or 0 to never exit")?;
        let memory = s.memory_limit_bytes;
        let cache = s.block_cache_bytes;
        let memory_ok = memory == 0 || memory >= flotilla_resources::memory::LIMIT_BYTES_MIN;
        check("memory_limit_bytes", memory, memory_ok, "must be at least 256MiB, or 0 to detect it")?;
        let cache_ok = cache == 0 || cache >= 1024 * 1024;
        check("block_cache_bytes", cache, cache_ok, "must be at least 1MiB, or 0 to derive it")?;
        let problem = format!("must be less than the memory limit, which is {memory} bytes");
        check("block_cache_bytes", cache, memory == 0 || cache < memory, &problem)
    }
}

impl NodeOptions {
    /// Returns the listen address for other nodes. Its default is `listen` with a port that is
    /// [`PEER_PORT_OFFSET`] higher, or with port 0 if `listen` has that. Returns `None` if there is no such
    /// port, which [`NodeOptions::validate`] refuses.
    pub fn peer_listen_address(&self) -> Option<SocketAddr> {
        self.peer_listen.or_else(|| match self.listen.port() {
            0 => Some(self.listen),
            port => Some(SocketAddr::new(self.listen.ip(), port.checked_add(PEER_PORT_OFFSET)?)),
        })
    }

    /// Returns the client address and the peer address to advertise, given the addresses of the listeners.
    pub fn advertised(&self, listen: SocketAddr, peer_listen: SocketAddr) -> (String, String) {
        let address = self.advertise.clone().unwrap_or_else(|| listen.to_string());
        (address, self.peer_advertise.clone().unwrap_or_else(|| self.default_advertised(peer_listen)))
    }

    /// Returns the address to advertise to Redis clients, given the address of their listener.
    pub fn advertised_for_redis(&self, redis: SocketAddr) -> String {
        self.redis_advertise.clone().unwrap_or_else(|| self.default_advertised(redis))
    }

    /// Returns the address to advertise to etcd clients, given the address of their listener.
    pub fn advertised_for_etcd(&self, etcd: SocketAddr) -> String {
        self.etcd_advertise.clone().unwrap_or_else(|| self.default_advertised(etcd))
    }

    /// Returns the port of `listener` on the host that is advertised to clients, or `listener` itself if it
    /// has an IP address of its own.
    fn default_advertised(&self, listener: SocketAddr) -> String {
        let address = self.advertise.clone().unwrap_or_else(|| self.listen.to_string());
        let has_own_ip = listener.ip() != self.listen.ip() && !listener.ip().is_unspecified();
        match address.rsplit_once(':') {
            Some((host, _)) if !has_own_ip => format!("{host}:{}", listener.port()),
            _ => listener.to_string(),
        }
    }

    /// Checks that the addresses for Redis and etcd clients are usable, and that the node listens for them.
    fn validate_protocol_addresses(&self) -> Result<(), OptionsError> {
        for (field, flag, listen, advertised) in [
            ("redis_advertise", "--redis", self.redis, &self.redis_advertise),
            ("etcd_advertise", "--etcd", self.etcd, &self.etcd_advertise),
        ] {
            let Some(address) = advertised else { continue };
            check(field, address, listen.is_some(), &format!("has no effect without {flag}; set that too"))?;
            let problem = format!(
                "clients cannot connect to a wildcard address; set {flag}-advertise to the HOST:PORT at \
                 which they reach {flag}"
            );
            check(field, address, !is_wildcard_address(address), &problem)?;
        }
        Ok(())
    }

    /// Checks that the peer addresses are usable, and that no client address stands in for one.
    fn validate_peer_addresses(&self) -> Result<(), OptionsError> {
        let peer_listen = self.peer_listen_address();
        let problem =
            format!("the default peer port, {PEER_PORT_OFFSET} higher, exceeds 65535; set --peer-listen");
        check("listen", self.listen, peer_listen.is_some(), &problem)?;
        let peer_listen = peer_listen.unwrap_or(self.listen);
        let (address, peer_address) = self.advertised(self.listen, peer_listen);
        let is_chosen_later = peer_listen.port() == 0;
        let problem = "is also the listen address for clients; give --peer-listen a port of its own";
        check("peer_listen", peer_listen, is_chosen_later || peer_listen != self.listen, problem)?;
        let problem = "other nodes cannot connect to a wildcard address; set --peer-advertise to the \
                       HOST:PORT at which they reach this node";
        check("peer_advertise", &peer_address, !is_wildcard_address(&peer_address), problem)?;
        let problem = "is also the address that is advertised to clients; set --peer-advertise to the \
                       HOST:PORT at which other nodes reach --peer-listen";
        check(
            "peer_advertise",
            &peer_address,
            peer_address.ends_with(":0") || peer_address != address,
            problem,
        )?;
        for (node, listed) in &self.controllers {
            let is_for_clients = *listed == address || *listed == self.listen.to_string();
            let problem = format!(
                "is this node's client address, but --controllers takes peer addresses; this node's is \
                 {peer_address}"
            );
            check(
                "controllers",
                format!("{node}={listed}"),
                !is_for_clients || *listed == peer_address,
                &problem,
            )?;
        }
        Ok(())
    }

    /// Checks every option, and then every node setting, against its limits.
    ///
    /// # Errors
    /// Returns an [`OptionsError`] for the first value that is missing, out of range or inconsistent.
    pub fn validate(&self) -> Result<(), OptionsError> {
        check("node id", self.node, self.node.get() >= 1, "must be at least 1")?;
        check("zone", &self.zone, self.zone.len() <= 64, "must be at most 64 bytes")?;
        let non_empty = !self.controllers.is_empty();
        check("controllers", "", non_empty, "must list at least one controller node as N=HOST:PORT")?;
        let mut ids: Vec<_> = self.controllers.iter().map(|(node, _)| *node).collect();
        ids.sort_unstable();
        ids.dedup();
        let unique = ids.len() == self.controllers.len();
        check("controllers", format!("{:?}", self.controllers), unique, "must not list a node twice")?;
        let (field, advertised) = match &self.advertise {
            Some(address) => ("advertise", address.clone()),
            None => ("listen", self.listen.to_string()),
        };
        let problem = "other nodes and clients cannot connect to a wildcard address; set --advertise to the \
                       HOST:PORT at which they reach this node";
        check(field, &advertised, !is_wildcard_address(&advertised), problem)?;
        for (_, address) in &self.controllers {
            let problem = "is a wildcard address; list each node in --controllers at its peer address";
            check("controllers", address, !is_wildcard_address(address), problem)?;
        }
        self.validate_peer_addresses()?;
        self.validate_protocol_addresses()?;
        self.settings.validate()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid_and_errors_name_the_field() {
        assert_eq!(NodeSettings::default().validate(), Ok(()));
        let invalid = NodeSettings { election_min_ms: 100, ..NodeSettings::default() };
        let error = invalid.validate().expect_err("too short");
        assert_eq!(error.field, "election_min_ms");
    }
}
