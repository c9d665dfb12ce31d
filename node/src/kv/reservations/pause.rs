//! Pauses of a group's clock, which keep expiry from starving the holder of a reservation.
//!
//! A key expires when a command advances its shard's replicated time past the key's deadline, and no one sees
//! the expiry earlier. During a pause, the holder's reads and its commit carry the time at which the pause
//! began, which lies within its request. Other writes, ticks and the removal of expired keys wait.
//!
//! A pause is advisory too. A command that does not wait advances the time, and the holder's comparisons then
//! see the expiry.

use flotilla_proto::kv_v1::{Contender, Holder, Reply};
use flotilla_types::GroupId;
use tokio::time::Instant;

use super::{Blocker, Lease, Reservations, Table, Waiter, key_reserved};

/// A pause, which lasts as long as the lease of its holder. Each holder has its own, because the pause of an
/// older one no longer stops other users once its budget is spent.
#[derive(Clone, Copy)]
pub(super) struct Pause {
    clock_ms: u64,
    started_at: Instant,
}

impl Table {
    /// Returns the pauses of `gid`, starting with that of the oldest holder.
    fn pauses_of(&self, gid: GroupId) -> impl Iterator<Item = (Holder, Pause, &Lease)> {
        let pauses = self.pauses.range((gid, Holder::default())..).take_while(move |((it, _), _)| *it == gid);
        pauses.filter_map(|((_, holder), pause)| Some((*holder, *pause, self.leases.get(holder)?)))
    }

    /// Returns a pause of `gid` that precedes `waiter`.
    pub(super) fn pause_blocker(&self, waiter: &Waiter, gid: GroupId) -> Option<Blocker> {
        self.pauses_of(gid).find_map(|(holder, pause, lease)| {
            if pause.started_at >= waiter.arrived_at || waiter.holder.is_some_and(|own| own <= holder) {
                return None;
            }
            let ignores_others_at = waiter.ignores_others_at();
            let recheck_at = match lease.account == waiter.account {
                true => waiter.deadline(),
                false if Instant::now() < ignores_others_at => {
                    ignores_others_at.min(self.budget.spend(lease.account)?)
                }
                false => return None,
            };
            Some(Blocker { ended: lease.ended.clone(), recheck_at })
        })
    }
}

impl Reservations {
    /// Pauses the clock of `gid` at `clock_ms`, unless `holder` has already paused it.
    pub(super) fn pause(&self, gid: GroupId, holder: Holder, clock_ms: u64) {
        let mut table = self.table.lock();
        if clock_ms != 0 && table.leases.contains_key(&holder) {
            table.pauses.entry((gid, holder)).or_insert(Pause { clock_ms, started_at: Instant::now() });
        }
    }

    /// Returns the timestamp for a request of `holder` to `gid`, whose leader's timestamp is `now_ms`.
    pub fn timestamp(&self, gid: GroupId, holder: Option<Holder>, now_ms: u64) -> u64 {
        let Some(holder) = holder else { return now_ms };
        self.table.lock().pauses.get(&(gid, holder)).map_or(now_ms, |pause| pause.clock_ms.min(now_ms))
    }

    /// Refuses a `Prepare` with `KeyReserved` if it must wait for a pause.
    pub fn check_clock(&self, gid: GroupId, contender: &Contender) -> Result<(), Reply> {
        self.pause_blocker(&Waiter::new(contender), gid).map_or(Ok(()), |_| Err(key_reserved()))
    }

    /// Waits until a read may commit a tick.
    pub async fn wait_to_tick(&self, gid: GroupId, contender: &Contender) -> Result<(), Reply> {
        self.wait_for_pause(&Waiter::new(contender), gid).await
    }

    /// Waits for the end of the current pauses of `gid`, but not for later ones.
    pub async fn wait_to_expire(&self, gid: GroupId) {
        let ends: Vec<_> =
            self.table.lock().pauses_of(gid).map(|(_, _, lease)| lease.ended.clone()).collect();
        for ended in ends {
            ended.cancelled().await;
        }
    }

    pub(super) fn pause_blocker(&self, waiter: &Waiter, gid: GroupId) -> Option<Blocker> {
        self.table.lock().pause_blocker(waiter, gid)
    }

    pub(super) async fn wait_for_pause(&self, waiter: &Waiter, gid: GroupId) -> Result<(), Reply> {
        while let Some(blocker) = self.pause_blocker(waiter, gid) {
            waiter.wait(blocker).await?;
        }
        Ok(())
    }
}
