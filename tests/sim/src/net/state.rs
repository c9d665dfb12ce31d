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

use super::MachineId;
use super::delivery::Weather;
use super::messages::Messages;
use super::writes::Writes;
use crate::trace::Trace;
use flotilla_env::Rng;

/// How often blocked calls are looked at.
const KEEPALIVE: Duration = Duration::from_millis(250);

/// The longest time between two attempts of a connection to get through.
const RESEND_MAX: Duration = Duration::from_secs(1);

/// How often things happened, by name.
pub type Counts = BTreeMap<&'static str, u64>;

/// The network. Shared by every port.
pub struct SimNet {
    pub(super) state: Mutex<State>,
    pub(super) rng: Rng,
    pub(super) trace: Arc<Trace>,
    /// What was said.
    pub messages: Messages,
    /// What clients wrote, if it is kept.
    pub writes: Writes,
    resends: Rng,
    changed: Notify,
}

pub(super) struct State {
    servers: BTreeMap<String, Server>,
    links: BTreeMap<(MachineId, MachineId), Link>,
    paused: BTreeSet<MachineId>,
    pub weather: Weather,
    calls: BTreeMap<u64, Call>,
    next_call: u64,
    counts: Counts,
    /// What was sent on each link, or would have been, while a block or a pause was in its way.
    held: BTreeMap<(MachineId, MachineId), u64>,
}

/// Who listens at an address.
#[derive(Clone)]
pub(super) struct Server {
    pub machine: MachineId,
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
    answers: bool,
    slow: Duration,
    /// Unary messages lost besides those of the weather, in a thousand.
    loss_permille: u64,
}

struct Call {
    from: MachineId,
    to: MachineId,
    broken: CancellationToken,
    /// One of its machines crashed: nothing arrives any more.
    dead: bool,
    /// How long it bears a block, and since when there is one.
    patience: Duration,
    blocked_since: Option<Instant>,
}

impl State {
    fn is_open(&self, from: MachineId, to: MachineId) -> bool {
        let blocked = self.links.get(&(from, to)).is_some_and(|link| link.blocked);
        !blocked && !self.paused.contains(&from) && !self.paused.contains(&to)
    }

    fn may_send(&mut self, from: MachineId, to: MachineId) -> bool {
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
        let state = State {
            servers: BTreeMap::new(),
            links: BTreeMap::new(),
            paused: BTreeSet::new(),
            weather: Weather::calm(),
            calls: BTreeMap::new(),
            next_call: 0,
            counts: Counts::new(),
            held: BTreeMap::new(),
        };
        let resends = rng.fork("resends", 0);
        let (state, messages, changed) = (Mutex::new(state), Messages::default(), Notify::new());
        Arc::new(Self { state, rng, trace, messages, writes: Writes::default(), resends, changed })
    }

    /// Breaks calls that have been blocked for longer than they bear. Never ends.
    pub async fn keep_alive(self: Arc<Self>) {
        loop {
            sleep(KEEPALIVE).await;
            self.break_blocked();
        }
    }

