//! What was checked, and what was wrong.

use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

/// The first complaints tell what is wrong; thousands more tell nothing new.
const MESSAGES_MAX: usize = 10;

/// Counts checks and keeps the first complaints.
#[derive(Debug, Default)]
pub struct Findings {
    checks: AtomicU64,
    violations: AtomicU64,
    first_violations: Mutex<Vec<String>>,
}

impl Findings {
    /// One more thing was looked at.
    pub fn record_check(&self) {
        self.checks.fetch_add(1, Ordering::Relaxed);
    }

    /// It was wrong.
    pub fn record_violation(&self, message: impl Display) {
        self.violations.fetch_add(1, Ordering::Relaxed);
        let mut first_violations = self.first_violations.lock();
        if first_violations.len() < MESSAGES_MAX {
            first_violations.push(message.to_string());
        }
    }

    /// How many checks there were.
    pub fn checks(&self) -> u64 {
        self.checks.load(Ordering::Relaxed)
    }

    /// How many complaints there were.
    pub fn violations(&self) -> u64 {
        self.violations.load(Ordering::Relaxed)
    }

    /// The first of them.
    pub fn first_violations(&self) -> Vec<String> {
        self.first_violations.lock().clone()
    }
}
