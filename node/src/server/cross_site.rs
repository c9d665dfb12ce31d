//! Keeps web pages from using the HTTP port through a visitor's browser.
//!
//! A browser can reach a node on loopback or behind a firewall, and presents its user's client certificate
//! whichever page asks. There are two attacks:
//!
//! * **A cross-site request.** The browser reveals it in `Sec-Fetch-Site`, or else in `Origin`. Other clients
//!   send neither header.
//! * **DNS rebinding.** The attacker points the page's own name at the node, so the request is not
//!   cross-site. `Host` reveals it. With TLS the browser detects it, because the node's certificate does not
//!   have that name.

use std::net::IpAddr;

use axum::http::header::{HOST, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{Method, Request, StatusCode};
use flotilla_gateway::http::ApiError;

/// The pages that probes and scrapers request under any name. They change nothing and show no keys.
const EXEMPT_PATHS: [&str; 3] = ["/healthz", "/readyz", "/metrics"];

/// The names that `Host` may have, besides IP addresses and `localhost`. `*` allows all.
pub struct AllowedHosts(Vec<String>);

impl AllowedHosts {
    /// Allows any name.
    pub fn any() -> Self {
        Self(["*".to_owned()].into())
    }

    /// Allows `names` and the host of the `advertised` address.
    pub fn new(names: &[String], advertised: &str) -> Self {
        let advertised = advertised.rsplit_once(':').map_or(advertised, |(host, _)| host);
        let names = names.iter().map(String::as_str).chain([advertised]);
        Self(names.map(|name| name.trim_end_matches('.').to_owned()).collect())
    }

    fn allows(&self, host: &str) -> bool {
        let Ok(authority) = host.parse::<Authority>() else { return false };
        let name = authority.host().trim_end_matches('.');
        name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || name.eq_ignore_ascii_case("localhost")
            || self.0.iter().any(|allowed| allowed == "*" || allowed.eq_ignore_ascii_case(name))
    }
}

/// Refuses both attacks.
///
/// # Errors
/// Returns the response to a request that may be one of them.
pub fn check<B>(hosts: &AllowedHosts, request: &Request<B>) -> Result<(), ApiError> {
    if EXEMPT_PATHS.contains(&request.uri().path()) {
        return Ok(());
    }
    // Other sites may link to the dashboard. Loading it changes nothing, and they cannot read or frame it.
    let is_link = request.uri().path() == "/" && request.method() == Method::GET;
    let headers = request.headers();
    let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or("(not text)"));
    let host = header(HOST.as_str());
    if let Some(host) = host.filter(|host| !hosts.allows(host)) {
        let message = format!(
            "this node does not answer to the host {host:?}, which protects it from DNS rebinding: use its IP \
             address, or start it with that name in --http-hosts"
        );
        return Err(ApiError::new(StatusCode::FORBIDDEN, "HOST_NOT_ALLOWED", message));
    }
    let is_cross_site = match (header("sec-fetch-site"), header(ORIGIN.as_str())) {
        // `none` means that the user typed the URL.
        (Some(site), _) => !matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => origin.split_once("://").is_none_or(|(_, authority)| Some(authority) != host),
        (None, None) => false,
    };
    if is_cross_site && !is_link {
        let message =
            "a web page from another origin must not call this node: send the request from a server";
        return Err(ApiError::new(StatusCode::FORBIDDEN, "CROSS_SITE_REQUEST", message));
    }
    Ok(())
}
