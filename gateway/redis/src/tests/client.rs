//! [`Client`]: runs commands on the in-memory store, one at a time and without a socket.

use std::cell::RefCell;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_env::Environment;
use flotilla_resources::memory::{LIMIT_BYTES_DEFAULT, MemoryBudget};
use flotilla_server::quota::ClientQuota;
use tokio::runtime::{Builder, Runtime};

use super::store::Store;
use super::{execute, gateway_at, server_on};
use crate::execution::batch::AtomicBatch;
use crate::execution::executor::Executor;
use crate::resp::value::{Value, format_double};
use crate::server::connection_state::ConnectionState;
use crate::server::dispatch::{self, Step};

/// A connection to a node of its own. A blocking command returns at once, as it does in a transaction.
pub(super) struct Client {
    pub store: Store,
    state: RefCell<ConnectionState>,
    pub runtime: Runtime,
    memory_bytes: usize,
    cluster_version: u32,
}

/// The requests that the store has received for something, and the pages that they have touched.
#[derive(PartialEq, Debug)]
pub(super) struct Cost {
    pub loads: u64,
    pub page_reads: u64,
    pub page_writes: u64,
    pub commits: u64,
}

fn connect(store: &Store, runtime: &Runtime, memory_bytes: usize, cluster_version: u32) -> ConnectionState {
    let _context = runtime.enter();
    let env = Environment { memory: MemoryBudget::new(memory_bytes), ..store.environment() };
    let gateway = gateway_at(&env, cluster_version);
    // The limits follow from the topology, which a task sets.
    drop(runtime.block_on(gateway.begin(super::call().deadline())));
    ConnectionState::new(&server_on(&gateway).server, ClientQuota::standalone(), None, None)
}

impl Client {
    /// Returns a client of a node whose transactions have the limits of 0.1.0.
    pub fn new() -> Self {
        Self::of_node(LIMIT_BYTES_DEFAULT, 1)
    }

    pub fn of_node(memory_bytes: usize, cluster_version: u32) -> Self {
        let store = Store::default();
        let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let state = RefCell::new(connect(&store, &runtime, memory_bytes, cluster_version));
        Self { store, state, runtime, memory_bytes, cluster_version }
    }

    /// Connects to another node, whose page cache is empty.
    pub fn forget_pages(&self) {
        self.state.replace(connect(&self.store, &self.runtime, self.memory_bytes, self.cluster_version));
    }

    pub fn executor(&self) -> Executor {
        self.state.borrow().executor().clone()
    }

    /// Returns the batch of a `script` with one `key`.
    pub fn script_batch(&self, script: &str, key: &str) -> Arc<AtomicBatch> {
        let args = ["eval", script, "1", key].map(|arg| Bytes::from(arg.to_owned()));
        let Step::Batch(batch, _) = dispatch::admit(&mut self.state.borrow_mut(), args.into()).1 else {
            panic!("{script} is refused")
        };
        batch
    }

    pub fn run_args(&self, args: &[&[u8]]) -> Value {
        let state = &mut *self.state.borrow_mut();
        let args = args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect();
        self.runtime.block_on(async {
            let step = match dispatch::admit(state, args).1 {
                Step::Barrier(request) if request.command.is_data() => {
                    Step::single(state.call(), state.database(), request.into())
                }
                step => step,
            };
            match step {
                Step::Reply(reply) => reply,
                Step::Batch(batch, form) => form.reply(execute(state.executor(), batch).await).unwrap(),
                Step::Barrier(request) => dispatch::run(state, request).await.unwrap(),
            }
        })
    }

    /// Runs a command whose words are separated by spaces. `""` is the empty word.
    pub fn run(&self, command: &str) -> Value {
        let words = command.split(' ').map(|word| if word == "\"\"" { "" } else { word });
        self.run_args(&words.map(str::as_bytes).collect::<Vec<_>>())
    }

    /// Runs `script`, which declares `keys`.
    pub fn eval(&self, script: &str, keys: &[&str]) -> Value {
        let count = keys.len().to_string();
        let words = ["eval", script, count.as_str()].into_iter().chain(keys.iter().copied());
        self.run_args(&words.map(str::as_bytes).collect::<Vec<_>>())
    }

    /// Runs `action`, and returns what it has cost.
    pub fn cost(&self, action: impl FnOnce()) -> Cost {
        let before = self.store.0.lock().clone();
        action();
        let after = self.store.0.lock();
        Cost {
            loads: after.loads - before.loads,
            page_reads: after.page_reads - before.page_reads,
            page_writes: after.page_writes - before.page_writes,
            commits: after.commits - before.commits,
        }
    }

    /// Runs `commands` as a transaction, which must succeed.
    pub fn multi(&self, commands: &[&str]) -> Vec<Value> {
        self.run("multi");
        for command in commands {
            assert_eq!(self.text(command), "QUEUED", "{command}");
        }
        match self.run("exec") {
            Value::Array(replies) => replies,
            other => panic!("{other:?}"),
        }
    }

    /// Returns the reply to `command` in the shape of RESP2, such as `[a 1 nil]`.
    pub fn text(&self, command: &str) -> String {
        render(&self.run(command))
    }

    /// Asserts the [`Self::text`] of each command.
    #[track_caller]
    pub fn check(&self, cases: &[(&str, &str)]) {
        for (command, expected) in cases {
            assert_eq!(self.text(command), *expected, "{command:.200}");
        }
    }
}

pub(super) fn render(value: &Value) -> String {
    let pair = |(key, value): &(Value, Value)| format!("{} {}", render(key), render(value));
    let items: Vec<String> = match value {
        Value::Simple(text) | Value::Error(text) | Value::Bulk(text) | Value::Verbatim { text, .. } => {
            return String::from_utf8_lossy(text).into_owned();
        }
        Value::Integer(integer) => return integer.to_string(),
        Value::Double(number) => return format_double(*number),
        Value::Null | Value::NullArray => return "nil".to_owned(),
        Value::Array(items) | Value::Set(items) => items.iter().map(render).collect(),
        Value::Map(pairs) | Value::Pairs(pairs) => pairs.iter().map(pair).collect(),
        Value::NestedMap(pairs) => pairs.iter().map(|item| format!("[{}]", pair(item))).collect(),
        other => return format!("{other:?}"),
    };
    format!("[{}]", items.join(" "))
}