    fn break_blocked(&self) {
        let now = Instant::now();
        let mut broken = Vec::new();
        let mut state = self.state.lock();
        let State { calls, links, paused, .. } = &mut *state;
        for call in calls.values_mut() {
            let cut = |from, to| links.get(&(from, to)).is_some_and(|link| link.blocked);
            let still = paused.contains(&call.from) || paused.contains(&call.to);
            if !still && !cut(call.from, call.to) && !cut(call.to, call.from) {
                call.blocked_since = None;
                continue;
            }
            if now - *call.blocked_since.get_or_insert(now) >= call.patience {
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
    pub fn set_weather(&self, weather: Weather) {
        self.state.lock().weather = weather;
    }

    /// Nothing passes from one machine to the other, until [`SimNet::heal`].
    pub fn block(&self, from: MachineId, to: MachineId) {
        self.state.lock().links.entry((from, to)).or_default().blocked = true;
    }

    /// What passes from one machine to the other takes longer and, if unary, is lost more often, until this is called with
    /// zeros, or [`SimNet::heal_all`] is.
    pub fn spoil(&self, from: MachineId, to: MachineId, slow: Duration, loss_permille: u64) {
        let mut state = self.state.lock();
        let link = state.links.entry((from, to)).or_default();
        (link.slow, link.loss_permille) = (slow, loss_permille);
    }

    /// One link is no longer blocked.
    pub fn heal(&self, from: MachineId, to: MachineId) {
        let mut state = self.state.lock();
        let link = state.links.entry((from, to)).or_default();
        (link.blocked, link.answers) = (false, false);
        drop(state);
        self.changed.notify_waiters();
    }

    /// Until a blocked link is healed, only answers pass on it: each connection comes back at a time of its own, and calls in the other
    /// direction may be the last.
    pub fn let_answers(&self, from: MachineId, to: MachineId) {
        self.state.lock().links.entry((from, to)).or_default().answers = true;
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
    pub fn pause(&self, machine: MachineId, paused: bool) {
        let mut state = self.state.lock();
        match paused {
            true => state.paused.insert(machine),
            false => state.paused.remove(&machine),
        };
        drop(state);
        self.changed.notify_waiters();
    }

    /// Breaks every connection between two machines.
    pub fn reset(&self, one: MachineId, other: MachineId) {
        let broken: Vec<_> = {
            let state = self.state.lock();
            let between = |call: &&Call| [(one, other), (other, one)].contains(&(call.from, call.to));
            state.calls.values().filter(between).map(|call| call.broken.clone()).collect()
        };
        for call in broken {
            self.count("reset");
            call.cancel();
        }
    }

    /// A life of a machine is over: nothing of it arrives any more. Its peers learn that at once (`loud`) or by silence.
    pub fn fence(&self, machine: MachineId, loud: bool) {
        let mut state = self.state.lock();
        state.servers.retain(|_, server| server.machine != machine);
        for call in state.calls.values_mut().filter(|call| call.from == machine || call.to == machine) {
            if call.dead {
                continue;
            }
            call.dead = true;
            let wait = match loud {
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
    pub fn counts(&self) -> Counts {
        self.state.lock().counts.clone()
    }

    /// How often a block or a pause was in the way of something on such links.
    pub fn held(&self, such: impl Fn(MachineId, MachineId) -> bool) -> u64 {
        let state = self.state.lock();
        state.held.iter().filter(|((from, to), _)| such(*from, *to)).map(|(_, times)| times).sum()
    }

    /// Whether something can be sent from one machine to another now; what cannot is counted.
    pub(super) fn may_send(&self, from: MachineId, to: MachineId) -> bool {
        self.state.lock().may_send(from, to)
    }

    pub(super) fn count(&self, what: &'static str) {
        *self.state.lock().counts.entry(what).or_default() += 1;
    }

    pub(super) fn listen(&self, address: String, server: Server) -> bool {
        let mut state = self.state.lock();
        let free = !state.servers.contains_key(&address);
        if free {
            state.servers.insert(address, server);
        }
        free
    }

    pub(super) fn is_taken(&self, address: &str) -> bool {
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
    fn is_paused(&self, one: MachineId, other: MachineId) -> bool {
        let state = self.state.lock();
        state.paused.contains(&one) || state.paused.contains(&other)
    }

    /// How long a frame takes on a link.
    pub(super) fn latency(&self, from: MachineId, to: MachineId) -> Duration {
        let mut state = self.state.lock();
        // It is sent all the same, and waits where it arrives.
        state.may_send(from, to);
        let slow = state.links.get(&(from, to)).map_or(Duration::ZERO, |link| link.slow);
        if !slow.is_zero() {
            *state.counts.entry("slowed").or_default() += 1;
        }
        state.weather.latency(&self.rng, slow)
    }

    /// Whether a unary message is lost.
    pub(super) fn loses(&self, from: MachineId, to: MachineId, reply: bool) -> bool {
        let state = self.state.lock();
        let weather = match reply {
            true => state.weather.lose_reply_permille,
            false => state.weather.lose_request_permille,
        };
        let link = state.links.get(&(from, to)).map_or(0, |link| link.loss_permille);
        self.rng.permille(weather + link)
    }

    /// Whether a unary request arrives twice.
    pub(super) fn doubles(&self) -> bool {
        let permille = self.state.lock().weather.duplicate_permille;
        self.rng.permille(permille)
    }

    /// How much later it does.
    pub(super) fn late_again(&self) -> Duration {
        match self.resends.permille(200) {
            true => self.resends.millis(0, 5_000),
            false => self.resends.micros(0, 50_000),
        }
    }

    /// Whether a frame breaks its stream.
    pub(super) fn resets(&self) -> bool {
        let permyriad = self.state.lock().weather.reset_permyriad;
        permyriad > 0 && self.rng.below(10_000) < permyriad
    }

    pub(super) fn begin(&self, from: MachineId, to: MachineId, broken: CancellationToken) -> u64 {
        // As keep-alive does, mostly; some connections hang for much longer, as behind a firewall that forgot them.
        let patience = match self.rng.permille(150) {
            true => self.rng.millis(5_000, 20_000),
            false => self.rng.millis(2_000, 3_500),
        };
        let call = Call { from, to, broken, dead: false, patience, blocked_since: None };
        let mut state = self.state.lock();
        state.next_call += 1;
        let id = state.next_call;
        state.calls.insert(id, call);
        id
    }

    pub(super) fn end(&self, call: u64) {
        self.state.lock().calls.remove(&call);
    }

    /// Waits until a frame of this call may pass; never ends for a call whose machine crashed.
    pub(super) async fn pass(&self, call: u64, from: MachineId, to: MachineId) {
        let mut cut_since = None;
        loop {
            let (dead, cut) = {
                let state = self.state.lock();
                let call = state.calls.get(&call);
                let answers = call.is_some_and(|call| call.from == to);
                let link = state.links.get(&(from, to));
                let cut = link.is_some_and(|link| link.blocked && !(link.answers && answers));
                (call.is_none_or(|call| call.dead), cut)
            };
            if cut {
                cut_since.get_or_insert_with(Instant::now);
            }
            if dead || cut || self.is_paused(from, to) {
                self.count("held");
                // One thread runs everything: nothing has changed since the look.
                self.changed.notified().await;
                continue;
            }
            let Some(since) = cut_since.take() else { return };
            sleep(self.resend(since.elapsed())).await;
        }
    }

    /// How long after a cut a connection carries on: it sends again after a while that doubles with each attempt, so each
    /// one comes back at another time, and what one tells is overtaken by what others do.
    fn resend(&self, cut: Duration) -> Duration {
        let longest = cut.min(RESEND_MAX).as_micros();
        self.resends.micros(0, u64::try_from(longest).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_answers_pass_until_all_is_healed() {
        let net = SimNet::new(Rng::new(1), Arc::new(Trace::new(None).expect("no file")));
        let [one, other] = [(1, 2), (2, 1)].map(|(from, to)| net.begin(from, to, CancellationToken::new()));
        net.block(2, 1);
        net.let_answers(2, 1);
        let patience = Duration::from_secs(5);
        assert!(timeout(patience, net.pass(one, 2, 1)).await.is_ok(), "1 has called, and 2 answers");
        assert!(timeout(patience, net.pass(other, 2, 1)).await.is_err(), "2 calls");
        net.heal(2, 1);
        assert!(timeout(patience, net.pass(other, 2, 1)).await.is_ok());
    }
}
