//! The flags that every command of `flotilla` and `flotilla-lab` takes.

use std::time::Duration;

use crate::duration;
use crate::endpoints::{self, DEFAULT_ENDPOINTS, Endpoints};

/// Flags that every command takes.
#[derive(clap::Args, Clone, Debug)]
pub struct GlobalArgs {
    /// gRPC addresses of nodes of the cluster, separated by commas; a bare port has the host before it. Any one that
    /// answers will do
    #[arg(long, global = true, env = "FLOTILLA_ENDPOINTS", default_value = DEFAULT_ENDPOINTS, value_parser = endpoints::parse)]
    pub endpoints: Endpoints,
    /// How long one operation may take, retries included: 10, 10s, 500ms, 2m
    #[arg(long, global = true, env = "FLOTILLA_TIMEOUT", default_value = "10s", value_parser = duration::parse)]
    pub timeout: Duration,
    /// Print JSON instead of text and tables
    #[arg(long, global = true)]
    pub json: bool,
}
