//! [`Client`]: runs commands on the in-memory store, one at a time and without a socket.

use std::cell::RefCell;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_env::Environment;
use flotilla_server::auth::{Access, Enforcement};
use flotilla_server::quota::ClientQuota;
use flotilla_types::NodeId;
use tokio::runtime::{Builder, Runtime};

use super::store::Store;
use super::{execute, gateway_in};
use crate::NodeInfo;
use crate::connection_state::ConnectionState;
use crate::dispatch::{self, Step};
use crate::executor::Executor;
use crate::server::Server;
use crate::value::{Value, format_double};

/// A connection to a node of its own. A blocking command returns at once, as it does in a transaction.
pub(super) struct Client {
    pub store: Store,
    pub state: RefCell<ConnectionState>,
    pub runtime: Runtime,
}

fn connect(store: &Store, runtime: &Runtime) -> ConnectionState {
    let _context = runtime.enter();
    let env = Environment {
        network: Arc::new(store.clone()),
        clock: Arc::new(store.clone()),
        ..Environment::real()
    };
    let info = NodeInfo { node: NodeId(1), version: "test", fsyncs: true };
    let server = Server::new(Executor::new(gateway_in(&env)), Access::new(Enforcement::Off), info);
    ConnectionState::new(&server, ClientQuota::standalone(), None, None)
}

impl Client {
    pub fn new() -> Self {
        let store = Store::default();
        let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        Self { state: RefCell::new(connect(&store, &runtime)), store, runtime }
    }

    /// Connects to another node, whose page cache is empty.
    pub fn forget_pages(&self) {
        self.state.replace(connect(&self.store, &self.runtime));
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
