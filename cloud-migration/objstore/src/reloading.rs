//! Follows a credentials file, so that a job of any length outlives the credentials that it began with.

use std::fmt;

use parking_lot::Mutex;

use crate::credentials::Credentials;
use crate::error::ObjstoreError;

type Build<T> = Box<dyn Fn(&Credentials) -> Result<T, ObjstoreError> + Send + Sync>;

/// A value that is built from credentials, and built again when their files change.
///
/// Each use rereads the files, which costs far less than the request that follows. Waiting for a refusal
/// would not do: a migration store never sees that the bucket refuses the URLs that it has presigned.
pub struct Reloading<T> {
    opened: Credentials,
    build: Build<T>,
    state: Mutex<State<T>>,
}

struct State<T> {
    value: T,
    /// The digest of the credentials from which `value` was built.
    digest: blake3::Hash,
    /// Why the last reload failed, so that it is logged once.
    problem: String,
}

// The value is a secret.
impl<T> fmt::Debug for Reloading<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloading").finish_non_exhaustive()
    }
}

impl<T: Clone> Reloading<T> {
    /// Builds the first value, and fails if `build` does.
    pub fn new(
        credentials: &Credentials,
        build: impl Fn(&Credentials) -> Result<T, ObjstoreError> + Send + Sync + 'static,
    ) -> Result<Self, ObjstoreError> {
        let digest = credentials.digest();
        let state = State { value: build(credentials)?, digest, problem: String::new() };
        Ok(Self { opened: credentials.clone(), build: Box::new(build), state: Mutex::new(state) })
    }

    /// Returns the value for the current files. While they are invalid, as they are in the middle of a write,
    /// it returns the last good one.
    pub fn get(&self) -> T {
        let mut state = self.state.lock();
        let problem = self.reload(&mut state).err().map(|error| error.to_string()).unwrap_or_default();
        if !problem.is_empty() && problem != state.problem {
            tracing::warn!(error = problem, "cannot use the changed credentials; keeping the previous ones");
        }
        state.problem = problem;
        state.value.clone()
    }

    fn reload(&self, state: &mut State<T>) -> Result<(), ObjstoreError> {
        let latest = self.opened.reread()?;
        let digest = latest.digest();
        if digest != state.digest {
            state.value = (self.build)(&latest)?;
            state.digest = digest;
        }
        Ok(())
    }
}
