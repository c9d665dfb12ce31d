//! [`Writer`]: runs commands on the cluster, in order and in pipelines.

use anyhow::{Context, Result};
use bytes::Bytes;
use flotilla_types::limits::TXN_BYTES_MAX;
use redis::{Cmd, cmd};

use super::connection::{Connection, error_text};
use super::reader::on;
use super::{Sink, describe};
use crate::lines::RedisCommand;
use crate::output;

/// A pipeline is sent once it has this many words or bytes, so that it usually fits into one transaction.
const PIPELINE_WORDS: usize = 1024;
const PIPELINE_BYTES: usize = 1024 * 1024;

/// It names each key that the cluster refuses on stderr, and goes on with the others.
pub struct Writer {
    pub connection: Connection,
    /// The number of refusals that were reported.
    pub refused: u64,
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
            refused: 0,
            last_refused: String::new(),
            database: 0,
            queued: Vec::new(),
            queued_words: 0,
            queued_bytes: 0,
        }
    }

    /// Waits until all commands have been answered.
    pub async fn flush(&mut self) -> Result<()> {
        let (keys, commands): (Vec<Bytes>, Vec<Cmd>) = self.queued.drain(..).unzip();
        self.queued_words = 0;
        self.queued_bytes = 0;
        let replies = self.connection.pipeline(commands).await.context(
            "some writes were not acknowledged (check `flotilla status`, and run the import again)",
        )?;
        for (key, reply) in keys.iter().zip(&replies) {
            if let Some(error) = error_text(reply) {
                self.report(key, &error);
            }
        }
        Ok(())
    }

    fn report(&mut self, key: &[u8], reason: &str) {
        let name = describe(self.database, key);
        if name != self.last_refused {
            output::stderr_line(format_args!("{name} is missing or incomplete: {reason}"));
            self.last_refused = name;
            self.refused += 1;
        }
    }
}

impl Sink for Writer {
    async fn write(&mut self, key: &Bytes, command: RedisCommand) -> Result<()> {
        if command.database != self.database {
            self.flush().await?;
            self.connection.query::<()>(cmd("SELECT").arg(command.database)).await?;
            self.database = command.database;
        }
        let bytes = key.len() + command.bytes();
        // A much larger command would make the node close the connection.
        if bytes > TXN_BYTES_MAX {
            self.report(key, &format!("it needs a write of {bytes} bytes, and the limit is {TXN_BYTES_MAX}"));
            return Ok(());
        }
        let mut request = on(command.name, key);
        for arg in &command.args {
            request.arg(&arg[..]);
        }
        self.queued.push((key.clone(), request));
        self.queued_words += command.args.len().max(1);
        self.queued_bytes += bytes;
        if self.queued_words >= PIPELINE_WORDS || self.queued_bytes >= PIPELINE_BYTES {
            self.flush().await?;
        }
        Ok(())
    }
}
