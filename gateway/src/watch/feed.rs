//! The task that polls the groups for all watchers of a node. It runs only while there are any.
//!
//! It admits new subscribers in *rounds*. A round asks the groups for their current positions once for all
//! who have joined since the previous round, while the polls go on. It then widens the polls if they do not
//! cover the new ranges, and starts the subscriptions at those positions.
//!
//! The feed handles no failure itself. It ends all subscriptions, and each watcher then finds out with polls
//! of its own whether the failure concerns it. The next subscription starts a new feed.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::shared_watch::{Positions, Selection, SharedWatch};
use flotilla_client::{Client, ClientError};
use flotilla_env::Spawner;
use flotilla_server::quota::NODE_WATCHES_MAX;
use flotilla_types::shares::UNMETERED;
use futures::future::{BoxFuture, OptionFuture};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, Sleep, interval, sleep};

use super::PROGRESS_INTERVAL;
use super::response::Cursor;
use super::subscription::{self, Subscriber, Subscription};
use super::topics::{Topics, cursor_of};

/// How often a feed sends progress, and stops reading what no one watches any more.
const TICK_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a round of several subscribers. More are likely to come, and a round costs far more than a
/// subscriber.
const ROUND_PAUSE: Duration = Duration::from_millis(2);

type Join = (Selection, Subscriber);

/// The feeds of a node: one for the watchers that need values, and one for the others. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Feeds(Arc<[Mutex<Option<mpsc::Sender<Join>>>; 2]>);

impl Feeds {
    /// Subscribes to the changes of `selection`. If there is no feed, it starts one that polls with `client`.
    pub(super) fn subscribe(
        &self,
        client: &Client,
        spawner: &Spawner,
        selection: Selection,
        keys_only: bool,
    ) -> Subscription {
        let mut feed = self.0[usize::from(keys_only)].lock();
        feed.take_if(|joins| joins.is_closed());
        let mut started = None;
        let joins = feed.get_or_insert_with(|| {
            let (sender, joins) = mpsc::channel(NODE_WATCHES_MAX);
            started = Some(joins);
            sender
        });
        let (subscriber, subscription) = subscription::channel();
        // If the feed is ending or overloaded, this ends the subscription.
        drop(joins.try_send((selection, subscriber)));
        if let Some(joins) = started {
            let watch = SharedWatch::new(&client.clone().with_account(UNMETERED), keys_only);
            spawner.spawn(Feed { topics: Topics::new(watch.cursor()), watch }.run(joins));
        }
        subscription
    }
}

struct Feed {
    watch: SharedWatch,
    topics: Topics,
}

/// The admission of some subscribers. There is none while `joins` is empty.
#[derive(Default)]
struct Round {
    joins: Vec<Join>,
    request: Option<BoxFuture<'static, Result<Positions, ClientError>>>,
    /// The response to `request`.
    positions: Option<Positions>,
}

impl Feed {
    async fn run(mut self, mut joins: mpsc::Receiver<Join>) {
        let mut round = Round::default();
        let mut pause: Option<Pin<Box<Sleep>>> = None;
        let mut ticks = interval(TICK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.admit(&mut round);
            let is_between_rounds = round.joins.is_empty();
            let may_begin_round = is_between_rounds && pause.is_none();
            tokio::select! {
                biased;
                _ = ticks.tick() => {
                    self.topics.evict();
                    if self.topics.is_empty() && is_between_rounds && joins.is_empty() {
                        return;
                    }
                    self.topics.send_progress(PROGRESS_INTERVAL - TICK_INTERVAL);
                    if self.watch.can_select() {
                        self.select(&Positions::new());
                    }
                }
                Some(result) = OptionFuture::from(round.request.as_mut()) => {
                    round.request = None;
                    pause = (round.joins.len() > 1).then(|| Box::pin(sleep(ROUND_PAUSE)));
                    match result {
                        Ok(positions) => round.positions = Some(positions),
                        Err(_) => round.joins.clear(),
                    }
                }
                Some(()) = OptionFuture::from(pause.as_mut()) => pause = None,
                count = joins.recv_many(&mut round.joins, NODE_WATCHES_MAX), if may_begin_round => {
                    if count == 0 {
                        return;
                    }
                    let selections: Vec<_> = round.joins.iter().map(|(selection, _)| selection).collect();
                    round.request = Some(self.watch.current_positions(&selections));
                }
                changes = self.watch.next() => match changes {
                    Ok(changes) => self.topics.publish(changes),
                    Err(error) => {
                        joins.close();
                        return self.topics.fail(&error.into(), &self.watch.unavailable_shards());
                    }
                },
            }
        }
    }

    /// Completes `round` if it has its positions, unless the polls must change and cannot yet.
    fn admit(&mut self, round: &mut Round) {
        let Some(positions) = &round.positions else { return };
        let is_covered = round.joins.iter().all(|(selection, _)| self.watch.covers(selection));
        if !is_covered {
            if !self.watch.can_select() {
                return;
            }
            self.topics.evict();
        }
        let start = Cursor::new(self.watch.start(positions));
        for (selection, subscriber) in round.joins.drain(..) {
            subscriber.start(cursor_of(&start, &selection));
            self.topics.add(selection, subscriber);
        }
        if !is_covered {
            self.select(positions);
        }
        round.positions = None;
    }

    fn select(&mut self, current: &Positions) {
        if self.watch.select(&self.topics.selections(), current) {
            self.topics.set_cursor(self.watch.cursor());
        }
    }
}
