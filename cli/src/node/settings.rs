//! Builds a node's options from flags, environment variables, the settings file and the defaults, in that
//! order of precedence. Clap merges the first two.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Arg;
use flotilla_env::tls::Tls;
use flotilla_node::{NodeOptions, NodeSettings, OptionsError};
use flotilla_proto::ctrl_v1::settings::Setting;
use flotilla_resources::user_file;
use flotilla_types::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use super::NodeArgs;
use crate::args::{TUNING_HEADING, with_default};
use crate::units::{Millis, Rate, Size, Unit, flag_of, key_of};
use crate::{endpoints, exit};

/// The node settings that the short help lists. The others are for tuning.
const COMMON: [&str; 4] = ["memory_limit_bytes", "backup_dirs", "backup_credentials_dir", "http_hosts"];
/// The keys of the settings file with which tests reach rare paths with little data. They have no flags.
const FOR_TESTS: [&str; 3] = ["snapshot_log_entries", "chunk_bytes", "bulk_bytes_min"];

/// The flags for the fields of [`NodeSettings`]. They have no clap defaults, which would override the file.
#[derive(clap::Args, Serialize, Debug)]
#[command(next_help_heading = "Node settings", mut_args = describe)]
pub struct SettingFlags {
    /// Memory that this node sizes its caches and queues for: at least 256MiB, or 0 for the limit of its
    /// container (cgroup) or the memory of its host, whichever is less
    #[arg(long, env = "FLOTILLA_MEMORY_LIMIT_BYTES", value_name = "SIZE")]
    memory_limit_bytes: Option<Size>,
    /// Raft heartbeat interval, from 5ms to 10s. Tripled while all members respond, if --election-max is
    /// at least 6.5 times this value
    #[arg(long = "heartbeat", env = "FLOTILLA_HEARTBEAT", value_name = "DURATION")]
    heartbeat_ms: Option<Millis>,
    /// Minimum Raft election timeout; at least twice the heartbeat interval
    #[arg(long = "election-min", env = "FLOTILLA_ELECTION_MIN", value_name = "DURATION")]
    election_min_ms: Option<Millis>,
    /// Maximum Raft election timeout, which is also the duration of the leader lease
    #[arg(long = "election-max", env = "FLOTILLA_ELECTION_MAX", value_name = "DURATION")]
    election_max_ms: Option<Millis>,
    /// Maximum time for which a leader with at least 8 concurrent writes delays a small log entry to batch
    /// more writes into it, from 0 (disabled) to 100ms. Multiplied by the number of waiting groups, up to 8
    #[arg(long = "linger", env = "FLOTILLA_LINGER", value_name = "DURATION")]
    linger_ms: Option<Millis>,
    /// Size of new Raft log entries that triggers a snapshot and log compaction; lower on a small disk
    #[arg(long, env = "FLOTILLA_SNAPSHOT_LOG_BYTES", value_name = "SIZE")]
    snapshot_log_bytes: Option<Size>,
    /// Size of the RocksDB block cache, which all replicas on this node share: at least 1MiB, or 0 for up to
    /// a quarter of the memory limit
    #[arg(long, env = "FLOTILLA_BLOCK_CACHE_BYTES", value_name = "SIZE")]
    block_cache_bytes: Option<Size>,
    /// Disk space to hold back for restarts and compactions on a full disk. 0 is an eighth of the file
    /// system, up to 128MiB
    #[arg(long, env = "FLOTILLA_DISK_RESERVE_BYTES", value_name = "SIZE")]
    disk_reserve_bytes: Option<Size>,
    /// Free disk space below which writes that add data are refused, until 1.5 times as much is free. 0 is a
    /// quarter of the file system, up to 1GiB
    #[arg(long, env = "FLOTILLA_DISK_FREE_BYTES_MIN", value_name = "SIZE")]
    disk_free_bytes_min: Option<Size>,
    /// Pause between two passes of the scrub, which verifies the checksums of all data; 0 disables it. The
    /// first pass starts within 10 minutes. Also the longest pause between two comparisons of replicas
    #[arg(long = "scrub-interval", env = "FLOTILLA_SCRUB_INTERVAL", value_name = "DURATION")]
    scrub_interval_ms: Option<Millis>,
    /// Rate limit for the scrub; 0 is unlimited
    #[arg(long, env = "FLOTILLA_SCRUB_BYTES_PER_SECOND", value_name = "RATE")]
    scrub_bytes_per_second: Option<Rate>,
    /// Comma-separated absolute paths of the directories in which clients may have this node write and read
    /// backups. Subdirectories are included
    #[arg(long, env = "FLOTILLA_BACKUP_DIRS", value_name = "DIRS", value_delimiter = ',')]
    backup_dirs: Option<Vec<PathBuf>>,
    /// Absolute path of a directory of object store credentials files, which a backup or a restore selects
    /// with --credentials NAME. Keep nothing else in it
    #[arg(long, env = "FLOTILLA_BACKUP_CREDENTIALS_DIR", value_name = "DIR")]
    backup_credentials_dir: Option<PathBuf>,
    /// Comma-separated host names by which clients may call the HTTP port of a node without TLS, or * for
    /// all. IP addresses, localhost and the advertised host are always allowed
    #[arg(long, env = "FLOTILLA_HTTP_HOSTS", value_name = "NAMES", value_delimiter = ',')]
    http_hosts: Option<Vec<String>>,
    /// Time after which the node exits if a write to its disk has not finished: at least 1s, or 0 for never
    #[arg(long = "disk-stall", env = "FLOTILLA_DISK_STALL", value_name = "DURATION")]
    disk_stall_ms: Option<Millis>,
    /// FOR TESTS ONLY: acknowledge writes without fsync. A power failure can lose acknowledged writes
    #[arg(long, env = "FLOTILLA_UNSAFE_NO_FSYNC", value_name = "BOOL")]
    #[arg(num_args = 0..=1, default_missing_value = "true")]
    unsafe_no_fsync: Option<bool>,
}

