//! The callers and subscribers of the rows in the Redis protocol.
//!
//! A template is a list of words, in which `;` ends a command, and `x100` repeats the words after it 100
//! times. A word may end with a variable:
//!
//! | Variable | Value |
//! |---|---|
//! | `$k` | the number of a random key |
//! | `$i` | the number of the next key, starting at 0 |
//! | `$n` | a random number |
//! | `$v` | a value |
//! | `$s` | the hash of the row's script |
//! | `$0`, `$1` | that item of the previous reply, or 0 before the first |
//!
//! The `redis` crate is not used here, because a development build does not optimise its parser, which is
//! then too slow to keep a server busy.

use std::io::Write;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Bytes, BytesMut};
use flotilla_env::tls::Socket;
use futures::future::try_join_all;
use futures::stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;

use super::audience::Audience;
use super::data::{self, LOADED};
use super::meter::{self, Caller, Sample};
use super::rows::{Reply, Row};
use super::servers::{REDIS_OFFSET, System};

const READ_BYTES: usize = 64 << 10;

/// Appends one command to `request`.
pub fn encode(request: &mut Vec<u8>, words: &[impl AsRef<[u8]>]) {
    write!(request, "*{}\r\n", words.len()).expect("a vector accepts all writes");
    for word in words {
        write!(request, "${}\r\n", word.as_ref().len()).expect("a vector accepts all writes");
        request.extend_from_slice(word.as_ref());
        request.extend_from_slice(b"\r\n");
    }
}

/// A connection in RESP2.
pub struct Connection {
    socket: Box<dyn Socket>,
    received: BytesMut,
}

impl Connection {
    /// Opens connection number `index`, and authenticates.
    pub async fn open(system: &System<'_>, index: usize) -> Result<Self> {
        let socket = system.connect(&system.address(REDIS_OFFSET, index)).await?;
        let mut connection = Self { socket, received: BytesMut::new() };
        if let Some(token) = system.token() {
            connection.command(&["AUTH", token]).await?;
        }
        Ok(connection)
    }

    /// Runs one command, and returns the first item of its reply.
    pub async fn command(&mut self, words: &[&str]) -> Result<String> {
        let mut request = Vec::new();
        encode(&mut request, words);
        let items = self.exchange(&request, 1).await?;
        Ok(String::from_utf8_lossy(items.first().context("the reply is empty")?).into_owned())
    }

    async fn exchange(&mut self, request: &[u8], commands: usize) -> Result<Vec<Bytes>> {
        self.socket.write_all(request).await?;
        self.socket.flush().await?;
        self.read(commands).await
    }

    /// Returns the strings and numbers of the next `replies`. An error or a nil fails.
    async fn read(&mut self, mut replies: usize) -> Result<Vec<Bytes>> {
        let mut items = Vec::new();
        while replies > 0 {
            match take_frame(&mut self.received)? {
                Some(Frame::Item(item)) => {
                    items.push(item);
                    replies -= 1;
                }
                Some(Frame::Array(length)) => replies = replies + length - 1,
                None => {
                    self.received.reserve(READ_BYTES);
                    ensure!(self.socket.read_buf(&mut self.received).await? > 0, "the connection was closed");
                }
            }
        }
        Ok(items)
    }
}

enum Frame {
    Item(Bytes),
    /// The header of an array with this many elements.
    Array(usize),
}

/// Removes the first frame from `received`, if it is complete.
fn take_frame(received: &mut BytesMut) -> Result<Option<Frame>> {
    let Some(newline) = received.iter().position(|byte| *byte == b'\n') else { return Ok(None) };
    let line = str::from_utf8(&received[..newline - 1])?;
    let text = match (received[0], line[1..].parse::<usize>()) {
        (b'+' | b':', _) => 1..newline - 1,
        (b'$', Ok(length)) => newline + 1..newline + 1 + length,
        (b'*', Ok(length)) => {
            drop(received.split_to(newline + 1));
            return Ok(Some(Frame::Array(length)));
        }
        _ => bail!("the reply is {line}"),
    };
    let end = text.end + "\r\n".len();
    Ok((received.len() >= end).then(|| Frame::Item(received.split_to(end).freeze().slice(text))))
}

/// Returns the words of `template`, with repetitions written out and a `;` after each command.
fn expand(template: &'static str) -> Vec<&'static str> {
    let mut words: Vec<_> = template.split(' ').collect();
    let times = |word: &str| word.strip_prefix('x')?.parse().ok();
    if let Some((at, times)) = words.iter().enumerate().find_map(|(at, word)| Some((at, times(word)?))) {
        words = [&words[..at], &words[at + 1..].repeat(times)].concat();
    }
    if words.last() != Some(&";") {
        words.push(";");
    }
    words
}

/// Runs the `fill` of `row`.
pub async fn load(system: &System<'_>, row: &Row) -> Result<()> {
    if row.fill.is_empty() {
        return Ok(());
    }
    let mut caller = RedisCaller::connect(system, row, 0, &[], Audience::default()).await?;
    let words = expand(row.fill);
    loop {
        caller.send(&words).await?;
        if !(1..row.keys).contains(&caller.next_index) {
            return Ok(());
        }
    }
}

pub async fn measure(system: &System<'_>, row: &Row, steps: &[(&'static str, Reply)]) -> Result<Sample> {
    let audience = Audience::new(row.listeners);
    let mut subscribers = JoinSet::new();
    for index in 0..row.listeners {
        let mut connection = Connection::open(system, index).await?;
        connection.command(&["SUBSCRIBE", "channel"]).await?;
        let messages = stream::unfold(connection, |mut connection| async {
            Some((connection.read(1).await.map(|_| 1), connection))
        });
        subscribers.spawn(audience.clone().listen(messages));
    }
    let callers =
        (0..row.clients).map(|index| RedisCaller::connect(system, row, index, steps, audience.clone()));
    meter::measure(system, try_join_all(callers).await?, &audience).await
}

