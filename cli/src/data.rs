//! The key-value commands: `get`, `put`, `append`, `increment`, `expire`, `ttl`, `delete` and `scan`.

use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use clap::builder::{OsStringValueParser, TypedValueParser};
use flotilla_client::{
    CasResult, Client, Expected, Scan, ScanOptions, ScanRange, ScannedKey, VersionedValue, WriteResult,
};
use flotilla_dump::escape;
use flotilla_types::limits::VALUE_BYTES_MAX;
use serde_json::{Map, Value, json};

use crate::GlobalArgs;
use crate::output::{self, abbreviate, put_bytes};
use crate::table::format_ranges;
use crate::{connect, duration, exit};

/// Returns the parser of an argument that may start with a hyphen, but must not be a misspelt flag.
pub(crate) fn not_a_flag() -> impl TypedValueParser<Value = OsString> {
    OsStringValueParser::new().try_map(|word| {
        // Clap does not tell a parser whether its word has followed `--` or `=`.
        let is_bare = || std::env::args_os().take_while(|other| other != "--").any(|other| other == word);
        if looks_like_flag(&word.to_string_lossy()) && is_bare() {
            return Err("it looks like a flag; correct its spelling, or if it is data, put `--` before the \
                        arguments or write --FLAG=VALUE");
        }
        Ok(word)
    })
}

/// Returns whether `word` has the form `-name`, `--name` or `--name=value`, and is not a number like `-inf`.
fn looks_like_flag(word: &str) -> bool {
    let name = word.split('=').next().unwrap_or_default().trim_start_matches('-');
    word.starts_with('-')
        && name.starts_with(char::is_alphabetic)
        && name.chars().all(|it| it.is_alphanumeric() || it == '-' || it == '_')
        && word.parse::<f64>().is_err()
}

/// The key argument of a command.
#[derive(clap::Args, Debug)]
pub struct KeyArgs {
    /// Key: 1 to 4096 arbitrary bytes. If it looks like a flag, put `--` before it
    #[arg(allow_hyphen_values = true, value_parser = not_a_flag())]
    key: OsString,
}

/// The key argument of a command that writes, and the flags of all such commands.
#[derive(clap::Args, Debug)]
pub struct WriteKeyArgs {
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    idempotency: IdempotencyArgs,
}

/// The flag of all commands that write.
#[derive(clap::Args, Debug)]
pub struct IdempotencyArgs {
    /// Name for this write, of up to 255 bytes. Repeating the command with the same name within 10 minutes
    /// prints the first result and writes nothing [default: none]
    #[arg(long, value_name = "NAME", allow_hyphen_values = true, value_parser = not_a_flag())]
    idempotency_key: Option<OsString>,
}

impl IdempotencyArgs {
    /// Returns a client for one operation, which sends the idempotency key.
    pub async fn connect(self, global: &GlobalArgs) -> Result<Client> {
        let client = connect::for_one_operation(global).await?;
        let keyed = self.idempotency_key.map(|name| client.with_idempotency_key(argument_bytes(name)));
        Ok(keyed.unwrap_or(client))
    }
}

impl WriteKeyArgs {
    /// Returns the key, and a client that sends the idempotency key.
    async fn connect(self, global: &GlobalArgs) -> Result<(Bytes, Client)> {
        Ok((argument_bytes(self.key.key), self.idempotency.connect(global).await?))
    }
}

/// Arguments of `flotilla increment`.
#[derive(clap::Args, Debug)]
pub struct IncrementArgs {
    #[command(flatten)]
    key: WriteKeyArgs,
    /// Number to add, which may be negative
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    delta: i64,
    /// Time to live if this command creates the key, such as 60s [default: no expiry]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_ttl)]
    ttl: Option<Duration>,
}

/// A time to live, or none. Clap would take a plain `Option` for an optional argument.
#[derive(Clone, Copy, Debug)]
struct NewTtl(Option<Duration>);

fn parse_new_ttl(text: &str) -> Result<NewTtl, String> {
    (text != "none").then(|| duration::parse_ttl(text)).transpose().map(NewTtl)
}

