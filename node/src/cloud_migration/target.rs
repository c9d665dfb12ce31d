//! Opens the object store that a migration writes to, and converts its errors into job failures.

use std::path::PathBuf;
use std::time::Duration;

use flotilla_cloud_migration::{Job, JobFailure, JobState};
use flotilla_env::Environment;
use flotilla_objstore::{Location, ObjstoreError, RequestOptions, RetryPolicy, Target};

/// For somebody who waits for a word: one more try, and soon.
pub const FAIL_FAST: RequestOptions = RequestOptions {
    idle_timeout: Duration::from_secs(10),
    retries: RetryPolicy {
        retries_max: 1,
        initial_delay: Duration::from_millis(500),
        delay_max: Duration::from_secs(1),
    },
};

/// Opens the target that a record names, with this node's credentials.
pub fn open(env: &Environment, job: &Job) -> Result<Target, ObjstoreError> {
    open_location(env, &location(job), RequestOptions::default())
}

/// The same, to see whether it is there.
pub fn open_fail_fast(env: &Environment, job: &Job) -> Result<Target, ObjstoreError> {
    open_location(env, &location(job), FAIL_FAST)
}

fn location(job: &Job) -> Location {
    let target = job.target.clone().unwrap_or_default();
    Location {
        url: target.url,
        credentials_file: (!target.credentials_file.is_empty())
            .then(|| PathBuf::from(target.credentials_file)),
        external_id: (!job.external_id.is_empty()).then(|| job.external_id.clone()),
    }
}

/// Opens a target by the way that this node's environment has to stores.
pub fn open_location(
    env: &Environment,
    location: &Location,
    options: RequestOptions,
) -> Result<Target, ObjstoreError> {
    match env.network.object_store_service() {
        Some(stores) => Target::in_process(location, stores),
        None => Target::open(location, options),
    }
}

/// What a record is to say of a failure at the target.
pub fn job_failure(error: &ObjstoreError, phase: JobState) -> JobFailure {
    JobFailure {
        code: error.code().to_owned(),
        phase: phase.into(),
        message: error.to_string(),
        retryable: error.is_retryable(),
    }
}

/// The same of a target that might have come back, but was waited for long enough: `limit` says how long.
pub fn timeout_failure(error: &ObjstoreError, phase: JobState, limit: &str) -> JobFailure {
    JobFailure { message: format!("{error}; given up after {limit}"), ..job_failure(error, phase) }
}

/// The same after so many milliseconds in which groups took no writes.
pub fn frozen_timeout_failure(error: &ObjstoreError, phase: JobState, timeout_ms: u64) -> JobFailure {
    let limit = format!("{timeout_ms} ms, since writers wait (a longer --freeze-timeout-ms gives it more)");
    timeout_failure(error, phase, &limit)
}
