//! The dump of a migration that failed on its way to the store may outlive it: who tries again sends the same files, and the
//! cluster is not frozen once more.
//!
//! ```text
//!   everything dumped --fail--> error, kept --retry--> the new migration has files, freeze and proofs
//!                                   |
//!                                   `--another one begins, or it is forgotten--> nodes remove the files
//! ```

use crate::apply::{log_event, save_job, termination};
use crate::file::{DumpFile, FileStage};
use crate::job::{Job, JobGroup, JobTotals};
use crate::options::FreezeUntil;
use crate::refusal::CommandError;
use crate::store::JobStore;

/// Failures that say that the dump itself is not, or no longer, what it should be.
const INVALID_DUMP_CODES: [&str; 5] =
    ["dump_differs", "dump_failed", "freeze_broken", "no_space", "pin_lost"];

/// Whether the nodes are to keep the files of a migration that fails now. Not where writes were to wait for the store: whoever
/// wanted that would miss what is written from here on.
pub(super) fn should_keep_dump(job: &Job) -> bool {
    let options = job.options.clone().unwrap_or_default();
    let thaws_early = matches!(options.freeze_until(), FreezeUntil::Pinned | FreezeUntil::Dumped);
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

/// The files of a dump, as dumped and nowhere yet.
pub(super) fn reusable_files(store: &impl JobStore, old: &Job) -> Result<Vec<DumpFile>, CommandError> {
    let mut files = Vec::new();
    for index in 0..old.totals().files {
        let file = store.file(old.id, index)?.into_iter();
        files.extend(file.map(|file| DumpFile { upload: None, etag: String::new(), ..file }));
    }
    Ok(files)
}

/// The new migration goes on with the old one's dump, as far as that came: it passes through setup and dump, where nothing is left
/// to do. Objects are sent anew, under keys of its own.
pub(super) fn inherit_dump(
    store: &mut impl JobStore,
    job: &mut Job,
    old: &Job,
    files: Vec<DumpFile>,
    now_ms: u64,
) {
    job.reuses_dump_of = old.dump_id();
    (job.freeze, job.plan_digest) = (old.freeze, old.plan_digest);
    job.groups = old.groups.iter().map(|group| JobGroup { files_done: 0, ..group.clone() }).collect();
    job.totals = Some(JobTotals { files_done: 0, bytes_uploaded: 0, ..old.totals() });
    let dir = job.directory();
    for mut file in files {
        file.set_stage(FileStage::Dumped);
        file.key = DumpFile::object_key(&dir, file.gid, file.shard, file.file_number);
        store.put_file(job.id, file);
    }
    log_event(job, now_ms, format!("goes on with the files of migration {}", old.id));
    // Without anything to tidy up: the files are another one's.
    if let Some(old) = store.jobs().get(&old.id).cloned() {
        save_job(store, Job { files_kept: false, ..old }, now_ms);
    }
}

/// Nobody will ask for any dump that is kept: nodes remove the files.
pub(super) fn release_kept_dumps(store: &mut impl JobStore, now_ms: u64) {
    let kept: Vec<Job> = store.jobs().values().filter(|job| job.files_kept).cloned().collect();
    for mut job in kept {
        job.files_kept = false;
        termination::queue_local_cleanup(&mut job);
        save_job(store, job, now_ms);
    }
}
