//! Scenarios B28 to B32: replicas and leaders by hand, drained nodes, lost nodes, leaders and replicas that spread.

mod balance;
mod drain;
mod manual;
mod refusals;
mod repair;
