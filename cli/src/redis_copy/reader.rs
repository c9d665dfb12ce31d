//! [`Reader`]: turns the keys of a server into commands.
//!
//! Small keys are read whole, many in one pipeline. The others are read one by one and in parts.

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use redis::{Cmd, FromRedisValue, Value, cmd};

use super::connection::{Connection, parse};
use super::{Sink, describe, now_ms, stream, text};
use crate::exit::{self, ExitStatus};
use crate::lines::RedisCommand;

/// The number of keys in one pipeline.
const KEYS: usize = 256;
/// The most elements of a small collection, and of one command. Each may change its own pages in the cluster.
const ELEMENTS: usize = 128;
/// The size of a command beyond which it gets no further element.
const COMMAND_BYTES: usize = 256 * 1024;
/// The number of elements in one part of a large collection.
pub const PART_ELEMENTS: usize = 1024;
/// A list is read in parts of about this size. One that needs several must not change meanwhile.
const LIST_PART_BYTES: usize = 16 * 1024 * 1024;
/// How often a large key is read before the copy fails. Another client may have changed or replaced it.
const ATTEMPTS_MAX: usize = 3;
const TYPES: [&str; 6] = ["string", "list", "hash", "set", "zset", "stream"];

pub struct Reader {
    pub connection: Connection,
    database: u8,
    /// Whether the server has `PEXPIRETIME` (Redis 7.0). Otherwise this machine's clock is used.
    pub has_exact_expiry: bool,
}

/// Where the commands on one key go.
pub struct Output<'a, S> {
    pub key: &'a Bytes,
    database: u8,
    sink: &'a mut S,
}

impl<S: Sink> Output<'_, S> {
    pub async fn write(&mut self, name: &'static str, args: Vec<Bytes>) -> Result<()> {
        self.sink.write(self.key, RedisCommand { database: self.database, name, args }).await
    }

    /// Writes the commands that add `words`, as [`read_command`] returned them, to a key of the type `kind`.
    async fn add(&mut self, kind: &str, mut words: Vec<Bytes>) -> Result<()> {
        let (name, width) = match kind {
            "string" => ("SET", 1),
            "list" => ("RPUSH", 1),
            "set" => ("SADD", 1),
            "hash" => ("HSET", 2),
            _ => ("ZADD", 2),
        };
        let mut args = Vec::new();
        let mut bytes = 0;
        for element in words.chunks_mut(width) {
            if let ("ZADD", [member, score]) = (name, &mut *element) {
                // Servers differ in how they print a score, and in whether they keep the sign of a zero.
                *score = format!("{:?}", std::str::from_utf8(score)?.parse::<f64>()? + 0.0).into();
                std::mem::swap(member, score);
            }
            bytes += element.iter().map(Bytes::len).sum::<usize>();
            args.extend_from_slice(element);
            if bytes >= COMMAND_BYTES || args.len() >= ELEMENTS * width {
                self.write(name, std::mem::take(&mut args)).await?;
                bytes = 0;
            }
        }
        if args.is_empty() { Ok(()) } else { self.write(name, args).await }
    }
}

impl Reader {
    /// Creates a reader of database 0.
    pub async fn new(mut connection: Connection) -> Result<Self> {
        let version = connection.info("server").await?.remove("redis_version").unwrap_or_default();
        let major = version.split('.').next().and_then(|major| major.parse::<u32>().ok());
        Ok(Self { connection, database: 0, has_exact_expiry: major >= Some(7) })
    }

    pub async fn select(&mut self, database: u8) -> Result<()> {
        self.database = database;
        self.connection.query(cmd("SELECT").arg(database)).await
    }

    /// Returns the next keys of the database, or `None` at the end. `cursor` begins as `Some(0)`.
    pub async fn scan(&mut self, cursor: &mut Option<u64>) -> Result<Option<Vec<Bytes>>> {
        let Some(position) = *cursor else { return Ok(None) };
        let (next, keys): (u64, Vec<Bytes>) =
            self.connection.query(cmd("SCAN").arg(position).arg("COUNT").arg(PART_ELEMENTS)).await?;
        *cursor = (next != 0).then_some(next);
        Ok(Some(keys))
    }

    /// Passes the commands for those of `keys` that exist to `sink`. Returns a message for each key that it
    /// has skipped because Flotilla lacks its type.
    pub async fn read(&mut self, keys: &[Bytes], sink: &mut impl Sink) -> Result<Vec<String>> {
        let mut skipped = Vec::new();
        for keys in keys.chunks(KEYS) {
            let types = self.connection.pipeline(keys.iter().map(|key| on("TYPE", key)).collect()).await?;
            let mut found = Vec::new();
            let mut commands = Vec::new();
            for (key, kind) in keys.iter().zip(types) {
                let kind: String = parse(kind)?;
                if TYPES.contains(&kind.as_str()) {
                    commands.extend([read_command(&kind, key, 0, ELEMENTS), self.expiry_command(key)]);
                    found.push((key, kind));
                } else if kind != "none" {
                    skipped.push(format!("{} has the unsupported type {kind}", describe(self.database, key)));
                }
            }
            let mut replies = self.connection.pipeline(commands).await?.into_iter();
            let read_at_ms = now_ms();
            for (key, kind) in found {
                let (contents, expiry) = replies.next().zip(replies.next()).context("a reply is missing")?;
                let mut output = Output { key, database: self.database, sink: &mut *sink };
                let Some(words) = whole_contents(&kind, contents) else {
                    let read = Box::pin(self.read_with_retries(&mut output)).await;
                    read.with_context(|| format!("the copy stopped at {}", describe(self.database, key)))?;
                    continue;
                };
                if kind != "string" {
                    output.write("DEL", Vec::new()).await?;
                }
                output.add(&kind, words).await?;
                self.write_expiry(parse(expiry)?, read_at_ms, &mut output).await?;
            }
        }
        Ok(skipped)
    }

