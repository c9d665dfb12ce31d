//! The shared state of the network: listeners, blocked links and calls in flight.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_env::net::Routes;
use flotilla_env::pausable_process::Process;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::HostId;
use super::bandwidth::Bandwidth;
use super::call::Direction;
use super::link_faults::LinkFaults;
use super::message_log::MessageLog;
use super::write_capture::WriteCapture;
use crate::host::Crash;
use crate::trace::Trace;
use flotilla_env::Rng;

/// How often blocked calls are checked for a keep-alive timeout.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(250);

/// The maximum interval between a connection's retransmissions.
const RETRANSMIT_DELAY_MAX: Duration = Duration::from_secs(1);

/// Counts of network events, by name.
pub type NetCounters = BTreeMap<&'static str, u64>;

/// The simulated network, shared by all hosts.
pub struct SimNet {
    pub(super) state: Mutex<NetState>,
    pub(super) rng: Rng,
    pub(super) trace: Arc<Trace>,
    /// The log of recent messages.
    pub messages: MessageLog,
    /// The acknowledged client writes, if capturing is enabled.
    pub writes: WriteCapture,
    /// The number and the network of the cluster that was created after this one.
    pub(crate) next_cluster: OnceLock<(u16, Arc<SimNet>)>,
    retransmit_rng: Rng,
    changed: Notify,
}

#[derive(Default)]
pub(super) struct NetState {
    servers: BTreeMap<String, Server>,
    /// Two hosts whose names lead to each other.
    swapped_names: Option<(HostId, HostId)>,
    links: BTreeMap<(HostId, HostId), Link>,
    paused: BTreeSet<HostId>,
    /// The start and the end of each host's latest pause.
    last_pauses: BTreeMap<HostId, (Instant, Option<Instant>)>,
    /// Whether the calls that ask for a relay are refused.
    pub refuses_relays: bool,
    pub link_faults: LinkFaults,
    /// A unary method whose requests often arrive late.
    slow_method: Option<&'static str>,
    calls: BTreeMap<u64, Call>,
    next_call: u64,
    counts: NetCounters,
    /// The number of send attempts on each link while it was blocked or one of its hosts was paused.
    held: BTreeMap<(HostId, HostId), u64>,
}

/// A listening server.
#[derive(Clone)]
pub(super) struct Server {
    pub host: HostId,
    pub routes: Routes,
    /// The process in which request handlers run.
    pub process: Process,
    /// Cancelled when the node incarnation ends.
    pub alive: CancellationToken,
}

#[derive(Clone, Default)]
struct Link {
    blocked: bool,
    /// Whether replies pass even though the link is blocked.
    allow_replies: bool,
    extra_delay: Duration,
    /// The loss rate of unary messages, in addition to that of `LinkFaults`.
    loss_permille: u64,
    bandwidth: Option<Bandwidth>,
}

struct Call {
    from: HostId,
    to: HostId,
    broken: CancellationToken,
    /// Whether the client or the server has crashed. No more frames are delivered.
    dead: bool,
    /// How long the call may stay blocked before it is reset.
    block_timeout: Duration,
    blocked_since: Option<Instant>,
}

impl NetState {
    fn is_open(&self, from: HostId, to: HostId) -> bool {
        let blocked = self.links.get(&(from, to)).is_some_and(|link| link.blocked);
        !blocked && !self.paused.contains(&from) && !self.paused.contains(&to)
    }

    fn can_send(&mut self, from: HostId, to: HostId) -> bool {
        let open = self.is_open(from, to);
        if !open {
            *self.held.entry((from, to)).or_default() += 1;
        }
        open
    }
}

