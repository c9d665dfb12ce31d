//! The keys that a crew works on.

use std::sync::{Mutex, MutexGuard, PoisonError};

use flotilla_types::shard_of_key;

use crate::plan::{OPS_PER_KEY_MAX, Plan};
use flotilla_env::Rng;

/// How many keys join another one in a batch, at most.
const MATES_MAX: usize = 2;
/// Few: each value that expires doubles the work of a search for a linear order.
const OPS_PER_EXPIRING_KEY: u64 = 20;

/// The keys of one crew. Each place holds one key at a time; a key that has seen enough operations makes room for another.
/// The last place is for keys whose values expire.
#[derive(Debug)]
pub(crate) struct Keys {
    prefix: String,
    crew: usize,
    append_keys: usize,
    /// How many places there are before the last one.
    usual: usize,
    ops_max: u64,
    places: Mutex<Vec<Place>>,
}

#[derive(Clone, Debug, Default)]
struct Place {
    /// How many keys were here before.
    generation: u64,
    /// How many operations the present one has seen.
    ops: u64,
}

/// A key to do one operation on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Key {
    /// Its name.
    pub name: String,
    /// Whether it is only appended to and read.
    pub append_only: bool,
}

/// Keys that follow one another, to be scanned. Some may never have been used.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Row {
    /// What their names begin with, and no others.
    pub start: String,
    /// All of them.
    pub names: Vec<String>,
}

impl Keys {
    /// The keys of a plan's crew.
    pub fn new(plan: &Plan, crew: usize) -> Self {
        let usual = (plan.append_keys + plan.shared_keys).max(1);
        Self {
            prefix: plan.prefix.clone(),
            crew,
            append_keys: plan.append_keys,
            usual,
            ops_max: plan.ops_per_key.clamp(1, OPS_PER_KEY_MAX),
            places: Mutex::new(vec![Place::default(); usual + 1]),
        }
    }

    /// A key for one operation, which is counted.
    pub fn draw(&self, rng: &Rng) -> Key {
        let mut places = self.places();
        let at = usize::try_from(rng.below(self.usual as u64)).unwrap_or(0);
        self.take(&mut places, at, self.ops_max)
    }

    /// The key whose values expire, for one operation.
    pub fn expiring(&self) -> Key {
        self.take(&mut self.places(), self.usual, OPS_PER_EXPIRING_KEY)
    }

    /// Some other keys of the same shard, if there are any, each for one operation.
    pub fn mates(&self, key: &Key, shards: u32, rng: &Rng) -> Vec<Key> {
        let shard = |name: &str| shard_of_key(name.as_bytes(), shards);
        let mut places = self.places();
        let is_mate = |at: &usize| {
            let Place { generation, ops } = places[*at];
            let name = self.name(*at, generation);
            ops < self.ops_max && name != key.name && shard(&name) == shard(&key.name)
        };
        let mut mates: Vec<usize> = (0..self.usual).filter(is_mate).collect();
        rng.shuffle(&mut mates);
        mates.truncate(MATES_MAX);
        mates.into_iter().map(|at| self.take(&mut places, at, self.ops_max)).collect()
    }

    /// A present key, and those that stand beside it in the order of keys.
    pub fn row(&self, rng: &Rng) -> Row {
        let places = self.places();
        let at = usize::try_from(rng.below(places.len() as u64)).unwrap_or(0);
        let (kind, generation) = (self.kind(at), places[at].generation);
        let beside = (0..places.len()).filter(|at| self.kind(*at) == kind);
        Row {
            start: self.start(kind, generation),
            names: beside.map(|at| self.name(at, generation)).collect(),
        }
    }

    /// Every key that was drawn so far.
    pub fn used(&self) -> Vec<String> {
        let places = self.places();
        let used = places.iter().enumerate().filter(|(_, place)| place.ops > 0);
        used.flat_map(|(at, place)| (0..=place.generation).map(move |past| self.name(at, past))).collect()
    }

    fn places(&self) -> MutexGuard<'_, Vec<Place>> {
        self.places.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self, places: &mut [Place], at: usize, ops_max: u64) -> Key {
        let place = &mut places[at];
        if place.ops == ops_max {
            *place = Place { generation: place.generation + 1, ops: 0 };
        }
        place.ops += 1;
        Key { name: self.name(at, place.generation), append_only: at < self.append_keys }
    }

    fn kind(&self, at: usize) -> char {
        match at {
            at if at < self.append_keys => 'a',
            at if at < self.usual => 's',
            _ => 'x',
        }
    }

    fn start(&self, kind: char, generation: u64) -> String {
        format!("{}{kind}{}-{generation}-", self.prefix, self.crew)
    }

    fn name(&self, at: usize, generation: u64) -> String {
        format!("{}{at}", self.start(self.kind(at), generation))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn no_key_sees_too_many_operations_and_all_are_remembered() {
        let plan = Plan { append_keys: 1, shared_keys: 2, ops_per_key: 7, ..Plan::default() };
        let keys = Keys::new(&plan, 3);
        assert!(keys.used().is_empty());
        let (rng, mut seen) = (Rng::new(5), BTreeMap::<String, u64>::new());
        for _ in 0..1000 {
            let key = keys.draw(&rng);
            assert_eq!(key.append_only, key.name.starts_with('a'));
            *seen.entry(key.name).or_default() += 1;
        }
        assert!(seen.values().all(|ops| *ops <= 7), "{seen:?}");
        let mut used = keys.used();
        used.sort();
        assert_eq!(used, seen.into_keys().collect::<Vec<_>>());
    }

    #[test]
    fn mates_share_a_shard_and_are_counted() {
        let plan = Plan { append_keys: 4, shared_keys: 4, ops_per_key: 5, ..Plan::default() };
        let keys = Keys::new(&plan, 0);
        let (rng, mut seen, mut found) = (Rng::new(3), BTreeMap::<String, u64>::new(), 0);
        for _ in 0..200 {
            let key = keys.draw(&rng);
            let mates = keys.mates(&key, 2, &rng);
            assert!(mates.len() <= MATES_MAX && !mates.contains(&key));
            found += mates.len();
            for key in mates.into_iter().chain([key]) {
                *seen.entry(key.name).or_default() += 1;
            }
        }
        assert!(found > 100, "{found}");
        assert!(seen.values().all(|ops| *ops <= 5), "{seen:?}");
    }

    #[test]
    fn a_row_is_all_that_begins_alike() {
        let plan = Plan { append_keys: 2, shared_keys: 3, ..Plan::default() };
        let keys = Keys::new(&plan, 7);
        let rows: BTreeMap<String, Vec<String>> =
            (0..50).map(|seed| keys.row(&Rng::new(seed))).map(|row| (row.start, row.names)).collect();
        let named = |start: &str, ends: std::ops::Range<u64>| {
            (start.to_owned(), ends.map(|at| format!("{start}{at}")).collect::<Vec<_>>())
        };
        let wanted = [named("a7-0-", 0..2), named("s7-0-", 2..5), named("x7-0-", 5..6)];
        assert_eq!(rows, BTreeMap::from(wanted));
        assert_eq!(keys.expiring().name, "x7-0-5");
    }
}
