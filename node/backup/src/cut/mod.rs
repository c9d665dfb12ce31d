//! Takes a *cut*: the write counters of all shards at one instant, when no transaction was half applied.
//!
//! Two rounds read every shard, and the second begins after the first has ended. If it finds the same
//! counters and no intent, they were the state of the cluster between the rounds. An intent of that moment
//! has finished without a write, or its shard's counter would differ. The first round may be stale, because
//! counters never decrease. The second is linearizable, and only the group that serves a shard reports it.
//!
//! An idle or frozen cluster needs no more. In a busy one, a *write pause* keeps the counters from changing:
//!
//! | Round     | Each group's leader                                                              |
//! |-----------|----------------------------------------------------------------------------------|
//! | `Drain`   | refuses `Prepare`, and answers when it has no intent. All other commands pass.   |
//! | `Pause`   | stops proposing, and answers with its counters when its entries are applied.     |
//! | `Confirm` | answers with its counters after a ReadIndex round, and ends the write pause.     |
//!
//! Safety does not depend on the write pause. It is in memory and ends by itself, so a crash, an election or
//! a move can only fail an attempt. [`WritePauses`] is the leaders' side.

pub mod backlog;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_node_base::controller::topology::Topology;
use flotilla_node_data::replica::Replicas;
use flotilla_node_data::replica::group_client::GroupClient;
use flotilla_node_data::replica::reconciler::ActionError;
use flotilla_node_data::replica::write_pause::{PAUSE_LIMIT_MAX, WritePauses};
use flotilla_proto::freeze_v1::cut_request::Step;
use flotilla_proto::freeze_v1::{CutRequest, ShardPosition};
use flotilla_proto::kv_v1::{Archive, ShardClock};
use flotilla_shardkv::export::ShardExportInfo;
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{ConfigNum, GroupId, ShardId, Wire};
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep, timeout};

/// The shortest limit of a write pause. Writes wait this long only if a node fails meanwhile.
const PAUSE_LIMIT_MIN: Duration = Duration::from_millis(250);
/// The limit of a write pause is this multiple of the time that the previous one took.
const PAUSE_LIMIT_FACTOR: u32 = 3;
/// After a failed write pause, writes flow for a multiple of its duration. It doubles with each failure, up
/// to this.
const BACKOFF_FACTOR_MAX: u32 = 16;
/// The number of attempts of one call.
const ATTEMPTS_MAX: u32 = 4;
/// The delay after the first attempt, in which a shard can finish its move. It grows with each further one.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The state of all shards at one instant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cut {
    /// The shards, indexed by their ids.
    pub shards: Vec<CutShard>,
}

/// One shard of a [`Cut`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CutShard {
    /// The group that served the shard.
    pub gid: GroupId,
    /// The counter after which the shard had all changes.
    pub archived: u64,
    /// The counter, and the other metadata that a dump would have.
    pub info: ShardExportInfo,
}

/// The answers of one round, by shard.
type Round = BTreeMap<u32, (GroupId, ShardPosition)>;

/// Takes cuts, and controls which changes the groups keep.
pub struct Cutter {
    peers: GroupClient,
    topology: Topology,
    pauses: Arc<WritePauses>,
    /// The groups that served shards in the last attempt.
    groups: BTreeSet<GroupId>,
    pause_limit: Duration,
    backoff_factor: u32,
    /// Until when no write pause may begin, and why the last one failed.
    backoff: Option<(Instant, ActionError)>,
    /// The shards and prepare numbers of the intents that were already open before the last write pause.
    old_intents: BTreeSet<(u32, u64)>,
}

impl Cutter {
    /// Creates a cutter that counts its attempts in the metrics of `replicas`.
    pub fn new(peers: GroupClient, topology: Topology, replicas: &Replicas) -> Self {
        Self {
            peers: peers.for_small_calls(),
            topology,
            pauses: replicas.write_pauses.clone(),
            groups: BTreeSet::new(),
            pause_limit: PAUSE_LIMIT_MIN,
            backoff_factor: 1,
            backoff: None,
            old_intents: BTreeSet::new(),
        }
    }

