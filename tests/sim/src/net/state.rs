//! The network's state: who listens, which links are blocked, which calls are under way.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::process::Process;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use super::HostId;
use super::delivery::LinkFaults;
use super::message_log::MessageLog;
use super::write_capture::WriteCapture;
use crate::trace::Trace;
use flotilla_env::Rng;

/// How often blocked calls are looked at.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(250);

/// The longest time between two attempts of a connection to get through.
const RETRANSMIT_DELAY_MAX: Duration = Duration::from_secs(1);

/// How often things happened, by name.
pub type NetCounters = BTreeMap<&'static str, u64>;

/// The network. Shared by every port.
pub struct SimNet {
    pub(super) state: Mutex<NetState>,
    pub(super) rng: Rng,
    pub(super) trace: Arc<Trace>,
    /// What was said.
    pub messages: MessageLog,
    /// What clients wrote, if it is kept.
    pub writes: WriteCapture,
    retransmit_rng: Rng,
    changed: Notify,
}

pub(super) struct NetState {
    servers: BTreeMap<String, Server>,
    links: BTreeMap<(HostId, HostId), Link>,
    paused: BTreeSet<HostId>,
    pub link_faults: LinkFaults,
    calls: BTreeMap<u64, Call>,
    next_call: u64,
    counts: NetCounters,
    /// What was sent on each link, or would have been, while a block or a pause was in its way.
    held: BTreeMap<(HostId, HostId), u64>,
}

/// Who listens at an address.
#[derive(Clone)]
pub(super) struct Server {
    pub host: HostId,
    pub routes: Routes,
    /// Whose tasks work on requests.
    pub process: Process,
    /// Cancelled when that life of the machine ends.
    pub alive: CancellationToken,
}

#[derive(Clone, Default)]
struct Link {
    blocked: bool,
    /// What is answered to calls of the receiving machine passes all the same.
    allow_replies: bool,
    extra_delay: Duration,
    /// Unary messages lost besides those of the weather, in a thousand.
    loss_permille: u64,
}

struct Call {
    from: HostId,
    to: HostId,
    broken: CancellationToken,
    /// One of its machines crashed: nothing arrives any more.
    dead: bool,
    /// How long it bears a block, and since when there is one.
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
    /// A calm network.
    pub fn new(rng: Rng, trace: Arc<Trace>) -> Arc<Self> {
        let state = NetState {
            servers: BTreeMap::new(),
            links: BTreeMap::new(),
            paused: BTreeSet::new(),
            link_faults: LinkFaults::none(),
            calls: BTreeMap::new(),
            next_call: 0,
            counts: NetCounters::new(),
            held: BTreeMap::new(),
        };
        let retransmit_rng = rng.fork("resends", 0);
        let (state, messages, changed) = (Mutex::new(state), MessageLog::default(), Notify::new());
        Arc::new(Self {
            state,
            rng,
            trace,
            messages,
            writes: WriteCapture::default(),
            retransmit_rng,
            changed,
        })
    }

