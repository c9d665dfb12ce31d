//! Administrators who change groups, shards, replicas and leaders, all the time.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::changes::draw;
use crate::site::Site;
use flotilla_env::Rng;

/// What administrators do.
#[derive(Clone, Debug)]
pub struct AdminPlan {
    /// Everything random comes from it.
    pub seed: u64,
    /// How many administrators, each with a client of its own.
    pub admins: usize,
    /// The number of the first one's client: apart from the load's workers.
    pub first: u64,
    /// Groups that may join, with their nodes.
    pub groups: Vec<(u64, Vec<u64>)>,
    /// How many groups must stay; at least 1. An administrator goes by what it knows: two at once may go below, and
    /// the cluster itself refuses to lose its last group.
    pub groups_min: usize,
    /// How long an administrator rests between two changes.
    pub pause: Range<Duration>,
    /// How often joins, leaves and moves are drawn, as weights; and changes of where things are: replicas, leaders, drained
    /// nodes, moves that are taken back.
    pub weights: [u32; 4],
}

impl Default for AdminPlan {
    fn default() -> Self {
        Self {
            seed: 1,
            admins: 2,
            first: 1_000_000,
            groups: Vec::new(),
            groups_min: 1,
            pause: Duration::from_millis(200)..Duration::from_secs(2),
            weights: [1, 1, 3, 0],
        }
    }
}

/// How many changes were committed, by name: `join`, `add_replica` and so on.
pub type Committed = BTreeMap<&'static str, u64>;

/// Administrators at work.
#[derive(Debug)]
pub struct Admins {
    stop: CancellationToken,
    tasks: JoinSet<Committed>,
}

impl Admins {
    /// Starts them.
    pub fn start(plan: AdminPlan, site: &Site) -> Self {
        let (plan, stop) = (Arc::new(plan), CancellationToken::new());
        let mut tasks = JoinSet::new();
        for at in 0..plan.admins as u64 {
            let one = One { number: plan.first + at, plan: plan.clone(), site: site.clone() };
            tasks.spawn(one.run(stop.clone()));
        }
        Self { stop, tasks }
    }

    /// Stops them after the changes in flight. What they changed stays as it is: a node may be drained still.
    pub async fn stop(self) -> Committed {
        self.stop.cancel();
        let mut all = Committed::new();
        for (name, count) in self.tasks.join_all().await.into_iter().flatten() {
            *all.entry(name).or_default() += count;
        }
        all
    }
}

struct One {
    number: u64,
    plan: Arc<AdminPlan>,
    site: Site,
}

impl One {
    async fn run(self, stop: CancellationToken) -> Committed {
        let rng = Rng::new(self.plan.seed).fork("admins", self.number);
        let (mut client, mut committed) = (None, Committed::new());
        loop {
            tokio::select! {
                () = stop.cancelled() => return committed,
                () = sleep(rng.duration(self.plan.pause.clone())) => {}
            }
            if client.is_none() {
                client = Box::pin(self.site.connect(self.number)).await.ok();
            }
            let Some(client) = &client else { continue };
            if let Some(name) = self.one(client, &rng).await {
                *committed.entry(name).or_default() += 1;
            }
        }
    }

    /// Makes one change; gives its name if it was committed.
    async fn one(&self, client: &Client, rng: &Rng) -> Option<&'static str> {
        let change = draw(&self.plan, &client.config(), &client.directory(), rng)?;
        let asked = change.ask(&client.admin()).await;
        let outcome = match &asked {
            Ok(config) => format!("configuration {config}"),
            Err(error) => error.to_string(),
        };
        self.site.event_of(change.event(outcome));
        asked.is_ok().then(|| change.name())
    }
}
