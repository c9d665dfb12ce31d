//! [`DelayQuotas`], which limit how long a user delays others on keys that it may not write.
//!
//! Such a grant stops other users only for its first [`OTHER_USER_WAIT_MAX`], and is free until one of them
//! has to wait. That begins a *period*, in which all such grants of the user last that long together. They
//! then count even if no request waits here, because the same writer may wait for them at another node.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_proto::kv_v1::Holder;
use flotilla_types::limits::OTHER_USER_WAIT_MAX;
use flotilla_types::shares::Account;
use tokio::time::Instant;

/// It is half of a request's default timeout, so a request can wait for the next period.
const PERIOD: Duration = Duration::from_secs(5);

/// The latest period of each user on one node.
#[derive(Default)]
pub(super) struct DelayQuotas(BTreeMap<Account, Period>);

struct Period {
    ends_at: Instant,
    /// What was left of the quota at `charged_at`.
    left: Duration,
    charged_at: Instant,
    /// Until when the grants of each holder use up the quota. Those that overlap count once.
    holders: BTreeMap<Holder, Instant>,
}

impl DelayQuotas {
    /// Returns until when another user must wait for a grant of `holder`, if at all.
    pub fn delay(&mut self, account: Account, holder: Holder, granted_at: Instant) -> Option<Instant> {
        let now = Instant::now();
        let grant_ends_at = granted_at + OTHER_USER_WAIT_MAX;
        if grant_ends_at <= now {
            return None;
        }
        if self.current(account).is_none() {
            self.0.retain(|_, period| period.ends_at > now);
            let holders = BTreeMap::new();
            let period =
                Period { ends_at: now + PERIOD, left: OTHER_USER_WAIT_MAX, charged_at: now, holders };
            self.0.insert(account, period);
        }
        self.count(account, holder, granted_at);
        let left = self.current(account)?.left;
        (!left.is_zero()).then(|| grant_ends_at.min(now + left))
    }

    /// Counts a grant of `holder` against the quota, if `account` is in a period.
    pub fn count(&mut self, account: Account, holder: Holder, granted_at: Instant) {
        if let Some(period) = self.current(account) {
            let until = period.holders.entry(holder).or_insert(granted_at);
            *until = (granted_at + OTHER_USER_WAIT_MAX).max(*until);
        }
    }

    /// Stops counting the grants of `holder`.
    pub fn release(&mut self, account: Account, holder: Holder) {
        if let Some(period) = self.current(account) {
            period.holders.remove(&holder);
        }
    }

    /// Returns the milliseconds until `account` has its whole quota again, rounded up.
    pub fn backoff_ms(&self, account: Account) -> u32 {
        let Some(period) = self.0.get(&account) else { return 0 };
        let backoff = period.ends_at.saturating_duration_since(Instant::now());
        u32::try_from(backoff.as_micros().div_ceil(1000)).unwrap_or(u32::MAX)
    }

    /// Returns the period that `account` is in, charged up to the present.
    fn current(&mut self, account: Account) -> Option<&mut Period> {
        let now = Instant::now();
        let period = self.0.get_mut(&account).filter(|period| period.ends_at > now)?;
        if let Some(until) = period.holders.values().max() {
            let used = now.min(*until).saturating_duration_since(period.charged_at);
            period.left = period.left.saturating_sub(used);
        }
        period.charged_at = now;
        Some(period)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const HOLDERS: [Holder; 2] = [Holder { time_ms: 1, nonce: 0 }, Holder { time_ms: 2, nonce: 0 }];

    /// Gives grants to two holders of account 1 for `duration_ms`, and then none for as long.
    async fn reserve(quotas: &mut DelayQuotas, duration_ms: u64) {
        for holder in HOLDERS {
            quotas.count(1, holder, Instant::now());
        }
        sleep(Duration::from_millis(duration_ms)).await;
        for holder in HOLDERS {
            quotas.release(1, holder);
        }
        sleep(Duration::from_millis(duration_ms)).await;
    }

    fn delay_ms(quotas: &mut DelayQuotas, account: Account) -> Option<u128> {
        let now = Instant::now();
        quotas.delay(account, HOLDERS[0], now).map(|until| (until - now).as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn grants_are_free_until_a_request_waits_and_then_share_one_quota() {
        let quotas = &mut DelayQuotas::default();
        reserve(quotas, 1000).await;
        assert_eq!(quotas.backoff_ms(1), 0);
        for left_ms in [500, 300, 100] {
            assert_eq!(delay_ms(quotas, 1), Some(left_ms));
            reserve(quotas, 200).await;
        }
        assert_eq!([delay_ms(quotas, 1), delay_ms(quotas, 2)], [None, Some(500)]);
        assert_eq!(quotas.backoff_ms(1), 3800);
        sleep(PERIOD).await;
        assert_eq!(delay_ms(quotas, 1), Some(500));
        assert_eq!(quotas.0.len(), 1, "a period that has ended is forgotten");
    }
}
