//! Opens the object store that a migration writes to, and converts its errors into job failures.
//!
//! Every target that a request names is opened by [`open_location`], which confines it to the directories,
//! credentials and endpoints that this node's settings allow.

use std::path::PathBuf;
use std::time::Duration;

use flotilla_cloud_migration::{Job, JobFailure, JobState, JobTarget, validate_credentials_name};
use flotilla_env::Environment;
use flotilla_objstore::{
    BackupKey, Cause, Credentials, Keyring, Location, ObjstoreError, RequestOptions, RetryPolicy, Target,
};

/// Request options with a single quick retry, for callers that have a user waiting or a fallback.
pub const FAIL_FAST: RequestOptions = RequestOptions {
    idle_timeout: Duration::from_secs(10),
    retries: RetryPolicy {
        retries_max: 1,
        initial_delay: Duration::from_millis(500),
        delay_max: Duration::from_secs(1),
    },
};

/// How long an upload waits for working credentials. Failing would delete all that it has uploaded.
const CREDENTIALS_WAIT: Duration = Duration::from_secs(24 * 3600);
/// The same for a scheduled backup, whose failure raises an alert and is retried.
const SCHEDULED_CREDENTIALS_WAIT: Duration = Duration::from_secs(3600);

/// A target as a request names it. No field is trusted, and empty ones are unset.
#[derive(Clone, Debug, Default)]
pub struct RequestedLocation {
    pub url: String,
    /// The name of a file in the node's `backup_credentials_dir`.
    pub credentials: String,
    /// The id of the dump in a migration store.
    pub external_id: String,
}

/// Opens `target` with this node's credentials and the default retry policy. Writes fail unless they can use
/// the encryption key that it records.
///
/// # Errors
/// Fails like [`open_location`].
pub fn open(env: &Environment, target: JobTarget) -> Result<Target, ObjstoreError> {
    open_dump(env, target, "", RequestOptions::default())
}

/// Like [`open`], with the [`FAIL_FAST`] options.
///
/// # Errors
/// Fails like [`open_location`].
pub fn open_fail_fast(env: &Environment, target: JobTarget) -> Result<Target, ObjstoreError> {
    open_dump(env, target, "", FAIL_FAST)
}

/// Like [`open`] for the target of `job`, which may be in a migration store.
///
/// # Errors
/// Fails like [`open_location`].
pub fn open_job(env: &Environment, job: &Job, options: RequestOptions) -> Result<Target, ObjstoreError> {
    open_dump(env, job.target.clone().unwrap_or_default(), &job.external_id, options)
}

fn open_dump(
    env: &Environment,
    target: JobTarget,
    external_id: &str,
    options: RequestOptions,
) -> Result<Target, ObjstoreError> {
    let JobTarget { url, credentials, key_id } = target;
    let location = RequestedLocation { url, credentials, external_id: external_id.to_owned() };
    Ok(open_location(env, &location, options)?.with_write_key(&key_id))
}

/// Records in `target` the key that this node would encrypt with. Every node then writes with that key or
/// fails. Unreadable credentials record none, and are reported when the target is opened.
pub fn record_key(env: &Environment, target: Option<&mut JobTarget>) {
    if let Some(target) = target {
        target.key_id = keyring(env, target).unwrap_or_default().write_key_id().to_owned();
    }
}

/// Returns the key that encrypts the job's files, if it has one.
///
/// # Errors
/// Fails if this node's credentials cannot be read or lack the key.
pub fn dump_key(env: &Environment, job: &Job) -> Result<Option<BackupKey>, ObjstoreError> {
    let Some(target) = job.target.as_ref().filter(|target| !target.key_id.is_empty()) else {
        return Ok(None);
    };
    let keys = keyring(env, target)?.with_write_key(&target.key_id);
    Ok(keys.write_key()?.cloned())
}

fn keyring(env: &Environment, target: &JobTarget) -> Result<Keyring, ObjstoreError> {
    if env.network.object_store_service().is_some() {
        return Ok(Keyring::default());
    }
    Credentials::load(credentials_file(env, &target.credentials)?.as_deref())?.keyring()
}

