//! Client options and their validation.

use std::time::Duration;

use flotilla_env::Token;
use flotilla_env::tls::Tls;
use flotilla_types::ClusterId;

use crate::error::ClientError;
use crate::relay::Relay;

/// Options for [`Client::connect_with`](crate::Client::connect_with). Only `endpoints` is required.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// The `host:port` addresses of one or more nodes. The client discovers the other nodes from them.
    pub endpoints: Vec<String>,
    /// The time limit of each call, retries included. Must not be zero. The default, `None`, allows 10 s
    /// apart from slow transfers; see [`Client::with_idle_timeout`](crate::Client::with_idle_timeout).
    pub timeout: Option<Duration>,
    /// The maximum number of concurrent writes to one group, from 1 to [`LANES_MAX`]. Further writes wait.
    /// Keep-alives with a version are counted separately. Default: 64.
    ///
    /// Each write in flight occupies a *lane*. The cluster stores the latest write of every lane to
    /// deduplicate retries, so more lanes mean more server-side state.
    pub lanes: usize,
    /// The maximum number of concurrent calls (reads and writes) to one group, from 1 to [`IN_FLIGHT_MAX`].
    /// Further calls wait. Default: 1024.
    pub max_in_flight: usize,
    /// The id of the cluster that the endpoints must belong to. The default, `None`, accepts the first
    /// cluster that responds. The client still follows a cutover to the successor that this cluster names.
    pub cluster: Option<ClusterId>,
    /// Whether calls on keys wait while a cutover fences the cluster, and then go to the cluster that
    /// replaces it; see [cutovers](crate#cutovers). Otherwise they are refused. Default: true.
    pub follow_cutover: bool,
    /// Whether the endpoints relay calls to nodes whose advertised addresses the client cannot reach.
    /// Default: [`Relay::Auto`].
    pub relay: Relay,
    /// The CAs to trust and, optionally, the user's certificate; see [`Tls::client`]. The client reloads the
    /// files when they change. The default, `None`, connects without TLS.
    pub tls: Option<Tls>,
    /// The user's token, which is sent with every call. Set `tls` too, or it travels in plaintext. Default:
    /// none.
    pub token: Option<Token>,
}

/// The time limit of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Timeout {
    /// All of the call's time counts.
    Total(Duration),
    /// The time of slow transfers does not count.
    Idle(Duration),
}

impl Timeout {
    pub fn of(options: &ClientOptions) -> Self {
        options.timeout.map_or(Self::Idle(Duration::from_secs(10)), Self::Total)
    }

    pub fn duration(self) -> Duration {
        let (Self::Total(duration) | Self::Idle(duration)) = self;
        duration
    }
}

/// The largest allowed value of `lanes` in [`ClientOptions`].
pub const LANES_MAX: usize = 4096;
/// The largest allowed value of `max_in_flight` in [`ClientOptions`].
pub const IN_FLIGHT_MAX: usize = 65_536;

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            endpoints: Vec::new(),
            timeout: None,
            lanes: 64,
            max_in_flight: 1024,
            cluster: None,
            follow_cutover: true,
            relay: Relay::Auto,
            tls: None,
            token: None,
        }
    }
}

impl ClientOptions {
    /// Returns the default options with the given endpoints.
    pub fn new<E: Into<String>>(endpoints: impl IntoIterator<Item = E>) -> Self {
        Self { endpoints: endpoints.into_iter().map(Into::into).collect(), ..Self::default() }
    }

    /// Sets the time limit of each call.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Sets the maximum number of concurrent writes to one group.
    pub fn lanes(self, lanes: usize) -> Self {
        Self { lanes, ..self }
    }

    /// Sets the maximum number of concurrent calls to one group.
    pub fn max_in_flight(self, max_in_flight: usize) -> Self {
        Self { max_in_flight, ..self }
    }

    /// Requires the endpoints to belong to `cluster`.
    pub fn cluster(self, cluster: ClusterId) -> Self {
        Self { cluster: Some(cluster), ..self }
    }

    /// Forces or forbids calling nodes through the endpoints.
    pub fn relay(self, relay: Relay) -> Self {
        Self { relay, ..self }
    }

    /// Connects with TLS.
    pub fn tls(self, tls: Tls) -> Self {
        Self { tls: Some(tls), ..self }
    }

    /// Authenticates with `token`.
    pub fn token(self, token: Token) -> Self {
        Self { token: Some(token), ..self }
    }

    /// Validates every field and returns the endpoints normalized to `host:port`.
    pub(crate) fn validate(&self) -> Result<Vec<String>, ClientError> {
        if self.endpoints.is_empty() {
            return Err(ClientError::Invalid("no endpoints: specify at least one node as host:port".into()));
        }
        check_range("lanes", self.lanes, LANES_MAX)?;
        check_range("max_in_flight", self.max_in_flight, IN_FLIGHT_MAX)?;
        if self.timeout == Some(Duration::ZERO) {
            return Err(ClientError::Invalid("timeout is 0: it must be positive, for example 10 s".into()));
        }
        // The scheme must not contradict `tls`, so `https://` never leads to a connection without TLS.
        let scheme = if self.tls.is_some() { "https://" } else { "http://" };
        let bare = self.endpoints.iter().map(|it| it.trim().strip_prefix(scheme).unwrap_or(it));
        bare.map(parse_endpoint).collect()
    }
}

fn check_range(name: &str, value: usize, max: usize) -> Result<(), ClientError> {
    if (1..=max).contains(&value) {
        return Ok(());
    }
    Err(ClientError::Invalid(format!("{name} is {value}: it must be 1 to {max}")))
}

/// Normalizes `host:port` or `http://host:port/` to `host:port`.
fn parse_endpoint(endpoint: &str) -> Result<String, ClientError> {
    let invalid = |reason: &str| ClientError::Invalid(format!("endpoint {endpoint:?} {reason}"));
    let bare = endpoint.trim();
    if bare.starts_with("https://") {
        return Err(invalid("requires TLS: set the tls option, and the cluster's CA in it"));
    }
    let bare = bare.strip_prefix("http://").unwrap_or(bare).trim_end_matches('/');
    let (host, port) = bare.rsplit_once(':').ok_or_else(|| invalid("is not host:port"))?;
    let port_ok = port.parse::<u16>().is_ok_and(|port| port > 0);
    let host_ok = !host.is_empty() && host.bytes().all(|b| b.is_ascii_graphic() && !b"/@?#".contains(&b));
    if !host_ok || !port_ok {
        return Err(invalid("is not host:port with a port from 1 to 65535"));
    }
    Ok(bare.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_must_be_host_and_port() {
        assert_eq!(parse_endpoint(" http://a.b:7101/ ").unwrap(), "a.b:7101");
        assert_eq!(parse_endpoint("[::1]:80").unwrap(), "[::1]:80");
        for bad in ["", "a", "a:", ":1", "a:0", "a:70000", "https://a:1", "a b:1", "x/y:1"] {
            assert!(parse_endpoint(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn out_of_range_options_are_rejected() {
        let good = ClientOptions::new(["a:1"]);
        assert!(good.validate().is_ok());
        assert!(good.clone().lanes(0).validate().is_err());
        assert!(good.clone().max_in_flight(IN_FLIGHT_MAX + 1).validate().is_err());
        assert!(good.timeout(Duration::ZERO).validate().is_err());
        assert!(ClientOptions::default().validate().is_err());
    }
}