    fn expiry_command(&self, key: &[u8]) -> Cmd {
        on(if self.has_exact_expiry { "PEXPIRETIME" } else { "PTTL" }, key)
    }

    async fn write_expiry(
        &self,
        reply: i64,
        read_at_ms: i64,
        output: &mut Output<'_, impl Sink>,
    ) -> Result<()> {
        let base_ms = if self.has_exact_expiry { 0 } else { read_at_ms };
        match reply {
            -1 => Ok(()),
            // The key has expired or was deleted since it was read.
            -2 => output.write("DEL", Vec::new()).await,
            ms => output.write("PEXPIREAT", vec![text(ms.saturating_add(base_ms))]).await,
        }
    }

    async fn read_with_retries(&mut self, output: &mut Output<'_, impl Sink>) -> Result<()> {
        for _ in 1..ATTEMPTS_MAX {
            match self.read_in_parts(output).await {
                Err(error) if is_refusal(&error) => {}
                result => return result,
            }
        }
        self.read_in_parts(output).await
    }

    async fn read_in_parts(&mut self, output: &mut Output<'_, impl Sink>) -> Result<()> {
        let key = output.key;
        let kind: String = self.connection.query(&on("TYPE", key)).await?;
        output.write("DEL", Vec::new()).await?;
        match kind.as_str() {
            "none" => return Ok(()),
            "string" => {
                let value: Option<Bytes> = self.connection.query(&on("GET", key)).await?;
                output.add(&kind, value.into_iter().collect()).await?;
            }
            "list" => self.read_list(output).await?,
            "stream" => stream::read(self, output).await?,
            "hash" | "set" | "zset" => {
                let mut count = PART_ELEMENTS;
                let mut cursor = Some(0);
                while let Some(position) = cursor {
                    let (next, words): (u64, Vec<Bytes>) =
                        self.part(&mut count, |count| read_command(&kind, key, position, count)).await?;
                    output.add(&kind, words).await?;
                    cursor = (next != 0).then_some(next);
                }
            }
            _ => bail!("it has the unsupported type {kind}"),
        }
        let command = self.expiry_command(key);
        let expiry = self.connection.query(&command).await?;
        self.write_expiry(expiry, now_ms(), output).await
    }

    /// A pop between two parts would shift the positions, and the copy would lack an element that is there.
    async fn read_list(&mut self, output: &mut Output<'_, impl Sink>) -> Result<()> {
        let key = output.key;
        let mut count = ELEMENTS;
        let sample: Vec<Bytes> = self.part(&mut count, |count| read_command("list", key, 0, count)).await?;
        let element_bytes = sample.iter().map(Bytes::len).sum::<usize>() / sample.len().max(1);
        count = LIST_PART_BYTES.div_ceil(element_bytes + size_of::<Value>());
        self.connection.query::<()>(&on("WATCH", key)).await?;
        let mut position = 0;
        loop {
            let words: Vec<Bytes> =
                self.part(&mut count, |count| read_command("list", key, position, count)).await?;
            let is_last = words.len() < count;
            output.add("list", words).await?;
            if is_last {
                break;
            }
            position += count as u64;
        }
        let replies = self.connection.pipeline(vec![cmd("MULTI"), on("LLEN", key), cmd("EXEC")]).await?;
        ensure!(
            position == 0 || matches!(replies.last(), Some(Value::Array(_))),
            exit::failure("the list is too long for one read, and keeps changing; stop its writers")
        );
        Ok(())
    }

    /// Reads up to `count` elements. Lowers `count` while the server refuses, as for too large a reply.
    pub async fn part<T: FromRedisValue>(
        &mut self,
        count: &mut usize,
        read: impl Fn(usize) -> Cmd,
    ) -> Result<T> {
        loop {
            match self.connection.query(&read(*count)).await {
                Err(error) if *count > 1 && is_refusal(&error) => *count = count.div_ceil(4),
                result => return result,
            }
        }
    }
}

/// Returns whether `error` is the server's answer to a read, and not a failure of the connection or the sink.
fn is_refusal(error: &anyhow::Error) -> bool {
    error.is::<exit::ExitError>() && exit::exit_status(error) == ExitStatus::Failure
}

/// Returns the command `name`, which may have two words, with its key.
pub fn on(name: &str, key: &[u8]) -> Cmd {
    let mut command = Cmd::new();
    command.arg(name.split(' ').collect::<Vec<_>>()).arg(key);
    command
}

/// Returns the command that reads about `count` elements from the index or cursor `position`.
fn read_command(kind: &str, key: &[u8], position: u64, count: usize) -> Cmd {
    let scan = |name: &str| on(name, key).arg(position).arg("COUNT").arg(count).clone();
    match kind {
        "string" => on("GET", key),
        "list" => on("LRANGE", key).arg(position).arg(position + count as u64 - 1).clone(),
        "hash" => scan("HSCAN"),
        "set" => scan("SSCAN"),
        "zset" => scan("ZSCAN"),
        _ => on("EXISTS", key),
    }
}

/// Returns the words of the first reply to [`read_command`], if they are all that the key holds.
fn whole_contents(kind: &str, reply: Value) -> Option<Vec<Bytes>> {
    match kind {
        "string" => parse::<Bytes>(reply).ok().map(|value| vec![value]),
        "list" => parse::<Vec<Bytes>>(reply).ok().filter(|words| words.len() < ELEMENTS),
        "stream" => None,
        _ => {
            parse::<(u64, Vec<Bytes>)>(reply).ok().filter(|(cursor, _)| *cursor == 0).map(|(_, words)| words)
        }
    }
}