/// Returns the default of the node setting `name`, or `None` if there is no such setting.
fn default_value(name: &str) -> Option<Value> {
    Table::try_from(NodeSettings::default()).ok()?.remove(name)
}

/// Like [`default_value`], but formatted with the setting's unit.
fn format_default(name: &str) -> Option<String> {
    match default_value(name)? {
        Value::Integer(value) => Some(Unit::of(name).format(u64::try_from(value).ok()?)),
        Value::Array(values) if values.is_empty() => Some("none".to_owned()),
        Value::String(text) if text.is_empty() => Some("none".to_owned()),
        other => Some(other.to_string()),
    }
}

/// If `arg` is a node setting, appends its default to its help text and chooses its section of the help.
fn describe(arg: Arg) -> Arg {
    let help = arg.get_help().zip(format_default(arg.get_id().as_str()));
    match help.map(|(help, default)| with_default(help, default)) {
        Some(help) if COMMON.contains(&arg.get_id().as_str()) => arg.help(help),
        Some(help) => arg.help(help).help_heading(TUNING_HEADING).hide_short_help(true),
        None => arg,
    }
}

/// The contents of the file given with `--settings`.
#[derive(Serialize, Deserialize, Default, Debug)]
#[serde(default)]
struct SettingsFile {
    node: Option<u64>,
    cluster: Option<String>,
    dir: Option<PathBuf>,
    listen: Option<SocketAddr>,
    advertise: Option<String>,
    peer_listen: Option<SocketAddr>,
    peer_advertise: Option<String>,
    http: Option<SocketAddr>,
    redis: Option<SocketAddr>,
    redis_advertise: Option<String>,
    etcd: Option<SocketAddr>,
    etcd_advertise: Option<String>,
    controllers: Vec<String>,
    zone: Option<String>,
    certs_dir: Option<PathBuf>,
    insecure: bool,
    /// All other keys, which [`merge_settings`] checks.
    #[serde(flatten)]
    settings: Table,
}

