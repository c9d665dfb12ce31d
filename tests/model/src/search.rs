//! A depth-first search that visits every reachable state of a [`Model`] once.
//!
//! The search also reports an execution that does not end. If there is none, a model proves liveness with an
//! ordinary property: as long as work remains, a step that its sender keeps retrying changes the state.

use std::collections::HashSet;
use std::fmt::{self, Debug, Display};
use std::hash::{DefaultHasher, Hash, Hasher};

/// The property that the search adds to those of every model.
pub const FINITE: &str = "every execution is finite";
/// The length at which an execution counts as endless, although it has not returned to an earlier state.
const STEPS_MAX: usize = 200;

/// A system with a finite number of states.
pub trait Model: Sized {
    /// A state of the whole system. States with the same 64-bit hash count as one.
    type State: Hash;
    /// A transition between states.
    type Step: Debug;

    /// Returns the state in which every execution begins.
    fn initial_state(&self) -> Self::State;

    /// Returns the steps that may be possible in `state`. The search tries the last one first.
    fn steps(&self, state: &Self::State) -> Vec<Self::Step>;

    /// Returns the state after `step`, or `None` if the step is impossible.
    fn next_state(&self, state: &Self::State, step: &Self::Step) -> Option<Self::State>;

    /// Returns the properties to check.
    fn properties(&self) -> Vec<Property<Self>>;
}

/// A named condition on the states of a model.
pub struct Property<M: Model> {
    name: &'static str,
    is_invariant: bool,
    condition: fn(&M, &M::State) -> bool,
}

impl<M: Model> Property<M> {
    /// Returns a condition that must hold in every state.
    pub fn always(name: &'static str, condition: fn(&M, &M::State) -> bool) -> Self {
        Self { name, is_invariant: true, condition }
    }

    /// Returns a condition that must hold in some state, which shows that the bounds are large enough.
    pub fn sometimes(name: &'static str, condition: fn(&M, &M::State) -> bool) -> Self {
        Self { name, is_invariant: false, condition }
    }
}

/// A property that does not hold.
#[derive(Debug)]
pub struct Violation {
    /// The name of the property.
    pub property: &'static str,
    /// The steps from the initial state to the violation. A [`Property::sometimes`] has none.
    pub steps: Vec<String>,
}

impl Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\"{}\" is violated", self.property)?;
        self.steps.iter().try_for_each(|step| writeln!(f, "  {step}"))
    }
}

/// Checks all properties of `model`, and returns the number of its states.
///
/// # Errors
/// Returns the first violation.
pub fn check<M: Model>(model: &M) -> Result<usize, Violation> {
    Search::run(model, None)
}

/// Like [`check`], but ignores all properties except the one named `property`.
pub fn find_violation<M: Model>(model: &M, property: &'static str) -> Option<Violation> {
    Search::run(model, Some(property)).err()
}

/// Returns the hash by which the search identifies a state.
pub(crate) fn hash_of(state: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    state.hash(&mut hasher);
    hasher.finish()
}

struct Search<'a, M: Model> {
    model: &'a M,
    /// The only property to check, or `None` for all.
    only: Option<&'static str>,
    invariants: Vec<Property<M>>,
    /// The `sometimes` properties that no state has satisfied yet.
    unreached: Vec<Property<M>>,
    visited: HashSet<u64>,
    /// The hash of each state of the current execution, and the step that left it.
    path: Vec<(u64, M::Step)>,
}

impl<M: Model> Search<'_, M> {
    fn run(model: &M, only: Option<&'static str>) -> Result<usize, Violation> {
        let properties = model.properties().into_iter().filter(|it| only.is_none_or(|only| it.name == only));
        let (invariants, unreached) = properties.partition(|property| property.is_invariant);
        let mut search =
            Search { model, only, invariants, unreached, visited: HashSet::new(), path: Vec::new() };
        search.visit(&model.initial_state())?;
        match search.unreached.first() {
            Some(property) => Err(search.violation(property.name)),
            None => Ok(search.visited.len()),
        }
    }

    fn visit(&mut self, state: &M::State) -> Result<(), Violation> {
        let hash = hash_of(state);
        // A last step that changed nothing, such as a refused duplicate, is not a cycle.
        let is_cycle = self.path.iter().rev().skip(1).any(|(earlier, _)| *earlier == hash);
        if is_cycle || self.path.len() == STEPS_MAX {
            return if self.only.is_none() { Err(self.violation(FINITE)) } else { Ok(()) };
        }
        if !self.visited.insert(hash) {
            return Ok(());
        }
        let model = self.model;
        if let Some(violated) = self.invariants.iter().find(|property| !(property.condition)(model, state)) {
            return Err(self.violation(violated.name));
        }
        self.unreached.retain(|property| !(property.condition)(model, state));
        for step in model.steps(state).into_iter().rev() {
            let Some(next) = model.next_state(state, &step) else { continue };
            self.path.push((hash, step));
            self.visit(&next)?;
            self.path.pop();
        }
        Ok(())
    }

    fn violation(&self, property: &'static str) -> Violation {
        Violation { property, steps: self.path.iter().map(|(_, step)| format!("{step:?}")).collect() }
    }
}
