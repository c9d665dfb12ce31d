//! The context of one call: who makes it, on which connection, and until when.

use std::pin::pin;
use std::time::Duration;

use flotilla_proto::kv_v1::Holder;
use flotilla_resources::resource::Permit;
use flotilla_server::auth::Caller;
use flotilla_server::quota::{ClientQuota, MemoryPermit, Work};
use futures::FutureExt;
use tokio::time::{Instant, timeout_at};

use crate::error::{Error, Reason};

/// The time limit of a call that has no deadline.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// What [`Call::scan_permit`] waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitFor {
    /// Only the permit.
    Permit,
    /// Also free memory in the connection's quota.
    PermitAndMemory,
}

/// The context of one call. Cheap to clone.
#[derive(Clone)]
pub struct Call {
    /// The user, whose permissions the operation checks.
    pub caller: Caller,
    /// The limits of the connection on which the call arrived.
    pub quota: ClientQuota,
    /// When the operation must have ended. `None` allows it 10 seconds, apart from slow transfers.
    pub deadline: Option<Instant>,
    /// Set only in the call of a [`KeyReservation`](crate::KeyReservation).
    pub holder: Option<Holder>,
}

impl Call {
    /// Returns the context of the request that has `extensions`, without a deadline.
    ///
    /// # Errors
    /// Fails if the request has not passed a listener and the authorisation layer.
    pub fn from_extensions(extensions: &http::Extensions) -> Result<Self, Error> {
        let quota = ClientQuota::from_extensions(extensions)?;
        Ok(Self { caller: Caller::from_extensions(extensions)?, quota, deadline: None, holder: None })
    }

    /// Counts a request of `bytes` against the connection's memory until the result is dropped. A protocol
    /// calls this before it reads the request's body.
    ///
    /// # Errors
    /// [`Reason::Overloaded`] if the connection or the node has no memory for it within a second.
    pub async fn acquire_request_memory(&self, bytes: usize) -> Result<Option<MemoryPermit>, Error> {
        if !self.quota.has_memory(bytes) {
            self.wait_for_memory(bytes, self.deadline()).await?;
        }
        Ok(self.quota.acquire_memory(bytes))
    }

    /// Returns the deadline of an operation that starts now.
    pub fn deadline(&self) -> Instant {
        self.deadline.unwrap_or_else(|| Instant::now() + TIMEOUT_DEFAULT)
    }

    pub(crate) async fn wait_for_memory(&self, bytes: usize, deadline: Instant) -> Result<(), Error> {
        if self.quota.has_memory(bytes)
            || Box::pin(timeout_at(deadline, self.quota.wait_for_memory(bytes))).await == Ok(true)
        {
            return Ok(());
        }
        let message = "this connection has reached its limit (at most 32 MiB) of requests in progress and unread \
                       responses, or the node its limit for all connections: send fewer large requests at a \
                       time, read the responses, and retry";
        Err(Error::new(Reason::Overloaded, message))
    }

    /// Waits for a permit to read a page of keys. It does not keep a permit while it waits for memory.
    ///
    /// # Errors
    /// Fails with [`Reason::Overloaded`] if the wait takes too long.
    pub(crate) async fn scan_permit(&self, wait_for: WaitFor, deadline: Instant) -> Result<Permit, Error> {
        self.scan_permit_of(Work::GatewayScan, wait_for, deadline).await
    }

    /// Like [`Self::scan_permit`], for a scan of the class `work`.
    pub(crate) async fn scan_permit_of(
        &self,
        work: Work,
        wait_for: WaitFor,
        deadline: Instant,
    ) -> Result<Permit, Error> {
        loop {
            let permit = self.permit(work, deadline).await?;
            if wait_for == WaitFor::Permit || self.quota.has_memory(0) {
                return Ok(permit);
            }
            drop(permit);
            self.wait_for_memory(0, deadline).await?;
        }
    }

    /// Waits until the connection may run another request of the class `work`.
    pub(crate) async fn permit(&self, work: Work, deadline: Instant) -> Result<Permit, Error> {
        let mut permit = pin!(self.quota.permit(work));
        // Most calls need not wait, and so need no timer.
        if let Some(permit) = permit.as_mut().now_or_never() {
            return Ok(permit);
        }
        Box::pin(timeout_at(deadline, permit)).await.map_err(|_| {
            let message = format!(
                "the request waited for earlier ones until its deadline, because a connection runs at most {} \
                 of its kind at a time: send fewer at a time, and retry",
                work.connection_permits_max()
            );
            Error::new(Reason::Overloaded, message)
        })
    }
}