/// Arguments of `flotilla expire`.
#[derive(clap::Args, Debug)]
pub struct ExpireArgs {
    #[command(flatten)]
    key: WriteKeyArgs,
    /// Time to live from now, such as 500ms, 10m or 30d, or `none` to keep the key for ever
    #[arg(value_name = "DURATION", value_parser = parse_new_ttl)]
    ttl: NewTtl,
    /// Only extend the time to live. The key keeps its version, and watchers get no event
    #[arg(long, conflicts_with = "idempotency_key")]
    keep_alive: bool,
    /// Keep the key alive only if it has this version [default: any version]
    #[arg(long, value_name = "VERSION", requires = "keep_alive")]
    if_version: Option<u64>,
}

/// Arguments of `flotilla get`.
#[derive(clap::Args, Debug)]
#[command(after_help = "A pipe or a file gets the value unchanged. On a terminal, control characters other \
    than tabs and newlines, and bytes that are not UTF-8, appear as \\r or \\xNN.")]
pub struct GetArgs {
    #[command(flatten)]
    key: KeyArgs,
    /// Read from any replica instead of doing a linearizable read; the value may be out of date
    #[arg(long)]
    stale: bool,
    /// Print only the value, without a newline after it
    #[arg(long)]
    no_newline: bool,
}

/// The key and value arguments of `put` and `append`.
#[derive(clap::Args, Debug)]
pub struct WriteArgs {
    #[command(flatten)]
    key: WriteKeyArgs,
    /// Value: up to 8MiB; `-` reads it from stdin. If it looks like a flag, put `--` before it
    #[arg(allow_hyphen_values = true, value_parser = not_a_flag())]
    value: OsString,
}

/// Arguments of `flotilla put`.
#[derive(clap::Args, Debug)]
#[command(after_help = "If a condition fails, `version` in the --json output is the key's version, or the \
    shard's write counter if the key does not exist.")]
pub struct PutArgs {
    #[command(flatten)]
    write: WriteArgs,
    /// Set the key only if it does not exist; otherwise exit with 1
    #[arg(long)]
    if_absent: bool,
    /// Compare and set: set the key only if its value is OLD; otherwise exit with 1. `-` reads OLD from stdin
    /// [default: no condition]
    #[arg(long, value_name = "OLD", allow_hyphen_values = true, value_parser = not_a_flag())]
    #[arg(conflicts_with = "if_absent")]
    if_value: Option<OsString>,
    /// Time to live, such as 500ms, 10m or 30d [default: no expiry]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_ttl)]
    ttl: Option<Duration>,
}

/// Arguments of `flotilla delete`.
#[derive(clap::Args, Debug)]
pub struct DeleteArgs {
    #[command(flatten)]
    key: WriteKeyArgs,
    /// Delete all keys that start with KEY, and print their number. This is not atomic
    #[arg(long, conflicts_with = "idempotency_key")]
    prefix: bool,
}

/// Arguments of `flotilla scan`.
#[derive(clap::Args, Debug)]
pub struct ScanArgs {
    /// List only keys with this prefix
    prefix: Option<OsString>,
    /// Maximum number of keys to list [default: no limit]
    #[arg(long, value_name = "N", value_parser = crate::units::parse_positive)]
    limit: Option<u64>,
    /// Print keys without their values
    #[arg(long)]
    keys_only: bool,
    /// Print only the number of keys
    #[arg(long, conflicts_with_all = ["limit", "keys_only", "stale"])]
    count_only: bool,
    /// Read each shard from its newest reachable replica, which needs no quorum and may miss recent writes.
    /// Exits with 4 if a shard has no reachable replica
    #[arg(long)]
    stale: bool,
}

/// Runs `flotilla get`.
pub async fn get(global: &GlobalArgs, args: GetArgs) -> Result<()> {
    let key = argument_bytes(args.key.key);
    let client = connect::for_one_operation(global).await?;
    let found =
        if args.stale { client.get_stale(key.clone()).await? } else { client.get(key.clone()).await? };
    match found {
        Some(found) if global.json => output::json(&versioned_json(&key, Some(&found))),
        Some(found) if args.no_newline => output::raw(&[&found.value]),
        Some(found) => output::raw(&[&found.value, b"\n"]),
        None => report_missing(global, &key),
    }
}