    /// Starts archiving wherever it is off, and returns the state at an instant during the call. Each group
    /// keeps the later changes until they are released or exceed `backlog_bytes_max`.
    ///
    /// # Errors
    /// Fails if a shard is unavailable, a transaction stays open, or the write pause does not last long
    /// enough.
    pub async fn take_cut(&mut self, backlog_bytes_max: u64) -> Result<Cut, ActionError> {
        let mut attempts = 0;
        loop {
            let result = self.attempt(backlog_bytes_max).await;
            let counter = if result.is_ok() { &self.pauses.valid_cuts } else { &self.pauses.failed_cuts };
            counter.fetch_add(1, Ordering::Relaxed);
            attempts += 1;
            if result.is_ok() || attempts == ATTEMPTS_MAX {
                return result;
            }
            sleep(RETRY_DELAY * attempts).await;
        }
    }

    /// Lets the groups of the last cut delete the changes up to `counters`, which are indexed by shard. A
    /// shard that has moved since may keep them until the next call.
    ///
    /// # Errors
    /// Fails if a group is unavailable. The others have then released their changes.
    pub async fn release(&self, counters: Vec<u64>) -> Result<(), ActionError> {
        self.round(&self.groups, Step::Archive(Archive { counters, ..Archive::default() })).await.map(drop)
    }

    /// Returns the addresses of the replicas of `gid`, starting with its leader at the last cut.
    pub fn addresses(&self, gid: GroupId) -> Vec<String> {
        self.peers.addresses(gid, ConfigNum(u64::MAX))
    }

    /// Ends archiving in all groups.
    ///
    /// # Errors
    /// Fails if a group is unavailable, frozen, or in the last step of a move. The call can be repeated.
    pub async fn stop(&self) -> Result<(), ActionError> {
        let stop = Step::Archive(Archive { stop: true, ..Archive::default() });
        self.round(&self.all_groups(), stop).await.map(drop)
    }

    async fn attempt(&mut self, backlog_bytes_max: u64) -> Result<Cut, ActionError> {
        // The rounds without a write pause also find an unavailable group before any write waits for it.
        let first = self.find_shards(backlog_bytes_max).await?;
        self.groups = first.values().map(|(gid, _)| *gid).collect();
        let second = self.round(&self.groups, Step::Confirm(true)).await?;
        let shards = self.topology.shard_count();
        if let Ok(cut) = validate(shards, &first, &second) {
            return Ok(cut);
        }
        let intents: BTreeSet<_> =
            second.values().filter_map(|(_, it)| Some((it.shard, it.oldest_intent?))).collect();
        if let Some((shard, _)) = intents.intersection(&self.old_intents).next() {
            return Err(open_transaction(*shard));
        }
        let started = Instant::now();
        if let Some((_, cause)) = self.backoff.as_ref().filter(|(until, _)| started < *until) {
            return Err(cause.clone());
        }
        self.old_intents = intents;
        let result =
            self.rounds_with_pause().await.and_then(|(paused, last)| validate(shards, &paused, &last));
        let elapsed = started.elapsed().min(PAUSE_LIMIT_MAX);
        let limit = (elapsed * PAUSE_LIMIT_FACTOR).max(self.pause_limit / 2);
        self.pause_limit = limit.clamp(PAUSE_LIMIT_MIN, PAUSE_LIMIT_MAX);
        let until = Instant::now() + elapsed * self.backoff_factor;
        self.backoff = result.as_ref().err().map(|cause| (until, cause.clone()));
        self.backoff_factor =
            if result.is_ok() { 1 } else { BACKOFF_FACTOR_MAX.min(2 * self.backoff_factor) };
        result
    }

