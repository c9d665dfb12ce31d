//! Counts the ranges of several pages in the node's memory.
//!
//! A range is one message, which may be far larger than what a connection may hold. It therefore takes from
//! [`Share::Scripts`], like a Redis command on many elements. A range that finds the pool full releases what
//! it has before it waits, so ranges never wait for each other in a cycle.
//!
//! The ranges of one user stay within its [share](shares) of the pool, so that a tenant whose clients read
//! slowly delays only itself.

use bytes::Bytes;
use flotilla_gateway::{Call, Error, Reason};
use flotilla_resources::memory::{MemoryBudget, Share};
use flotilla_resources::resource::{Permit, Resource};
use flotilla_types::shares::{self, Account, UNMETERED};
use tokio::time::timeout_at;
use tonic::{Code, Status};

use crate::error;

/// A range is in memory twice while it is sent: as a message, and encoded.
const COPIES: usize = 2;
/// JSON adds the text, in which base64 takes a third more than the bytes.
const JSON_COPIES: usize = 4;

/// The memory of one range.
pub(crate) struct ListMemory<'a> {
    pool: &'a Resource,
    call: &'a Call,
    account: Account,
    copies: usize,
    permits: Vec<Permit>,
    /// The amount of `permits`.
    held: usize,
    /// The part of `held` that the range takes.
    needed: usize,
    /// The amount that the pool has refused, or 0.
    wanted: usize,
}

impl<'a> ListMemory<'a> {
    pub fn new(budget: &'a MemoryBudget, call: &'a Call, is_json: bool) -> Self {
        let copies = if is_json { JSON_COPIES } else { COPIES };
        Self {
            pool: budget.pool(Share::Scripts),
            call,
            account: call.caller.account(),
            copies,
            permits: Vec::new(),
            held: 0,
            needed: 0,
            wanted: 0,
        }
    }

    /// Takes the memory for a range of `bytes`. If it returns false, drop the range and [`Self::restart`].
    /// Fails if the range exceeds the limit.
    pub fn grow_to(&mut self, bytes: usize) -> Result<bool, Status> {
        let needed = bytes * self.copies;
        let limit = match self.account {
            UNMETERED => self.pool.capacity(),
            _ => shares::share(self.pool.capacity() as u64, 0) as usize,
        };
        if needed > limit {
            let message = format!(
                "the range exceeds this node's limit of {} MiB for one response: read it in parts, with a limit",
                (limit / self.copies) >> 20
            );
            return Err(error::refused(Code::InvalidArgument, message));
        }
        if needed > self.held {
            let Ok(permit) = self.pool.try_acquire(self.account, needed - self.held) else {
                self.wanted = needed;
                return Ok(false);
            };
            self.permits.push(permit);
            self.held = needed;
        }
        self.needed = needed;
        Ok(true)
    }

    /// Releases the memory. If the pool or the user's share was full, it waits for more.
    pub async fn restart(&mut self) -> Result<(), Status> {
        self.permits.clear();
        self.held = 0;
        self.needed = 0;
        let wanted = std::mem::take(&mut self.wanted);
        if wanted > 0 {
            let message = "the node has no memory for another large range of this user: read fewer at a \
                           time, and retry";
            let overloaded = |_| error::of_gateway(Error::new(Reason::Overloaded, message));
            Box::pin(timeout_at(self.call.deadline(), self.reserve(wanted))).await.map_err(overloaded)?;
        }
        Ok(())
    }

    /// Waits for `wanted`. It takes up to four times as much, within the user's share and half of the pool.
    async fn reserve(&mut self, wanted: usize) {
        let pool = self.pool;
        let most = (wanted * 4).min(pool.capacity() / 2).max(wanted);
        let (charge, amount) = loop {
            let released = pool.released();
            match pool.try_charge_between(self.account, wanted, most) {
                Some(charged) => break charged,
                None => released.await,
            }
        };
        // The charge is dropped first, because only the other permit wakes the ranges that wait.
        self.permits = vec![charge, pool.acquire(UNMETERED, amount).await];
        self.held = amount;
    }