struct RedisCaller {
    connection: Connection,
    row: Row,
    steps: std::sync::Arc<[(Vec<&'static str>, Reply)]>,
    audience: Audience,
    script_hash: String,
    next_index: usize,
    reply: Vec<Bytes>,
}

impl RedisCaller {
    async fn connect(
        system: &System<'_>,
        row: &Row,
        index: usize,
        steps: &[(&'static str, Reply)],
        audience: Audience,
    ) -> Result<Self> {
        let mut connection = Connection::open(system, index).await?;
        let script_hash = match row.script {
            "" => String::new(),
            script => connection.command(&["SCRIPT", "LOAD", script]).await?,
        };
        let steps = steps.iter().map(|(template, reply)| (expand(template), *reply)).collect();
        Ok(Self { connection, row: *row, steps, audience, script_hash, next_index: 0, reply: Vec::new() })
    }

    fn substitute(&mut self, word: &'static str) -> Bytes {
        let Some((text, variable)) = word.split_once('$') else { return word.into() };
        let number = match variable {
            "k" => rand::random_range(0..self.row.keys),
            "n" => rand::random_range(0..1_000_000_000),
            "i" => {
                self.next_index += 1;
                self.next_index - 1
            }
            "v" => return data::value(&self.row, rand::random_range(0..self.row.keys), LOADED),
            "s" => return self.script_hash.clone().into(),
            item => {
                let item: usize = item.parse().expect("the rows use only known variables");
                return self.reply.get(item).cloned().unwrap_or_else(|| "0".into());
            }
        };
        format!("{text}{number}").into()
    }

    /// Sends the commands of `words` at once, and keeps their replies.
    async fn send(&mut self, words: &[&'static str]) -> Result<()> {
        let mut request = Vec::new();
        let mut commands = 0;
        for command in words[..words.len() - 1].split(|word| *word == ";") {
            let command: Vec<_> = command.iter().map(|word| self.substitute(word)).collect();
            encode(&mut request, &command);
            commands += 1;
        }
        self.reply = self.connection.exchange(&request, commands).await?;
        Ok(())
    }

    async fn run_step(&mut self, words: &[&'static str], expected: Reply) -> Result<()> {
        self.send(words).await?;
        let reply = &self.reply;
        let is_right = match expected {
            Reply::Is(text) => !reply.is_empty() && reply.iter().all(|item| item == text),
            Reply::Positive => reply.last().is_some_and(|item| matches!(item.first(), Some(b'1'..=b'9'))),
            Reply::Items(count) => reply.len() == count,
            Reply::Values(count) => {
                reply.iter().filter(|item| item.len() == self.row.value_bytes).count() == count
            }
            Reply::Keys => {
                let mut keys = reply.len() - 1;
                while self.reply[0] != "0" {
                    self.send(words).await?;
                    keys += self.reply.len() - 1;
                }
                keys == self.row.keys
            }
        };
        let start = &self.reply[..self.reply.len().min(5)];
        ensure!(is_right, "expected {expected:?} from {}, but the reply begins with {start:?}", words[0]);
        Ok(())
    }
}

impl Caller for RedisCaller {
    async fn call(&mut self, _: Instant) -> Result<u32> {
        self.audience.expect_write();
        for (words, expected) in self.steps.clone().iter() {
            self.run_step(words, *expected).await?;
        }
        if self.row.listeners > 0 {
            self.audience.wait().await?;
        }
        Ok(self.row.operations)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn templates_repeat_arguments_or_commands() {
        assert_eq!(expand("MGET x2 a").join(" "), "MGET a a ;");
        assert_eq!(expand("x2 GET a ;").join(" "), "GET a ; GET a ;");
    }

    #[test]
    fn errors_and_nils_fail_and_partial_frames_wait() {
        for reply in ["-ERR no\r\n", "$-1\r\n", "*-1\r\n"] {
            assert!(take_frame(&mut reply.into()).is_err(), "{reply}");
        }
        let mut received = BytesMut::from("$2\r\na\n\r");
        assert!(take_frame(&mut received).unwrap().is_none());
        received.extend(b"\n");
        assert!(matches!(take_frame(&mut received).unwrap(), Some(Frame::Item(item)) if item == "a\n"));
        assert!(received.is_empty());
    }
}