/// Runs `flotilla put`.
pub async fn put(global: &GlobalArgs, args: PutArgs) -> Result<()> {
    let WriteArgs { key, value } = args.write;
    if value == "-" && args.if_value.as_ref() == Some(&value) {
        return Err(exit::usage_error("only one of VALUE and --if-value can be read from stdin"));
    }
    let expected = match args.if_value {
        Some(old) => Some(Expected::Value(read_value(old)?)),
        None => args.if_absent.then_some(Expected::Absent),
    };
    let value = read_value(value)?;
    let (key, client) = key.connect(global).await?;
    if let Some(expected) = expected {
        let outcome = match args.ttl {
            Some(ttl) => client.compare_and_set_with_ttl(key.clone(), expected, value, ttl).await?,
            None => client.compare_and_set(key.clone(), expected, Some(value)).await?,
        };
        return report_cas(global, &key, outcome, |version| match args.if_absent {
            true => format!("it already exists (version {version})"),
            // The result does not say whether the key exists, so its version may be the shard's.
            false => "it does not exist or its value differs from --if-value".to_owned(),
        });
    }
    let written = match args.ttl {
        Some(ttl) => client.put_with_ttl(key.clone(), value, ttl).await?,
        None => client.put(key.clone(), value).await?,
    };
    print_written(global, &key, &written)
}

/// Runs `flotilla append`.
pub async fn append(global: &GlobalArgs, args: WriteArgs) -> Result<()> {
    let suffix = read_value(args.value)?;
    let (key, client) = args.key.connect(global).await?;
    print_written(global, &key, &client.append(key.clone(), suffix).await?)
}

/// Runs `flotilla increment`.
pub async fn increment(global: &GlobalArgs, args: IncrementArgs) -> Result<()> {
    let (key, client) = args.key.connect(global).await?;
    let result = match args.ttl {
        Some(ttl) => client.increment_with_ttl(key.clone(), args.delta, ttl).await?,
        None => client.increment(key.clone(), args.delta).await?,
    };
    if !global.json {
        return output::line(result.value);
    }
    let mut object = written_json(&key, &result.written);
    // Text, as in the output of `get`. Many JSON parsers round numbers above 2^53.
    object.insert("value".into(), result.value.to_string().into());
    object.insert("ttl_ms".into(), ttl_json(result.ttl));
    output::json(&object.into())
}

/// Runs `flotilla expire`.
pub async fn expire(global: &GlobalArgs, args: ExpireArgs) -> Result<()> {
    if args.keep_alive && args.ttl.0.is_none() {
        return Err(exit::usage_error(
            "--keep-alive needs a duration; omit the flag to remove the time to live",
        ));
    }
    let (key, client) = args.key.connect(global).await?;
    let NewTtl(Some(ttl)) = args.ttl else {
        return report_if_found(global, &key, client.persist(key.clone()).await?);
    };
    if !args.keep_alive {
        return report_if_found(global, &key, client.expire(key.clone(), ttl).await?);
    }
    match (client.keep_alive(key.clone(), ttl, args.if_version).await?, args.if_version) {
        (Some(kept), _) => print_ttl(global, &key, kept.version, kept.ttl),
        (None, None) => report_missing(global, &key),
        (None, Some(version)) => {
            if global.json {
                output::json(&versioned_json(&key, None))?;
            }
            Err(exit::failure(format!("no such key with version {version}: {}", abbreviate(&key))))
        }
    }
}

/// Runs `flotilla ttl`.
pub async fn ttl(global: &GlobalArgs, args: KeyArgs) -> Result<()> {
    let key = argument_bytes(args.key);
    let read = connect::for_one_operation(global).await?.read(key.clone()).await?;
    if read.value.is_none() {
        return report_missing(global, &key);
    }
    print_ttl(global, &key, read.version, read.ttl)
}

fn print_ttl(global: &GlobalArgs, key: &Bytes, version: u64, ttl: Option<Duration>) -> Result<()> {
    if global.json {
        let mut object = Map::new();
        put_bytes(&mut object, "key", key);
        object.insert("found".into(), true.into());
        object.insert("version".into(), version.into());
        object.insert("ttl_ms".into(), ttl_json(ttl));
        return output::json(&object.into());
    }
    output::line(ttl.map_or_else(|| "none".to_owned(), |ttl| format!("{:.3}s", ttl.as_secs_f64())))
}

