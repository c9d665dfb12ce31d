//! `flotilla lock`: runs a command while holding a lock.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{ErrorKind, PipeWriter, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_client::{ClientError, Lock, LockOptions};
use flotilla_resources::platform;
use futures::stream::{self, Stream, StreamExt};
use rustix::process::{Pid, Signal, kill_process_group, setsid};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

use crate::data::argument_bytes;
use crate::{GlobalArgs, connect, duration, exit, output};

/// The environment variable in which the command gets the fencing token.
pub const TOKEN_VAR: &str = "FLOTILLA_FENCING_TOKEN";
/// `EX_TEMPFAIL` of `sysexits.h`, which few commands use themselves.
const EXIT_HELD: u8 = 75;
const EXIT_LOST: u8 = 76;
/// How long a wait for the lock stays silent.
const NOTICE_DELAY: Duration = Duration::from_secs(5);
/// The name under which this program runs [`watchdog`]. It must not match `pkill -f flotilla`.
pub const WATCHDOG_NAME: &str = "lock-watchdog";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const AFTER_HELP: &str = "\
The lock is an ordinary key: `get` shows its holder, and `delete` breaks it, which the holder notices \
within a quarter of the TTL. The command gets the fencing token, which is the key's version, in \
FLOTILLA_FENCING_TOKEN.

The command runs in a session of its own, and signals are forwarded to its process group. If the lock is \
broken or cannot be renewed, all processes of the session get SIGTERM, and SIGKILL an eighth of the TTL \
later. They are also killed when the command or this process ends. A daemon that starts another session is \
not stopped. The command can read stdin, even in the background, but cannot open /dev/tty.

Ctrl-Z is ignored while the command runs. SIGSTOP stops the renewals but not the command, which can then \
outlive the lock and gets SIGTERM as soon as this process continues. Only the fencing token protects \
against that.

The exit code is the command's, or 128 plus the number of the signal that ended it. If that is SIGINT, this \
process dies of it too. The code is 75 if the lock is still held after --wait, 76 if it was lost, and 126 or \
127 if the command cannot be started.";

/// The arguments of `flotilla lock`.
#[derive(clap::Args, Debug)]
#[command(after_help = AFTER_HELP)]
pub struct LockArgs {
    /// Key of the lock
    name: OsString,
    /// How long the lock outlives a holder that has crashed, from 1s to 1d
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration::parse)]
    ttl: Duration,
    /// How long to wait if the lock is held or unavailable; 0 does not wait [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = parse_wait)]
    wait: Option<Duration>,
    /// Program to run, and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

fn parse_wait(text: &str) -> Result<Duration, String> {
    duration::parse_with_unit(text, "s").filter(Duration::is_zero).map_or_else(|| duration::parse(text), Ok)
}

/// Runs the command under the lock, and exits with the command's exit code.
pub async fn run(global: &GlobalArgs, args: LockArgs) -> Result<()> {
    let client = connect::for_many_operations(global, 1).await?;
    // The host's name only helps people to find the holder, so it may be missing.
    let host = Command::new("uname").arg("-n").output().await.map(|it| it.stdout).unwrap_or_default();
    let holder = format!("{}:{}", String::from_utf8_lossy(&host).trim(), std::process::id());
    let options = LockOptions { holder, ttl: args.ttl, wait: args.wait };
    let mut acquire = Box::pin(client.lock(argument_bytes(args.name.clone()), options));
    let result = match tokio::time::timeout(NOTICE_DELAY, &mut acquire).await {
        Ok(result) => result,
        Err(_) => {
            output::stderr_line(
                "waiting for the lock; `flotilla get` shows its holder, and `flotilla status` any outage",
            );
            acquire.await
        }
    };
    let lock = match result {
        Err(error @ ClientError::LockHeld { .. }) => {
            output::stderr_line(format_args!("error: {error}"));
            exit::exit_immediately(EXIT_HELD)
        }
        result => result?,
    };
    let outcome = supervise(&lock, &args).await;
    let released = lock.release().await;
    let Outcome { code, is_interrupted } = outcome?;
    match released {
        Ok(false) if code != EXIT_LOST => {
            output::stderr_line(format_args!(
                "error: the lock was lost before the command ended with exit code {code}; check its effects"
            ));
            exit::exit_immediately(EXIT_LOST)
        }
        Ok(_) => {}
        Err(error) => output::stderr_line(format_args!("warning: the lock is left to expire: {error}")),
    }
    // After Ctrl-C, a shell continues its script unless this process dies of the signal too. The first
    // process of a container cannot.
    if is_interrupted && std::process::id() != 1 {
        let _ = signal_hook::low_level::emulate_default_handler(Signal::INT.as_raw());
    }
    exit::exit_immediately(code)
}

/// How the command ended.
struct Outcome {
    code: u8,
    /// Whether SIGINT ended it.
    is_interrupted: bool,
}

