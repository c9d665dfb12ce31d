//! The audit log: the lines of the node's log that have the target [`TARGET`].
//!
//! The layer writes one line for every call of level [`Admin`](crate::auth::Level::Admin), when the call ends
//! or is cancelled. Its handler adds what the call asked for and how it went, with [`detail`] and
//! [`outcome`]. Denials are logged too, but at a limited rate, because anyone can cause them.

use std::cell::RefCell;
use std::fmt::{self, Write};
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;
use tracing::field::display;

use crate::auth::Caller;
use crate::auth::credential::Credential;

/// The target of audit lines.
pub const TARGET: &str = "audit";

/// The outcome of a call that has succeeded.
pub const OK: &str = "OK";
/// The outcome of a call that the client must repeat at the leader.
pub const REDIRECTED: &str = "REDIRECTED";
/// The outcome of a call that was cancelled or interrupted, and may have had an effect.
pub const OUTCOME_UNKNOWN: &str = "OUTCOME_UNKNOWN";

/// The maximum length of a line's detail.
const TEXT_BYTES_MAX: usize = 2048;
/// The maximum number of denials that are logged in each [`DENIALS_INTERVAL`].
const DENIALS_MAX: u32 = 20;
const DENIALS_INTERVAL: Duration = Duration::from_secs(10);

tokio::task_local! {
    static ENTRY: RefCell<Entry>;
}

/// The line of a call in progress. It is written when it is dropped.
struct Entry {
    caller: Caller,
    action: String,
    detail: String,
    migration: Option<u64>,
    outcome: Option<String>,
}

impl Drop for Entry {
    fn drop(&mut self) {
        tracing::info!(
            target: TARGET,
            user = Some(self.caller.name()).filter(|name| !name.is_empty()).unwrap_or("anonymous"),
            credential = self.caller.credential().to_string(),
            client = self.caller.address.map(display),
            action = self.action,
            detail = self.detail,
            migration = self.migration,
            outcome = self.outcome.as_deref().unwrap_or(OUTCOME_UNKNOWN),
            "admin action"
        );
    }
}

/// Runs `call` and logs it, also if it is cancelled. `describe` supplies the outcome if the handler did not.
/// Only a protocol that does not pass through the layer needs to call this.
pub async fn record<T>(
    caller: Caller,
    action: String,
    call: impl Future<Output = T>,
    describe: impl FnOnce(&T) -> String,
) -> T {
    let entry = RefCell::new(Entry { caller, action, detail: String::new(), migration: None, outcome: None });
    let described = async {
        let result = call.await;
        ENTRY.with(|entry| {
            entry.borrow_mut().outcome.get_or_insert_with(|| describe(&result));
        });
        result
    };
    ENTRY.scope(entry, described).await
}

/// Says what the current call asks for. `text` must hold no secret. Does nothing in a call that is not
/// audited.
pub fn detail(text: fmt::Arguments<'_>) {
    let _ = ENTRY.try_with(|entry| entry.borrow_mut().detail = truncated(text));
}

/// Says which cloud migration the current call has affected. 0 means none.
pub fn migration(id: u64) {
    let _ = ENTRY.try_with(|entry| entry.borrow_mut().migration = (id != 0).then_some(id));
}

/// Says how the current call went, for a response that carries its own result code. Operators search for
/// `name`, so it is the code's name in the `.proto` file, which never changes.
pub fn outcome(name: &'static str) {
    let _ = ENTRY.try_with(|entry| entry.borrow_mut().outcome = Some(name.to_owned()));
}

/// Formats at most [`TEXT_BYTES_MAX`] of `text`, which may describe a request of many megabytes.
fn truncated(text: fmt::Arguments<'_>) -> String {
    struct Bounded(String);
    impl Write for Bounded {
        fn write_str(&mut self, part: &str) -> fmt::Result {
            let fitting = &part[..part.floor_char_boundary(TEXT_BYTES_MAX - self.0.len())];
            self.0.push_str(fitting);
            if fitting.len() == part.len() { Ok(()) } else { Err(fmt::Error) }
        }
    }
    let mut bounded = Bounded(String::new());
    if bounded.write_fmt(text).is_err() {
        bounded.0.push_str("...");
    }
    bounded.0
}

/// Logs denials at a limited rate, so that they cannot crowd admin actions out of the log.
#[derive(Default)]
pub(crate) struct DenialLog(Mutex<DenialWindow>);

#[derive(Default)]
struct DenialWindow {
    started: Option<Instant>,
    logged: u32,
    /// The number of denials since the last one that was logged.
    skipped: u64,
}

impl DenialLog {
    pub fn log(&self, credential: &Credential, client: Option<SocketAddr>, action: &str, status: &Status) {
        if !crate::auth::is_denial(status) {
            return;
        }
        let mut window = self.0.lock();
        if window.started.is_none_or(|started| started.elapsed() >= DENIALS_INTERVAL) {
            window.started = Some(Instant::now());
            window.logged = 0;
        }
        if window.logged == DENIALS_MAX {
            window.skipped += 1;
            return;
        }
        window.logged += 1;
        let skipped = std::mem::take(&mut window.skipped);
        drop(window);
        let credential = credential.to_string();
        let client = client.map(display);
        let reason = status.message();
        tracing::info!(target: TARGET, credential, client, action, reason, skipped, "request denied");
    }
}