fn ttl_json(ttl: Option<Duration>) -> Value {
    ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)).into()
}

/// Runs `flotilla delete`.
pub async fn delete(global: &GlobalArgs, args: DeleteArgs) -> Result<()> {
    if args.prefix {
        // Someone who clears out a replaced cluster must not delete the keys of its successor.
        let client = connect::for_admin_operations(global).await?;
        return print_number(
            global,
            "deleted",
            client.delete_prefix(argument_bytes(args.key.key.key)).await?,
        );
    }
    let (key, client) = args.key.connect(global).await?;
    report_if_found(global, &key, client.delete(key.clone()).await?)
}

fn print_number(global: &GlobalArgs, name: &str, number: u64) -> Result<()> {
    if global.json { output::json(&json!({ name: number })) } else { output::line(number) }
}

fn report_if_found(global: &GlobalArgs, key: &Bytes, written: Option<WriteResult>) -> Result<()> {
    match written {
        Some(written) => print_written(global, key, &written),
        None => report_missing(global, key),
    }
}

fn report_missing(global: &GlobalArgs, key: &Bytes) -> Result<()> {
    if global.json {
        output::json(&versioned_json(key, None))?;
    }
    Err(exit::failure(format!("no such key: {}", abbreviate(key))))
}

/// Runs `flotilla scan`.
pub async fn scan(global: &GlobalArgs, args: ScanArgs) -> Result<()> {
    if args.count_only {
        let client = connect::for_many_operations(global, 1).await?;
        let count = client.count(argument_bytes(args.prefix.unwrap_or_default())).await?;
        return print_number(global, "count", count);
    }
    let range = match args.prefix {
        Some(prefix) if !prefix.is_empty() => ScanRange::Prefix(argument_bytes(prefix)),
        _ => ScanRange::All,
    };
    let limit = args.limit.map(|limit| usize::try_from(limit).unwrap_or(usize::MAX));
    let options =
        ScanOptions { keys_only: args.keys_only, limit, stale: args.stale, ..ScanOptions::default() };
    let mut scan = connect::for_many_operations(global, 1).await?.scan(range, options);
    // The JSON is one object, written page by page. After an error it lacks its end, and so does not parse.
    const JSON_START: &str = "{\"rows\":[";
    let mut is_first = true;
    let mut collections = 0_u64;
    while let Some(page) = scan.next_page_with_expiry().await? {
        let mut text = Vec::new();
        for row in &page {
            if global.json {
                text.extend(if std::mem::take(&mut is_first) { JSON_START } else { "," }.bytes());
                serde_json::to_writer(&mut text, &row_json(row, args.keys_only))?;
            } else if row.found.value_type.is_collection() && !args.keys_only {
                // `import` reads these lines, and would replace the collection with a string.
                collections += 1;
            } else {
                let fields = [&row.key[..], &row.found.value];
                escape::line_to(&mut text, &fields[..if args.keys_only { 1 } else { 2 }]);
            }
        }
        if global.json { output::json_part(str::from_utf8(&text)?) } else { output::raw(&[&text]) }?;
    }
    if global.json {
        let start = if is_first { JSON_START } else { "" };
        let missing = args.stale.then(|| format!(",\"missing_shards\":{}", json!(missing_shards(&scan))));
        output::line(format_args!("{start}]{}}}", missing.unwrap_or_default()))?;
    }
    ensure_complete(&scan)?;
    if collections > 0 {
        let plural = if collections == 1 { "" } else { "s" };
        return Err(exit::failure(format!(
            "the output omits {collections} Redis collection{plural}: list all keys with --keys-only or \
             --json, or copy them with `flotilla export`"
        )));
    }
    Ok(())
}

/// Returns the numbers of the shards that a stale scan could not read to their end.
pub fn missing_shards(scan: &Scan) -> Vec<u32> {
    scan.missing_shards().iter().map(|shard| shard.get()).collect()
}

