//! Tests of the client against fake nodes that serve gRPC over loopback TCP and return scripted replies.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod admin;
mod backpressure;
mod causes;
mod endpoints;
mod fake;
mod large_clusters;
mod public_api;
mod routing;
mod scans;
mod slow_links;
mod transactions;
mod watches;
mod writes;
