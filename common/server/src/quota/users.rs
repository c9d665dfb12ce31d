//! The user of each connection.
//!
//! A connection belongs to the user who last authenticated on it. It takes that user's share of its port,
//! and is closed when the user's credential is no longer accepted.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_resources::resource::{Exhausted, Permit, Resource};
use flotilla_types::shares::{Account, ResourceKind, UNMETERED, Usage};
use parking_lot::Mutex;
use tonic::Code;

use super::{CLIENT_CALLS_GUARANTEED, Client, ClientQuota, NodeQuota};
use crate::auth::{Access, Caller};

/// How long a connection outlives its credential, so that its calls can end with their outcome or the reason.
const CLOSE_DELAY: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct ConnectionUser {
    /// What the connection counts as, and how many its port admits.
    port: OnceLock<(ResourceKind, usize)>,
    login: Mutex<Login>,
    account: AtomicU64,
}

#[derive(Default)]
struct Login {
    caller: Option<Caller>,
    charge: Option<Permit>,
    /// A charge for each admitted gRPC call beyond the guaranteed ones.
    calls: Vec<Permit>,
}

impl ConnectionUser {
    pub(super) fn account(&self) -> Account {
        self.account.load(Ordering::Relaxed)
    }

    fn is_revoked(&self) -> bool {
        let caller = self.login.lock().caller.clone();
        caller.is_some_and(|it| {
            it.check_credential().is_err_and(|status| status.code() == Code::Unauthenticated)
        })
    }
}

impl Client {
    fn shared_calls(&self) -> usize {
        self.calls.load(Ordering::Relaxed).saturating_sub(CLIENT_CALLS_GUARANTEED)
    }

    /// Charges an open call to `account`. This follows its authentication, because a new connection can open
    /// many calls before it has a user.
    fn charge_call(&self, login: &mut Login, account: Account) -> Result<(), Exhausted> {
        if account != UNMETERED && login.calls.len() < self.shared_calls() {
            let calls = self.node.resource(ResourceKind::GrpcCalls);
            login.calls.push(calls.try_charge(account, 1, self.node.calls_max())?);
        }
        Ok(())
    }

    /// Gives the charges of the calls that have ended back to their user.
    pub(super) fn release_ended_calls(&self) {
        let mut login = self.user.login.lock();
        login.calls.truncate(self.shared_calls());
    }
}

impl NodeQuota {
    /// Returns the node's resource of `kind`.
    pub fn resource(&self, kind: ResourceKind) -> &Resource {
        &self.resources[kind as usize]
    }

    /// Returns the usage of the largest user of each resource.
    pub fn largest_usages(&self) -> Vec<(ResourceKind, Usage)> {
        self.resources.iter().filter_map(|resource| resource.kind().zip(resource.largest_usage())).collect()
    }

    /// Closes the connections whose credentials `access` no longer accepts, until the future is dropped.
    pub async fn close_revoked(self: Arc<Self>, access: Access) {
        let mut changes = access.changes();
        loop {
            let mut revoked = self.open_clients();
            revoked.retain(|client| client.user.is_revoked());
            if !revoked.is_empty() {
                tokio::time::sleep(CLOSE_DELAY).await;
            }
            // A proxy may have used the connection for another user meanwhile.
            for client in revoked.into_iter().filter(|client| client.user.is_revoked()) {
                client.evicted.store(true, Ordering::Release);
                client.on_evicted.wake();
            }
            // This cannot fail, because `access` keeps the sender alive.
            let _ = changes.changed().await;
        }
    }
}

impl ClientQuota {
    /// Returns the node's resource of `kind`.
    pub fn resource(&self, kind: ResourceKind) -> &Resource {
        self.0.node.resource(kind)
    }

    /// Makes the connection count as one of `capacity` of `kind` once it has a user.
    pub(crate) fn set_port(&self, kind: ResourceKind, capacity: usize) {
        self.0.user.port.get_or_init(|| (kind, capacity));
    }

    /// Makes `caller`, who has been authenticated, the connection's user. Every gRPC call does so once.
    ///
    /// # Errors
    /// Fails, and keeps the previous user, if `caller` has its share of the connections or calls already.
    pub fn log_in(&self, caller: &Caller) -> Result<(), Exhausted> {
        let user = &self.0.user;
        let account = caller.account();
        let mut login = user.login.lock();
        self.0.charge_call(&mut login, account)?;
        if let Some(&(kind, capacity)) = user.port.get().filter(|_| account != user.account()) {
            login.charge = Some(self.resource(kind).try_charge(account, 1, capacity)?);
        }
        login.caller = Some(caller.clone());
        user.account.store(account, Ordering::Relaxed);
        self.set_authenticated();
        Ok(())
    }

    /// Returns the quota of a connection of `caller` to another node, which forwards its commands on this
    /// one.
    ///
    /// # Errors
    /// Fails like [`Self::log_in`].
    pub fn forwarded(&self, caller: &Caller) -> Result<Self, Exhausted> {
        let quota = self.0.node.connect();
        quota.log_in(caller).map(|()| quota)
    }

    /// Gives the connection's place back to its user. Its requests may keep the quota for longer.
    pub(crate) fn disconnect(&self) {
        drop(self.0.user.login.lock().charge.take());
    }
}

#[cfg(test)]
mod tests {
    use flotilla_resources::memory::{LIMIT_BYTES_MIN, MemoryBudget, Share};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn open_calls_of_one_user_leave_calls_for_another_and_for_admins() {
        let node = Arc::new(NodeQuota::new(&MemoryBudget::new(LIMIT_BYTES_MIN), Share::Connections));
        // All calls arrive before the first one is authenticated.
        let open = |account: Account, count: usize| {
            let client = node.connect();
            let mut calls: Vec<_> =
                (0..count).map_while(|_| client.may_open_call().then(|| client.footprint())).collect();
            calls.retain(|_| client.0.charge_call(&mut client.0.user.login.lock(), account).is_ok());
            calls
        };
        let _guaranteed: Vec<_> = (0..400).map(|_| open(1, CLIENT_CALLS_GUARANTEED)).collect();
        for _ in 0..2 {
            let calls = [1, 1, 2, UNMETERED].map(|account| open(account, 5000));
            assert_eq!(calls.each_ref().map(|it| it.len() - CLIENT_CALLS_GUARANTEED), [448, 0, 224, 352]);
        }
    }
}
