//! The parameters of a run and their validation.

use std::time::Duration;

use crate::bench::error::BenchError;
use crate::bench::keys::Distribution;
use crate::bench::op::Op;
use crate::bench::target::Target;
use crate::bench::value::VALUE_BYTES_MIN;

/// The maximum number of clients. More would only overload the load generator's host.
pub const CLIENTS_MAX: usize = 10_000;
/// The largest value size. It must suit every target, and etcd rejects requests above 1.5 MiB.
pub const VALUE_BYTES_MAX: usize = 1 << 20;
/// The maximum number of rows per scan. Longer scans would only measure bandwidth.
pub const SCAN_ROWS_MAX: usize = 10_000;
/// The highest open-loop rate per second that the single scheduling thread can sustain.
const RATE_MAX: f64 = 1_000_000.0;
/// The longest measurement or warm-up.
const DURATION_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// The policy that determines when clients send operations.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum LoadMode {
    /// Each client sends its next operation when the previous one completes. This measures peak throughput.
    ClosedLoop,
    /// Operations are due at this fixed rate per second, regardless of response times. This measures latency
    /// at a given load.
    OpenLoop(f64),
}

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct BenchPlan {
    /// The workload.
    pub op: Op,
    /// The number of concurrent clients.
    pub clients: usize,
    /// The number of connections that the clients share, at most `clients`.
    pub connections: usize,
    /// The number of distinct keys.
    pub keys: u32,
    /// The distribution from which keys are drawn. The workloads of YCSB ignore it.
    pub distribution: Distribution,
    /// The numbers of the only keys that the clients use. If it is empty, they use all.
    pub hot_keys: Vec<u32>,
    /// The size of each value, from 16 bytes to 1 MiB.
    pub value_bytes: usize,
    /// The percentage of reads in [`Op::Mixed`].
    pub reads_percent: u32,
    /// The number of rows that one [`Op::Scan`] reads.
    pub scan_rows: usize,
    /// Closed-loop or open-loop load.
    pub load_mode: LoadMode,
    /// The length of the measurement.
    pub duration: Duration,
    /// The length of the unmeasured load that precedes the measurement.
    pub warm_up: Duration,
    /// The prefix of all keys.
    pub prefix: String,
}

impl Default for BenchPlan {
    fn default() -> Self {
        Self {
            op: Op::Put,
            clients: 16,
            connections: 1,
            keys: 10_000,
            distribution: Distribution::Uniform,
            hot_keys: Vec::new(),
            value_bytes: 256,
            reads_percent: 50,
            scan_rows: 100,
            load_mode: LoadMode::ClosedLoop,
            duration: Duration::from_secs(10),
            warm_up: Duration::from_secs(2),
            prefix: "bench:".to_owned(),
        }
    }
}

impl BenchPlan {
    /// Returns the distribution from which the workload draws its keys.
    pub fn key_distribution(&self) -> Distribution {
        if matches!(self.op, Op::Ycsb(_)) { Distribution::Zipfian } else { self.distribution }
    }

    /// Checks that the plan can run on `target`.
    ///
    /// # Errors
    /// Returns [`BenchError::InvalidPlan`], naming the flag at fault, if a parameter is out of range or
    /// `target` does not support the operation.
    pub fn validate(&self, target: Target) -> Result<(), BenchError> {
        check_range("--clients", self.clients, 1, CLIENTS_MAX)?;
        check_range("--connections", self.connections, 1, self.clients).map_err(|error| {
            BenchError::InvalidPlan(format!("{error}, because each connection needs at least one client"))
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
            return invalid(format!(
                "--duration {:?} is out of range: must be from 1ms to 7d",
                self.duration
            ));
        }
        if self.warm_up > DURATION_MAX {
            return invalid(format!("--warm-up {:?} is out of range: must be from 0 to 7d", self.warm_up));
        }
        match self.load_mode {
            LoadMode::OpenLoop(rate) if !(rate.is_finite() && rate > 0.0 && rate <= RATE_MAX) => {
                invalid(format!(
                    "--rate {rate} is out of range: must be above 0 and at most {RATE_MAX} operations per \
                     second; omit it to measure peak throughput"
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
    Err(BenchError::InvalidPlan(format!("{flag} {value} is out of range: must be from {min} to {max}")))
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
