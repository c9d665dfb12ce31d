//! Progress updates of a run.

use std::fmt;

/// The current phase of a run, reported once per second.
#[derive(Clone, PartialEq, Debug)]
pub enum RunProgress {
    /// The keys for a read workload are being prefilled.
    Filling {
        /// The number of keys written or in flight.
        done: u64,
        /// The total number of keys.
        total: u32,
    },
    /// The load is running but is not measured yet.
    WarmingUp {
        /// The operations acknowledged in the last second.
        ops_per_s: u64,
    },
    /// The load is being measured.
    Measuring {
        /// The seconds since the measurement began.
        second: u64,
        /// The length of the measurement in seconds.
        total: u64,
        /// The operations acknowledged in the last second.
        ops_per_s: u64,
        /// The median latency in the last second, in microseconds.
        p50_us: u64,
        /// The p99 latency in the last second, in microseconds.
        p99_us: u64,
        /// The operations that have failed since the measurement began.
        errors: u64,
    },
    /// The watched keys are being read back.
    Verifying,
}

impl fmt::Display for RunProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Filling { done, total } => write!(f, "filling: {done} of {total} keys"),
            Self::WarmingUp { ops_per_s } => write!(f, "warming up: {ops_per_s} ops/s"),
            Self::Measuring { second, total, ops_per_s, p50_us, p99_us, errors } => {
                let ms = |us: &u64| *us as f64 / 1e3;
                write!(
                    f,
                    "{second}/{total} s: {ops_per_s} ops/s, p50 {:.2} ms, p99 {:.2} ms",
                    ms(p50_us),
                    ms(p99_us)
                )?;
                if *errors > 0 { write!(f, ", {errors} errors") } else { Ok(()) }
            }
            Self::Verifying => f.write_str("verifying acknowledged writes"),
        }
    }
}
