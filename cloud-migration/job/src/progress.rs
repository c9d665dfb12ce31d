//! Computes a job's progress as a percentage. Each state has a fixed range, which API clients may rely on.

use crate::job::{Job, JobTotals};
use crate::state::JobState;

/// Returns the inclusive range of progress values in `state`.
pub const fn range(state: JobState) -> (u32, u32) {
    match state {
        JobState::Init => (0, 0),
        JobState::Setup => (1, 19),
        JobState::Dump => (20, 49),
        JobState::Upload => (50, 99),
        JobState::Done => (100, 100),
        JobState::Error | JobState::Cancelled => (0, 100),
    }
}

/// Computes the progress from the job's state and totals. A failed or cancelled job keeps its last value.
pub fn percent(job: &Job) -> u32 {
    let totals = job.totals();
    match job.state() {
        JobState::Init => 0,
        JobState::Setup => setup_percent(job),
        JobState::Dump => interpolate(20, 49, totals.bytes_dumped, totals.bytes_planned),
        JobState::Upload => upload_percent(totals),
        JobState::Done => 100,
        JobState::Error | JobState::Cancelled => job.progress,
    }
}

fn setup_percent(job: &Job) -> u32 {
    let acked = job.groups.iter().filter(|group| group.is_frozen()).count() as u64;
    if job.freeze.is_some() { interpolate(2, 19, acked, job.groups.len() as u64) } else { 1 }
}

/// Returns 50 until the first byte is uploaded, then 51 to 99 in proportion to the bytes uploaded.
fn upload_percent(totals: JobTotals) -> u32 {
    if totals.bytes_uploaded == 0 {
        50
    } else {
        interpolate(51, 99, totals.bytes_uploaded, totals.bytes_files)
    }
}

fn interpolate(from: u32, to: u32, done: u64, total: u64) -> u32 {
    let span = u128::from(to - from);
    let part = (span * u128::from(done)).checked_div(u128::from(total)).unwrap_or(0).min(span);
    from + u32::try_from(part).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_progress_ranges_from_51_to_99() {
        let at = |done| {
            upload_percent(JobTotals { bytes_uploaded: done, bytes_files: 1000, ..JobTotals::default() })
        };
        assert_eq!([0, 1, 500, 999, 1000].map(at), [50, 51, 75, 98, 99]);
        assert_eq!(interpolate(20, 49, 5, 0), 20, "an empty cluster has nothing to dump");
        assert_eq!(interpolate(20, 49, u64::MAX, 1), 49, "exceeding the estimate stays within the range");
    }
}
