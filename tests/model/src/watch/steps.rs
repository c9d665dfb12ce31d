//! The stateright [`Model`] implementation of the watch model.

use stateright::{Model, Property};

use super::{Command, WatchModel, WatchState, properties};

/// The replica that answers a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Replica {
    /// The leader of the shard's owner.
    Leader,
    /// A replica that has stopped applying.
    Lagging,
}

/// A transition of the model.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WatchStep {
    /// The shard applies the next command of the list. If true, it first drops the older segment.
    Apply(bool),
    /// The shard's time passes the expiry time of the rows with a TTL.
    Tick,
    /// The shard removes an expired row. If true, it first drops the older segment.
    Expire(bool),
    /// The shard finds that the feed's lease has passed.
    EndFeed,
    /// A poll of any watcher starts the feed.
    StartFeed,
    /// A garbage collection chooses the events to delete.
    FindGarbage,
    /// It deletes them.
    DeleteGarbage,
    /// A replica stops applying.
    Lag,
    /// The target of a move installs a chunk that this replica of the source has built.
    CopyEvent(Replica),
    /// The source stops serving.
    Seal,
    /// The target installs the final chunk and starts serving.
    Install,
    /// The watcher gets its first position.
    StartWatch,
    /// The watcher reads a page of its list.
    List,
    /// The watcher polls this replica.
    Poll(Replica),
    /// The watcher hands out an event or progress.
    Deliver,
    /// The watcher stops, and resumes from its cursor.
    Resume,
}

impl WatchStep {
    /// Returns whether the step's initiator keeps retrying it, so that it must happen eventually.
    pub(super) fn is_retried(self) -> bool {
        matches!(
            self,
            Self::Apply(false)
                | Self::StartFeed
                | Self::CopyEvent(Replica::Leader)
                | Self::Seal
                | Self::Install
                | Self::StartWatch
                | Self::List
                | Self::Poll(Replica::Leader)
                | Self::Deliver
        )
    }
}

impl Model for WatchModel {
    type State = WatchState;
    type Action = WatchStep;

    fn init_states(&self) -> Vec<WatchState> {
        vec![WatchState::default()]
    }

    fn actions(&self, state: &WatchState, steps: &mut Vec<WatchStep>) {
        let mut add = |is_allowed: bool, more: &[WatchStep]| steps.extend(more.iter().filter(|_| is_allowed));
        add(true, &[WatchStep::Apply(false), WatchStep::Expire(false)]);
        add(self.trims, &[WatchStep::Apply(true), WatchStep::Expire(true)]);
        add(state.feed_ends < self.feed_ends, &[WatchStep::EndFeed]);
        add(
            self.commands.iter().any(|command| matches!(command, Command::PutWithTtl(_))),
            &[WatchStep::Tick],
        );
        add(true, &[WatchStep::StartFeed, WatchStep::StartWatch, WatchStep::Poll(Replica::Leader)]);
        add(true, &[WatchStep::Deliver]);
        add(self.lists, &[WatchStep::List]);
        add(self.resumes, &[WatchStep::Resume]);
        add(self.collects_garbage, &[WatchStep::FindGarbage, WatchStep::DeleteGarbage]);
        add(self.has_lagging_replica, &[WatchStep::Lag, WatchStep::Poll(Replica::Lagging)]);
        let is_moving = state.transfer.finished < self.moves;
        add(is_moving, &[WatchStep::CopyEvent(Replica::Leader), WatchStep::CopyEvent(Replica::Lagging)]);
        add(is_moving, &[WatchStep::Seal, WatchStep::Install]);
    }

    fn next_state(&self, last: &WatchState, step: WatchStep) -> Option<WatchState> {
        let mut next = last.clone();
        let state = &mut next;
        match step {
            WatchStep::Apply(trims) => self.apply_next_command(state, trims)?,
            WatchStep::Tick => state.shard.is_late = last.served().map(|_| true)?,
            WatchStep::Expire(trims) => self.expire(state, trims)?,
            WatchStep::EndFeed => self.end_feed(state)?,
            WatchStep::StartFeed => Self::start_feed(state)?,
            WatchStep::FindGarbage => self.find_garbage(state)?,
            WatchStep::DeleteGarbage => Self::delete_garbage(state)?,
            WatchStep::Lag => {
                state.lagging = last.lagging.or(Some((*last.served()?, last.transfer.finished)))
            }
            WatchStep::CopyEvent(replica) => self.copy_event(state, replica)?,
            WatchStep::Seal => state.transfer.is_sealed = true,
            WatchStep::Install => self.install(state)?,
            WatchStep::StartWatch => self.start_watch(state)?,
            WatchStep::List => self.list_next_key(state)?,
            WatchStep::Poll(replica) => self.poll(state, replica)?,
            WatchStep::Deliver => self.deliver(state)?,
            WatchStep::Resume => self.resume(state)?,
        }
        if next == *last {
            return None;
        }
        let may_repeat = self.mutation.is_some() || step == WatchStep::Resume;
        assert!(may_repeat || next.progress() > last.progress(), "{step:?} makes no progress in {last:?}");
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all(self)
    }
}
