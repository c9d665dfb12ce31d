//! The command `flotilla lock`.

use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use flotilla_e2e::cluster::Cluster;
use flotilla_e2e::cluster::binary::flotilla_path;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

/// Each `sleep` keeps stdout open for as long as it lives. `timeout` starts a process group of its own.
const WORK: &str = "sleep 300 & timeout 300 sh -c 'echo $FLOTILLA_FENCING_TOKEN; sleep 300' & wait";

fn spawn(cluster: &Cluster, arguments: &str, script: &str) -> Child {
    let mut command = Command::new(flotilla_path());
    command.args(["lock", "--endpoints", &cluster.endpoints()[0]]).args(arguments.split(' ')).arg(script);
    command.stdout(Stdio::piped()).kill_on_drop(true).spawn().expect("the binary runs")
}

fn signal(child: &Child, kind: Signal) {
    let pid = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).expect("a process id");
    kill_process(pid, kind).expect("the process exists");
}

async fn read_token(child: &mut Child) -> u64 {
    let mut lines = BufReader::new(child.stdout.as_mut().expect("a pipe")).lines();
    lines.next_line().await.expect("text").expect("a line").parse().expect("a token")
}

/// Returns the exit status once all processes have closed stdout.
async fn wait(child: Child) -> ExitStatus {
    let output = tokio::time::timeout(Duration::from_secs(120), child.wait_with_output()).await;
    output.expect("no process is left").expect("an exit status").status
}

async fn finish(child: Child) -> Option<i32> {
    wait(child).await.code()
}

#[tokio::test(flavor = "multi_thread")]
async fn command_runs_only_while_it_holds_the_lock() {
    let (cluster, client) = Cluster::single_node().shards(1).start_with_groups(&[(1, &[1])]).await;
    let held = "job --ttl 1h -- sh -c";
    assert_eq!(finish(spawn(&cluster, held, "sleep 300 & exit 42")).await, Some(42));
    assert_eq!(finish(spawn(&cluster, "job --ttl 1h --", "/no/such/program")).await, Some(127));
    assert_eq!(client.get("job").await.unwrap(), None);

    let mut first = spawn(&cluster, held, WORK);
    let token = read_token(&mut first).await;
    assert_eq!(client.get("job").await.unwrap().unwrap().version, token);
    let mut second = spawn(&cluster, "job --ttl 8s -- sh -c", &format!("trap '' TERM; {WORK}"));
    assert_eq!(finish(spawn(&cluster, "job --wait 0 --", "true")).await, Some(75));
    signal(&first, Signal::TSTP);
    signal(&first, Signal::TERM);
    assert_eq!(finish(first).await, Some(128 + 15));

    assert!(read_token(&mut second).await > token);
    client.delete("job").await.unwrap();
    assert_eq!(finish(second).await, Some(76));

    // A paused holder loses the lock, and ends its command when it continues.
    let mut paused = spawn(&cluster, "job --ttl 4s -- sh -c", WORK);
    read_token(&mut paused).await;
    signal(&paused, Signal::STOP);
    assert_eq!(finish(spawn(&cluster, held, "true")).await, Some(0));
    signal(&paused, Signal::CONT);
    assert_eq!(finish(paused).await, Some(76));

    // A shell ends its script after Ctrl-C only if the command dies of the signal.
    let mut interrupted = spawn(&cluster, held, "echo $FLOTILLA_FENCING_TOKEN; exec sleep 300");
    read_token(&mut interrupted).await;
    signal(&interrupted, Signal::INT);
    assert_eq!(wait(interrupted).await.signal(), Some(Signal::INT.as_raw()));
    assert_eq!(client.get("job").await.unwrap(), None);

    let mut killed = spawn(&cluster, "other --ttl 1h -- sh -c", WORK);
    read_token(&mut killed).await;
    signal(&killed, Signal::KILL);
    assert_eq!(finish(killed).await, None);

    // The command kills `flotilla lock` as early as it can.
    assert_eq!(finish(spawn(&cluster, held, &format!("kill -s KILL $PPID; {WORK}"))).await, None);
    cluster.finish().await;
}
