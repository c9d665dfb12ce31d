//! The callers that are other programs: Python, BullMQ in Node.js, and the command line.

use std::ffi::OsStr;
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use super::audience::Audience;
use super::data::{self, LOADED};
use super::meter::{self, Caller, Sample};
use super::rows::Row;
use super::servers::{Kind, REDIS_OFFSET, System};
use super::tools::{command, run};

const PYTHON_CALLER: &str = include_str!("caller.py");
const BULLMQ_CALLER: &str = include_str!("caller.js");

pub async fn measure_python(system: &System<'_>, row: &Row, call: &str) -> Result<Sample> {
    let tools = &system.settings.tools;
    let mut python = command(tools.find("python")?);
    python.env("PYTHONPATH", tools.python_client(&system.settings.dir).await?);
    let api = if system.kind == Kind::Etcd { "etcd" } else { "flotilla" };
    python.args(["-c", PYTHON_CALLER, api, &system.addresses(0).join(","), call, &row.clients.to_string()]);
    meter::measure(system, vec![Script::start(python)?], &Audience::default()).await
}

pub async fn measure_bullmq(system: &System<'_>, row: &Row, queue: &str) -> Result<Sample> {
    let mut node = command(system.settings.tools.find("node")?);
    // The workers of an earlier round were killed, and may still count as blocked on their queue.
    let queue = format!("{queue}{}", data::new_generation());
    node.args(["-e", BULLMQ_CALLER, &queue, &row.clients.to_string()]).args(system.addresses(REDIS_OFFSET));
    meter::measure(system, vec![Script::start(node)?], &Audience::default()).await
}

/// A program that reads a number of seconds, works for that long, and prints its number of operations.
struct Script {
    _process: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Script {
    fn start(mut command: Command) -> Result<Self> {
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let input = process.stdin.take().expect("it is piped");
        let output = BufReader::new(process.stdout.take().expect("it is piped")).lines();
        Ok(Self { _process: process, input, output })
    }
}

impl Caller for Script {
    async fn call(&mut self, deadline: Instant) -> Result<u32> {
        let seconds = deadline.saturating_duration_since(Instant::now()).as_secs_f64();
        self.input.write_all(format!("{seconds}\n").as_bytes()).await?;
        Ok(self.output.next_line().await?.context("the client has failed")?.parse()?)
    }
}

pub async fn measure_cli_get(system: &System<'_>, row: &Row) -> Result<Sample> {
    meter::measure(system, vec![CliGet { cli: system.cli()?, row: *row }], &Audience::default()).await
}

struct CliGet {
    cli: Command,
    row: Row,
}

impl Caller for CliGet {
    async fn call(&mut self, _: Instant) -> Result<u32> {
        let (key, value) = data::entry(&self.row, rand::random_range(0..self.row.keys), LOADED);
        let cli = self.cli.as_std();
        let get = ["get", str::from_utf8(&key)?].map(OsStr::new);
        let output = run(command(cli.get_program()).args(cli.get_args().chain(get))).await?;
        ensure!(output.trim_end().as_bytes().ends_with(&value), "the command has printed a wrong value");
        Ok(1)
    }
}
