//! Commands that record upload progress, so that a restarted or new worker can resume a multipart upload.

use crate::apply::files::{assigned_file, put_file};
use crate::apply::{ApplyResult, find_job, freeze, save_job};
use crate::command::{Command, FileDone, PartsDone, UploadCreated};
use crate::file::{DumpFile, FileStage, MultipartUpload};
use crate::job::{Job, JobTotals};
use crate::limits;
use crate::refusal::{CommandError, Refusal, RefusalKind, ensure};
use crate::state::JobState;
use crate::store::JobStore;

/// Records a new multipart upload. If it replaces one that the object store lost, the old upload's parts are
/// discarded and subtracted from the totals.
pub(super) fn record_upload_created(
    store: &mut impl JobStore,
    command: &Command,
    report: &UploadCreated,
    now_ms: u64,
) -> Result<ApplyResult, CommandError> {
    let (mut job, mut file) = uploadable_file(store, command, report.file)?;
    check_identifier("upload", &report.upload)?;
    let previous = file.upload.clone();
    let current_id = previous.as_ref().map_or("", |upload| &upload.id[..]);
    if current_id == report.upload {
        return Ok(ApplyResult { id: command.id, ..ApplyResult::default() });
    }
    if current_id != report.replaces {
        return Err(Refusal::new(
            RefusalKind::Fenced,
            "replaces: not the file's current upload id; reload the file's state",
        )
        .into());
    }
    let parts = part_count(dumped_length(&file), report.part_bytes)?;
    if let Some(previous) = previous {
        let lost = sent_bytes(store, &job, &file, &previous)?;
        let totals = job.totals.get_or_insert_with(JobTotals::default);
        totals.bytes_uploaded = totals.bytes_uploaded.saturating_sub(lost);
        store.remove_parts(job.id, file.index)?;
    }
    file.upload = Some(MultipartUpload {
        id: report.upload.clone(),
        part_bytes: report.part_bytes,
        parts,
        parts_done: 0,
    });
    put_file(store, job, file, now_ms)
}

/// Records uploaded parts. A part that is reported twice is counted once.
pub(super) fn record_parts_done(
    store: &mut impl JobStore,
    command: &Command,
    report: &PartsDone,
    now_ms: u64,
) -> Result<ApplyResult, CommandError> {
    let (mut job, mut file) = uploadable_file(store, command, report.file)?;
    let length = dumped_length(&file);
    let stage = file.stage();
    let upload = file.upload.as_mut().filter(|upload| upload.id == report.upload);
    let fenced = || {
        Refusal::new(RefusalKind::Fenced, "upload: not the file's current upload id; reload the file's state")
    };
    let upload = upload.ok_or_else(fenced)?;
    check_parts(upload, report)?;
    // All bytes of a finished file have already been counted.
    let should_count = stage != FileStage::Done;
    for part in report.parts.iter().filter(|_| should_count) {
        if store.part(job.id, report.file, part.number)?.is_none() {
            upload.parts_done += 1;
            let totals = job.totals.get_or_insert_with(JobTotals::default);
            totals.bytes_uploaded =
                totals.bytes_uploaded.saturating_add(upload.part_length(part.number, length));
        }
        store.put_part(job.id, report.file, part.clone());
    }
    put_file(store, job, file, now_ms)
}

/// Records that a file's object is complete in the store and that the worker has checked its size.
/// Idempotent.
pub(super) fn record_file_done(
    store: &mut impl JobStore,
    command: &Command,
    report: &FileDone,
    now_ms: u64,
) -> Result<ApplyResult, CommandError> {
    let (mut job, mut file) = uploadable_file(store, command, report.file)?;
    check_identifier("etag", &report.etag)?;
    if file.stage() == FileStage::Done {
        return Ok(ApplyResult { id: command.id, ..ApplyResult::default() });
    }
    let sent = match file.upload.clone() {
        Some(upload) => sent_bytes(store, &job, &file, &upload)?,
        None => 0,
    };
    let remaining = dumped_length(&file).saturating_sub(sent);
    freeze::group_mut(&mut job, file.gid)?.files_done += 1;
    let totals = job.totals.get_or_insert_with(JobTotals::default);
    totals.files_done += 1;
    totals.bytes_uploaded = totals.bytes_uploaded.saturating_add(remaining);
    file.set_stage(FileStage::Done);
    file.etag.clone_from(&report.etag);
    store.put_file(job.id, file);
    save_job(store, job, now_ms);
    Ok(ApplyResult { id: command.id, ..ApplyResult::default() })
}

/// Returns the job and file `index`, if the job is in `upload`, the file is dumped, and the sender is its
/// assigned worker.
fn uploadable_file(
    store: &impl JobStore,
    command: &Command,
    index: u32,
) -> Result<(Job, DumpFile), CommandError> {
    let job = find_job(store, command.id)?;
    let file = assigned_file(store, &job, command.epoch, index)?;
    if job.state() != JobState::Upload || file.meta.is_none() {
        return Err(Refusal::refused(format!(
            "state: uploading needs a dumped file and state upload; the state is {}",
            job.state()
        ))
        .into());
    }
    Ok((job, file))
}

fn dumped_length(file: &DumpFile) -> u64 {
    file.meta.as_ref().map_or(0, |meta| meta.length)
}

fn part_count(length: u64, part_bytes: u64) -> Result<u32, Refusal> {
    let count = length.checked_div(part_bytes).map(|_| length.div_ceil(part_bytes).max(1));
    let count = count.and_then(|count| u32::try_from(count).ok()).filter(|count| *count <= limits::PARTS_MAX);
    count.ok_or_else(|| {
        Refusal::invalid(format!(
            "part_bytes: {part_bytes} does not split {length} bytes into 1 to {} parts",
            limits::PARTS_MAX
        ))
    })
}

fn check_parts(upload: &MultipartUpload, report: &PartsDone) -> Result<(), Refusal> {
    let count = report.parts.len();
    let max = limits::PARTS_PER_COMMAND_MAX;
    ensure(count <= max, || format!("parts: {count} in one command, the limit is {max}; split the command"))?;
    for part in &report.parts {
        check_identifier("etag", &part.etag)?;
        ensure((1..=upload.parts).contains(&part.number), || {
            format!("parts: number {} is not in 1 to {}", part.number, upload.parts)
        })?;
    }
    Ok(())
}

fn check_identifier(field: &str, text: &str) -> Result<(), Refusal> {
    let max = limits::IDENTIFIER_BYTES_MAX;
    ensure((1..=max).contains(&text.len()), || format!("{field}: {} bytes, must be 1 to {max}", text.len()))
}

/// Returns the total size of the parts of `upload` that are recorded as uploaded.
fn sent_bytes(
    store: &impl JobStore,
    job: &Job,
    file: &DumpFile,
    upload: &MultipartUpload,
) -> Result<u64, CommandError> {
    if upload.parts_done == 0 {
        return Ok(0);
    }
    let full_parts_bytes = u64::from(upload.parts_done).saturating_mul(upload.part_bytes);
    // Only the last part is shorter than the others.
    let last = upload.part_length(upload.parts, dumped_length(file));
    let has_last = store.part(job.id, file.index, upload.parts)?.is_some();
    Ok(if has_last { full_parts_bytes.saturating_sub(upload.part_bytes) + last } else { full_parts_bytes })
}
