//! The user of each connection.
//!
//! A connection belongs to the user who last authenticated on it. It takes that user's share of its port,
//! and is closed when the user's credential is no longer accepted.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tonic::Code;

use super::{ClientQuota, NodeQuota};
use crate::auth::{Access, Caller};
use crate::shares::{Account, Charge, Resource, ShareExhausted, Shares};

/// How long a connection outlives its credential, so that its calls can end with their outcome or the reason.
const CLOSE_DELAY: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct ConnectionUser {
    /// What the connection counts as, and how many its port admits.
    port: OnceLock<(Resource, usize)>,
    login: Mutex<Login>,
    account: AtomicU64,
}

#[derive(Default)]
struct Login {
    caller: Option<Caller>,
    charge: Option<Charge>,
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

impl NodeQuota {
    /// Returns what the users hold of the node's resources.
    pub fn shares(&self) -> &Shares {
        &self.shares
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
    /// Returns what the users hold of the node's resources.
    pub fn shares(&self) -> &Shares {
        &self.0.node.shares
    }

    /// Makes the connection count as one of `capacity` of `resource` once it has a user.
    pub(crate) fn set_port(&self, resource: Resource, capacity: usize) {
        self.0.user.port.get_or_init(|| (resource, capacity));
    }

    /// Makes `caller`, who has been authenticated, the connection's user.
    ///
    /// # Errors
    /// Fails, and changes nothing, if that user has its share of the port's connections already.
    pub fn log_in(&self, caller: &Caller) -> Result<(), ShareExhausted> {
        let user = &self.0.user;
        let account = caller.account();
        let mut login = user.login.lock();
        if let Some(&(resource, capacity)) = user.port.get().filter(|_| account != user.account()) {
            login.charge = Some(self.shares().try_charge(resource, account, 1, capacity)?);
        }
        login.caller = Some(caller.clone());
        user.account.store(account, Ordering::Relaxed);
        self.set_authenticated();
        Ok(())
    }

    /// Gives the connection's place back to its user. Its requests may keep the quota for longer.
    pub(crate) fn disconnect(&self) {
        drop(self.0.user.login.lock().charge.take());
    }
}
