//! Bounds the number and the total size of the requests that a node holds while they wait for something.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The default maximum number of admitted requests.
const REQUESTS_MAX: usize = 4096;
/// The default maximum total size of the admitted requests.
const BYTES_MAX: usize = 64 << 20;
/// The size that a smaller request counts as.
const REQUEST_BYTES_MIN: usize = BYTES_MAX / REQUESTS_MAX;

/// Admits requests up to a total size, by default `BYTES_MAX`. Cheap to clone.
#[derive(Clone)]
pub(super) struct Admission {
    permits: Arc<Semaphore>,
    bytes_max: usize,
}

impl Default for Admission {
    fn default() -> Self {
        Self::new(BYTES_MAX)
    }
}

impl Admission {
    pub fn new(bytes_max: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(bytes_max)), bytes_max }
    }

    /// Admits a request of `bytes` until the permit is dropped, or returns `None` if it does not fit.
    pub fn try_admit(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.permits.clone().try_acquire_many_owned(u32::try_from(bytes.max(REQUEST_BYTES_MIN)).ok()?).ok()
    }

    /// Returns the number of admitted requests. A large request counts as several.
    pub fn admitted(&self) -> usize {
        (self.bytes_max - self.permits.available_permits()) / REQUEST_BYTES_MIN
    }
}
