//! Commands that assign groups to workers, plan the dump files and record the files that were written.

use bytes::Bytes;
use prost::Message;

use crate::apply::{ApplyResult, check_active, check_owner, find_job, freeze, log_event, save_job};
use crate::command::{Assign, Command, FileDumped, FilePlan, FilesPlanned};
use crate::file::{DumpFile, FileMeta, FileStage};
use crate::job::{Job, JobGroup, JobTotals};
use crate::limits;
use crate::refusal::{CommandError, Refusal, RefusalKind, ensure};
use crate::state::JobState;
use crate::store::JobStore;

/// Assigns a group to a worker node, which fences the previous worker. Returns the new assignment number.
pub(super) fn assign(job: &mut Job, epoch: u64, assign: &Assign, now_ms: u64) -> Result<u64, Refusal> {
    check_owner(job, epoch)?;
    if !matches!(job.state(), JobState::Dump | JobState::Upload) {
        return Err(Refusal::refused(format!(
            "state: cannot assign a group in state {}, only in dump or upload",
            job.state()
        )));
    }
    let group = freeze::group_mut(job, assign.gid)?;
    if group.assignment != assign.previous_assignment {
        return Err(Refusal::new(
            RefusalKind::Fenced,
            format!(
                "previous_assignment: {} is not the group's current assignment",
                assign.previous_assignment
            ),
        ));
    }
    if !group.readers().any(|node| node == assign.node) {
        let message = format!("node: node {} cannot read group {} as of the freeze", assign.node, assign.gid);
        return Err(Refusal::new(RefusalKind::NotFound, message));
    }
    group.node = assign.node;
    group.assignment += 1;
    let number = group.assignment;
    log_event(job, now_ms, format!("node {} assigned to dump and upload group {}", assign.node, assign.gid));
    Ok(number.into())
}

/// Checks that the job is active and that `assignment` is the current assignment of group `gid`.
pub(super) fn check_assigned(job: &Job, gid: u64, assignment: u64) -> Result<(), Refusal> {
    check_active(job)?;
    let id = job.id;
    let missing =
        || Refusal::new(RefusalKind::NotFound, format!("gid: group {gid} is not part of migration {id}"));
    let group = job.group(gid).ok_or_else(missing)?;
    if u64::from(group.assignment) == assignment && group.node != 0 {
        return Ok(());
    }
    let message = format!(
        "epoch: assignment {assignment} of group {gid} is stale; the current one is {}",
        group.assignment
    );
    Err(Refusal::new(RefusalKind::Fenced, message))
}

/// Appends files to a group's plan. `plan.offset` makes the command idempotent. The command also marks the
/// group as pinned, so a worker sends one without files to report that it has taken its checkpoint.
pub(super) fn record_planned_files(
    store: &mut impl JobStore,
    command: &Command,
    plan: &FilesPlanned,
    now_ms: u64,
) -> Result<ApplyResult, CommandError> {
    let mut job = find_job(store, command.id)?;
    check_assigned(&job, plan.gid, command.epoch)?;
    let group = job.group(plan.gid).cloned().unwrap_or_default();
    let result = ApplyResult { id: command.id, ..ApplyResult::default() };
    let is_repeated = group.plan_complete || plan.offset < group.files_planned;
    if is_repeated {
        return Ok(result);
    }
    check_plan(&job, &group, plan)?;
    let dir = job.directory();
    let mut totals = job.totals();
    for planned in &plan.files {
        let file = new_file(&dir, plan.gid, totals.files, planned);
        job.plan_digest = crc32c::crc32c_append(job.plan_digest, &file.encode_to_vec());
        totals.files += 1;
        totals.bytes_planned = totals.bytes_planned.saturating_add(planned.bytes);
        store.put_file(job.id, file);
    }
    job.totals = Some(totals);
    let group = freeze::group_mut(&mut job, plan.gid)?;
    group.files_planned += u32::try_from(plan.files.len()).unwrap_or(u32::MAX);
    group.pinned = true;
    group.plan_complete = plan.last;
    save_job(store, job, now_ms);
    Ok(result)
}

