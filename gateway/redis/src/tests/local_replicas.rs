//! Tests of loads from the node's own replicas, which may be out of date.

use std::future::ready;
use std::sync::Arc;

use flotilla_client::Op;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::txn::Condition;
use flotilla_proto::kv_v1::{Compare, Get};
use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::execution::{Fixture, done};
use super::store::State;
use super::{batch, call, execute, request};
use crate::execution::batch::{AtomicBatch, BatchOutcome};
use crate::resp::value::Value;
use crate::{LocalRead, LocalReplicas};

struct Replica {
    state: Arc<Mutex<State>>,
    is_leader: bool,
}

impl LocalReplicas for Replica {
    fn read(&self, gets: Vec<Get>) -> BoxFuture<'_, Option<LocalRead>> {
        let mut state = self.state.lock();
        let results = gets.into_iter().map(|get| state.apply(&Op { kind: Some(Kind::Get(get)) })).collect();
        Box::pin(ready(Some(LocalRead { results, is_from_leaders: self.is_leader })))
    }
}

impl Fixture {
    fn add_replica(&self, state: Arc<Mutex<State>>, is_leader: bool) {
        assert!(self.executor.local_loads().replicas.set(Box::new(Replica { state, is_leader })).is_ok());
    }

    /// Gives the node a replica that believes that it leads, and applies nothing more.
    fn add_stopped_replica(&self) {
        let copy = self.state().clone();
        self.add_replica(Arc::new(Mutex::new(copy)), true);
    }

    async fn run(&self, command: &str) -> BatchOutcome {
        execute(&self.executor, batch(&[command])).await
    }
}

#[tokio::test(start_paused = true)]
async fn write_needs_no_load_unless_a_follower_lacks_what_it_depends_on() {
    for (text, loads_of_follower) in [
        ("return redis.call('incr', 'n')", 0),
        ("return redis.call('hset', 'h', 'f', 'v')", 0),
        ("return redis.call('rpush', 'l', 'x')", 1),
        ("redis.call('rpush', 'l', 'x') return #redis.call('lpop', 'l')", 1),
        ("redis.call('incr', 'n') return -redis.call('pttl', 'n')", 1),
        ("redis.call('incr', 'n') return redis.call('expire', 'n', 9, 'lt')", 1),
    ] {
        for (is_leader, loads) in [(true, 0), (false, loads_of_follower)] {
            let fixture = Fixture::new();
            fixture.add_replica(fixture.store.0.clone(), is_leader);
            assert_eq!(fixture.eval(text, &[]).await, done(1), "{text}");
            assert_eq!(fixture.loads_and_commits(), (loads, 1), "{text} {is_leader}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_reported_from_a_replica_that_is_behind() {
    for (text, reply, commits) in [
        ("return redis.call('incr', 'n')", 3, 2),
        ("return redis.call('incr', 'new')", 6, 2),
        ("return redis.call('get', 'n') + 0", 2, 0),
        ("return redis.call('exists', 'new')", 1, 0),
        ("assert(redis.call('get', 'n') == '2') return 1", 1, 0),
        ("if redis.call('get', 'n') == '1' then string.rep('a', 2^29) end return 1", 1, 0),
    ] {
        let fixture = Fixture::new();
        fixture.state().put("n", "1");
        fixture.add_stopped_replica();
        fixture.state().put("n", "2");
        fixture.state().put("new", "5");
        assert_eq!(fixture.eval(text, &[]).await, done(reply), "{text}");
        assert_eq!(fixture.state().commits, commits, "{text}");
        assert!(fixture.state().reserved.is_empty(), "it has lost to no other writer");
    }
}

#[tokio::test(start_paused = true)]
async fn watch_does_not_confirm_an_older_value() {
    let fixture = Fixture::new();
    fixture.state().put("n", "1");
    fixture.add_stopped_replica();
    fixture.state().put("n", "2");
    let version = fixture.state().rows[&b"n"[..]].1;
    let watches = vec![Compare { key: "n".into(), condition: Some(Condition::Version(version)) }];
    let exec =
        AtomicBatch { watches, ..AtomicBatch::new(call(), 0, vec![request("incrbyfloat n 1").into()]) };
    assert_eq!(execute(&fixture.executor, Arc::new(exec)).await, BatchOutcome::Done(vec![Value::bulk("3")]));
}

#[tokio::test(start_paused = true)]
async fn script_that_reads_the_time_does_not_commit_on_a_key_that_has_come_and_gone() {
    let fixture = Fixture::new();
    fixture.add_stopped_replica();
    fixture.run("set k 1").await;
    fixture.run("del k").await;
    let text = "redis.call('time') return redis.call('incr', KEYS[1])";
    assert_eq!(fixture.eval(text, &["k"]).await, done(1));
    assert_eq!(fixture.loads_and_commits(), (1, 4));
}

#[tokio::test(start_paused = true)]
async fn replica_that_stays_behind_costs_few_commits() {
    let fixture = Fixture::new();
    fixture.add_stopped_replica();
    for count in 1..=200 {
        assert_eq!(fixture.run("hincrby h n 1").await, done(count));
    }
    assert_eq!(fixture.state().commits, 205);
}

#[tokio::test(start_paused = true)]
async fn reader_takes_a_page_from_a_replica_only_if_it_has_the_right_stamp() {
    let writer = Fixture::new();
    let fields: String = (0..500).map(|index| format!(" field{index} old-value-{index}")).collect();
    writer.run(&format!("hset h{fields}")).await;
    let old = writer.state().clone();
    writer.run("hset h field7 new").await;
    let new = writer.state().clone();
    for (replica, loads) in [(new.clone(), 1), (old, 2)] {
        let reader = Fixture::new();
        reader.state().rows = new.rows.clone();
        reader.add_replica(Arc::new(Mutex::new(replica)), false);
        assert_eq!(reader.run("hget h field7").await, BatchOutcome::Done(vec![Value::bulk("new")]));
        assert_eq!(reader.state().loads, loads);
    }
}
