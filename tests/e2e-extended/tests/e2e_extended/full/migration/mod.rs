//! The rare cases of cloud migration, with an in-memory S3 server.

mod errors;
mod freeze;
mod lifecycle;
mod node_loss;
mod outages;
mod progress;
mod rest_api;
mod restore;
mod resume;
