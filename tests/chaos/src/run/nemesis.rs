//! Who decides which faults strike, and when.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_checker::history::{Fault, Line};
use flotilla_env::Rng;
use flotilla_workload::{Load, Sink};
use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};

use super::context::Arena;
use crate::Voice;
use crate::faults::{Class, Family};

/// How long faults are held, and the rest between two episodes.
const HOLD: std::ops::Range<Duration> = Duration::from_millis(200)..Duration::from_secs(5);
const REST: std::ops::Range<Duration> = Duration::ZERO..Duration::from_secs(2);
/// After every episode, so many operations must be acknowledged before patience ends: hardly to be had while some group
/// does not serve, as every client soon waits for it.
const PROGRESS: u64 = 500;
/// How much longer a run may go on until each class has struck.
const EACH_MAX: Duration = Duration::from_secs(600);
/// A class that makes no sense is tried again at once, before those that have struck: its nodes may only have been in another one's
/// hands. After so many times others go first, or on three nodes the ring would leave no turn to any other cut.
const TRIES: u64 = 3;

/// Strikes until the time is up.
pub(crate) struct Nemesis<'a> {
    pub arena: &'a Arena,
    pub load: &'a Load,
    pub classes: Vec<Class>,
    /// Go on until each of them has struck.
    pub each: bool,
    pub rng: Rng,
    pub voice: Voice,
    /// How often each class has struck.
    pub struck: BTreeMap<Class, u64>,
    /// How often each class made no sense.
    pub missed: BTreeMap<Class, u64>,
}

impl Nemesis<'_> {
    /// One episode after the other.
    pub async fn run(&mut self, until: Instant) {
        if self.classes.is_empty() {
            return sleep_until(until).await;
        }
        while Instant::now() < until
            || (self.each && !self.waiting().is_empty() && Instant::now() < until + EACH_MAX)
        {
            self.episode().await;
            let rest = self.rng.duration(REST);
            sleep(rest).await;
        }
        for class in self.waiting().into_iter().filter(|_| self.each) {
            let what = format!("fault {} never struck, for {EACH_MAX:?} longer than asked for", class.name());
            self.arena.recorder.violation("I12", &what);
        }
    }

    /// Those that have not struck yet.
    fn waiting(&self) -> Vec<Class> {
        self.classes.iter().copied().filter(|class| !self.struck.contains_key(class)).collect()
    }

    async fn episode(&mut self) {
        let (began, acked) = (Instant::now(), self.load.acked());
        let classes = self.draw();
        let strikes = classes.iter().map(|class| {
            let rng = Rng::new(self.rng.next_u64());
            let hold = rng.duration(HOLD);
            let arena = self.arena;
            async move { (*class, class.strike(arena, &rng, hold).await) }
        });
        let strikes: Vec<_> = strikes.collect();
        let mut words = Vec::new();
        for (class, struck) in join_all(strikes).await {
            match struck {
                Ok(Some((came_to, fault))) => {
                    *self.missed.entry(class).or_default() += u64::from(came_to != class);
                    words.push(self.note(came_to, fault));
                }
                Ok(None) => {
                    *self.missed.entry(class).or_default() += 1;
                    words.push(format!("{} (made no sense)", class.name()));
                }
                Err(error) => {
                    let what = format!("fault {} could not be carried out: {error:#}", class.name());
                    self.arena.recorder.violation("I12", &what);
                    words.push(what);
                }
            }
        }
        self.arena.revive();
        self.check_progress(&words).await;
        let (acks, took) = (self.load.acked() - acked, began.elapsed().as_secs_f64());
        (self.voice)(&format!("{:6.1} s: {}; {acks} acknowledged", took, words.join("; ")));
    }

    /// One to three classes of different families, those first that have struck least.
    fn draw(&mut self) -> Vec<Class> {
        let count = match self.rng.below(10) {
            0..5 => 1,
            5..8 => 2,
            _ => 3,
        };
        let count = if self.each { count.max(2) } else { count };
        let mut classes = self.classes.clone();
        self.rng.shuffle(&mut classes);
        let times = |of: &BTreeMap<Class, u64>, class: &Class| of.get(class).copied().unwrap_or(0);
        classes.sort_by_key(|class| times(&self.struck, class) + times(&self.missed, class) / TRIES);
        let mut drawn: BTreeMap<Family, Class> = BTreeMap::new();
        for class in classes {
            if drawn.len() < count {
                drawn.entry(class.family()).or_insert(class);
            }
        }
        let lonely = drawn.values().copied().find(|class| class.is_lonely());
        lonely.map_or_else(|| drawn.into_values().collect(), |class| vec![class])
    }

    fn note(&mut self, class: Class, fault: Fault) -> String {
        *self.struck.entry(class).or_default() += 1;
        let words = format!("{} {:?} {}", fault.kind, fault.nodes, fault.detail);
        self.arena.recorder.put(Line::Fault(fault));
        words.trim_end().to_owned()
    }

    async fn check_progress(&self, words: &[String]) {
        if let Err(stalled) = self.load.more(PROGRESS, self.arena.patience).await {
            let what = format!("after {}, all healed, {stalled}", words.join("; "));
            self.arena.recorder.violation("I9", &what);
        }
    }
}
