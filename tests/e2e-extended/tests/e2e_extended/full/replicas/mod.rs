//! Replica placement: manual changes, leader transfers, draining, repair after node loss, and balancing.

mod auto_join;
mod drain;
mod manual;
mod refusals;
mod repair;
