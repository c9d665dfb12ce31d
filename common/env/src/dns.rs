//! Host name lookups, on which a running process does not depend.
//!
//! Every new connection looks its host up again, because a pod's address changes with each restart. If the
//! answer is late or a failure, the connection uses the host's last known addresses. A late answer serves the
//! next connection, so only the first one to a host ever waits for a slow name server.
//!
//! `getaddrinfo` blocks and cannot be cancelled. Each host therefore has at most one lookup in flight, on a
//! thread of its own, which neither occupies the runtime's blocking threads nor delays its shutdown.
//!
//! The addresses are shared by the whole process. The simulator has only IP addresses, and never gets here.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

/// The number of hosts from which one is forgotten for each new one.
const HOSTS_MAX: usize = 4 * flotilla_types::limits::NODES_MAX;
/// The number of lookups in flight from which [`prefetch`] starts no more.
const PREFETCHES_MAX: usize = 16;

static RESOLVER: LazyLock<Resolver> =
    LazyLock::new(|| Resolver::new(|host| Ok((host, 0).to_socket_addrs()?.collect())));

/// A lookup that has failed or has not ended.
#[derive(Clone, Debug, thiserror::Error)]
pub enum DnsError {
    /// The system's resolver returned an error.
    #[error("the DNS lookup of {host} failed: {reason}")]
    Failed {
        /// The name that was looked up.
        host: String,
        /// The resolver's message.
        reason: String,
    },
    /// The system's resolver has not returned yet.
    #[error("the DNS lookup of {host} has had no answer for {:.1} s", elapsed.as_secs_f64())]
    Pending {
        /// The name that is being looked up.
        host: String,
        /// The time since the lookup began.
        elapsed: Duration,
    },
}

/// The addresses of a host.
#[derive(Clone, Debug)]
pub struct Resolved {
    /// The addresses, with port 0.
    pub addresses: Vec<SocketAddr>,
    /// If they come from an earlier lookup, what became of the latest.
    pub stale: Option<DnsError>,
}

/// Looks `host` up. If the lookup fails or lasts longer than `wait`, returns the last known addresses.
///
/// # Errors
/// Fails if the lookup does, and no earlier one has succeeded.
pub async fn resolve(host: &str, wait: Duration) -> Result<Resolved, DnsError> {
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => Ok(Resolved { addresses: vec![SocketAddr::new(ip, 0)], stale: None }),
        Err(_) => RESOLVER.resolve(host, wait).await,
    }
}

/// Looks the host of `address` (`host:port`) up in the background unless it is known, so that it can still be
/// reached if DNS fails later. It does nothing while many lookups are in flight, so call it periodically.
pub fn prefetch(address: &str) {
    let Some(host) = host_name(address) else { return };
    let hosts = RESOLVER.hosts.lock();
    let is_due = hosts.get(host).is_none_or(|state| state.borrow().addresses.is_empty())
        && hosts.values().filter(|state| state.borrow().started_at.is_some()).count() < PREFETCHES_MAX;
    drop(hosts);
    if is_due {
        RESOLVER.start(host);
    }
}

/// Adds to `message` the lookup for which connections to `address` (`host:port`) are waiting, if any.
pub fn explain_timeout(address: &str, message: String) -> String {
    let lookup = host_name(address).and_then(|host| {
        let state = RESOLVER.watch(host)?;
        let state = state.borrow();
        state.latest_error(host).filter(|_| state.is_blocking())
    });
    lookup.map(|lookup| format!("{message}, because {lookup}")).unwrap_or(message)
}

/// Awaits `call` to `address` for `timeout`, and returns `None` after that. If the call is waiting for DNS,
/// half of the timeout begins only when the lookup ends, or at `lookup_deadline`.
pub async fn timeout_after_lookup<T>(
    address: &str,
    timeout: Duration,
    lookup_deadline: Instant,
    call: impl Future<Output = T>,
) -> Option<T> {
    let timer = async {
        sleep(timeout / 2).await;
        if let Some(mut state) = host_name(address).and_then(|host| RESOLVER.watch(host)) {
            drop(timeout_at(lookup_deadline, state.wait_for(|state| !state.is_blocking())).await);
        }
        sleep(timeout / 2).await;
    };
    tokio::select! {
        biased;
        result = call => Some(result),
        () = timer => None,
    }
}

/// Returns the host of `address`, unless it is an IP address.
fn host_name(address: &str) -> Option<&str> {
    let (host, _) = address.rsplit_once(':')?;
    address.parse::<SocketAddr>().is_err().then_some(host)
}

type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

struct Resolver {
    lookup: Arc<Lookup>,
    /// Each channel notifies its receivers when a lookup ends.
    hosts: Mutex<BTreeMap<String, watch::Sender<HostState>>>,
}

#[derive(Default)]
struct HostState {
    /// The result of the last successful lookup.
    addresses: Vec<SocketAddr>,
    /// Why the last lookup failed, if it did.
    failure: Option<String>,
    /// When the lookup in flight began.
    started_at: Option<Instant>,
}

