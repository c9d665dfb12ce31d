//! Counts checks and violations.

use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

/// The number of violation messages to keep. Later ones rarely add information.
const MESSAGES_MAX: usize = 10;

/// The counts of checks and violations, and the messages of the first violations.
#[derive(Debug, Default)]
pub struct Findings {
    checks: AtomicU64,
    violations: AtomicU64,
    first_violations: Mutex<Vec<String>>,
}

impl Findings {
    /// Counts one check.
    pub fn record_check(&self) {
        self.checks.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts one violation, and keeps `message` if it is among the first.
    pub fn record_violation(&self, message: impl Display) {
        self.violations.fetch_add(1, Ordering::Relaxed);
        let mut first_violations = self.first_violations.lock();
        if first_violations.len() < MESSAGES_MAX {
            first_violations.push(message.to_string());
        }
    }

    /// Returns the number of checks.
    pub fn checks(&self) -> u64 {
        self.checks.load(Ordering::Relaxed)
    }

    /// Returns the number of violations.
    pub fn violations(&self) -> u64 {
        self.violations.load(Ordering::Relaxed)
    }

    /// Returns the messages of the first violations.
    pub fn first_violations(&self) -> Vec<String> {
        self.first_violations.lock().clone()
    }
}