fn check_plan(job: &Job, group: &JobGroup, plan: &FilesPlanned) -> Result<(), Refusal> {
    if job.state() != JobState::Dump {
        return Err(Refusal::refused(format!(
            "state: cannot plan files in state {}, only in dump",
            job.state()
        )));
    }
    ensure(plan.offset == group.files_planned, || {
        format!(
            "offset: expected {}, the number of files planned so far, but got {}",
            group.files_planned, plan.offset
        )
    })?;
    let count = plan.files.len();
    let max = limits::FILES_PER_COMMAND_MAX;
    ensure(count <= max, || format!("files: {count} in one command, the limit is {max}; split the command"))?;
    let position_ok = |at: &Bytes| at.len() <= limits::POSITION_BYTES_MAX;
    for file in &plan.files {
        ensure(file.shard < job.shards, || format!("files: shard {} does not exist", file.shard))?;
        ensure(position_ok(&file.begin) && position_ok(&file.end), || {
            format!("files: a position is longer than {} bytes", limits::POSITION_BYTES_MAX)
        })?;
    }
    let total = job.totals().files as usize + count;
    if total > limits::FILES_MAX as usize {
        let message =
            format!("files: {total} exceeds the limit of {}; choose a larger file_bytes", limits::FILES_MAX);
        return Err(Refusal::new(RefusalKind::TooMany, message));
    }
    Ok(())
}

fn new_file(dir: &str, gid: u64, index: u32, planned: &FilePlan) -> DumpFile {
    DumpFile {
        index,
        gid,
        shard: planned.shard,
        file_number: planned.file_number,
        begin: planned.begin.clone(),
        end: planned.end.clone(),
        planned_bytes: planned.bytes,
        key: DumpFile::object_key(dir, gid, planned.shard, planned.file_number),
        ..DumpFile::default()
    }
}

/// Records the metadata of a dumped file. Dumps are deterministic, so a file that is dumped again, on any
/// replica, must have identical metadata.
pub(super) fn record_dumped_file(
    store: &mut impl JobStore,
    command: &Command,
    report: &FileDumped,
    now_ms: u64,
) -> Result<ApplyResult, CommandError> {
    let mut job = find_job(store, command.id)?;
    let mut file = assigned_file(store, &job, command.epoch, report.file)?;
    if !matches!(job.state(), JobState::Dump | JobState::Upload) {
        return Err(Refusal::refused(format!(
            "state: cannot dump a file in state {}, only in dump or upload",
            job.state()
        ))
        .into());
    }
    let meta =
        report.meta.clone().ok_or_else(|| Refusal::invalid("meta: the file's metadata is required"))?;
    ensure(
        matches!(meta.md5.len(), 0 | 16) && meta.blake3.len() == 32 && meta.row_checksum.len() <= 72,
        || "meta: md5 must be 0 or 16 bytes, blake3 32 bytes, and row_checksum at most 72 bytes".to_owned(),
    )?;
    match &file.meta {
        Some(previous) if *previous != meta => {
            let message = format!(
                "file {} differs from an earlier dump of the same range: the replicas of group {} differ",
                file.index, file.gid
            );
            return Err(Refusal::refused(message).into());
        }
        Some(_) => {}
        None => count_dumped(&mut job, &file, &meta)?,
    }
    file.meta = Some(meta);
    file.stage = file.stage.max(FileStage::Dumped.into());
    file.dump_assignment = u32::try_from(command.epoch).unwrap_or(0);
    put_file(store, job, file, now_ms)
}

fn count_dumped(job: &mut Job, file: &DumpFile, meta: &FileMeta) -> Result<(), Refusal> {
    freeze::group_mut(job, file.gid)?.files_dumped += 1;
    let totals = job.totals.get_or_insert_with(JobTotals::default);
    totals.files_dumped += 1;
    totals.bytes_dumped = totals.bytes_dumped.saturating_add(file.planned_bytes);
    totals.bytes_files = totals.bytes_files.saturating_add(meta.length);
    totals.rows = totals.rows.saturating_add(meta.rows);
    Ok(())
}

/// Returns file `index`, if the job is active and `assignment` is the current assignment of the file's group.
pub(super) fn assigned_file(
    store: &impl JobStore,
    job: &Job,
    assignment: u64,
    index: u32,
) -> Result<DumpFile, CommandError> {
    check_active(job)?;
    let missing =
        || Refusal::new(RefusalKind::NotFound, format!("file: migration {} has no file {index}", job.id));
    let file = store.file(job.id, index)?.ok_or_else(missing)?;
    check_assigned(job, file.gid, assignment)?;
    Ok(file)
}

/// Stores `file` and `job`, unless the file is unchanged.
pub(super) fn put_file(
    store: &mut impl JobStore,
    mut job: Job,
    file: DumpFile,
    now_ms: u64,
) -> Result<ApplyResult, CommandError> {
    let result = ApplyResult { id: job.id, ..ApplyResult::default() };
    if store.file(job.id, file.index)?.as_ref() == Some(&file) {
        return Ok(result);
    }
    store.put_file(job.id, file);
    // Bump the revision so that watchers of the job notice the file change even if no total changed.
    job.revision += 1;
    save_job(store, job, now_ms);
    Ok(result)
}
