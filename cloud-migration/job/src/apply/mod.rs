//! Judging commands, one file for each family. What is refused changed nothing.

mod files;
mod freeze;
mod lifecycle;
mod ownership;
mod restore;
mod reuse_dump;
mod termination;
mod transitions;
mod uploads;

use crate::command::{Command, Kind};
use crate::job::{Job, JobEvent};
use crate::limits;
use crate::progress;
use crate::refusal::{CommandError, Refusal, RefusalKind};
use crate::store::JobStore;

use flotilla_types::mutants::{self, Mutant};

/// What a command gave.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ApplyResult {
    /// The migration.
    pub id: u64,
    /// Of a claim: its epoch. Of an assignment: its number. Of a pin: the freeze's id.
    pub token: u64,
    /// Of a cancellation: how many migrations it ended.
    pub count: u64,
}

/// Judges one command and writes what it changes. `now_ms` is the stamp of the leader that proposed it.
pub fn apply(store: &mut impl JobStore, command: &Command, now_ms: u64) -> Result<ApplyResult, CommandError> {
    // A leader whose clock is not trusted stamps 0; time stands still then. And 0 means "not yet" in a record.
    let latest_ms = store.jobs().values().map(|job| job.updated_ms).max().unwrap_or(0);
    let now_ms = now_ms.max(latest_ms).max(1);
    let unknown = || Refusal::invalid("kind: unknown command; upgrade the controller's nodes, then retry");
    match command.kind.as_ref().ok_or_else(unknown)? {
        Kind::Create(create) => lifecycle::create(store, create, now_ms),
        Kind::Retry(_) => lifecycle::retry(store, command.id, now_ms),
        Kind::Forget(request) => lifecycle::forget(store, command.id, request.force),
        Kind::Cancel(_) if command.id == 0 => Ok(termination::cancel_all(store, now_ms)),
        Kind::FilesPlanned(plan) => files::record_planned_files(store, command, plan, now_ms),
        Kind::FileDumped(file) => files::record_dumped_file(store, command, file, now_ms),
        Kind::UploadCreated(upload) => uploads::record_upload_created(store, command, upload, now_ms),
        Kind::PartsDone(parts) => uploads::record_parts_done(store, command, parts, now_ms),
        Kind::FileDone(file) => uploads::record_file_done(store, command, file, now_ms),
        Kind::Restore(request) => restore::apply_step(store, request, now_ms),
        kind => apply_to_job(store, command, kind, now_ms),
    }
}

/// The commands that touch nothing but the record.
fn apply_to_job(
    store: &mut impl JobStore,
    command: &Command,
    kind: &Kind,
    now_ms: u64,
) -> Result<ApplyResult, CommandError> {
    let mut job = find_job(store, command.id)?;
    let epoch = command.epoch;
    let token = match kind {
        Kind::Cancel(_) => return Ok(termination::cancel(store, job, now_ms)),
        Kind::PinConfig(_) => freeze::pin_config(store, &mut job, epoch, now_ms)?,
        Kind::Claim(claim) => ownership::claim(&mut job, claim.node, now_ms)?,
        Kind::Renew(_) => ownership::renew(&mut job, epoch)?,
        Kind::Release(_) => ownership::release(&mut job, epoch)?,
        Kind::SetProgress(progress) => transitions::set_progress(&mut job, epoch, progress, now_ms)?,
        Kind::GroupFrozen(frozen) => freeze::record_freeze_ack(&mut job, epoch, frozen, now_ms)?,
        Kind::FreezeVerified(group) => freeze::record_freeze_verified(&mut job, epoch, group.gid)?,
        Kind::Fail(failure) => termination::fail(&mut job, epoch, failure, now_ms)?,
        Kind::GroupFailed(failed) => termination::record_group_failure(&mut job, epoch, failed, now_ms)?,
        Kind::Assign(assign) => files::assign(&mut job, epoch, assign, now_ms)?,
        Kind::CompensationDone(done) => termination::complete_compensation(&mut job, done, now_ms)?,
        Kind::SetExternalId(name) => transitions::set_external_id(&mut job, epoch, &name.external_id)?,
        Kind::AddEvent(note) => transitions::add_event(&mut job, epoch, &note.description, now_ms)?,
        _ => return Err(Refusal::invalid("kind: not a command on a record").into()),
    };
    save_job(store, job, now_ms);
    Ok(ApplyResult { id: command.id, token, count: 0 })
}

/// A migration by id.
fn find_job(store: &impl JobStore, id: u64) -> Result<Job, Refusal> {
    let found = store.jobs().get(&id).cloned();
    found.ok_or_else(|| {
        // 0 stands for the newest one.
        let which =
            if id == 0 { "no migration yet".to_owned() } else { format!("no migration {id}; see the list") };
        Refusal::new(RefusalKind::NotFound, format!("id: there is {which}"))
    })
}

/// Writes a record, if it changed, with what follows from the change.
fn save_job(store: &mut impl JobStore, mut job: Job, now_ms: u64) {
    if store.jobs().get(&job.id) == Some(&job) {
        return;
    }
    freeze::end_freeze_if_due(&mut job, now_ms);
    job.progress = job.progress.max(progress::percent(&job));
    job.revision += 1;
    job.updated_ms = job.updated_ms.max(now_ms);
    store.put_job(job);
}

/// Refuses if it is over.
fn check_active(job: &Job) -> Result<(), Refusal> {
    let state = job.state();
    if !state.is_terminal() || mutants::is_injected(Mutant::TerminalOverwritten) {
        return Ok(());
    }
    Err(Refusal::new(
        RefusalKind::Terminal(state),
        format!("migration {} is over: {state}; start another one", job.id),
    ))
}

/// Refuses unless it is not over and the command comes from its owner.
fn check_owner(job: &Job, epoch: u64) -> Result<(), Refusal> {
    check_active(job)?;
    if epoch == job.epoch() && epoch > 0 {
        return Ok(());
    }
    let message = format!("epoch: {epoch} is over; migration {} is at epoch {}", job.id, job.epoch());
    Err(Refusal::new(RefusalKind::Fenced, message))
}

/// Adds a line to the timeline. When it is full, lines from the middle go: the beginning and the end tell most.
fn log_event(job: &mut Job, at_ms: u64, description: impl Into<String>) {
    if job.timeline.len() >= limits::EVENTS_MAX {
        job.timeline.remove(limits::EVENTS_MAX / 2);
    }
    job.timeline
        .push(JobEvent { at_ms, description: truncate_utf8(&description.into(), limits::DETAIL_BYTES_MAX) });
}

/// The first bytes of a text, at a character's border.
fn truncate_utf8(text: &str, bytes_max: usize) -> String {
    let fits = |end: &usize| *end <= bytes_max;
    let end = text.char_indices().map(|(at, c)| at + c.len_utf8()).take_while(fits).last().unwrap_or(0);
    text[..end].to_owned()
}
