//! Tests of requests that exceed the ordinary limits.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Code, Reply};
use flotilla_gateway::TIMEOUT_DEFAULT;
use flotilla_proto::kv_v1::RefusalCause;
use flotilla_resources::memory::{LIMIT_BYTES_DEFAULT, LIMIT_BYTES_MIN};
use flotilla_server::quota::NodeQuota;
use flotilla_types::cluster_version::SECOND;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::client::render;
use super::{Client, batch, call, execute};
use crate::execution::batch::BatchOutcome;
use crate::execution::blocking::Wait;
use crate::execution::group_commit::Place;
use crate::overlay::limits::Limits;
use crate::overlay::{Need, Overlay};
use crate::resp::value::Value;

/// Like BullMQ's `drain`, this reads and deletes several keys that it does not declare for each job.
const DRAIN: &str = "for _, id in ipairs(redis.call('lrange', KEYS[1], 0, -1)) do
        local job = '{q}' .. id
        redis.call('hget', job, 'parent')
        redis.call('del', job, job .. ':logs', job .. ':failed')
    end
    return redis.call('del', KEYS[1])";

fn client() -> Client {
    Client::of_node(LIMIT_BYTES_DEFAULT, SECOND)
}

/// Returns `count` words that end with their numbers.
fn numbered(word: &str, count: usize) -> String {
    (0..count).map(|index| format!("{word}{index}")).collect::<Vec<_>>().join(" ")
}

fn with_jobs(client: Client, count: usize) -> Client {
    let add = format!(
        "for id = 1, {count} do redis.call('rpush', KEYS[1], id) redis.call('hset', '{{q}}' .. id, 'n', id) end"
    );
    assert_eq!(client.eval(&add, &["{q}wait"]), Value::Null);
    client.forget_pages();
    client
}

#[test]
fn bulk_commands_exceed_the_ordinary_limits() {
    let client = client();
    let keys = numbered("k", 40_000);
    client.check(&[
        (&format!("mset {} v", keys.replace(' ', " v ")), "OK"),
        (&format!("exists {keys}"), "40000"),
    ]);
    assert_eq!(client.run(&format!("mget {keys}")), Value::Array(vec![Value::bulk("v"); 40_000]));
    client.check(&[(&format!("watch {keys}"), "OK")]);
    assert_eq!(client.multi(&["sadd set a"; 40_000]).len(), 40_000);
    client.check(&[(&format!("del {keys}"), "40000")]);
    let members = numbered(&"m".repeat(1000), 12_000);
    client.check(&[(&format!("sadd a {members}"), "12000"), ("rename a b", "OK"), ("copy b c", "1")]);
    client.check(&[("sunionstore d b c", "12000"), ("zunionstore z 1 d", "12000")]);
    client.check(&[("zremrangebyrank z 0 4999", "5000"), ("zcard z", "7000")]);
    assert_eq!(client.executor().working_memory().used(), 0);
}

#[test]
fn batches_that_share_a_commit_keep_to_the_ordinary_limits() {
    let client = client();
    let executor = client.executor();
    for command in ["mset", "msetnx"] {
        let pairs = |index| numbered(&format!("{command}{index}-"), 12_000).replace(' ', " v ");
        let window = [1, 2, 3].map(|index| batch(&[&format!("{command} {} v", pairs(index))]));
        assert_eq!(client.runtime.block_on(executor.execute(&window)).len(), 1, "{command}");
    }
    assert_eq!(client.store.0.lock().large_commands, 0);
}

#[test]
fn large_requests_wait_for_each_other_and_others_pass_them() {
    let client = client();
    client.check(&[(&format!("rpush l{}", " 1".repeat(8000)), "8000")]);
    let executor = &client.executor();
    let keys = numbered("k", 40_000);
    client.runtime.block_on(async {
        let running = executor.admit_large_request(&call()).await.expect("no other is running");
        let large = ["del", "exists"].map(|name| execute(executor, batch(&[&format!("{name} {keys}")])));
        let mut large = Box::pin(join_all(large));
        assert!(timeout(Duration::from_secs(30), &mut large).await.is_err());
        assert!(matches!(execute(executor, batch(&["lrange l 0 -1"])).await, BatchOutcome::Done(_)));
        drop(running);
        assert_eq!(large.await, vec![BatchOutcome::Done(vec![Value::Integer(0)]); 2]);
    });
}