    /// Breaks calls that have been blocked for longer than they bear. Never ends.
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
            self.count("broken_by_silence");
            call.cancel();
        }
    }

    /// Another weather from now on.
    pub fn set_link_faults(&self, link_faults: LinkFaults) {
        self.state.lock().link_faults = link_faults;
    }

    /// Nothing passes from one machine to the other, until [`SimNet::heal`].
    pub fn block(&self, from: HostId, to: HostId) {
        self.state.lock().links.entry((from, to)).or_default().blocked = true;
    }

    /// What passes from one machine to the other takes longer and, if unary, is lost more often, until this is called with
    /// zeros, or [`SimNet::heal_all`] is.
    pub fn degrade(&self, from: HostId, to: HostId, extra_delay: Duration, loss_permille: u64) {
        let mut state = self.state.lock();
        let link = state.links.entry((from, to)).or_default();
        (link.extra_delay, link.loss_permille) = (extra_delay, loss_permille);
    }

    /// One link is no longer blocked.
    pub fn heal(&self, from: HostId, to: HostId) {
        let mut state = self.state.lock();
        let link = state.links.entry((from, to)).or_default();
        (link.blocked, link.allow_replies) = (false, false);
        drop(state);
        self.changed.notify_waiters();
    }

    /// Until a blocked link is healed, only answers pass on it: each connection comes back at a time of its own, and calls in the other
    /// direction may be the last.
    pub fn allow_replies(&self, from: HostId, to: HostId) {
        self.state.lock().links.entry((from, to)).or_default().allow_replies = true;
        self.changed.notify_waiters();
    }

    /// Every link as it should be.
    pub fn heal_all(&self) {
        let mut state = self.state.lock();
        state.links.clear();
        state.paused.clear();
        drop(state);
        self.changed.notify_waiters();
    }

    /// Holds everything from and to a machine, or lets it go.
    pub fn pause(&self, host: HostId, paused: bool) {
        let mut state = self.state.lock();
        match paused {
            true => state.paused.insert(host),
            false => state.paused.remove(&host),
        };
        drop(state);
        self.changed.notify_waiters();
    }

    /// Breaks every connection between two machines.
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

    /// A life of a machine is over: nothing of it arrives any more. Its peers learn that at once (`reset_connections`) or by silence.
    pub fn fence(&self, host: HostId, reset_connections: bool) {
        let mut state = self.state.lock();
        state.servers.retain(|_, server| server.host != host);
        for call in state.calls.values_mut().filter(|call| call.from == host || call.to == host) {
            if call.dead {
                continue;
            }
            call.dead = true;
            let wait = match reset_connections {
                true => self.rng.micros(100, 20_000),
                false => self.rng.millis(2_000, 8_000),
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

    /// What the network did, by name.
    pub fn counts(&self) -> NetCounters {
        self.state.lock().counts.clone()
    }

    /// How often a block or a pause was in the way of something on such links.
    pub fn held_count(&self, filter: impl Fn(HostId, HostId) -> bool) -> u64 {
        let state = self.state.lock();
        state.held.iter().filter(|((from, to), _)| filter(*from, *to)).map(|(_, times)| times).sum()
    }

    /// Whether something can be sent from one machine to another now; what cannot is counted.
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

    /// Nobody listens there any more, if it was this life of its machine that did.
    pub(super) fn close(&self, address: &str, alive: &CancellationToken) {
        let mut state = self.state.lock();
        // A fenced life has lost its place already, perhaps to its successor.
        if !alive.is_cancelled() {
            state.servers.remove(address);
        }
    }

    pub(super) fn server(&self, address: &str) -> Option<Server> {
        self.state.lock().servers.get(address).cloned()
    }

    /// Whether one of them is stopped.
    fn is_paused(&self, a: HostId, b: HostId) -> bool {
        let state = self.state.lock();
        state.paused.contains(&a) || state.paused.contains(&b)
    }

    /// How long a frame takes on a link.
    pub(super) fn latency(&self, from: HostId, to: HostId) -> Duration {
        let mut state = self.state.lock();
        // It is sent all the same, and waits where it arrives.
        state.can_send(from, to);
        let extra_delay = state.links.get(&(from, to)).map_or(Duration::ZERO, |link| link.extra_delay);
        if !extra_delay.is_zero() {
            *state.counts.entry("slowed").or_default() += 1;
        }
        state.link_faults.latency(&self.rng, extra_delay)
    }

    /// Whether a unary message is lost.
    pub(super) fn should_drop(&self, from: HostId, to: HostId, is_reply: bool) -> bool {
        let state = self.state.lock();
        let base_loss = match is_reply {
            true => state.link_faults.lose_reply_permille,
            false => state.link_faults.lose_request_permille,
        };
        let link = state.links.get(&(from, to)).map_or(0, |link| link.loss_permille);
        self.rng.permille(base_loss + link)
    }

    /// Whether a unary request arrives twice.
    pub(super) fn should_duplicate(&self) -> bool {
        let permille = self.state.lock().link_faults.duplicate_permille;
        self.rng.permille(permille)
    }

    /// How much later it does.
    pub(super) fn duplicate_delay(&self) -> Duration {
        match self.retransmit_rng.permille(200) {
            true => self.retransmit_rng.millis(0, 5_000),
            false => self.retransmit_rng.micros(0, 50_000),
        }
    }

    /// Whether a frame breaks its stream.
    pub(super) fn should_reset(&self) -> bool {
        let permyriad = self.state.lock().link_faults.reset_permyriad;
        permyriad > 0 && self.rng.below(10_000) < permyriad
    }

    pub(super) fn open_call(&self, from: HostId, to: HostId, broken: CancellationToken) -> u64 {
        // As keep-alive does, mostly; some connections hang for much longer, as behind a firewall that forgot them.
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

    /// Waits until a frame of this call may pass; never ends for a call whose machine crashed.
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
                // One thread runs everything: nothing has changed since the look.
                self.changed.notified().await;
                continue;
            }
            let Some(since) = blocked_since.take() else { return };
            sleep(self.retransmit_delay(since.elapsed())).await;
        }
    }

    /// How long after a cut a connection carries on: it sends again after a while that doubles with each attempt, so each
    /// one comes back at another time, and what one tells is overtaken by what others do.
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
    async fn only_replies_pass_until_link_is_healed() {
        let net = SimNet::new(Rng::new(1), Arc::new(Trace::new(None).expect("no file")));
        let [a, b] = [(1, 2), (2, 1)].map(|(from, to)| net.open_call(from, to, CancellationToken::new()));
        net.block(2, 1);
        net.allow_replies(2, 1);
        let limit = Duration::from_secs(5);
        assert!(timeout(limit, net.wait_unblocked(a, 2, 1)).await.is_ok(), "1 has called, and 2 answers");
        assert!(timeout(limit, net.wait_unblocked(b, 2, 1)).await.is_err(), "2 calls");
        net.heal(2, 1);
        assert!(timeout(limit, net.wait_unblocked(b, 2, 1)).await.is_ok());
    }
}