    // Asks every group, but does not wait for those that turn out to serve no shard.
    async fn find_shards(&self, backlog_bytes_max: u64) -> Result<Round, ActionError> {
        let start = Step::Archive(Archive { backlog_bytes_max, ..Archive::default() });
        let mut answers: FuturesUnordered<_> =
            self.all_groups().into_iter().map(|gid| self.ask(gid, start.clone())).collect();
        let mut found = Round::new();
        let mut failure = ActionError("a shard is moving or has no group".to_owned());
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(answer) => found.extend(answer),
                Err(error) => failure = error,
            }
            if !found.is_empty() && found.len() == self.topology.shard_count() as usize {
                return Ok(found);
            }
        }
        Err(failure)
    }

    async fn rounds_with_pause(&self) -> Result<(Round, Round), ActionError> {
        let limit_ms = self.pause_limit.as_millis() as u64;
        let paused = match self.limited_round(Step::DrainMs(limit_ms)).await {
            Ok(_) => self.limited_round(Step::PauseMs(limit_ms)).await,
            failed => failed,
        };
        // This ends the write pause, so it is also sent after a failure.
        let last = self.round(&self.groups, Step::Confirm(true)).await;
        Ok((paused?, last?))
    }

    async fn limited_round(&self, step: Step) -> Result<Round, ActionError> {
        let limit_ms = self.pause_limit.as_millis();
        let late = |_| ActionError(format!("a group did not finish its writes within {limit_ms} ms"));
        timeout(self.pause_limit, self.round(&self.groups, step)).await.map_err(late)?
    }

    async fn round(&self, groups: &BTreeSet<GroupId>, step: Step) -> Result<Round, ActionError> {
        let calls: Vec<_> = groups.iter().map(|gid| self.ask(*gid, step.clone())).collect();
        let mut round = Round::new();
        for answer in join_all(calls).await {
            round.extend(answer?);
        }
        Ok(round)
    }

    async fn ask(&self, gid: GroupId, step: Step) -> Result<Round, ActionError> {
        let request = CutRequest { gid: gid.get(), step: Some(step) };
        let latest = ConfigNum(u64::MAX);
        let response = self.peers.call(gid, latest, |peer| peer.call(request.clone())).await?;
        match response.refusal {
            Some(refusal) => Err(ActionError(format!("group {gid}: {}", refusal.message))),
            None => Ok(response.shards.into_iter().map(|it| (it.shard, (gid, it))).collect()),
        }
    }

    fn all_groups(&self) -> BTreeSet<GroupId> {
        let registry = self.topology.current().registry;
        let running = registry.groups.iter().filter(|group| group.teardown_revision == 0);
        running.map(|group| GroupId(group.gid)).filter(|gid| *gid != GroupId::CONTROLLER).collect()
    }
}

/// Returns the cut between two rounds, or why there is none.
fn validate(shards: u32, first: &Round, second: &Round) -> Result<Cut, ActionError> {
    let validate_shard = |shard: u32| {
        let (Some((_, before)), Some((gid, after))) = (first.get(&shard), second.get(&shard)) else {
            return Err(ActionError(format!("shard {shard} has moved or has dropped its backlog")));
        };
        if before.counter != after.counter && !mutants::is_injected(Mutant::CutIgnoresCounters) {
            return Err(ActionError(format!("shard {shard} was written to during the cut")));
        }
        if after.oldest_intent.is_some() && !mutants::is_injected(Mutant::CutIgnoresIntents) {
            return Err(open_transaction(shard));
        }
        // The time is that of the second round, so that no key returns which a client has seen expire.
        let ShardPosition { counter, time_ms, floor_ms, bytes, sessions, .. } = *after;
        let clock = ShardClock::decode_from(after.clock.clone()).map_err(|it| ActionError(it.to_string()))?;
        let info =
            ShardExportInfo { shard: ShardId(shard), counter, time_ms, floor_ms, clock, bytes, sessions };
        Ok(CutShard { gid: *gid, archived: after.archived, info })
    };
    Ok(Cut { shards: (0..shards).map(validate_shard).collect::<Result<_, _>>()? })
}

fn open_transaction(shard: u32) -> ActionError {
    ActionError(format!("a transaction is still open in shard {shard}: see `flotilla status`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(counter: u64, oldest_intent: Option<u64>, time_ms: u64) -> Round {
        let position = ShardPosition { counter, time_ms, oldest_intent, ..ShardPosition::default() };
        Round::from([(0, (GroupId(1), position))])
    }

    #[test]
    fn cut_needs_every_shard_with_an_unchanged_counter_and_without_intents() {
        let first = round(5, None, 10);
        let cut = validate(1, &first, &round(5, None, 20)).expect("nothing has changed");
        assert_eq!(cut.shards[0].info.time_ms, 20);
        for second in [round(6, None, 10), round(5, Some(1), 10), Round::new()] {
            assert!(validate(1, &first, &second).is_err(), "{second:?}");
        }
        assert!(validate(2, &first, &first).is_err());
    }
}