/// Returns a client of a slow store, whose `count` keys expire evenly from 2 s to 10 minutes from now.
fn with_expiring_keys(count: u64) -> Client {
    let client = client();
    let mut store = client.store.0.lock();
    store.latency = Duration::from_millis(900);
    for index in 0..count {
        let deadline_ms = store.now_ms() + 2000 + index * 600_000 / count;
        store.put(format!("k{index}"), "v");
        store.deadlines.insert(format!("k{index}").into(), deadline_ms);
    }
    drop(store);
    client
}

/// Returns the commits and validations of `request`, which must return how many of `count` keys it has found.
fn attempts_on_expiring_keys(count: usize, request: impl FnOnce(&Client) -> usize) -> (u64, u64) {
    let client = with_expiring_keys(count as u64);
    let alive = request(&client);
    assert!((count * 9 / 10..count).contains(&alive), "{alive} keys were alive");
    let store = client.store.0.lock();
    assert_eq!(store.rows.is_empty(), store.commits > 0);
    (store.commits, store.validations)
}

#[test]
fn large_script_on_keys_that_keep_expiring_commits_once() {
    let delete = "local n = 0 for i = 0, 16999 do n = n + redis.call('del', 'k' .. i) end return n";
    let script = |client: &Client| render(&client.eval(delete, &[])).parse().expect("a count");
    assert_eq!(attempts_on_expiring_keys(17_000, script), (1, 0));
}

#[test]
fn large_transaction_on_keys_that_keep_expiring_commits_once() {
    let commands: Vec<_> = (0..17_000).map(|index| format!("getdel k{index}")).collect();
    let transaction = |client: &Client| {
        let replies = client.multi(&commands.iter().map(String::as_str).collect::<Vec<_>>());
        replies.iter().filter(|reply| **reply != Value::Null).count()
    };
    assert_eq!(attempts_on_expiring_keys(commands.len(), transaction), (1, 0));
}

#[test]
fn large_read_of_keys_that_keep_expiring_is_one_load_or_is_validated_once() {
    let exists = |client: &Client, count| client.text(&format!("exists {}", numbered("k", count)));
    let read = |client: &Client| exists(client, 33_000).parse().expect("a count");
    assert_eq!(attempts_on_expiring_keys(33_000, read), (0, 1));
    let client = with_expiring_keys(17_000);
    assert_eq!(client.cost(|| assert_eq!(exists(&client, 17_000), "17000")).loads, 1);
}

/// Makes the store refuse all requests with `cause`, for longer than a request waits.
fn overload_for_a_while(client: &Client, cause: RefusalCause) {
    client.store.0.lock().refusal =
        Some(Reply { cause: cause.into(), ..Reply::refused(Code::Overloaded, "busy") });
    let store = client.store.clone();
    client.runtime.spawn(async move {
        sleep(3 * TIMEOUT_DEFAULT).await;
        store.0.lock().refusal = None;
    });
}

#[test]
fn write_outlasts_the_reservation_of_another_node_but_no_other_overload() {
    for (cause, outlasts) in [(RefusalCause::KeyHeld, true), (RefusalCause::Unspecified, false)] {
        let client = client();
        overload_for_a_while(&client, cause);
        let executor = client.executor();
        let outcome = client.runtime.block_on(execute(&executor, batch(&["set k v"])));
        assert_eq!(outcome == BatchOutcome::Done(vec![Value::OK]), outlasts, "{outcome:?}");
    }
}

