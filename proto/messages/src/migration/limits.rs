//! The limits on the state that the controller stores for cloud migrations.

/// The maximum number of jobs. A new job evicts the oldest one that no longer needs a job owner.
pub const JOBS_MAX: usize = 64;
/// The maximum number of backups that a schedule keeps, and of those that it has yet to delete.
pub const BACKUPS_KEPT_MAX: usize = 1000;
/// The maximum number of files in a job: 32 TiB at 128 MiB each. Larger clusters get larger files.
pub const FILES_MAX: u32 = 262_144;
/// The maximum number of files that one command plans.
pub const FILES_PER_COMMAND_MAX: usize = 256;
/// The maximum number of parts in a multipart upload, as in S3.
pub const PARTS_MAX: u32 = 10_000;
/// The maximum number of parts that one command records.
pub const PARTS_PER_COMMAND_MAX: usize = 1000;
/// The maximum length of a URL or path.
pub const URL_BYTES_MAX: usize = 1024;
/// The maximum length of the name of a credentials file.
pub const CREDENTIALS_NAME_BYTES_MAX: usize = 64;
/// The maximum length of an ETag, upload id or object key.
pub const IDENTIFIER_BYTES_MAX: usize = 1024;
/// The maximum length of a file's start or end position, which is a key with a short prefix.
pub const POSITION_BYTES_MAX: usize = 8192;
/// The maximum length of a failure message. Longer ones are truncated.
pub const MESSAGE_BYTES_MAX: usize = 1024;
/// The maximum length of a job's detail or an event's description. Longer ones are truncated.
pub const DETAIL_BYTES_MAX: usize = 256;
/// The maximum number of events in a timeline. Events are dropped from the middle.
pub const EVENTS_MAX: usize = 64;
