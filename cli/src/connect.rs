//! Creates a [`Client`] from `--endpoints` and `--timeout`.

use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_client::{Client, ClientOptions, Relay};
use tokio::net::TcpStream;

use crate::GlobalArgs;
use crate::exit;

/// The minimum timeout of a single operation, even if connecting used up `--timeout`.
const OPERATION_TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// The extra time that the client library gets to report its own, more specific timeout error.
const TIMEOUT_GRACE: Duration = Duration::from_secs(1);
/// How long [`require_local_cluster`] waits for a node that is just starting, and how often it looks.
const LOCAL_START_WAIT: Duration = Duration::from_secs(1);
const LOCAL_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A file that exists from a default `flotilla up` until `flotilla down`, even if the nodes crash.
const LOCAL_PID_FILE: &str = ".flotilla/node-1/pid";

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
    Ok(with_remaining_timeout(global, &client, started))
}

/// Like [`for_one_operation`], for an operator's command, which never follows a cutover.
pub async fn for_one_admin_operation(global: &GlobalArgs) -> Result<Client> {
    let started = Instant::now();
    Ok(with_remaining_timeout(global, &for_admin_operations(global).await?, started))
}

/// Returns a client that never follows a cutover, and gives each operation the full `--timeout`.
pub async fn for_admin_operations(global: &GlobalArgs) -> Result<Client> {
    connect(global, ClientOptions { follow_cutover: false, ..ClientOptions::default() }).await
}

/// Returns `client` with what is left of a `--timeout` that began at `started`.
pub(crate) fn with_remaining_timeout(global: &GlobalArgs, client: &Client, started: Instant) -> Client {
    with_timeout(global, client, global.timeout.saturating_sub(started.elapsed()).max(OPERATION_TIMEOUT_MIN))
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

/// Fails quickly if the command relies on the defaults, and no local cluster has been started. A user who has
/// set `--endpoints` or `--timeout` may be waiting for a cluster that restarts, and gets the whole timeout.
pub async fn require_local_cluster(global: &GlobalArgs) -> Result<()> {
    if !global.has_default_endpoints || !global.has_default_timeout {
        return Ok(());
    }
    let started = Instant::now();
    while !Path::new(LOCAL_PID_FILE).exists() && all_refuse(&global.endpoints.0).await {
        if started.elapsed() >= LOCAL_START_WAIT {
            return Err(exit::unreachable(format!(
                "no node listens on {}: start a local cluster with `flotilla up`, name another with \
                 --endpoints, or set --timeout to wait for one",
                global.endpoints.0.join(", ")
            )));
        }
        tokio::time::sleep(LOCAL_POLL_INTERVAL).await;
    }
    Ok(())
}

async fn all_refuse(endpoints: &[String]) -> bool {
    for endpoint in endpoints {
        let attempt = tokio::time::timeout(LOCAL_POLL_INTERVAL, TcpStream::connect(endpoint)).await;
        if !matches!(attempt, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused) {
            return false;
        }
    }
    true
}

async fn connect(global: &GlobalArgs, options: ClientOptions) -> Result<Client> {
    require_local_cluster(global).await?;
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

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    // A cluster may be running on the real default endpoints.
    #[tokio::test]
    async fn only_a_command_that_relies_on_the_defaults_fails_early() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let one_listens = format!("127.0.0.1:1,{}", listener.local_addr().unwrap());
        let check = async |endpoints: &str, has_default_endpoints, has_default_timeout| {
            let global =
                crate::args::Args::parse_from(["flotilla", "--endpoints", endpoints, "status"]).global;
            require_local_cluster(&GlobalArgs { has_default_endpoints, has_default_timeout, ..global }).await
        };
        let error = check("127.0.0.1:1", true, true).await.unwrap_err();
        assert_eq!(exit::exit_status(&error), exit::ExitStatus::Unreachable);
        assert!(error.to_string().contains("`flotilla up`"), "{error}");
        check("127.0.0.1:1", false, true).await.unwrap();
        check("127.0.0.1:1", true, false).await.unwrap();
        check(&one_listens, true, true).await.unwrap();
    }
}