#[test]
fn blocking_pop_outlasts_a_reservation_unless_its_client_has_left() {
    for has_left in [false, true] {
        let client = client();
        client.run("rpush k v");
        overload_for_a_while(&client, RefusalCause::KeyHeld);
        let executor = client.executor();
        let outcomes = client.runtime.block_on(async {
            let wait = Wait { started: Instant::now(), interrupted: CancellationToken::new() };
            if has_left {
                wait.interrupted.cancel();
            }
            executor.execute_at(Place::Here, &[batch(&["blpop k 0"])], Some(&wait)).await
        });
        assert_eq!(matches!(outcomes[..], [BatchOutcome::Failed(_)]), has_left, "{outcomes:?}");
        assert_eq!(client.run("llen k"), Value::Integer(has_left.into()));
    }
}

#[test]
fn request_beyond_the_limits_of_its_node_fails_whole_and_is_reported() {
    let client = Client::of_node(LIMIT_BYTES_MIN, SECOND);
    assert_eq!(client.eval("return #('a'):rep(2^23)", &["k"]), Value::Integer(1 << 23));
    let memory = client.text("eval return(('a'):rep(2^25)) 0");
    assert!(memory.contains("20 MiB for its memory"), "{memory}");

    let node = Arc::new(NodeQuota::default());
    let executor = client.executor();
    for command in [format!("msetnx {} v", numbered("k", 30_000).replace(' ', " v ")), "set k v".to_owned()] {
        let mut batch = Arc::into_inner(batch(&[&command])).unwrap();
        batch.call.quota = node.connect();
        client.runtime.block_on(execute(&executor, Arc::new(batch)));
    }
    assert_eq!(client.store.0.lock().rows.keys().collect::<Vec<_>>(), [&Bytes::from("k")]);
    let [report] = &node.oversized_requests()[..] else { panic!("{:?}", node.oversized_requests()) };
    assert_eq!((report.command.as_str(), report.count), ("msetnx", 1));
    assert!(
        report.error.ends_with("more than 26214 keys: split it, or raise --memory-limit-bytes on every node"),
        "{report:?}"
    );
}

#[test]
fn limits_on_loads_and_replies_advise_more_memory_even_before_finalize() {
    let advice = "split it, or raise --memory-limit-bytes on every node";
    let client = Client::new();
    client.check(&[("sadd s a", "1")]);
    let refusal = client.text("srandmember s -1000000000");
    assert!(refusal.contains("would return") && refusal.ends_with(advice), "{refusal}");

    let mut overlay = Overlay::new(0);
    overlay.limits = Limits { loaded_bytes: 0, ..Limits::large(client.executor().gateway()) };
    let reply = Reply { value: Some("v".into()), ..Reply::ok() };
    let error = overlay.load([((Bytes::from("k"), Need::Value), reply)]).unwrap_err();
    assert!(error.message.ends_with(advice), "{error:?}");
}

#[test]
fn subscriptions_of_a_connection_follow_from_the_memory_of_its_node() {
    let subscribe = format!("subscribe {}", numbered(&"c".repeat(47), 200_000));
    assert!(matches!(client().run(&subscribe), Value::Replies(replies) if replies.len() == 200_000));
    let refused = Client::of_node(LIMIT_BYTES_MIN, SECOND).text(&subscribe);
    assert!(refused.starts_with("ERR the subscriptions of this connection"), "{refused:.200}");
}

#[test]
fn unavailable_shard_fails_in_the_usual_time_during_a_large_request() {
    let client = client();
    client.store.0.lock().refusal = Some(Reply::refused(Code::NotReady, "no quorum"));
    let executor = client.executor();
    client.runtime.block_on(async {
        let _running = executor.admit_large_request(&call()).await.expect("no other is running");
        for command in ["get k", "set k v", "rpush k v"] {
            let started = Instant::now();
            let outcome = execute(&executor, batch(&[command])).await;
            assert!(
                outcome.error().is_some() && started.elapsed() <= TIMEOUT_DEFAULT,
                "{command}: {outcome:?}"
            );
        }
    });
}

mod full {
    use super::*;

