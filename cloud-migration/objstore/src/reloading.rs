//! Follows a credentials file, so that a job of any length outlives the credentials that it began with.

use std::fmt;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;

use crate::credentials::Credentials;
use crate::error::ObjstoreError;

/// How often the files are read.
const RELOAD_INTERVAL: Duration = Duration::from_millis(250);

/// A value that is built from credentials, and built again when their files change.
///
/// A thread polls the files, so that no request waits for a disk or causes a read. Waiting for a refusal
/// would not do: a migration store never sees that the bucket refuses the URLs that it has presigned.
pub struct Reloading<T> {
    value: Arc<Mutex<T>>,
    /// Dropping it ends the thread.
    _stop: mpsc::Sender<()>,
}

/// The state of the thread.
struct Reloader<T, B> {
    opened: Credentials,
    build: B,
    value: Arc<Mutex<T>>,
    /// The digest of the credentials from which `value` was built.
    digest: blake3::Hash,
}

// The value is a secret.
impl<T> fmt::Debug for Reloading<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloading").finish_non_exhaustive()
    }
}

impl<T: Clone + Send + 'static> Reloading<T> {
    /// Builds the first value, and fails if `build` does or no thread can be started.
    pub fn new(
        credentials: &Credentials,
        build: impl Fn(&Credentials) -> Result<T, ObjstoreError> + Send + 'static,
    ) -> Result<Self, ObjstoreError> {
        let reloader = Reloader::new(credentials, build)?;
        let value = reloader.value.clone();
        let (stop, stopped) = mpsc::channel();
        if credentials.has_files() {
            let thread = std::thread::Builder::new().name("credentials".to_owned());
            thread.spawn(move || reloader.run(&stopped)).map_err(|error| {
                ObjstoreError::Credentials(format!("cannot start the thread that rereads them: {error}"))
            })?;
        }
        Ok(Self { value, _stop: stop })
    }

    /// Returns the value for the files as they were last read. While they are invalid, as they are in the
    /// middle of a write, it returns the last good one.
    pub fn get(&self) -> T {
        self.value.lock().clone()
    }
}

impl<T, B: Fn(&Credentials) -> Result<T, ObjstoreError>> Reloader<T, B> {
    fn new(credentials: &Credentials, build: B) -> Result<Self, ObjstoreError> {
        let digest = credentials.digest();
        let value = Arc::new(Mutex::new(build(credentials)?));
        Ok(Self { opened: credentials.clone(), build, value, digest })
    }

    fn run(mut self, stopped: &mpsc::Receiver<()>) {
        let mut logged = None;
        while stopped.recv_timeout(RELOAD_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
            let problem = self.reload().err().map(|error| error.to_string());
            if let Some(error) = problem.as_deref().filter(|_| problem != logged) {
                tracing::warn!(error, "cannot use the changed credentials; keeping the previous ones");
            }
            logged = problem;
        }
    }

    fn reload(&mut self) -> Result<(), ObjstoreError> {
        let latest = self.opened.reread()?;
        let digest = latest.digest();
        if digest != self.digest {
            let value = (self.build)(&latest)?;
            *self.value.lock() = value;
            self.digest = digest;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_that_is_incomplete_or_for_another_endpoint_is_not_used() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let write = |text: &str| std::fs::write(&file, text).unwrap();
        let first = "AWS_ENDPOINT_URL=http://127.0.0.1:1\nFLOTILLA_STORE_TOKEN=first";
        write(first);
        let build = |credentials: &Credentials| {
            credentials.store_token().map(str::to_owned).ok_or(ObjstoreError::Credentials(String::new()))
        };
        let mut reloader = Reloader::new(&Credentials::from_file(file.path()).unwrap(), build).unwrap();
        let second = first.replace("first", "second");
        for text in ["", "AWS_END", &second.replace("FLOTILLA", "#"), &second.replace(":1", ":2")] {
            write(text);
            assert!(reloader.reload().is_err(), "{text}");
            assert_eq!(*reloader.value.lock(), "first");
        }
        write(&second);
        reloader.reload().unwrap();
        assert_eq!(*reloader.value.lock(), "second");
    }
}