/// Runs the command until it ends or the lock is lost.
async fn supervise(lock: &Lock, args: &LockArgs) -> Result<Outcome> {
    let mut signals = forwarded_signals().context("cannot listen for signals")?;
    let (reader, pipe) = std::io::pipe().context("cannot create a pipe")?;
    let _watchdog = Command::new(platform::own_executable().context("cannot find this program")?)
        .arg0(WATCHDOG_NAME)
        .stdin(reader)
        .stdout(Stdio::null())
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .context("cannot start the process that stops the command if this one is killed")?;
    let mut child = match spawn_in_session(&args.command, lock.token(), &pipe) {
        Ok(child) => child,
        Err(error) => {
            output::stderr_line(format_args!("error: cannot run {}: {error}", args.command[0].display()));
            let code = if error.kind() == ErrorKind::NotFound { 127 } else { 126 };
            return Ok(Outcome { code, is_interrupted: false });
        }
    };
    let id = child.id().expect("nothing has waited for the child");
    let session = ProcessSession(id.try_into()?);
    let cause = loop {
        tokio::select! {
            status = child.wait() => {
                let status = status.context("cannot wait for the command")?;
                let code = status.code().or(status.signal().map(|number| 128 + number));
                let code = code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX);
                return Ok(Outcome { code, is_interrupted: status.signal() == Some(Signal::INT.as_raw()) });
            }
            Some(received) = signals.next() => signal_group(session.0, received),
            cause = lock.lost() => break cause,
        }
    };
    // A quarter of the TTL is left. Half of that is a margin for the differences between clocks.
    let deadline = tokio::time::Instant::now() + args.ttl / 8;
    // The command does not wait until all processes have been listed.
    signal_group(session.0, Signal::TERM);
    let groups = platform::process_groups(session.0).unwrap_or_default();
    for group in groups.into_iter().filter(|group| *group != session.0) {
        signal_group(group, Signal::TERM);
    }
    let ended = async {
        let _ = child.wait().await;
        while !platform::process_groups(session.0).is_ok_and(|groups| groups.is_empty()) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout_at(deadline, ended).await;
    // A blocked stderr must not delay the kill.
    drop(session);
    output::stderr_line(format_args!("error: the lock was lost, because {cause}; the command was stopped"));
    Ok(Outcome { code: EXIT_LOST, is_interrupted: false })
}

/// Reads the id of the command's session from stdin, and kills that session when `flotilla lock` ends and so
/// closes the pipe.
pub fn watchdog() {
    for kind in [Signal::HUP, Signal::INT, Signal::TERM] {
        // A handler that only sets a flag keeps the signal from ending this process.
        let _ = signal_hook::flag::register(kind.as_raw(), Arc::default());
    }
    let text = std::io::read_to_string(std::io::stdin()).unwrap_or_default();
    drop(text.trim().parse().ok().filter(|id| *id > 1).map(ProcessSession));
}

/// Starts `words` as the leader of a new session. Unlike a mere process group in the background, it can then
/// still read a terminal on its stdin. The child itself tells `watchdog` its id, before the program can run.
#[allow(unsafe_code, reason = "the standard library has no stable way to start a session")]
fn spawn_in_session(words: &[OsString], token: u64, watchdog: &PipeWriter) -> std::io::Result<Child> {
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).env(TOKEN_VAR, token.to_string());
    let mut watchdog = watchdog.try_clone()?;
    let start_session = move || {
        setsid()?;
        writeln!(watchdog, "{}", std::process::id())
    };
    // SAFETY: the closure makes only async-signal-safe calls, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(start_session) };
    command.spawn()
}

/// Returns the signals for the command. They no longer end this process.
fn forwarded_signals() -> std::io::Result<impl Stream<Item = Signal> + Unpin> {
    let listen = |kind: Signal| signal(SignalKind::from_raw(kind.as_raw()));
    // Ctrl-Z would stop the renewals but not the command. The handler outlives its listener.
    drop(listen(Signal::TSTP)?);
    let mut kinds = vec![Signal::INT, Signal::TERM, Signal::QUIT, Signal::USR1, Signal::USR2];
    if !platform::is_hangup_ignored() {
        kinds.push(Signal::HUP);
    }
    let mut streams = Vec::new();
    for kind in kinds {
        let mut listener = listen(kind)?;
        streams.push(stream::poll_fn(move |context| listener.poll_recv(context)).map(move |()| kind));
    }
    Ok(stream::select_all(streams))
}

/// The id of the command's session. Dropping it kills the processes that remain.
///
/// Signalling the command's process group is not enough, because `timeout` and shells with job control start
/// groups of their own.
struct ProcessSession(i32);

impl ProcessSession {
    /// Kills the command's process group, even if the others cannot be listed.
    fn kill(&self) -> std::io::Result<()> {
        let mut killed = BTreeSet::new();
        let mut groups = BTreeSet::from([self.0]);
        // A group may start another one before it is killed.
        while !groups.is_empty() {
            groups.iter().for_each(|group| signal_group(*group, Signal::KILL));
            killed.append(&mut groups);
            groups = &platform::process_groups(self.0)? - &killed;
        }
        Ok(())
    }
}

impl Drop for ProcessSession {
    fn drop(&mut self) {
        if let Err(error) = self.kill() {
            output::stderr_line(format_args!(
                "warning: cannot list the processes of session {}, so some may still run; kill them: {error}",
                self.0
            ));
        }
    }
}

fn signal_group(group: i32, kind: Signal) {
    // This fails if all of its processes have ended.
    let _ = Pid::from_raw(group).map(|group| kill_process_group(group, kind));
}
