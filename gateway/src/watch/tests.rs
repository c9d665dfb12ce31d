//! Tests of topics and subscriptions, without a cluster. The simulator runs whole watches.

use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::shared_watch::{Changes, Selection, SharedWatch};
use flotilla_client::{
    Client, ClientOptions, Registry, ShardId, TopologyView, ValueType, WatchCursor, WatchEvent,
    WatchEventKind,
};
use flotilla_env::Environment;

use super::RESPONSE_EVENTS_MAX;
use super::response::Cursor;
use super::subscription::{self, Subscription, Taken};
use super::topics::Topics;
use crate::error::Error;

/// Returns a cursor of a cluster with two shards.
fn cursor(positions: [u64; 2]) -> WatchCursor {
    let client = Client::embedded(&ClientOptions::default(), &Environment::real());
    let registry = Arc::new(Registry { revision: 1, shards: 2, ..Registry::default() });
    client.set_topology(&TopologyView { registry, ..TopologyView::default() });
    let mut cursor = SharedWatch::new(&client, false).cursor();
    (0..).zip(positions).for_each(|(shard, position)| cursor.set(ShardId(shard), position));
    cursor
}

/// Each event is its key, its shard, its position and the last position of its transaction.
fn changes(events: &[(&'static str, u32, u64, u64)], value_bytes: usize, through: [u64; 2]) -> Changes {
    let event = |&(key, shard, position, last): &(&'static str, u32, u64, u64)| {
        let event = WatchEvent {
            kind: WatchEventKind::Put,
            key: key.into(),
            value: vec![0; value_bytes].into(),
            value_type: ValueType::String,
            version: position,
            position,
            expires_at_ms: None,
            shard: ShardId(shard),
            more: position < last,
        };
        (event, last)
    };
    Changes { events: events.iter().map(event).collect(), through: (0..).map(ShardId).zip(through).collect() }
}

struct Reader {
    subscription: Subscription,
    cursor: Arc<Cursor>,
}

impl Reader {
    fn new(topics: &mut Topics, start: &'static str, end: &'static str, at: [u64; 2]) -> Self {
        let (subscriber, subscription) = subscription::channel();
        topics.add(Selection { start: start.into(), end: end.into(), shard: None }, subscriber);
        Self { subscription, cursor: Cursor::new(cursor(at)) }
    }

    /// Describes the next response and the cursor after it. A `+` marks an event with `more`.
    fn next(&mut self, events_max: usize) -> String {
        if self.subscription.poll_ready(&mut Context::from_waker(Waker::noop())).is_pending() {
            return "pending".to_owned();
        }
        let taken = match self.subscription.take(&mut self.cursor, events_max) {
            Taken::Response(response) => {
                let events = response.into_message().events.into_iter();
                events
                    .map(|it| format!("{}{}", it.key.escape_ascii(), if it.more { "+" } else { "" }))
                    .collect()
            }
            Taken::Nothing => "nothing".to_owned(),
            Taken::End(error) => error.map_or("end", |_| "error").to_owned(),
        };
        format!("{taken} {:?}", Vec::from_iter(self.cursor.value.positions().into_values()))
    }
}

#[tokio::test]
async fn each_range_gets_its_own_events_and_its_own_end_of_a_transaction() {
    let mut topics = Topics::new(cursor([0, 0]));
    let ranges = [("", ""), ("", ""), ("a", "c"), ("x", "y")];
    let [mut all, mut same, mut part, mut quiet] =
        ranges.map(|it| Reader::new(&mut topics, it.0, it.1, [0, 0]));
    topics.publish(changes(&[("a", 0, 1, 3), ("b", 0, 2, 3), ("c", 0, 3, 3), ("b", 1, 1, 1)], 1, [4, 1]));
    assert_eq!(all.next(RESPONSE_EVENTS_MAX), "a+b+cb [4, 1]");
    assert_eq!(same.next(RESPONSE_EVENTS_MAX), "a+b+cb [4, 1]");
    assert!(Arc::ptr_eq(&all.cursor, &same.cursor));
    assert_eq!([(); 4].map(|()| part.next(1)), ["a+ [1, 0]", "b [2, 0]", "b [4, 1]", "pending"]);
    assert_eq!(quiet.next(1), "pending");
    topics.send_progress(Duration::ZERO);
    assert_eq!(quiet.next(1), " [4, 1]");
}

#[tokio::test]
async fn watcher_that_is_ahead_of_the_feed_repeats_nothing_and_its_cursor_never_goes_back() {
    let mut topics = Topics::new(cursor([0, 0]));
    let mut reader = Reader::new(&mut topics, "", "", [2, 5]);
    topics.publish(changes(&[("a", 0, 1, 1)], 1, [1, 0]));
    assert_eq!(reader.next(RESPONSE_EVENTS_MAX), "nothing [2, 5]");
    topics.publish(changes(&[("b", 0, 2, 2), ("c", 0, 3, 3)], 1, [3, 0]));
    assert_eq!(reader.next(RESPONSE_EVENTS_MAX), "c [3, 5]");
    topics.publish(changes(&[("d", 1, 5, 5), ("e", 1, 6, 6)], 1, [3, 6]));
    topics.publish(changes(&[("f", 0, 4, 4)], 1, [4, 6]));
    assert_eq!(reader.next(RESPONSE_EVENTS_MAX), "ef [4, 6]");
}

#[tokio::test]
async fn stalled_watcher_is_evicted_at_its_first_unread_event_and_holds_no_memory() {
    let mut topics = Topics::new(cursor([0, 0]));
    let [mut stalled, mut reading] = [(); 2].map(|()| Reader::new(&mut topics, "", "", [0, 0]));
    let mut first = changes(&[("a", 0, 1, 1), ("b", 0, 2, 2)], 1, [2, 0]);
    let value = Bytes::from(vec![1; 100]);
    first.events[1].0.value = value.clone();
    topics.publish(first);
    assert_eq!(stalled.next(1), "a [1, 0]");
    assert_eq!(reading.next(RESPONSE_EVENTS_MAX), "ab [2, 0]");
    assert!(!value.is_unique());
    for position in 1..=9 {
        topics.publish(changes(&[("c", 1, position, position)], 1 << 20, [2, position]));
        assert_eq!(reading.next(RESPONSE_EVENTS_MAX), format!("c [2, {position}]"));
    }
    assert!(value.is_unique());
    assert_eq!(stalled.next(1), "end [1, 0]");
}

#[tokio::test]
async fn unfinished_transaction_or_failure_ends_a_subscription_where_it_can_resume() {
    let mut topics = Topics::new(cursor([0, 0]));
    let [mut inside, mut outside, mut stalled] =
        [("a", "b"), ("b", "c"), ("b", "c")].map(|it| Reader::new(&mut topics, it.0, it.1, [0, 0]));
    topics.publish(changes(&[], 1, [1, 0]));
    let mut second = changes(&[("b", 0, 2, 2), ("a", 0, 3, 9)], 1, [3, 0]);
    let value = Bytes::from(vec![1; 100]);
    second.events[0].0.value = value.clone();
    topics.publish(second);
    assert_eq!([inside.next(1), outside.next(1)], ["end [1, 0]", "b [3, 0]"]);
    topics.publish(changes(&[], 1, [9, 1]));
    topics.fail(&Error::shutting_down(), &[ShardId(1)].into());
    assert!(value.is_unique(), "an ended subscription holds no memory");
    assert_eq!([outside.next(1), stalled.next(1)], ["error [9, 1]", "end [1, 0]"]);
}