    #[test]
    fn script_drains_a_busy_queue_with_few_loads_and_one_commit() {
        let client = with_jobs(client(), 20_000);
        // Another node keeps rewriting the list while it may.
        client.store.0.lock().after_load = Some(|store| {
            assert!(store.reserved.len() <= 1, "the jobs need no reservation");
            if store.reserved.is_empty() {
                store.rows.get_mut(&b"{q}wait"[..]).expect("the list").1 += 1;
            }
        });
        let drain = client.cost(|| assert_eq!(client.eval(DRAIN, &["{q}wait"]), Value::Integer(1)));
        assert!(client.store.0.lock().rows.keys().all(|key| !key.starts_with(b"{q}")));
        // Each read of a large request has 4096 keys.
        assert!(drain.loads < 30 && drain.commits == 1, "{drain:?}");
    }

    #[test]
    fn script_that_pops_a_long_list_loads_all_of_it_in_the_end() {
        let client = client();
        let fill = "for i = 1, 40000 do redis.call('rpush', KEYS[1], ('x'):rep(1000)) end";
        assert_eq!(client.eval(fill, &["l"]), Value::Null);
        client.forget_pages();
        let pop = "local n = 0 while redis.call('lpop', KEYS[1]) do n = n + 1 end return n";
        let loads = client.cost(|| assert_eq!(client.eval(pop, &["l"]), Value::Integer(40_000))).loads;
        assert!(loads < 60, "{loads} loads");
    }

    #[test]
    fn slow_large_request_renews_its_leases_and_the_next_writer_outlasts_it() {
        let client = with_jobs(client(), 20_000);
        client.store.0.lock().latency = Duration::from_millis(900);
        let store = client.store.clone();
        let renewals = client.runtime.spawn(async move {
            let mut renewals = 0;
            while store.0.lock().rows.contains_key(&b"{q}wait"[..]) {
                renewals += usize::from(store.0.lock().reserved.remove(&b"{q}wait"[..]));
                sleep(Duration::from_millis(100)).await;
            }
            renewals
        });
        let executor = client.executor();
        let writer = client.runtime.spawn(async move {
            sleep(Duration::from_millis(10)).await;
            let started = Instant::now();
            (execute(&executor, batch(&["lpushx {q}wait 0"])).await, started.elapsed())
        });
        assert_eq!(client.eval(DRAIN, &["{q}wait"]), Value::Integer(1));
        let (outcome, waited) = client.runtime.block_on(writer).expect("no panic");
        assert_eq!(outcome, BatchOutcome::Done(vec![Value::Integer(0)]));
        assert!(waited > TIMEOUT_DEFAULT, "{waited:?}");
        assert!(client.runtime.block_on(renewals).expect("no panic") > 2);
    }

    #[test]
    fn script_on_other_keys_passes_a_large_request() {
        let client = with_jobs(client(), 20_000);
        let add = "redis.call('set', KEYS[1] .. ':job', 1) return redis.call('rpush', KEYS[1], 1)";
        assert_eq!(client.eval(add, &["other"]), Value::Integer(1));
        client.store.0.lock().latency = Duration::from_millis(100);
        let executor = client.executor();
        client.runtime.block_on(async {
            let spawn = |script, key| {
                let (executor, batch) = (executor.clone(), client.script_batch(script, key));
                tokio::spawn(async move { execute(&executor, batch).await })
            };
            let running = executor.admit_large_request(&call()).await.expect("no other is running");
            let drain = spawn(DRAIN, "{q}wait");
            sleep(Duration::from_secs(5)).await;
            let related = spawn(add, "{q}wait");
            sleep(Duration::from_secs(1)).await;
            let unrelated = timeout(TIMEOUT_DEFAULT, spawn(add, "other")).await.expect("it does not wait");
            assert_eq!(unrelated.unwrap(), BatchOutcome::Done(vec![Value::Integer(2)]));
            drop(running);
            for task in [drain, related] {
                assert_eq!(task.await.unwrap(), BatchOutcome::Done(vec![Value::Integer(1)]));
            }
        });
    }
}
