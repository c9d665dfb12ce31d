//! [`Writer`]: runs commands on the cluster, in order and in pipelines.
//!
//! The first command on a key replaces what the cluster has, but only the last shows whether the key has
//! expired or is gone. So the writer holds the commands of a key until it has them all.

use anyhow::{Context, Result};
use bytes::Bytes;
use redis::{Cmd, cmd};

use super::connection::{Connection, error_text};
use super::held_key::{HeldKey, Verdict};
use super::reader::on;
use super::{Sink, describe};
use crate::lines::RedisCommand;
use crate::output;

/// A pipeline is sent once it has this many words or bytes, so that it usually fits into one transaction.
const PIPELINE_WORDS: usize = 1024;
const PIPELINE_BYTES: usize = 1024 * 1024;

/// What a [`Writer`] has done so far.
#[derive(Clone, Copy, Default)]
pub struct Totals {
    /// The number of commands that were sent.
    pub commands: u64,
    /// The size of their arguments.
    pub bytes: u64,
    /// The number of keys that were skipped, because they had expired or were gone.
    pub expired: u64,
    /// The number of refusals that were reported.
    pub refused: u64,
}

/// It names each key that the cluster refuses on stderr, and goes on with the others.
pub struct Writer {
    pub connection: Connection,
    pub totals: Totals,
    held: Option<HeldKey>,
    last_refused: String,
    database: u8,
    queued: Vec<(Bytes, Cmd)>,
    queued_words: usize,
    queued_bytes: usize,
}

impl Writer {
    pub fn new(connection: Connection) -> Self {
        Self {
            connection,
            totals: Totals::default(),
            held: None,
            last_refused: String::new(),
            database: 0,
            queued: Vec::new(),
            queued_words: 0,
            queued_bytes: 0,
        }
    }

    /// Takes the last key to be complete, and waits until all commands have been answered.
    pub async fn flush(&mut self) -> Result<()> {
        self.release().await?;
        self.send().await
    }

    /// Like [`Self::flush`], but leaves the last key as the cluster has it.
    pub async fn abandon_last_key(&mut self) -> Result<()> {
        self.held = None;
        self.send().await
    }

    /// Queues the commands of the held key, unless they would only destroy what the cluster has.
    async fn release(&mut self) -> Result<()> {
        let Some(held) = self.held.take() else { return Ok(()) };
        let key = held.key.clone();
        match held.verdict() {
            Verdict::Expired => self.totals.expired += 1,
            Verdict::TooLarge(reason) => self.report(describe(held.database, &key), "was skipped", &reason),
            Verdict::Write => {
                for command in held.into_commands()? {
                    self.queue(&key, command?).await?;
                }
            }
        }
        Ok(())
    }

    async fn queue(&mut self, key: &Bytes, command: RedisCommand) -> Result<()> {
        if command.database != self.database {
            self.send().await?;
            self.connection.query::<()>(cmd("SELECT").arg(command.database)).await?;
            self.database = command.database;
        }
        let mut request = on(command.name, key);
        for arg in &command.args {
            request.arg(&arg[..]);
        }
        self.queued.push((key.clone(), request));
        self.queued_words += command.args.len().max(1);
        self.queued_bytes += key.len() + command.bytes();
        self.totals.commands += 1;
        self.totals.bytes += command.bytes() as u64;
        if self.queued_words >= PIPELINE_WORDS || self.queued_bytes >= PIPELINE_BYTES {
            self.send().await?;
        }
        Ok(())
    }

    async fn send(&mut self) -> Result<()> {
        let (keys, commands): (Vec<Bytes>, Vec<Cmd>) = self.queued.drain(..).unzip();
        self.queued_words = 0;
        self.queued_bytes = 0;
        let replies = self.connection.pipeline(commands).await.context(
            "some writes were not acknowledged (check `flotilla status`, and run the import again)",
        )?;
        for (key, reply) in keys.iter().zip(&replies) {
            if let Some(error) = error_text(reply) {
                self.report(describe(self.database, key), "is missing or incomplete", &error);
            }
        }
        Ok(())
    }

    fn report(&mut self, name: String, effect: &str, reason: &str) {
        if name != self.last_refused {
            output::stderr_line(format_args!("{name} {effect}: {reason}"));
            self.last_refused = name;
            self.totals.refused += 1;
        }
    }
}

impl Sink for Writer {
    async fn write(&mut self, key: &Bytes, command: RedisCommand) -> Result<()> {
        if self.held.as_ref().is_some_and(|held| held.key != key || held.database != command.database) {
            self.release().await?;
        }
        self.held.get_or_insert_with(|| HeldKey::new(key.clone(), command.database)).push(command)
    }
}
