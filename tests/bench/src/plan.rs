//! What to measure, checked before anything is done.

use std::time::Duration;

use crate::error::BenchError;
use crate::keys::Distribution;
use crate::op::Op;
use crate::target::Target;
use crate::value::VALUE_BYTES_MIN;

/// More clients than that are no load but a storm of this machine's own.
pub const CLIENTS_MAX: usize = 10_000;
/// The longest value that every target takes: etcd refuses requests above 1.5 MiB.
pub const VALUE_BYTES_MAX: usize = 1 << 20;
/// Longer scans measure bandwidth.
pub const SCAN_ROWS_MAX: usize = 10_000;
/// Faster than this, a schedule cannot be kept by one thread.
const RATE_MAX: f64 = 1_000_000.0;
/// One run's length.
const DURATION_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// When clients send.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum LoadMode {
    /// Each client sends its next operation when the one before has ended: how much can be done.
    ClosedLoop,
    /// So many operations a second, on a schedule made beforehand, whatever the answers take: how long users wait at this load.
    OpenLoop(f64),
}

/// What to measure.
#[derive(Clone, Debug)]
pub struct BenchPlan {
    /// What clients do.
    pub op: Op,
    /// How many do it at the same time.
    pub clients: usize,
    /// How many connections they share.
    pub connections: usize,
    /// On how many keys.
    pub keys: u32,
    /// How keys are chosen.
    pub distribution: Distribution,
    /// How long values are.
    pub value_bytes: usize,
    /// How many of a hundred operations of [`Op::Mixed`] read.
    pub reads_percent: u32,
    /// How many rows one [`Op::Scan`] reads.
    pub scan_rows: usize,
    /// When clients send.
    pub load_mode: LoadMode,
    /// For how long it is measured.
    pub duration: Duration,
    /// For how long it runs before it is measured.
    pub warm_up: Duration,
    /// What keys begin with.
    pub prefix: String,
    /// On how many keys every write is checked to be there; 0: on none.
    pub watched_keys: u32,
    /// Whether an earlier run left the keys that reads need.
    pub filled: bool,
    /// What is drawn is drawn from this.
    pub seed: u64,
}

impl Default for BenchPlan {
    fn default() -> Self {
        Self {
            op: Op::Put,
            clients: 16,
            connections: 1,
            keys: 10_000,
            distribution: Distribution::Uniform,
            value_bytes: 256,
            reads_percent: 50,
            scan_rows: 100,
            load_mode: LoadMode::ClosedLoop,
            duration: Duration::from_secs(10),
            warm_up: Duration::from_secs(2),
            prefix: "bench:".to_owned(),
            watched_keys: 500,
            filled: false,
            seed: 1,
        }
    }
}

impl BenchPlan {
    /// Says what makes no sense: the thing, its limit, the next step.
    pub fn validate(&self, target: Target) -> Result<(), BenchError> {
        check_range("--clients", self.clients, 1, CLIENTS_MAX)?;
        check_range("--connections", self.connections, 1, self.clients).map_err(|error| {
            BenchError::InvalidPlan(format!(
                "{error}: a connection needs a client that uses it, so ask for as many clients"
            ))
        })?;
        check_range("--keys", self.keys as usize, 1, u32::MAX as usize)?;
        check_range("--value-size", self.value_bytes, VALUE_BYTES_MIN, VALUE_BYTES_MAX)?;
        check_range("--reads", self.reads_percent as usize, 0, 100)?;
        check_range("--scan-rows", self.scan_rows, 1, SCAN_ROWS_MAX)?;
        self.validate_timing()?;
        match target.unsupported_reason(self.op) {
            Some(reason) => Err(BenchError::InvalidPlan(reason.to_owned())),
            None => Ok(()),
        }
    }

    fn validate_timing(&self) -> Result<(), BenchError> {
        let invalid = |message: String| Err(BenchError::InvalidPlan(message));
        if self.duration.is_zero() || self.duration > DURATION_MAX {
            return invalid(format!("--duration is {:?}: from 1 ms to 7 days, e.g. 10s", self.duration));
        }
        if self.warm_up > DURATION_MAX {
            return invalid(format!("--warm-up is {:?}: up to 7 days, e.g. 2s", self.warm_up));
        }
        match self.load_mode {
            LoadMode::OpenLoop(rate) if !(rate.is_finite() && rate > 0.0 && rate <= RATE_MAX) => {
                invalid(format!(
                    "--rate is {rate}: above 0 and up to {RATE_MAX} operations a second; leave it out for as many as can be done"
                ))
            }
            _ => Ok(()),
        }
    }
}

fn check_range(flag: &str, value: usize, min: usize, max: usize) -> Result<(), BenchError> {
    if (min..=max).contains(&value) {
        return Ok(());
    }
    Err(BenchError::InvalidPlan(format!("{flag} {value} is out of range: from {min} to {max}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_plans_are_rejected_naming_the_flag() {
        let valid = BenchPlan::default;
        assert!(valid().validate(Target::Flotilla).is_ok());
        let invalid_plans = [
            BenchPlan { clients: 0, ..valid() },
            BenchPlan { clients: CLIENTS_MAX + 1, ..valid() },
            BenchPlan { connections: 17, ..valid() },
            BenchPlan { keys: 0, ..valid() },
            BenchPlan { value_bytes: 15, ..valid() },
            BenchPlan { value_bytes: VALUE_BYTES_MAX + 1, ..valid() },
            BenchPlan { reads_percent: 101, ..valid() },
            BenchPlan { scan_rows: 0, ..valid() },
            BenchPlan { load_mode: LoadMode::OpenLoop(f64::NAN), ..valid() },
            BenchPlan { load_mode: LoadMode::OpenLoop(0.0), ..valid() },
            BenchPlan { duration: Duration::ZERO, ..valid() },
        ];
        for plan in invalid_plans {
            let error = plan.validate(Target::Flotilla).unwrap_err().to_string();
            assert!(error.starts_with("--"), "{error}");
        }
        assert!(BenchPlan { op: Op::Append, ..valid() }.validate(Target::Etcd).is_err());
        assert!(BenchPlan { op: Op::Scan, ..valid() }.validate(Target::Redis).is_err());
    }
}