/// Merges the arguments with the settings file and validates the result. Also loads the node's certificates.
pub fn options(args: NodeArgs) -> Result<(NodeOptions, Option<Tls>)> {
    let mut file = match &args.file {
        Some(path) => read(path)?,
        None => SettingsFile::default(),
    };
    let mut settings = merge_settings(file.settings, &args.settings, args.file.as_deref())?;
    expand_home("backup_dirs", &mut settings.backup_dirs)?;
    expand_home("backup_credentials_dir", [&mut settings.backup_credentials_dir])?;
    expand_home("dir", &mut file.dir)?;
    expand_home("certs_dir", &mut file.certs_dir)?;
    let controllers = if args.controllers.is_empty() { file.controllers } else { args.controllers };
    let cluster = require(args.cluster.or(file.cluster), "the cluster id", "cluster")?;
    let certs_dir = args.certs_dir.or(file.certs_dir);
    let mut options = NodeOptions {
        node: NodeId(require(args.node.or(file.node), "the node id", "node")?),
        cluster: cluster.parse::<ClusterId>().map_err(|error| exit::usage_error(error.to_string()))?,
        dir: require(args.dir.or(file.dir), "the data directory", "dir")?,
        listen: require(args.listen.or(file.listen), "the listen address", "listen")?,
        advertise: args.advertise.or(file.advertise),
        peer_listen: args.peer_listen.or(file.peer_listen),
        peer_advertise: args.peer_advertise.or(file.peer_advertise),
        http: args.http.or(file.http),
        redis: args.redis.or(file.redis),
        redis_advertise: args.redis_advertise.or(file.redis_advertise),
        etcd: args.etcd.or(file.etcd),
        etcd_advertise: args.etcd_advertise.or(file.etcd_advertise),
        controllers: controllers.iter().map(|text| parse_controller(text)).collect::<Result<_>>()?,
        zone: args.zone.or(file.zone).unwrap_or_default(),
        enforce_access: certs_dir.is_some(),
        version: crate::VERSION,
        settings,
    };
    let advertised = [
        ("advertise", &options.advertise),
        ("peer_advertise", &options.peer_advertise),
        ("redis_advertise", &options.redis_advertise),
        ("etcd_advertise", &options.etcd_advertise),
    ];
    for (name, address) in advertised {
        let checked = address.as_deref().map_or(Ok(()), endpoints::validate);
        checked.map_err(|reason| exit::usage_error(format!("{name}: {reason}")))?;
    }
    options.validate().map_err(|error| invalid_option(&error))?;
    let insecure = args.insecure.unwrap_or(file.insecure);
    let tls = super::security::load(&options, certs_dir.as_deref(), insecure)?;
    if tls.is_none() && !insecure {
        let remedy = "set --certs-dir, or pass --insecure to serve every account of this host";
        options.settings.owner_only = Some(crate::up::socket_owners(remedy)?);
    }
    Ok((options, tls))
}

/// Converts `error` to a usage error. For a node setting, it adds the setting's sources and default.
fn invalid_option(error: &OptionsError) -> anyhow::Error {
    let Some(default) = format_default(error.field).filter(|_| !FOR_TESTS.contains(&error.field)) else {
        return exit::usage_error(error.to_string());
    };
    let key = key_of(error.field);
    let flag = flag_of(error.field);
    let value =
        error.value.parse().map_or_else(|_| error.value.clone(), |it| Unit::of(error.field).format(it));
    exit::usage_error(format!(
        "{key} = {value}: {} (set by --{flag}, FLOTILLA_{} or the --settings file; the default is --{flag} \
         {default})",
        error.problem,
        key.to_uppercase()
    ))
}

