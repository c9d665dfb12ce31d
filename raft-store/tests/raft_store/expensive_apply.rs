//! A small command or query that turns out to be expensive does not stall the runtime's only worker thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_env::Environment;
use flotilla_raft_store::test_machine::{APPEND, Command, PUT, Response, command};
use flotilla_raft_store::{Group, GroupOptions, Store, StoreOptions};
use flotilla_types::{EngineError, IndexedWriteBatch, NodeId, PerformanceHints, Reader, StateMachine};

use crate::common::{CLUSTER, TEST_TIMEOUT, elect_sole_voter, replica};

/// Like `APPEND`, but reads with a scan.
const SCAN: u32 = 100;

/// A state machine whose commands, other than `PUT`, read their key and then wait until another task has run.
/// The length of the command's value is the timeout in milliseconds, and `Response::bytes` is 1 if the task
/// ran.
#[derive(Clone)]
struct Waiter {
    ticks: Arc<AtomicU64>,
    applied: u64,
}

impl Waiter {
    fn wait_for_tick(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let before = self.ticks.load(Ordering::SeqCst);
        let has_ticked = || self.ticks.load(Ordering::SeqCst) > before;
        while !has_ticked() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        has_ticked()
    }
}

impl PerformanceHints<Command, ()> for Waiter {
    fn is_point_read(&self, (): &()) -> bool {
        true
    }
}

impl StateMachine for Waiter {
    type Options = Arc<AtomicU64>;
    type Command = Command;
    type Response = Response;
    type Query = ();
    type QueryResult = bool;
    type Action = ();
    type Outcome = ();

    fn open(ticks: &Arc<AtomicU64>, _: &dyn Reader) -> Result<Self, EngineError> {
        Ok(Self { ticks: ticks.clone(), applied: 0 })
    }

    fn apply(
        &mut self,
        writes: &mut IndexedWriteBatch<'_>,
        command: Command,
    ) -> Result<Response, EngineError> {
        self.applied += 1;
        match command.op {
            PUT => {
                writes.put(command.key, command.value);
                return Ok(Response { applied: self.applied, bytes: 0 });
            }
            SCAN => drop(writes.scan(&command.key, b"").next().transpose()?),
            _ => drop(writes.get(&command.key)?),
        }
        let has_ticked = self.wait_for_tick(Duration::from_millis(command.value.len() as u64));
        Ok(Response { applied: self.applied, bytes: has_ticked.into() })
    }

    fn query(&self, rows: &dyn Reader, (): ()) -> Result<bool, EngineError> {
        rows.get(b"key")?;
        rows.get(b"key")?;
        Ok(self.wait_for_tick(TEST_TIMEOUT))
    }

    fn actions(&self) -> Vec<()> {
        Vec::new()
    }

    fn resolve(&self, (): &(), (): ()) -> Option<Command> {
        None
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_tasks_run_while_a_small_command_scans_or_reads_a_large_value() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let env = Environment::real();
    let store = Store::open(StoreOptions::new(dir.path(), CLUSTER, NodeId(1)), &env).expect("store");
    let ticks = Arc::new(AtomicU64::new(0));
    let group = Group::<Waiter>::open(GroupOptions::new(replica(1), ticks.clone()), &store, &env).await;
    let group = group.expect("group");
    elect_sole_voter(&group).await;
    env.spawner.spawn(async move {
        loop {
            tokio::time::sleep(Duration::from_millis(1)).await;
            ticks.fetch_add(1, Ordering::SeqCst);
        }
    });
    let propose = async |command| {
        let response: Response = group.propose(command).await.expect("the command commits");
        (response.applied, response.bytes == 1)
    };
    let long_wait = || vec![0; TEST_TIMEOUT.as_millis() as usize];

    let cheap = propose(command(APPEND, "key", vec![0; 50])).await;
    assert_eq!(cheap, (1, false), "a cheap command must stay on the worker thread");
    assert_eq!(propose(command(SCAN, "key", long_wait())).await, (2, true));
    propose(command(PUT, "key", vec![7; 7_000_000])).await;
    // The counts show that the interrupted attempts have left no trace.
    assert_eq!(propose(command(APPEND, "key", long_wait())).await, (4, true));
    let reader = group.clone();
    let read = tokio::spawn(async move { reader.read_local(()) }).await.expect("no panic");
    assert!(read.expect("a result"), "a point read of large values must leave the worker thread");

    group.shutdown().await;
    env.spawner.stop().await;
    store.close();
}