impl HostState {
    fn is_blocking(&self) -> bool {
        self.addresses.is_empty() && self.started_at.is_some()
    }

    fn latest_error(&self, host: &str) -> Option<DnsError> {
        let host = host.to_owned();
        match (&self.failure, self.started_at) {
            (Some(reason), _) => Some(DnsError::Failed { host, reason: reason.clone() }),
            (None, started_at) => Some(DnsError::Pending { host, elapsed: started_at?.elapsed() }),
        }
    }

    fn end_lookup(&mut self, host: &str, result: io::Result<Vec<SocketAddr>>) {
        self.started_at = None;
        let had_failed = self.failure.take().is_some();
        match result {
            Ok(addresses) => self.addresses = addresses,
            Err(error) => {
                if !had_failed && !self.addresses.is_empty() {
                    tracing::warn!("the DNS lookup of {host} failed, so its last address is used: {error}");
                }
                self.failure = Some(error.to_string());
            }
        }
    }
}

impl Resolver {
    fn new(lookup: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Self {
        Self { lookup: Arc::new(lookup), hosts: Mutex::default() }
    }

    fn watch(&self, host: &str) -> Option<watch::Receiver<HostState>> {
        self.hosts.lock().get(host).map(watch::Sender::subscribe)
    }

    async fn resolve(&self, host: &str, wait: Duration) -> Result<Resolved, DnsError> {
        let (mut state, started_at) = self.start(host);
        let is_known = !state.borrow().addresses.is_empty();
        match is_known {
            true => drop(timeout_at(started_at + wait, state.changed()).await),
            false => drop(state.changed().await),
        }
        let state = state.borrow();
        match state.latest_error(host) {
            Some(error) if state.addresses.is_empty() => Err(error),
            stale => Ok(Resolved { addresses: state.addresses.clone(), stale }),
        }
    }

    /// Starts a lookup unless one is in flight. Returns a channel that changes at its end, and its start.
    fn start(&self, host: &str) -> (watch::Receiver<HostState>, Instant) {
        let sender = {
            let mut hosts = self.hosts.lock();
            if hosts.len() >= HOSTS_MAX && !hosts.contains_key(host) {
                hosts.pop_last();
            }
            hosts.entry(host.to_owned()).or_default().clone()
        };
        let receiver = sender.subscribe();
        let now = Instant::now();
        let mut in_flight = None;
        sender.send_if_modified(|state| {
            in_flight = state.started_at;
            state.started_at.get_or_insert(now);
            false
        });
        if in_flight.is_none() {
            let lookup = self.lookup.clone();
            let name = host.to_owned();
            let result_sender = sender.clone();
            let spawned = std::thread::Builder::new().name("flotilla-dns".to_owned()).spawn(move || {
                let result = lookup(&name);
                result_sender.send_modify(|state| state.end_lookup(&name, result));
            });
            if let Err(error) = spawned {
                sender.send_modify(|state| state.end_lookup(host, Err(error)));
            }
        }
        (receiver, in_flight.unwrap_or(now))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn last_addresses_serve_while_lookups_hang_or_fail_and_a_late_answer_replaces_them() {
        let (answers, receiver) = mpsc::channel();
        let receiver = Mutex::new(receiver);
        let resolver = Resolver::new(move |_| {
            let receiver = receiver.try_lock().expect("only one lookup is in flight");
            receiver.recv().unwrap_or_else(|error| Err(io::Error::other(error)))
        });
        let ip = |last: u8| vec![SocketAddr::from(([10, 0, 0, last], 0))];
        let fail = || answers.send(Err(io::Error::other("no server"))).unwrap();

        fail();
        let error = resolver.resolve("db", Duration::ZERO).await.unwrap_err();
        assert_eq!(error.to_string(), "the DNS lookup of db failed: no server");
        answers.send(Ok(ip(1))).unwrap();
        assert_eq!(resolver.resolve("db", Duration::ZERO).await.unwrap().addresses, ip(1));

        for _ in 0..20 {
            let resolved = resolver.resolve("db", Duration::from_millis(10)).await.unwrap();
            assert!(matches!(resolved.stale, Some(DnsError::Pending { .. })) && resolved.addresses == ip(1));
        }
        assert_eq!(Arc::strong_count(&resolver.lookup), 2, "one thread serves all callers");
        let mut state = resolver.watch("db").unwrap();
        answers.send(Ok(ip(2))).unwrap();
        state.changed().await.unwrap();

        fail();
        let resolved = resolver.resolve("db", LONG).await.unwrap();
        assert!(matches!(resolved.stale, Some(DnsError::Failed { .. })) && resolved.addresses == ip(2));
        answers.send(Ok(ip(3))).unwrap();
        let resolved = resolver.resolve("db", LONG).await.unwrap();
        assert!(resolved.stale.is_none() && resolved.addresses == ip(3));
    }
}
