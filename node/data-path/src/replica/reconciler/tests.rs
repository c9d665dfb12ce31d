//! Tests of pipelined actions, on a group with one replica.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_env::Environment;
use flotilla_raft_store::{Group, GroupOptions, Peer, ReplicaId, Role, Store, StoreOptions};
use flotilla_types::engine::Reader;
use flotilla_types::{
    ClusterId, ConfigNum, EngineError, GroupId, IndexedWriteBatch, MemberId, NodeId, PerformanceHints,
    StateMachine, Wire, WireError,
};
use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::{ActionError, ActionExecutor, WorkId, run_action};

/// A state machine that counts up to `END`, with one action per step.
#[derive(Clone, Debug)]
struct Counter(u64);

const END: u64 = 20;

#[derive(Clone, Copy, Debug)]
enum Command {
    /// Increments the counter if it has this value.
    Step(u64),
    /// Sets the counter to `END`.
    End,
}

impl Wire for Command {
    fn encode_to(&self, buffer: &mut Vec<u8>) {
        let number = match self {
            Self::Step(from) => *from,
            Self::End => END,
        };
        buffer.extend_from_slice(&number.to_be_bytes());
    }

    fn decode_from(bytes: Bytes) -> Result<Self, WireError> {
        let number = bytes.first_chunk().map(|number| u64::from_be_bytes(*number)).unwrap_or_default();
        Ok(if number == END { Self::End } else { Self::Step(number) })
    }
}

impl PerformanceHints<Command, ()> for Counter {}

impl StateMachine for Counter {
    type Options = ();
    type Command = Command;
    type Response = Command;
    type Query = ();
    type QueryResult = ();
    type Action = u64;
    type Outcome = ();

    fn open((): &(), _: &dyn Reader) -> Result<Self, EngineError> {
        Ok(Self(0))
    }

    fn apply(&mut self, _: &mut IndexedWriteBatch<'_>, command: Command) -> Result<Command, EngineError> {
        match command {
            Command::Step(from) if from == self.0 => self.0 += 1,
            Command::Step(_) => {}
            Command::End => self.0 = END,
        }
        Ok(command)
    }

    fn query(&self, _: &dyn Reader, (): ()) -> Result<(), EngineError> {
        Ok(())
    }

    fn actions(&self) -> Vec<u64> {
        (self.0 < END).then_some(self.0).into_iter().collect()
    }

    fn resolve(&self, action: &u64, (): ()) -> Option<Command> {
        Some(Command::Step(*action))
    }
}

/// Executes every step, and predicts the next one without reading the state.
struct StepExecutor {
    group: Group<Counter>,
    /// The step during which a competing proposal sets the counter to `END`.
    preempt_at: u64,
    done: Arc<Mutex<Vec<u64>>>,
}

impl ActionExecutor<Counter> for StepExecutor {
    fn execute(&self, step: u64) -> BoxFuture<'static, Result<(), ActionError>> {
        self.done.lock().push(step);
        let group = self.group.clone();
        let is_preempted = step == self.preempt_at;
        Box::pin(async move {
            if is_preempted {
                group.propose(Command::End).await.map_err(|error| ActionError(error.to_string()))?;
            }
            Ok(())
        })
    }

    fn work_id(&self, _: &u64) -> WorkId {
        ("count", 0, 0)
    }

    fn next_action(&self, step: &u64, (): &()) -> Option<u64> {
        Some(step + 1).filter(|next| *next < END)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pipeline_stops_when_state_diverges() {
    for (preempt_at, steps) in [(END, END), (5, 6)] {
        let dir = tempfile::tempdir().expect("temporary directory");
        let env = Environment::real();
        let store = StoreOptions::new(dir.path(), ClusterId(1), NodeId(1));
        let store = Store::open(store, &env).expect("open the store");
        let replica = ReplicaId { gid: GroupId(1), incarnation: ConfigNum(1), member: MemberId(1) };
        let group = Group::open(GroupOptions::new(replica, ()), &store, &env).await.expect("open the group");
        let peer = Peer { node: NodeId(1), address: "127.0.0.1:1".to_owned() };
        group.initialize([(MemberId(1), peer)].into()).await.expect("initialise the group");
        group.watch().wait_for(|now| now.role == Role::Leader).await.expect("the replica becomes leader");

        let done = Arc::default();
        let executor = StepExecutor { group: group.clone(), preempt_at, done: Arc::clone(&done) };
        assert_eq!(run_action(&group, &executor, 0, &env).await, Ok(()));
        assert_eq!(*done.lock(), (0..steps).collect::<Vec<_>>());
        assert!(group.actions().is_empty(), "all executed steps are applied");

        group.shutdown().await;
        env.spawner.stop().await;
        store.close();
    }
}
