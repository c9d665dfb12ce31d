//! Tests of blocked clients on one node. The simulator tests the order across nodes.

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::ctrl_v1::AccessRules;
use flotilla_proto::ctrl_v1::access::{Grant, Permission, Role, TokenRecord, User, UserState, hash_token};
use flotilla_server::auth::{Access, Enforcement, Login};
use flotilla_server::quota::ClientQuota;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::client::render;
use super::store::Store;
use super::{INFO, batch, gateway_in, request};
use crate::execution::batch::BatchOutcome;
use crate::execution::executor::Executor;
use crate::server::Server;
use crate::server::connection_state::ConnectionState;
use crate::server::dispatch;

struct Node {
    store: Store,
    server: Arc<Server>,
}

/// Returns rules in which the users `ann` and `bob` may use the keys with their prefixes.
fn rules(prefixes: [&'static str; 2]) -> AccessRules {
    let mut rules = AccessRules::default();
    for (name, prefix) in ["ann", "bob"].map(String::from).into_iter().zip(prefixes) {
        let grants = [Permission::Read, Permission::Write].map(|it| Grant::new(it, prefix.as_bytes())).into();
        let tokens = vec![TokenRecord { hash: hash_token(&name).to_vec(), created_ms: 0 }];
        rules.roles.push(Role { name: name.clone(), grants });
        rules.users.push(User {
            name: name.clone(),
            state: UserState::Enabled.into(),
            roles: vec![name],
            tokens,
        });
    }
    rules
}

impl Node {
    fn new(store: Store) -> Self {
        let executor = Executor::new(gateway_in(&store.environment()));
        let access = Access::new(Enforcement::On);
        access.set_rules(&rules(["", ""]));
        Self { store, server: Server::new(executor, access, INFO, Box::new(|| None)) }
    }

    /// Returns a new client's task once its command has blocked or ended.
    async fn block(&self, user: &str, command: &str) -> JoinHandle<String> {
        let mut state = ConnectionState::new(&self.server, ClientQuota::standalone(), None, None);
        state.log_in(Login::Token { user: None, token: user.as_bytes() }).unwrap();
        let id = state.record().id;
        let request = request(command);
        let task = tokio::spawn(async move {
            let reply = Box::pin(dispatch::run_blocking(&mut state, request, CancellationToken::new())).await;
            reply.map_or("closed".to_owned(), |reply| render(&reply))
        });
        while !task.is_finished() && !self.server.executor.blocking().is_blocked(id) {
            sleep(Duration::from_millis(1)).await;
        }
        task
    }

    /// Runs a pipeline of transactions, and returns their replies.
    async fn run(&self, transactions: &[&[&str]]) -> String {
        let window: Vec<_> = transactions.iter().map(|commands| batch(commands)).collect();
        let mut texts = Vec::new();
        for outcome in self.server.executor.execute(&window).await {
            match outcome {
                BatchOutcome::Done(replies) => texts.extend(replies.iter().map(render)),
                _ => texts.push("failed".to_owned()),
            }
        }
        texts.join(" ")
    }
}

async fn reply(client: JoinHandle<String>) -> String {
    timeout(Duration::from_secs(60), client).await.expect("a reply").unwrap()
}

#[tokio::test(start_paused = true)]
async fn clients_of_all_users_are_served_in_order_before_the_next_command() {
    let node = Node::new(Store::default());
    node.block("ann", "blpop a 0").await.abort();
    let clients = [
        (node.block("ann", "brpoplpush a c 0").await, "1"),
        (node.block("bob", "blpop b 0").await, "[b 2]"),
        (node.block("ann", "blpop b c 0").await, "[c 1]"),
        (node.block("bob", "blpop b 0").await, "[b 3]"),
    ];
    assert_eq!(node.run(&[&["rpush a 0", "del a"]]).await, "1 1");
    let replies =
        node.run(&[&["rpush a 1", "rpush b 2"], &["exists a b c"], &["rpush b 3 4"], &["lpop b"]]).await;
    assert_eq!(replies, "1 1 0 2 4");
    for (client, expected) in clients {
        assert_eq!(reply(client).await, expected);
    }
    assert_eq!(node.store.0.lock().commits, 2);
}

#[tokio::test(start_paused = true)]
async fn consumer_that_finds_nothing_is_served_by_a_later_write_of_the_commit() {
    let node = Node::new(Store::default());
    node.run(&[&["xgroup create s g $ mkstream"]]).await;
    let first = node.block("ann", "xreadgroup group g a block 0 streams s >").await;
    let second = node.block("bob", "xreadgroup group g b block 0 streams s >").await;
    node.run(&[&["xadd s 1 f v"], &["xadd s 2 f v"], &["del s"]]).await;
    assert_eq!(reply(first).await, "[[s [[1-0 [f v]]]]]");
    assert_eq!(reply(second).await, "[[s [[2-0 [f v]]]]]");
}

#[tokio::test(start_paused = true)]
async fn client_gets_nothing_from_a_commit_that_fails() {
    let node = Node::new(Store::default());
    let client = node.block("ann", "blpop q 1").await;
    node.store.0.lock().refuses_growth = true;
    assert_eq!(node.run(&[&["rpush q 1"]]).await, "failed");
    node.store.0.lock().refuses_growth = false;
    node.store.0.lock().after_load = Some(|state| {
        state.put("q", "string");
        state.after_load = None;
    });
    assert!(node.run(&[&["rpush q 2"]]).await.starts_with("WRONGTYPE"));
    assert_eq!(reply(client).await, "nil");
}

#[tokio::test(start_paused = true)]
async fn unknown_commit_outlasts_the_timeout_and_disconnects_only_the_served_client() {
    let node = Node::new(Store::default());
    let served = node.block("ann", "blpop q 1").await;
    let other = node.block("ann", "blpop q 0").await;
    node.store.0.lock().times_out_writes = true;
    assert_eq!(node.run(&[&["rpush q 1"]]).await, "failed");
    assert_eq!(reply(served).await, "closed");
    assert!(!other.is_finished());
}

#[tokio::test(start_paused = true)]
async fn revoked_or_failing_client_takes_nothing_and_does_not_fail_the_write() {
    let node = Node::new(Store::default());
    let clients = [
        (node.block("bob", "blpop q 0").await, "NOPERM"),
        (node.block("ann", "brpoplpush q full 0").await, "OOM"),
        (node.block("ann", "blpop q 0").await, "[q 1]"),
    ];
    node.server.access.set_rules(&rules(["", "other"]));
    node.store.0.lock().refused_key = Some("full".into());
    assert_eq!(node.run(&[&["rpush q 1"]]).await, "1");
    for (client, expected) in clients {
        let reply = reply(client).await;
        assert!(reply.starts_with(expected), "{reply}");
    }
}

#[tokio::test(start_paused = true)]
async fn command_waits_for_at_most_1024_keys() {
    let node = Node::new(Store::default());
    let keys = (0..1024).map(|number| format!("k{number}")).collect::<Vec<_>>().join(" ");
    let refused = node.block("ann", &format!("blpop {keys} more 0")).await;
    assert!(reply(refused).await.contains("at most 1024 keys"));
    let client = node.block("ann", &format!("blpop {keys} 0")).await;
    node.run(&[&["rpush k1023 1"]]).await;
    assert_eq!(reply(client).await, "[k1023 1]");
    assert_eq!(node.server.executor.blocking().key_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn thousands_of_clients_are_served_in_order_after_a_write_through_another_node() {
    let node = Node::new(Store::default());
    let elements: Vec<_> = (0..2500).map(|number: u32| number.to_string()).collect();
    let mut clients = Vec::new();
    for user in ["ann", "bob"].iter().cycle().take(elements.len()) {
        clients.push(node.block(user, "blpop q 0").await);
    }
    Node::new(node.store.clone()).run(&[&[&format!("rpush q {}", elements.join(" "))]]).await;
    for (client, element) in clients.into_iter().zip(elements) {
        assert_eq!(reply(client).await, format!("[q {element}]"));
    }
    assert_eq!(node.store.0.lock().commits, 3);
}
