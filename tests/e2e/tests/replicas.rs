//! Scenarios B28 to B32: replicas and leaders by hand, drained nodes, lost nodes, leaders and replicas that spread.

#[path = "replicas/balance.rs"]
mod balance;
#[path = "replicas/by_hand.rs"]
mod by_hand;
#[path = "replicas/drain.rs"]
mod drain;
#[path = "replicas/lost.rs"]
mod lost;
#[path = "replicas/refused.rs"]
mod refused;
