//! The target and options of a job, with their defaults and validation.

pub use super::generated::job_options::FreezeUntil;
pub use super::generated::{JobOptions, JobTarget};
use super::limits;
use super::refusal::{Refusal, ensure};

impl JobOptions {
    /// Returns these options with each 0 replaced by its default.
    pub fn with_defaults(&self) -> Self {
        let or = |value: u64, default: u64| if value == 0 { default } else { value };
        Self {
            drain_timeout_ms: or(self.drain_timeout_ms, 300_000),
            freeze_timeout_ms: or(self.freeze_timeout_ms, 30_000),
            node_timeout_ms: or(self.node_timeout_ms, 10_000),
            file_bytes: or(self.file_bytes, 128 << 20),
            multipart_bytes: or(self.multipart_bytes, 100_000_000),
            part_bytes: or(self.part_bytes, 16 << 20),
            parallel_parts: if self.parallel_parts == 0 { 4 } else { self.parallel_parts },
            ..*self
        }
    }

    /// Returns the name, value, minimum and maximum of each bounded option. Both limits are inclusive.
    pub fn bounds(&self) -> [(&'static str, u64, u64, u64); 7] {
        let hour = 3_600_000;
        [
            ("drain_timeout_ms", self.drain_timeout_ms, 1, 24 * hour),
            ("freeze_timeout_ms", self.freeze_timeout_ms, 1, hour),
            ("node_timeout_ms", self.node_timeout_ms, 500, hour),
            ("file_bytes", self.file_bytes, 1, 5 << 40),
            // A node holds the body of each request in memory.
            ("multipart_bytes", self.multipart_bytes, 1, 128 << 20),
            ("part_bytes", self.part_bytes, 5 << 20, 128 << 20),
            ("parallel_parts", self.parallel_parts.into(), 1, 256),
        ]
    }

    /// Checks the options. Call [`JobOptions::with_defaults`] first.
    ///
    /// # Errors
    /// Returns an invalid-field [`Refusal`] for the first option that is out of range.
    pub fn validate(&self) -> Result<(), Refusal> {
        for (field, value, min, max) in self.bounds() {
            ensure((min..=max).contains(&value), || {
                format!("options.{field}: {value} is out of range; choose a value from {min} to {max}")
            })?;
        }
        ensure(FreezeUntil::try_from(self.freeze_until).is_ok(), || {
            format!("options.freeze_until: {} is unknown; choose pinned, dumped or done", self.freeze_until)
        })?;
        ensure(!self.keep_files || self.freeze_until().thaws_early(), || {
            format!(
                "options.keep_files: cannot be combined with freeze_until {}, because a retry would lack the \
                 writes made after the failure; choose pinned or dumped",
                self.freeze_until().name()
            )
        })
    }
}

impl JobTarget {
    /// Returns whether the target is a directory that the nodes share.
    pub fn is_directory(&self) -> bool {
        self.url.starts_with("file://")
    }

    /// Checks the syntax of the target.
    ///
    /// # Errors
    /// Returns an invalid-field [`Refusal`] if the URL is malformed, too long or may contain credentials, or
    /// if [`validate_credentials_name`] fails.
    pub fn validate(&self) -> Result<(), Refusal> {
        ensure(self.key_id.len() <= 16, || {
            "target.key_id: the limit is 16 bytes; leave it empty".to_owned()
        })?;
        let url = &self.url;
        let max = limits::URL_BYTES_MAX;
        ensure(!url.is_empty(), || {
            "target.url: is empty; use s3://bucket/prefix, file:///path or the HTTP URL of a migration store"
                .to_owned()
        })?;
        ensure(url.len() <= max, || format!("target.url: {} bytes, the limit is {max}", url.len()))?;
        let rest = ["s3://", "gs://", "az://", "file:///", "http://", "https://"]
            .iter()
            .find_map(|scheme| url.strip_prefix(scheme));
        let rest = rest.ok_or_else(|| {
            Refusal::invalid("target.url: must start with s3://, gs://, az://, file:///, http:// or https://")
        })?;
        let clean = |c: char| c.is_ascii_graphic() && !matches!(c, '@' | '?' | '#' | '"' | '\\' | '<' | '>');
        // The message omits the URL, because a URL that fails this check may contain a secret.
        ensure(rest.chars().all(clean), || {
            "target.url: must not contain spaces, @, ? or #; set credentials in the node's environment"
                .to_owned()
        })?;
        let host = rest.split('/').next().unwrap_or_default();
        ensure(!host.is_empty(), || "target.url: has no bucket or host after the scheme".to_owned())?;
        validate_credentials_name(&self.credentials)
    }
}

/// Checks that `name` is empty or a plain file name, which cannot lead out of the directory that holds it.
///
/// # Errors
/// Returns an invalid-field [`Refusal`] for a path, a hidden file or a name that is too long.
pub fn validate_credentials_name(name: &str) -> Result<(), Refusal> {
    let max = limits::CREDENTIALS_NAME_BYTES_MAX;
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    ensure(is_plain && name.len() <= max && !name.starts_with('.'), || {
        format!(
            "credentials: must be the name of a file in the nodes' --backup-credentials-dir, not a path: at \
             most {max} letters, digits, `-`, `_` or `.`, without a leading `.`"
        )
    })
}

impl FreezeUntil {
    /// Returns the name used on the command line and in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            FreezeUntil::Pinned => "pinned",
            FreezeUntil::Dumped => "dumped",
            FreezeUntil::Done => "done",
        }
    }

    /// Returns whether the groups thaw before the upload. Writes wait for such a freeze to end. `Done`
    /// keeps the cluster read-only on purpose, so writes are refused at once.
    pub const fn thaws_early(self) -> bool {
        matches!(self, FreezeUntil::Pinned | FreezeUntil::Dumped)
    }

    /// Parses a name returned by [`FreezeUntil::name`].
    pub fn from_name(name: &str) -> Option<Self> {
        let all = [FreezeUntil::Pinned, FreezeUntil::Dumped, FreezeUntil::Done];
        all.into_iter().find(|until| until.name() == name)
    }
}