/// Returns the path of the credentials file `name`, or `None` for the node's environment.
fn credentials_file(env: &Environment, name: &str) -> Result<Option<PathBuf>, ObjstoreError> {
    validate_credentials_name(name).map_err(|refusal| ObjstoreError::Credentials(refusal.message))?;
    match &env.backup_credentials_dir {
        _ if name.is_empty() => Ok(None),
        Some(dir) => Ok(Some(dir.join(name))),
        None => Err(ObjstoreError::Credentials(format!(
            "the node has no credentials named {name}; start every node with --backup-credentials-dir DIR \
             and put the file there, or omit --credentials to use the nodes' environment"
        ))),
    }
}

/// Opens the target at `location`, without sending a request. Uses the environment's in-process object store
/// if it has one, as the simulator does. A directory must be in the environment's `backup_dirs`.
///
/// # Errors
/// Fails if the URL is invalid or names a migration store that the credentials do not list, or if the
/// credentials are missing or cannot be read.
pub fn open_location(
    env: &Environment,
    location: &RequestedLocation,
    options: RequestOptions,
) -> Result<Target, ObjstoreError> {
    let location = &Location {
        url: location.url.clone(),
        credentials_file: credentials_file(env, &location.credentials)?,
        external_id: Some(location.external_id.clone()).filter(|id| !id.is_empty()),
    };
    match env.network.object_store_service() {
        Some(stores) => Target::in_process(location, stores),
        None => Target::open_within(location, options, env.backup_dirs.clone()),
    }
}

/// Returns true if the schedule has started `job`. It names the target of each backup after its job.
pub fn is_scheduled(job: &Job) -> bool {
    job.target.as_ref().is_some_and(|target| target.url.ends_with(&job.directory()))
}

/// Returns how long `job` waits for other credentials or settings to cure `error`, if it does.
///
/// Credentials that worked in `init` can expire or be replaced during the dump. The job's first write comes
/// after that, so any other refusal of it, such as a missing permission, fails the job at once.
pub fn credentials_wait(job: &Job, error: &ObjstoreError) -> Option<Duration> {
    use Cause::{AzureAuthentication, Expired, Immutable, InvalidToken, UnknownKey};
    let waits = match error {
        ObjstoreError::Denied {
            cause: Expired | InvalidToken | AzureAuthentication | UnknownKey, ..
        }
        | ObjstoreError::Credentials(_) => job.state() >= JobState::Dump,
        ObjstoreError::Denied { cause: Immutable, .. } => false,
        ObjstoreError::Denied { .. } | ObjstoreError::Misconfigured { .. } => job.state() == JobState::Upload,
        _ => false,
    };
    waits.then(|| if is_scheduled(job) { SCHEDULED_CREDENTIALS_WAIT } else { CREDENTIALS_WAIT })
}

/// Describes a job that waits as [`credentials_wait`] allows.
pub fn describe_wait(error: &ObjstoreError) -> String {
    format!("{error}; the backup keeps what it has uploaded, and continues once this is corrected")
}

/// Converts an error from the target into a job failure in `phase`.
pub fn job_failure(error: &ObjstoreError, phase: JobState) -> JobFailure {
    JobFailure {
        code: error.code().to_owned(),
        phase: phase.into(),
        message: error.to_string(),
        retryable: error.is_retryable(),
    }
}

/// Returns the job failure for a retryable error that has persisted too long. `limit` describes the limit
/// that was reached.
pub fn timeout_failure(error: &ObjstoreError, phase: JobState, limit: &str) -> JobFailure {
    JobFailure { message: format!("{error}; stopped retrying after {limit}"), ..job_failure(error, phase) }
}

/// Returns the job failure for a retryable error that has persisted for `timeout_ms` while groups were
/// frozen.
pub fn frozen_timeout_failure(error: &ObjstoreError, phase: JobState, timeout_ms: u64) -> JobFailure {
    let limit = format!("{timeout_ms} ms because writes are blocked (raise --freeze-timeout to wait longer)");
    timeout_failure(error, phase, &limit)
}
