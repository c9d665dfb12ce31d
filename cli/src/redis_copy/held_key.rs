//! [`HeldKey`]: the commands of one key, before any of them is sent.

use std::fs::File;
use std::io::{Seek, Write};

use anyhow::{Context, Result, anyhow};
use bytes::Bytes;
use flotilla_types::limits::{TXN_BYTES_MAX, VALUE_BYTES_MAX};

use super::now_ms;
use crate::lines::{Format, LineReader, RedisCommand, Refusal, format_command};

/// The size at which the commands in memory move to a temporary file.
const MEMORY_BYTES_MAX: usize = 64 * 1024 * 1024;
const FILE_ERROR: &str =
    "cannot hold a large collection in a temporary file; set TMPDIR to a directory with space";

pub struct HeldKey {
    pub key: Bytes,
    pub database: u8,
    /// The earlier commands of a large collection, as lines.
    file: Option<File>,
    commands: Vec<RedisCommand>,
    memory_bytes: usize,
    expires_at_ms: Option<u64>,
    /// The limit that a command exceeds.
    excess: Option<String>,
}

/// What to do with the commands of a key.
#[derive(PartialEq, Eq, Debug)]
pub enum Verdict {
    Write,
    /// The key has expired, or was gone when it was read.
    Expired,
    /// The cluster would refuse a command for this reason.
    TooLarge(String),
}

impl HeldKey {
    pub fn new(key: Bytes, database: u8) -> Self {
        let commands = Vec::new();
        Self { key, database, file: None, commands, memory_bytes: 0, expires_at_ms: None, excess: None }
    }

    /// Adds the next command. One that replaces the key supersedes the earlier ones.
    pub fn push(&mut self, command: RedisCommand) -> Result<()> {
        if matches!(command.name, "DEL" | "SET") {
            *self = Self::new(self.key.clone(), self.database);
        }
        let bytes = self.key.len() + command.bytes();
        let largest = command.args.iter().map(Bytes::len).max().unwrap_or(0);
        if largest > VALUE_BYTES_MAX {
            self.excess =
                Some(format!("it has a value of {largest} bytes, and the limit is {VALUE_BYTES_MAX}"));
        } else if bytes > TXN_BYTES_MAX {
            self.excess =
                Some(format!("it needs a write of {bytes} bytes, and the limit is {TXN_BYTES_MAX}"));
        }
        self.expires_at_ms = command.expires_at_ms().or(self.expires_at_ms);
        if self.memory_bytes >= MEMORY_BYTES_MAX {
            self.move_to_file().context(FILE_ERROR)?;
        }
        self.memory_bytes += bytes + size_of_val(&command.args[..]);
        self.commands.push(command);
        Ok(())
    }

    fn move_to_file(&mut self) -> Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            absent => absent.insert(tempfile::tempfile()?),
        };
        self.memory_bytes = 0;
        for RedisCommand { database, name, args } in self.commands.drain(..) {
            let mut line = Vec::new();
            format_command(&mut line, &self.key, database, name, &args);
            file.write_all(&line)?;
        }
        Ok(())
    }

    pub fn verdict(&self) -> Verdict {
        let is_gone = self.commands.last().is_none_or(|last| last.name == "DEL");
        if is_gone || self.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms().unsigned_abs()) {
            return Verdict::Expired;
        }
        self.excess.clone().map_or(Verdict::Write, Verdict::TooLarge)
    }

    /// Returns the commands in their order.
    pub fn into_commands(self) -> Result<impl Iterator<Item = Result<RedisCommand>>> {
        let describe = |refusal: Refusal| anyhow!("cannot copy a large collection: {}", refusal.error);
        let mut lines = None;
        if let Some(mut file) = self.file {
            file.rewind().context(FILE_ERROR)?;
            lines = Some(LineReader::open(file, Format::Escaped).map_err(describe)?);
        }
        let earlier = std::iter::from_fn(move || lines.as_mut()?.next_line().transpose());
        let earlier =
            earlier.map(move |line| line.map_err(describe)?.command.context("a command is unknown"));
        Ok(earlier.chain(self.commands.into_iter().map(Ok)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(text: &'static str) -> RedisCommand {
        let mut words = text.split(' ');
        RedisCommand { database: 3, name: words.next().unwrap(), args: words.map(Bytes::from).collect() }
    }

    fn hold(commands: &'static str) -> HeldKey {
        let mut held = HeldKey::new("key".into(), 3);
        commands.split(", ").for_each(|text| held.push(command(text)).unwrap());
        held
    }

    #[test]
    fn key_is_written_only_if_it_would_exist_afterwards() {
        for (commands, verdict) in [
            ("DEL, SADD a", Verdict::Write),
            ("DEL, SADD a, PEXPIREAT 99999999999999", Verdict::Write),
            ("DEL, SADD a, PEXPIREAT 1700000000000", Verdict::Expired),
            ("SET a, PEXPIREAT 1700000000000, SET b", Verdict::Write),
            ("DEL, SADD a, DEL", Verdict::Expired),
            ("DEL", Verdict::Expired),
        ] {
            assert_eq!(hold(commands).verdict(), verdict, "{commands}");
        }
    }

    #[test]
    fn commands_return_from_the_temporary_file_in_order() {
        let mut held = hold("DEL, RPUSH \t\\ ");
        held.move_to_file().unwrap();
        held.push(command("RPUSH last")).unwrap();
        let commands: Vec<_> = held.into_commands().unwrap().map(Result::unwrap).collect();
        assert_eq!(commands, ["DEL", "RPUSH \t\\ ", "RPUSH last"].map(command));
    }
}
