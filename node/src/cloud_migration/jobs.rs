//! This node's cache of the migration jobs, and the task that keeps it current.
//!
//! The task reads the local controller replica while that replica has a leader. Otherwise it long-polls
//! another controller replica. The cache only accepts newer revisions, so the source does not matter.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::{Record, Restoring, State, work};
use flotilla_proto::migration_v1::{ListRequest, ListResponse};
use flotilla_raft_store::Group;
use flotilla_shardctrler::ShardCtrler;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::job_client::JobClient;
use crate::replica::Replicas;

/// The least time between two questions.
const ASK_INTERVAL: Duration = Duration::from_millis(200);
/// The same until every group is pinned: writers wait for whoever hears late, and who hears too late can pin no more.
const HASTY_INTERVAL: Duration = Duration::from_millis(20);
/// How long a controller waits for news before it answers: so a node without a replica hears of a cancellation at once, and
/// asks seldom while nothing happens.
const ASK_WAIT: Duration = Duration::from_secs(2);
/// How long a local replica may be silent before the node looks whether it still hosts one.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// All migrations at one moment.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct JobsSnapshot {
    /// Of two moments the greater one is later; 0: nothing was heard yet.
    pub revision: u64,
    /// Whether anything was ever heard.
    pub heard: bool,
    /// The greatest id that any migration had by then.
    pub last: u64,
    /// By id.
    pub records: Arc<BTreeMap<u64, Record>>,
    /// The latest restore into this cluster.
    pub restoring: Option<Arc<Restoring>>,
}

/// What is known; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Jobs(Arc<watch::Sender<JobsSnapshot>>);

impl JobsSnapshot {
    /// Whether nobody will ask for anything of this migration again. A node that starts knows what it knew long ago: that
    /// a migration is not among the records means nothing unless its id had been given out by then.
    pub fn is_over(&self, id: u64) -> bool {
        // A retry may go on with the files of an earlier one.
        let wanted = self.records.values().any(|record| record.dump_id() == id && !work::may_discard(record));
        id <= self.last && !wanted
    }

    /// How soon to ask again.
    fn interval(&self) -> Duration {
        let begins = |record: &Record| match record.state() {
            State::Init | State::Setup => true,
            State::Dump => record.groups.iter().any(|group| !group.is_pinned()),
            _ => false,
        };
        if self.records.values().any(begins) { HASTY_INTERVAL } else { ASK_INTERVAL }
    }
}

impl Jobs {
    /// What is known now.
    pub fn now(&self) -> JobsSnapshot {
        self.0.borrow().clone()
    }

    /// Follows what is known.
    pub fn watch(&self) -> watch::Receiver<JobsSnapshot> {
        self.0.subscribe()
    }

    fn learn(&self, revision: u64, what: impl FnOnce() -> JobsSnapshot) {
        self.0.send_if_modified(|known| {
            let news = revision > known.revision || !known.heard;
            if news {
                *known = JobsSnapshot { revision, heard: true, ..what() };
            }
            news
        });
    }
}

/// Runs until the node stops.
pub async fn watch_jobs(jobs: Jobs, replicas: Replicas, job_client: JobClient, own_address: String) {
    let wait_ms = u64::try_from(ASK_WAIT.as_millis()).unwrap_or(u64::MAX);
    loop {
        match replicas.controller() {
            Some(group) if group.leader().is_some() => follow_local(&group, &jobs).await,
            _ => {
                let (asked, mut interval) = (Instant::now(), ASK_INTERVAL);
                let request = ListRequest { stale: true, after: jobs.now().revision, wait_ms };
                if let Some(answer) = job_client.list_stale(request, &own_address).await {
                    jobs.learn(answer.revision, || known(answer));
                    interval = jobs.now().interval();
                }
                sleep_until(asked + interval).await;
            }
        }
    }
}

fn known(answer: ListResponse) -> JobsSnapshot {
    let ListResponse { records, last, restoring, .. } = answer;
    let records = Arc::new(records.into_iter().map(|record| (record.id, record)).collect());
    JobsSnapshot { last, records, restoring: restoring.map(Arc::new), ..JobsSnapshot::default() }
}

async fn follow_local(group: &Group<ShardCtrler>, jobs: &Jobs) {
    let mut progress = group.watch();
    loop {
        progress.mark_unchanged();
        let machine = group.machine();
        if machine.is_born() {
            jobs.learn(machine.migrations_revision(), || JobsSnapshot {
                last: machine.migration_last(),
                records: machine.migrations().clone(),
                restoring: machine.restoring().cloned(),
                ..JobsSnapshot::default()
            });
        }
        let changed = timeout_at(group.store().moment_in(LOOK_INTERVAL), progress.changed()).await;
        if matches!(changed, Ok(Err(_))) || group.leader().is_none() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_cloud_migration::Group;

    use super::*;

    #[test]
    fn what_is_not_known_yet_is_not_over() {
        let mut over = Record { id: 2, ..Record::default() };
        over.set_state(State::Cancelled);
        let alive = Record { id: 3, ..Record::default() };
        let jobs = Jobs::default();
        let records = Arc::new(BTreeMap::from([(2, over), (3, alive)]));
        jobs.learn(9, || JobsSnapshot { last: 3, records, ..JobsSnapshot::default() });
        let known = jobs.now();
        assert_eq!([1, 2, 3, 4].map(|id| known.is_over(id)), [true, true, false, false]);
        jobs.learn(8, JobsSnapshot::default);
        assert_eq!(jobs.now(), known, "older news changes nothing");
    }

    #[test]
    fn news_are_asked_for_at_once_until_all_is_pinned() {
        let interval = |state, pinned| {
            let mut record =
                Record { groups: vec![Group { pinned, ..Group::default() }], ..Record::default() };
            record.set_state(state);
            JobsSnapshot { records: Arc::new(BTreeMap::from([(1, record)])), ..JobsSnapshot::default() }
                .interval()
        };
        assert_eq!(interval(State::Setup, false), HASTY_INTERVAL);
        assert_eq!(interval(State::Dump, false), HASTY_INTERVAL);
        assert_eq!(interval(State::Dump, true), ASK_INTERVAL);
        assert_eq!(interval(State::Cancelled, false), ASK_INTERVAL);
    }
}
