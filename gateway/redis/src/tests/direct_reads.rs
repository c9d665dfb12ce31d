//! Tests of `MGET` and of pipelined `GET`, which need no overlay.

use super::execution::Fixture;
use super::{batch, execute};
use crate::execution::batch::BatchOutcome;
use crate::resp::value::Value;

fn values(texts: &[Option<&'static str>]) -> BatchOutcome {
    let values = texts.iter().map(|text| text.map_or(Value::Null, Value::bulk));
    BatchOutcome::Done(vec![Value::Array(values.collect())])
}

#[tokio::test(start_paused = true)]
async fn window_of_reads_is_one_request_that_reads_each_key_once() {
    let fixture = Fixture::new();
    fixture.state().put("{a}", "1");
    fixture.state().put("{b}", "2");
    let window = ["get {b}", "mget {a} absent {b} {a}", "get absent"].map(|command| batch(&[command]));
    let expected = [
        BatchOutcome::Done(vec![Value::bulk("2")]),
        values(&[Some("1"), None, Some("2"), Some("1")]),
        BatchOutcome::Done(vec![Value::Null]),
    ];
    assert_eq!(fixture.executor.execute(&window).await, expected);
    assert_eq!(fixture.loads_and_commits(), (1, 0));
    assert_eq!(fixture.state().gets, 3);
    assert_eq!(fixture.executor.counts(), [0; 5], "no step of an overlay");
    let lookups = *fixture.executor.lookups().lock();
    assert_eq!((lookups.hits, lookups.misses), (4, 2));
}

#[tokio::test(start_paused = true)]
async fn collection_is_null_in_mget_and_an_error_only_for_its_own_get() {
    let fixture = Fixture::new();
    execute(&fixture.executor, batch(&["hset h f v", "set s 1"])).await;
    let window = ["mget h s", "get h", "get s"].map(|command| batch(&[command]));
    let outcomes = fixture.executor.execute(&window).await;
    assert_eq!(outcomes[0], values(&[None, Some("1")]));
    assert_eq!(outcomes[1], BatchOutcome::Done(vec![crate::resp::error::wrong_type()]));
    assert_eq!(outcomes[2], BatchOutcome::Done(vec![Value::bulk("1")]));
}

#[tokio::test(start_paused = true)]
async fn repeating_a_key_does_not_evade_the_limit_on_replies() {
    let fixture = Fixture::new();
    fixture.state().put("k", vec![0; 1 << 20]);
    let outcome = execute(&fixture.executor, batch(&[&format!("mget{}", " k".repeat(1000))])).await;
    assert!(outcome.error().is_some_and(|error| error.message.contains("would return more than")));
}
