//! Reuse of a failed job's dump. If a job fails after all files were dumped, the nodes may keep the files. A
//! retry then uploads them without freezing the cluster again.
//!
//! ```text
//!   all files dumped --fail--> error, files kept --retry--> the new job inherits files and verified freeze
//!                                   |
//!                                   `--a new job starts, or Forget--> nodes delete the files
//! ```

use crate::apply::{log_event, save_job, termination};
use crate::file::{DumpFile, FileStage};
use crate::job::{Job, JobGroup, JobTotals};
use crate::refusal::CommandError;
use crate::store::JobStore;

/// The failure codes that mean that the dump itself is invalid or lost, so it must not be reused.
const INVALID_DUMP_CODES: [&str; 5] =
    ["dump_differs", "dump_failed", "freeze_broken", "no_space", "pin_lost"];

/// Returns whether the nodes should keep the files of a job that is failing now. They are not kept if the
/// freeze was to last through the upload: that user expects the dump to contain every write, and writes
/// resume when the job fails.
pub(super) fn should_keep_dump(job: &Job) -> bool {
    let options = job.options.unwrap_or_default();
    let thaws_early = options.freeze_until().thaws_early();
    let is_dumped = |group: &JobGroup| {
        group.freeze_verified && group.plan_complete && group.files_dumped >= group.files_planned
    };
    let is_valid = job.error.as_ref().is_none_or(|error| !INVALID_DUMP_CODES.contains(&error.code.as_str()));
    options.keep_files
        && thaws_early
        && is_valid
        && !job.groups.is_empty()
        && job.groups.iter().all(is_dumped)
}

/// Returns the files of job `old`, with their upload ids and ETags cleared.
pub(super) fn reusable_files(store: &impl JobStore, old: &Job) -> Result<Vec<DumpFile>, CommandError> {
    let mut files = Vec::new();
    for index in 0..old.totals().files {
        let file = store.file(old.id, index)?.into_iter();
        files.extend(file.map(|file| DumpFile { upload: None, etag: String::new(), ..file }));
    }
    Ok(files)
}

/// Gives the new job the old job's freeze, groups and dumped files, so that it passes through `setup` and
/// `dump` with no work. All files are uploaded again, under the new job's keys.
pub(super) fn inherit_dump(
    store: &mut impl JobStore,
    job: &mut Job,
    old: &Job,
    files: Vec<DumpFile>,
    now_ms: u64,
) {
    job.reuses_dump_of = old.dump_id();
    job.freeze = old.freeze;
    job.plan_digest = old.plan_digest;
    job.groups = old.groups.iter().map(|group| JobGroup { files_done: 0, ..group.clone() }).collect();
    job.totals = Some(JobTotals { files_done: 0, bytes_uploaded: 0, ..old.totals() });
    let dir = job.directory();
    for mut file in files {
        file.set_stage(FileStage::Dumped);
        file.key = DumpFile::object_key(&dir, file.gid, file.shard, file.file_number);
        store.put_file(job.id, file);
    }
    log_event(job, now_ms, format!("reusing the dump files of migration {}", old.id));
    // The files now belong to the new job, so do not queue a cleanup for the old one.
    if let Some(old) = store.jobs().get(&old.id).cloned() {
        save_job(store, Job { files_kept: false, ..old }, now_ms);
    }
}

/// Queues the deletion of every kept dump. Called when a new job starts.
pub(super) fn release_kept_dumps(store: &mut impl JobStore, now_ms: u64) {
    let kept: Vec<Job> = store.jobs().values().filter(|job| job.files_kept).cloned().collect();
    for mut job in kept {
        job.files_kept = false;
        termination::queue_local_cleanup(&mut job);
        save_job(store, job, now_ms);
    }
}
