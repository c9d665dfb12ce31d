//! Cloud migrations of real processes to a real S3 server and back, from the command line. Without SeaweedFS the tests
//! say that they did not run.
//!
//! Not checked here: what the files hold (`flotilla migration verify --deep` does, and is itself tested in `objstore`), and
//! faults of single requests to the store (also tested there).

mod bench;
mod consistency;
mod errors;
mod fixture;
mod flow;
mod freeze;
mod node_loss;
mod object_store;
mod outages;
mod progress;
mod rest_api;
mod restore;
mod resume;