/// Formats [`missing_shards`] as in `1, 4-7`. Returns `None` if there are none.
pub fn format_missing_shards(scan: &Scan) -> Option<String> {
    let shards = missing_shards(scan);
    (!shards.is_empty()).then(|| format_ranges(&shards))
}

/// Fails with exit code 4 if the scan has missing shards.
pub fn ensure_complete(scan: &Scan) -> Result<()> {
    let Some(shards) = format_missing_shards(scan) else { return Ok(()) };
    Err(exit::incomplete(format!(
        "the output is incomplete, because no reachable node could serve a complete copy of these shards: \
         {shards}; start a node that holds them, or take their keys from a backup"
    )))
}

fn row_json(ScannedKey { key, found, expires_at_ms, .. }: &ScannedKey, keys_only: bool) -> Value {
    let mut object = Map::new();
    put_bytes(&mut object, "key", key);
    if found.value_type.is_collection() {
        object.insert("collection".into(), found.value_type.name().into());
    } else if !keys_only {
        put_bytes(&mut object, "value", &found.value);
    }
    object.insert("version".into(), found.version.into());
    object.extend(expires_at_ms.map(|at| ("expires_at_ms".to_owned(), at.into())));
    object.into()
}

fn versioned_json(key: &Bytes, found: Option<&VersionedValue>) -> Value {
    let mut object = Map::new();
    put_bytes(&mut object, "key", key);
    object.insert("found".into(), found.is_some().into());
    if let Some(VersionedValue { value, version, config, gid, .. }) = found {
        put_bytes(&mut object, "value", value);
        object.insert("version".into(), (*version).into());
        object.insert("config".into(), (*config).into());
        object.insert("gid".into(), (*gid).into());
    }
    object.into()
}

fn print_written(global: &GlobalArgs, key: &Bytes, written: &WriteResult) -> Result<()> {
    if !global.json {
        return output::line("ok");
    }
    output::json(&written_json(key, written).into())
}

fn written_json(key: &Bytes, written: &WriteResult) -> Map<String, Value> {
    let WriteResult { version, config, gid, .. } = written;
    let mut object = Map::new();
    put_bytes(&mut object, "key", key);
    object.insert("done".into(), true.into());
    object.insert("version".into(), (*version).into());
    object.insert("config".into(), (*config).into());
    object.insert("gid".into(), (*gid).into());
    object
}

/// Reports a compare-and-set. After a failed compare, the JSON field `version` and the argument of `reason`
/// are the key's version, or the shard's write counter if the key does not exist.
fn report_cas(
    global: &GlobalArgs,
    key: &Bytes,
    outcome: CasResult,
    reason: impl FnOnce(u64) -> String,
) -> Result<()> {
    let version = match outcome {
        CasResult::Done(written) => return print_written(global, key, &written),
        CasResult::Failed { version, .. } => version,
    };
    if global.json {
        let mut object = Map::new();
        put_bytes(&mut object, "key", key);
        object.insert("done".into(), false.into());
        object.insert("version".into(), version.into());
        output::json(&object.into())?;
    }
    Err(exit::failure(format!("key {} was not changed: {}", abbreviate(key), reason(version))))
}

/// Returns the raw bytes of an argument, which need not be UTF-8.
pub fn argument_bytes(argument: OsString) -> Bytes {
    argument.into_vec().into()
}

/// Returns the bytes of a value argument, or all of stdin, including any final newline, if the argument is
/// `-`.
pub fn read_value(argument: OsString) -> Result<Bytes> {
    if argument == "-" { read_stdin() } else { Ok(argument_bytes(argument)) }
}

fn read_stdin() -> Result<Bytes> {
    let mut value = Vec::new();
    let bound = VALUE_BYTES_MAX as u64 + 1;
    std::io::stdin()
        .lock()
        .take(bound)
        .read_to_end(&mut value)
        .context("cannot read the value from standard input")?;
    if value.len() > VALUE_BYTES_MAX {
        return Err(exit::usage_error(format!(
            "the value on standard input exceeds the limit of {VALUE_BYTES_MAX} bytes; split it across \
             several keys"
        )));
    }
    Ok(value.into())
}