    /// Keeps the memory that the range takes until `field` of the response is dropped.
    pub fn attach(mut self, field: &mut Bytes) {
        struct Counted {
            field: Bytes,
            _permits: Vec<Permit>,
        }
        impl AsRef<[u8]> for Counted {
            fn as_ref(&self) -> &[u8] {
                &self.field
            }
        }
        if self.needed < self.held {
            // A permit cannot shrink. The new one comes first, so that no one else takes its amount.
            self.permits = vec![self.pool.force_acquire(self.account, self.needed)];
        }
        if !self.permits.is_empty() {
            *field = Bytes::from_owner(Counted { field: std::mem::take(field), _permits: self.permits });
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_server::auth::Caller;
    use flotilla_server::quota::ClientQuota;
    use futures::FutureExt;

    use super::*;

    const MIB: usize = 1024 * 1024;

    #[tokio::test(start_paused = true)]
    async fn range_that_finds_the_pool_full_waits_without_memory_until_a_response_is_sent() {
        let budget = MemoryBudget::default();
        let used = || budget.pool(Share::Scripts).used();
        let quota = ClientQuota::standalone();
        let call = Call { caller: Caller::unrestricted(), quota, deadline: None, holder: None };
        let [mut first, mut second] = [(); 2].map(|()| ListMemory::new(&budget, &call, false));
        assert_eq!((first.grow_to(200 * MIB).ok(), second.grow_to(50 * MIB).ok()), (Some(true), Some(true)));
        assert_eq!(second.grow_to(60 * MIB).ok(), Some(false));
        let mut field = Bytes::from_static(b"key");
        first.attach(&mut field);
        let mut restart = Box::pin(second.restart());
        assert!(restart.as_mut().now_or_never().is_none());
        assert_eq!((used(), &field[..]), (400 * MIB, &b"key"[..]));
        drop(field);
        restart.await.expect("the memory is free");
        assert_eq!(second.grow_to(256 * MIB).ok(), Some(true));
        let refusal = second.grow_to(256 * MIB + 1).expect_err("the limit");
        assert!(refusal.message().contains("256 MiB"), "{refusal}");
        drop(second);
        assert_eq!(used(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn unread_ranges_of_one_user_delay_only_that_user() {
        let budget = MemoryBudget::default();
        let pool = budget.pool(Share::Scripts);
        let quota = ClientQuota::standalone();
        let call = Call { caller: Caller::unrestricted(), quota, deadline: None, holder: None };
        let [mut unread, mut filler, mut late, mut other] =
            [1, 1, 1, 2].map(|account| ListMemory { account, ..ListMemory::new(&budget, &call, false) });
        let refusal = unread.grow_to(112 * MIB + 1).expect_err("more than a share");
        assert!(refusal.message().contains("112 MiB"), "{refusal}");
        assert_eq!((unread.grow_to(92 * MIB).ok(), filler.grow_to(20 * MIB).ok()), (Some(true), Some(true)));
        let mut field = Bytes::from_static(b"key");
        unread.attach(&mut field);
        assert_eq!(late.grow_to(10 * MIB).ok(), Some(false));
        let mut restart = Box::pin(late.restart());
        assert!(restart.as_mut().now_or_never().is_none());
        assert_eq!(other.grow_to(50 * MIB).ok(), Some(true));
        drop((other, filler));
        restart.await.expect("a part of the share is free");
        assert_eq!((pool.held_by(1), pool.used()), (224 * MIB, 224 * MIB));
        drop((late, field));
        assert_eq!((pool.held_by(1), pool.used()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn restarted_range_reserves_half_of_the_pool_and_its_response_keeps_only_what_it_takes() {
        let budget = MemoryBudget::default();
        let used = || budget.pool(Share::Scripts).used();
        let quota = ClientQuota::standalone();
        let call = Call { caller: Caller::unrestricted(), quota, deadline: None, holder: None };
        let [mut other, mut json] = [false, true].map(|is_json| ListMemory::new(&budget, &call, is_json));
        assert_eq!((other.grow_to(200 * MIB).ok(), json.grow_to(40 * MIB).ok()), (Some(true), Some(false)));
        drop(other);
        json.restart().await.expect("the memory is free");
        assert_eq!((used(), json.grow_to(41 * MIB).ok()), (256 * MIB, Some(true)));
        let mut field = Bytes::from_static(b"key");
        json.attach(&mut field);
        assert_eq!(used(), 4 * 41 * MIB);
        drop(field);
        assert_eq!(used(), 0);
    }
}
