//! Opens the object store that a migration writes to, and converts its errors into job failures.

use std::path::PathBuf;
use std::time::Duration;

use flotilla_cloud_migration::{Failure, Record, State};
use flotilla_env::Environment;
use flotilla_objstore::{Location, ObjstoreError, RequestOptions, Retries, Target};

/// For somebody who waits for a word: one more try, and soon.
pub const HASTE: RequestOptions = RequestOptions {
    idle: Duration::from_secs(10),
    retries: Retries { most: 1, first: Duration::from_millis(500), longest: Duration::from_secs(1) },
};

/// Opens the target that a record names, with this node's credentials.
pub fn open(env: &Environment, record: &Record) -> Result<Target, ObjstoreError> {
    at(env, &location(record), RequestOptions::default())
}

/// The same, to see whether it is there.
pub fn open_hastily(env: &Environment, record: &Record) -> Result<Target, ObjstoreError> {
    at(env, &location(record), HASTE)
}

fn location(record: &Record) -> Location {
    let target = record.target.clone().unwrap_or_default();
    Location {
        url: target.url,
        credentials_file: (!target.credentials_file.is_empty())
            .then(|| PathBuf::from(target.credentials_file)),
        external_id: (!record.external_id.is_empty()).then(|| record.external_id.clone()),
    }
}

/// Opens a target by the way that this node's environment has to stores.
pub fn at(env: &Environment, location: &Location, patience: RequestOptions) -> Result<Target, ObjstoreError> {
    match env.network.stores() {
        Some(stores) => Target::through(location, stores),
        None => Target::open(location, patience),
    }
}

/// What a record is to say of a failure at the target.
pub fn failure(error: &ObjstoreError, phase: State) -> Failure {
    Failure {
        code: error.code().to_owned(),
        phase: phase.into(),
        message: error.to_string(),
        retryable: error.is_retryable(),
    }
}

/// The same of a target that might have come back, but was waited for long enough: `limit` says how long.
pub fn given_up(error: &ObjstoreError, phase: State, limit: &str) -> Failure {
    Failure { message: format!("{error}; given up after {limit}"), ..failure(error, phase) }
}

/// The same after so many milliseconds in which groups took no writes.
pub fn given_up_frozen(error: &ObjstoreError, phase: State, patience_ms: u64) -> Failure {
    let limit = format!("{patience_ms} ms, since writers wait (a longer --freeze-timeout-ms gives it more)");
    given_up(error, phase, &limit)
}
