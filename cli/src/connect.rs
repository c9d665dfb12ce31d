//! Creates a [`Client`] from `--endpoints` and `--timeout`.

use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_client::{Client, ClientOptions, Relay};

use crate::GlobalArgs;
use crate::exit;

/// The minimum timeout of a single operation, even if connecting used up `--timeout`.
const OPERATION_TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// The extra time that the client library gets to report its own, more specific timeout error.
const TIMEOUT_GRACE: Duration = Duration::from_secs(1);

/// Parses the value of `--relay`.
pub fn parse_relay(text: &str) -> Result<Relay, String> {
    match text {
        "auto" => Ok(Relay::Auto),
        "always" => Ok(Relay::Always),
        "never" => Ok(Relay::Never),
        _ => Err("expected auto, always or never".to_owned()),
    }
}

/// Returns a client for a single operation. Connecting and the operation share one `--timeout`.
pub async fn for_one_operation(global: &GlobalArgs) -> Result<Client> {
    let started = Instant::now();
    let client = connect(global, ClientOptions::default()).await?;
    Ok(with_timeout(
        global,
        &client,
        global.timeout.saturating_sub(started.elapsed()).max(OPERATION_TIMEOUT_MIN),
    ))
}

/// Returns a client that runs up to `in_flight` operations concurrently, each with the full `--timeout`.
///
/// # Errors
/// Fails if no endpoint responds as a Flotilla node within `--timeout`.
pub async fn for_many_operations(global: &GlobalArgs, in_flight: usize) -> Result<Client> {
    let options = ClientOptions { lanes: in_flight, max_in_flight: in_flight, ..ClientOptions::default() };
    connect(global, options).await
}

/// Only a `--timeout` that the user has set cuts a slow transfer short.
fn with_timeout(global: &GlobalArgs, client: &Client, timeout: Duration) -> Client {
    if global.has_default_timeout { client.with_idle_timeout(timeout) } else { client.with_timeout(timeout) }
}

async fn connect(global: &GlobalArgs, options: ClientOptions) -> Result<Client> {
    let endpoints = global.endpoints.0.clone();
    let options = ClientOptions { endpoints, timeout: Some(global.timeout), relay: global.relay, ..options };
    let environment = global.credentials.environment();
    let connecting = Client::connect_with(options, &environment);
    match tokio::time::timeout(global.timeout + TIMEOUT_GRACE, connecting).await {
        Ok(client) => Ok(with_timeout(global, &client?, global.timeout)),
        Err(_) => Err(exit::unreachable(format!(
            "no response from {} within {}",
            global.endpoints.0.join(", "),
            crate::duration::format(global.timeout)
        ))),
    }
}