fn read(path: &Path) -> Result<SettingsFile> {
    let name = path.display();
    let text = user_file::read_text(path).with_context(|| format!("cannot read the settings file {name}"))?;
    toml::from_str(&text)
        .map_err(|error| exit::usage_error(format!("settings file {name}: {}", error.to_string().trim())))
}

/// Expands `~` in the paths that the settings file has under `key`.
fn expand_home<'a>(key: &str, paths: impl IntoIterator<Item = &'a mut PathBuf>) -> Result<()> {
    for path in paths {
        let expanded = user_file::expand_home(path);
        *path = expanded.map_err(|error| exit::usage_error(format!("{key} = {path:?}: {error}")))?;
    }
    Ok(())
}

/// Overlays `flags`, which include environment variables, on the file's node settings.
fn merge_settings(in_file: Table, flags: &SettingFlags, file: Option<&Path>) -> Result<NodeSettings> {
    let flags = Table::try_from(flags)
        .map_err(|error| exit::usage_error(format!("a setting is too large: {error}")))?;
    let invalid = |reason: &str| {
        let name = file.map(|path| format!("settings file {}: ", path.display())).unwrap_or_default();
        exit::usage_error(format!("{name}{reason}"))
    };
    let defaults = Table::try_from(NodeSettings::default())?;
    let mut table = Table::new();
    for (key, mut value) in in_file {
        let known = defaults.iter().find(|(field, _)| key_of(field) == key);
        let (field, default) = known.ok_or_else(|| invalid(&unknown_key(&key, &defaults)))?;
        // In the file, a value with a unit is a string. `NodeSettings` expects an integer.
        if default.is_integer() {
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            let number = Unit::of(field)
                .parse(&text)
                .map_err(|error| invalid(&format!("{key} = {value}: {error}")))?;
            value = Value::Integer(number.try_into()?);
        }
        table.insert(field.clone(), value);
    }
    table.extend(flags);
    Value::Table(table).try_into().map_err(|error: toml::de::Error| invalid(error.to_string().trim()))
}

/// Explains why `key` is not valid in the settings file. `defaults` has the fields of [`NodeSettings`].
fn unknown_key(key: &str, defaults: &Table) -> String {
    if let Some(Setting { name, .. }) = Setting::from_name(&flag_of(key)) {
        return format!(
            "`{key}` is a cluster setting; remove it and run `flotilla ctl settings {name}=VALUE`"
        );
    }
    // Unlike TOML, JSON keeps the fields that are not set.
    let options = serde_json::to_value(SettingsFile::default()).unwrap_or_default();
    let fields = options.as_object().into_iter().flat_map(|it| it.keys()).chain(defaults.keys());
    let keys: Vec<&str> = fields.map(|field| key_of(field)).filter(|key| !FOR_TESTS.contains(key)).collect();
    format!("unknown field `{key}`, expected one of `{}`", keys.join("`, `"))
}

fn require<T>(value: Option<T>, description: &str, name: &str) -> Result<T> {
    value.ok_or_else(|| {
        let variable = format!("FLOTILLA_{}", name.to_uppercase());
        exit::usage_error(format!(
            "{description} is missing: set --{name}, {variable}, or `{name}` in the --settings file"
        ))
    })
}

fn parse_controller(text: &str) -> Result<(NodeId, String)> {
    let invalid = |reason: &str| {
        exit::usage_error(format!(
            "invalid controller {text:?}: {reason}; expected N=HOST:PORT, such as 1=10.0.0.1:7401"
        ))
    };
    let (node, address) = text.trim().split_once('=').ok_or_else(|| invalid("'=' is missing"))?;
    let node = node.parse::<NodeId>().map_err(|_| invalid("the node id is not a number"))?;
    endpoints::validate(address).map_err(|reason| invalid(&reason))?;
    Ok((node, address.to_owned()))
}
