//! Declares the tests of one configuration of the transaction model or the watch model.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::hash::Hash;

use stateright::{Checker, HasDiscoveries, Model};

/// Declares a module with a test that the configuration satisfies all properties and has at least
/// `states_min` states, and one test for each mutation, which must violate the named property in the same
/// configuration. The caller imports its mutation type as `Mutation`.
macro_rules! configuration {
    (
        $(#[$doc:meta])*
        $name:ident: $model:expr, states_min: $states_min:expr;
        $($test:ident: $mutation:ident violates $property:ident;)*
    ) => {
        $(#[$doc])*
        mod $name {
            use super::*;

            #[test]
            fn holds() {
                crate::configuration::assert_holds($model, $states_min);
            }

            $(
                #[test]
                fn $test() {
                    let mut model = $model;
                    model.mutation = Some(Mutation::$mutation);
                    crate::configuration::assert_violates(model, properties::$property);
                }
            )*
        }
    };
}
pub(crate) use configuration;

/// Explores the whole state space and asserts that all properties hold. `states_min` guards against a change
/// that accidentally shrinks the state space and makes the test vacuous.
pub(crate) fn assert_holds<M>(model: M, states_min: usize)
where
    M: Model<State: Clone + Debug + Hash + PartialEq + Send + Sync, Action: Clone + Debug + PartialEq>,
    M: Send + Sync + 'static,
{
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!("{} states, maximum depth {}", checker.unique_state_count(), checker.max_depth());
    checker.assert_properties();
    assert!(checker.unique_state_count() >= states_min, "only {} states", checker.unique_state_count());
}

/// Asserts that `model` violates `property`, and prints the counterexample.
pub(crate) fn assert_violates<M>(model: M, property: &'static str)
where
    M: Model<State: Clone + Debug + Hash + PartialEq + Send + Sync, Action: Clone + Debug + PartialEq>,
    M: Send + Sync + 'static,
{
    let finish_condition = HasDiscoveries::AnyOf(BTreeSet::from([property]));
    let checker = model.checker().finish_when(finish_condition).spawn_bfs().join();
    let path = checker.discovery(property).unwrap_or_else(|| panic!("\"{property}\" was not violated"));
    println!("\"{property}\" is violated ({} states)", checker.unique_state_count());
    path.into_actions().iter().for_each(|step| println!("  {step:?}"));
}