impl SimNet {
    /// Creates a network without faults.
    pub fn new(rng: Rng, trace: Arc<Trace>) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            retransmit_rng: rng.fork("resends", 0),
            rng,
            trace,
            messages: MessageLog::default(),
            writes: WriteCapture::default(),
            next_cluster: OnceLock::new(),
            changed: Notify::new(),
        })
    }

    /// Resets calls that stay blocked past their timeout. Runs until the task is aborted.
    pub async fn keep_alive(self: Arc<Self>) {
        loop {
            sleep(KEEPALIVE_INTERVAL).await;
            self.break_blocked();
        }
    }

    fn break_blocked(&self) {
        let now = Instant::now();
        let mut broken = Vec::new();
        let mut state = self.state.lock();
        let NetState { calls, links, paused, .. } = &mut *state;
        for call in calls.values_mut() {
            let is_blocked = |from, to| links.get(&(from, to)).is_some_and(|link| link.blocked);
            let is_paused = paused.contains(&call.from) || paused.contains(&call.to);
            if !is_paused && !is_blocked(call.from, call.to) && !is_blocked(call.to, call.from) {
                call.blocked_since = None;
                continue;
            }
            if now - *call.blocked_since.get_or_insert(now) >= call.block_timeout {
                broken.push(call.broken.clone());
            }
        }
        drop(state);
        for call in broken {
            self.count("keepalive_timeout");
            call.cancel();
        }
    }

    /// Replaces the latency and loss parameters of all links.
    pub fn set_link_faults(&self, link_faults: LinkFaults) {
        self.state.lock().link_faults = link_faults;
    }

    /// Delays a fifth of the requests of one unary method by up to 600 ms. `None` ends that.
    pub fn set_slow_method(&self, method: Option<&'static str>) {
        self.state.lock().slow_method = method;
    }

    /// Draws the additional delay of a request of `method`.
    pub(super) fn method_delay(&self, method: &str) -> Duration {
        let is_slow = self.state.lock().slow_method == Some(method);
        if !is_slow || !self.rng.permille(200) {
            return Duration::ZERO;
        }
        self.count("slow_method");
        self.rng.millis(0, self.rng.one_of(&[100, 600]))
    }

    /// Limits the bandwidth from `from` to `to`. `None` or [`SimNet::heal_all`] removes the limit.
    pub fn limit_bandwidth(&self, from: HostId, to: HostId, bytes_per_second: Option<u32>) {
        self.state.lock().links.entry((from, to)).or_default().bandwidth =
            bytes_per_second.map(Bandwidth::new);
    }

    /// Returns whether the bandwidth between two hosts is limited in either direction.
    pub(super) fn is_limited(&self, a: HostId, b: HostId) -> bool {
        let state = self.state.lock();
        [(a, b), (b, a)].iter().any(|ends| state.links.get(ends).is_some_and(|link| link.bandwidth.is_some()))
    }

    /// Waits until the link has sent the next chunk of a frame with `bytes` left, and returns its size.
    pub(super) async fn transmit(&self, from: HostId, to: HostId, bytes: usize) -> usize {
        let reserve = |link: &mut Link| Some(link.bandwidth.as_mut()?.reserve(bytes));
        let reserved = self.state.lock().links.get_mut(&(from, to)).and_then(reserve);
        let Some((chunk_bytes, sent_at)) = reserved else { return bytes };
        self.count("throttled");
        sleep_until(sent_at).await;
        chunk_bytes
    }

    /// Blocks the link from `from` to `to` until [`SimNet::heal`] is called.
    pub fn block(&self, from: HostId, to: HostId) {
        self.state.lock().links.entry((from, to)).or_default().blocked = true;
    }

    /// Adds latency and unary message loss to a link. Passing zeros or calling [`SimNet::heal_all`] removes
    /// them.
    pub fn degrade(&self, from: HostId, to: HostId, extra_delay: Duration, loss_permille: u64) {
        let mut state = self.state.lock();
        let link = state.links.entry((from, to)).or_default();
        link.extra_delay = extra_delay;
        link.loss_permille = loss_permille;
    }

    /// Returns the blocked links from and to `host`.
    pub fn blocked_links(&self, host: HostId) -> Vec<(HostId, HostId)> {
        let state = self.state.lock();
        let blocked = state.links.iter().filter(|(_, link)| link.blocked).map(|(ends, _)| *ends);
        blocked.filter(|(from, to)| *from == host || *to == host).collect()
    }

    /// Unblocks a link.
    pub fn heal(&self, from: HostId, to: HostId) {
        let mut state = self.state.lock();
        let link = state.links.entry((from, to)).or_default();
        link.blocked = false;
        link.allow_replies = false;
        drop(state);
        self.changed.notify_waiters();
    }

    /// Lets replies pass on a blocked link while requests stay blocked. This models connections that recover
    /// from a partition at different times.
    pub fn allow_replies(&self, from: HostId, to: HostId) {
        self.state.lock().links.entry((from, to)).or_default().allow_replies = true;
        self.changed.notify_waiters();
    }

    /// Unblocks and restores all links, and resumes the traffic of paused hosts.
    pub fn heal_all(&self) {
        let mut state = self.state.lock();
        state.links.clear();
        state.paused.clear();
        drop(state);
        self.changed.notify_waiters();
    }

    /// Refuses all later calls that ask for a relay, so that a blocked link keeps its two hosts apart.
    pub fn refuse_relays(&self) {
        self.state.lock().refuses_relays = true;
    }

    /// Holds back or releases all traffic to and from a host.
    pub fn set_paused(&self, host: HostId, paused: bool) {
        let mut state = self.state.lock();
        if !paused {
            state.paused.remove(&host);
            if let Some((_, end @ None)) = state.last_pauses.get_mut(&host) {
                *end = Some(Instant::now());
            }
        } else if state.paused.insert(host) {
            state.last_pauses.insert(host, (Instant::now(), None));
        }
        drop(state);
        self.changed.notify_waiters();
    }

    /// Makes the names of two hosts lead to each other and resets all calls to them, as if the hosts had
    /// swapped IP addresses. `None` corrects the names, which does not affect open connections.
    pub fn swap_names(&self, hosts: Option<(HostId, HostId)>) {
        let mut state = self.state.lock();
        state.swapped_names = hosts;
        let is_moved = |call: &&Call| hosts.is_some_and(|(a, b)| call.to == a || call.to == b);
        let broken: Vec<_> = state.calls.values().filter(is_moved).map(|call| call.broken.clone()).collect();
        drop(state);
        broken.iter().for_each(CancellationToken::cancel);
    }

    /// Returns the address that a new connection to `name` reaches.
    pub(super) fn resolve(&self, name: &str) -> String {
        match (self.state.lock().swapped_names, name.rsplit_once(':')) {
            (Some((a, b)), Some((host, port))) if host == super::ip(a) => format!("{}:{port}", super::ip(b)),
            (Some((a, b)), Some((host, port))) if host == super::ip(b) => format!("{}:{port}", super::ip(a)),
            _ => name.to_owned(),
        }
    }

    /// Resets every connection between two hosts.
    pub fn reset(&self, a: HostId, b: HostId) {
        let broken: Vec<_> = {
            let state = self.state.lock();
            let between = |call: &&Call| [(a, b), (b, a)].contains(&(call.from, call.to));
            state.calls.values().filter(between).map(|call| call.broken.clone()).collect()
        };
        for call in broken {
            self.count("reset");
            call.cancel();
        }
    }

    /// Stops all delivery to and from a host's current incarnation. Its calls are reset within 20 ms after a
    /// kill, and after 2 to 8 seconds after a power cut.
    pub fn detach(&self, host: HostId, crash: Crash) {
        let mut state = self.state.lock();
        state.servers.retain(|_, server| server.host != host);
        for call in state.calls.values_mut().filter(|call| call.from == host || call.to == host) {
            if call.dead {
                continue;
            }
            call.dead = true;
            let wait = match crash {
                Crash::Kill => self.rng.micros(100, 20_000),
                Crash::PowerCut => self.rng.millis(2_000, 8_000),
            };
            let broken = call.broken.clone();
            tokio::spawn(async move {
                sleep(wait).await;
                broken.cancel();
            });
        }
        drop(state);
        self.changed.notify_waiters();
    }

    /// Returns the counts of network events.
    pub fn counts(&self) -> NetCounters {
        self.state.lock().counts.clone()
    }

    /// Returns how many send attempts were held back by a block or a pause on the links that match `filter`.
    pub fn held_count(&self, filter: impl Fn(HostId, HostId) -> bool) -> u64 {
        let state = self.state.lock();
        state.held.iter().filter(|((from, to), _)| filter(*from, *to)).map(|(_, times)| times).sum()
    }

    /// Returns whether the link is open, and counts the attempt if it is not.
    pub(super) fn can_send(&self, from: HostId, to: HostId) -> bool {
        self.state.lock().can_send(from, to)
    }

    pub(super) fn count(&self, name: &'static str) {
        *self.state.lock().counts.entry(name).or_default() += 1;
    }

    pub(super) fn listen(&self, address: String, server: Server) -> bool {
        let mut state = self.state.lock();
        let free = !state.servers.contains_key(&address);
        if free {
            state.servers.insert(address, server);
        }
        free
    }

    pub(super) fn is_address_in_use(&self, address: &str) -> bool {
        self.state.lock().servers.contains_key(address)
    }

    /// Removes the listener at `address`, unless its incarnation has been detached.
    pub(super) fn close(&self, address: &str, alive: &CancellationToken) {
        let mut state = self.state.lock();
        // The crash already removed the listener, and the next incarnation may be using the address.
        if !alive.is_cancelled() {
            state.servers.remove(address);
        }
    }

    pub(super) fn server(&self, address: &str) -> Option<Server> {
        self.state.lock().servers.get(address).cloned()
    }

    /// Returns whether either host is paused.
    pub(crate) fn is_paused(&self, a: HostId, b: HostId) -> bool {
        let state = self.state.lock();
        state.paused.contains(&a) || state.paused.contains(&b)
    }

    /// Returns whether a frame of `call` that was due `at` has waited in the socket of a paused receiver.
    pub(super) fn is_buffered(&self, call: u64, from: HostId, to: HostId, at: Instant) -> bool {
        let state = self.state.lock();
        let pause = state.last_pauses.get(&to);
        pause.is_some_and(|(start, end)| *start <= at && end.is_some_and(|end| at <= end))
            && state.is_open(from, to)
            && state.calls.get(&call).is_some_and(|call| !call.dead)
    }

    /// Draws the latency of a frame on a link.
    pub(super) fn latency(&self, from: HostId, to: HostId) -> Duration {
        let mut state = self.state.lock();
        // Only counts the attempt. A frame on a blocked link is held back at the receiver.
        state.can_send(from, to);
        let extra_delay = state.links.get(&(from, to)).map_or(Duration::ZERO, |link| link.extra_delay);
        if !extra_delay.is_zero() {
            *state.counts.entry("slowed").or_default() += 1;
        }
        state.link_faults.latency(&self.rng, extra_delay)
    }

    /// Draws whether a unary message is lost.
    pub(super) fn should_drop(&self, from: HostId, to: HostId, direction: Direction) -> bool {
        let state = self.state.lock();
        let base_loss = match direction {
            Direction::ToClient => state.link_faults.lose_reply_permille,
            Direction::ToServer => state.link_faults.lose_request_permille,
        };
        let link = state.links.get(&(from, to)).map_or(0, |link| link.loss_permille);
        self.rng.permille(base_loss + link)
    }

    /// Draws whether a unary request is duplicated.
    pub(super) fn should_duplicate(&self) -> bool {
        let permille = self.state.lock().link_faults.duplicate_permille;
        self.rng.permille(permille)
    }

    /// Draws the additional delay of a duplicate.
    pub(super) fn duplicate_delay(&self) -> Duration {
        match self.retransmit_rng.permille(200) {
            true => self.retransmit_rng.millis(0, 5_000),
            false => self.retransmit_rng.micros(0, 50_000),
        }
    }

    /// Draws whether a frame resets its stream.
    pub(super) fn should_reset(&self) -> bool {
        let permyriad = self.state.lock().link_faults.reset_permyriad;
        permyriad > 0 && self.rng.below(10_000) < permyriad
    }

    pub(super) fn open_call(&self, from: HostId, to: HostId, broken: CancellationToken) -> u64 {
        // Most blocked calls hit the keep-alive timeout. Some hang much longer, as behind a firewall that has
        // dropped their state.
        let block_timeout = match self.rng.permille(150) {
            true => self.rng.millis(5_000, 20_000),
            false => self.rng.millis(2_000, 3_500),
        };
        let call = Call { from, to, broken, dead: false, block_timeout, blocked_since: None };
        let mut state = self.state.lock();
        state.next_call += 1;
        let id = state.next_call;
        state.calls.insert(id, call);
        id
    }

    pub(super) fn close_call(&self, call: u64) {
        self.state.lock().calls.remove(&call);
    }

    /// Waits until a frame of `call` can be delivered. Never returns if either end has crashed.
    pub(super) async fn wait_unblocked(&self, call: u64, from: HostId, to: HostId) {
        let mut blocked_since = None;
        loop {
            let (dead, is_blocked) = {
                let state = self.state.lock();
                let call = state.calls.get(&call);
                let is_reply = call.is_some_and(|call| call.from == to);
                let link = state.links.get(&(from, to));
                let is_blocked = link.is_some_and(|link| link.blocked && !(link.allow_replies && is_reply));
                (call.is_none_or(|call| call.dead), is_blocked)
            };
            if is_blocked {
                blocked_since.get_or_insert_with(Instant::now);
            }
            if dead || is_blocked || self.is_paused(from, to) {
                self.count("held");
                // Everything runs on one thread, so no notification can be missed between the check and here.
                self.changed.notified().await;
                continue;
            }
            let Some(since) = blocked_since.take() else { return };
            sleep(self.retransmit_delay(since.elapsed())).await;
        }
    }

    /// Draws the delay before a connection resumes after a partition. TCP retransmits with exponential
    /// backoff, so connections resume at different times and their messages are reordered.
    fn retransmit_delay(&self, blocked_for: Duration) -> Duration {
        let longest = blocked_for.min(RETRANSMIT_DELAY_MAX).as_micros();
        self.retransmit_rng.micros(0, u64::try_from(longest).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn calls_share_the_bandwidth_of_their_link_until_they_end() {
        let net = SimNet::new(Rng::new(1), Arc::new(Trace::new(None).expect("no trace file to create")));
        net.limit_bandwidth(1, 2, Some(1_000_000));
        let started = Instant::now();
        let send = async |from, to, mut bytes| {
            while bytes > 0 {
                bytes -= net.transmit(from, to, bytes).await;
            }
            (started.elapsed().as_millis() + 50) / 100 * 100
        };
        let cancelled = timeout(Duration::from_millis(300), send(1, 2, 9_000_000));
        let (small, large, reverse, _) =
            tokio::join!(send(1, 2, 200_000), send(1, 2, 1_000_000), send(2, 1, 1_000_000), cancelled);
        assert_eq!([small, large, reverse], [500, 1_300, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_replies_pass_until_link_is_healed() {
        let net = SimNet::new(Rng::new(1), Arc::new(Trace::new(None).expect("no trace file to create")));
        let [a, b] = [(1, 2), (2, 1)].map(|(from, to)| net.open_call(from, to, CancellationToken::new()));
        net.block(2, 1);
        net.allow_replies(2, 1);
        let limit = Duration::from_secs(5);
        assert!(timeout(limit, net.wait_unblocked(a, 2, 1)).await.is_ok(), "a reply from 2 must pass");
        assert!(timeout(limit, net.wait_unblocked(b, 2, 1)).await.is_err(), "a request from 2 must not pass");
        net.heal(2, 1);
        assert!(timeout(limit, net.wait_unblocked(b, 2, 1)).await.is_ok());
    }
}
