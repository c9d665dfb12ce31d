//! Parses the cloud migration commands of golden stories, and formats jobs and dump files.
//!
//! Operator commands are `create URL`, `cancel ID`, `retry ID`, `forget ID` and `restore`. The others are
//! named after the variants of `Kind` and start with `ID EPOCH`, where `EPOCH` is the job owner's epoch or
//! the worker's assignment number. Their remaining arguments are:
//!
//! ```text
//! claim NODE                           renew                      release
//! set-progress STATE [progress=N]      pin-config                 fail CODE
//! group-frozen GID FREEZE INDEX        freeze-verified GID        group-failed GID CODE
//! assign GID NODE PREVIOUS_ASSIGNMENT  files-planned GID OFFSET SHARD-BYTES... [more]
//! file-dumped FILE LENGTH [digest=N]   upload-created FILE UPLOAD PART_BYTES [replaces=UPLOAD]
//! parts-done FILE UPLOAD PART...       file-done FILE
//! set-external-id NAME                 add-event TEXT
//! compensation-done (thaw GID | clean-node NODE | clean-store 0)
//! ```

use std::error::Error;

use flotilla_cloud_migration::command::{
    AddEvent, Assign, CompensationDone, Create, Empty, FileDone, FileDumped, FilePlan, FilesPlanned, Forget,
    GroupFailed, GroupFrozen, GroupRef, Kind, NodeRef, PartsDone, RestoreAction, RestoreStep, SetExternalId,
    SetProgress, UploadCreated,
};
use flotilla_cloud_migration::{
    Command, CompensationKind, DumpFile, FileMeta, FreezeAck, FreezeUntil, Job, JobFailure, JobOptions,
    JobState, JobTarget, UploadedPart, view,
};
use goldenscript::ArgumentConsumer;

use super::{keyword_arg, required_arg};

type ParseResult<T> = Result<T, Box<dyn Error>>;

/// Parses a migration command. Returns `None` if `name` is not one.
///
/// # Errors
/// Fails if an argument is missing or malformed.
pub fn parse_command(name: &str, args: &mut ArgumentConsumer<'_>) -> ParseResult<Option<Command>> {
    let kind = match name {
        "create" => return Ok(Some(Command { id: 0, epoch: 0, kind: Some(Kind::Create(create(args)?)) })),
        "restore" => return Ok(Some(Command { id: 0, epoch: 0, kind: Some(restore(args)?) })),
        "cancel" | "retry" | "forget" => {
            let id = required_arg(args)?;
            let kind = match name {
                "cancel" => Kind::Cancel(Empty {}),
                "retry" => Kind::Retry(Empty {}),
                _ => Kind::Forget(Forget { force: keyword_arg(args, "force", false)? }),
            };
            return Ok(Some(Command { id, epoch: 0, kind: Some(kind) }));
        }
        "claim" | "renew" | "release" | "set-progress" | "pin-config" | "group-frozen"
        | "freeze-verified" | "fail" | "assign" | "files-planned" | "file-dumped" | "upload-created"
        | "parts-done" | "file-done" | "compensation-done" | "set-external-id" | "add-event"
        | "group-failed" => name,
        _ => return Ok(None),
    };
    let id = required_arg(args)?;
    let epoch = required_arg(args)?;
    Ok(Some(Command { id, epoch, kind: Some(parse_job_command(kind, args)?) }))
}

fn parse_job_command(name: &str, args: &mut ArgumentConsumer<'_>) -> ParseResult<Kind> {
    Ok(match name {
        "claim" => Kind::Claim(NodeRef { node: required_arg(args)? }),
        "renew" => Kind::Renew(Empty {}),
        "release" => Kind::Release(Empty {}),
        "set-progress" => {
            let state: JobState = required_arg(args)?;
            Kind::SetProgress(SetProgress {
                state: state.into(),
                progress: keyword_arg(args, "progress", 0)?,
                detail: String::new(),
            })
        }
        "pin-config" => Kind::PinConfig(Empty {}),
        "group-frozen" => {
            let gid = required_arg(args)?;
            let freeze = required_arg(args)?;
            let index = required_arg(args)?;
            Kind::GroupFrozen(GroupFrozen {
                gid,
                freeze,
                ack: Some(FreezeAck { index, term: 1, write_counter_sum: index }),
            })
        }
        "freeze-verified" => Kind::FreezeVerified(GroupRef { gid: required_arg(args)? }),
        "fail" => Kind::Fail(failure(args)?),
        "group-failed" => {
            let gid = required_arg(args)?;
            Kind::GroupFailed(GroupFailed { gid, failure: Some(failure(args)?) })
        }
        "assign" => Kind::Assign(Assign {
            gid: required_arg(args)?,
            node: required_arg(args)?,
            previous_assignment: required_arg(args)?,
        }),
        "compensation-done" => {
            let undo = match required_arg::<String>(args)?.as_str() {
                "thaw" => CompensationKind::Thaw,
                "clean-node" => CompensationKind::CleanNode,
                "clean-store" => CompensationKind::CleanStore,
                other => return Err(format!("unknown compensation kind {other}").into()),
            };
            Kind::CompensationDone(CompensationDone {
                kind: undo.into(),
                id: required_arg(args)?,
                thaw_unconfirmed: false,
            })
        }
        "set-external-id" => Kind::SetExternalId(SetExternalId { external_id: required_arg(args)? }),
        "add-event" => Kind::AddEvent(AddEvent { description: required_arg(args)? }),
        name => parse_file_command(name, args)?,
    })
}

fn parse_file_command(name: &str, args: &mut ArgumentConsumer<'_>) -> ParseResult<Kind> {
    Ok(match name {
        "files-planned" => plan(args)?,
        "file-dumped" => {
            let file = required_arg(args)?;
            let length = required_arg(args)?;
            let digest: u8 = keyword_arg(args, "digest", 1)?;
            let dumped = FileMeta {
                length,
                rows: 10,
                raw_bytes: length,
                blake3: vec![digest; 32].into(),
                row_checksum: vec![digest; 64].into(),
                ..FileMeta::default()
            };
            Kind::FileDumped(FileDumped { file, meta: Some(dumped) })
        }
        "upload-created" => {
            let file = required_arg(args)?;
            let upload = required_arg(args)?;
            let part_bytes = required_arg(args)?;
            let replaces = keyword_arg(args, "replaces", String::new())?;
            Kind::UploadCreated(UploadCreated { file, replaces, upload, part_bytes })
        }
        "parts-done" => {
            let file = required_arg(args)?;
            let upload = required_arg(args)?;
            let mut parts = Vec::new();
            while let Some(number) = args.next_pos() {
                parts.push(UploadedPart { number: number.parse()?, etag: format!("e{number}") });
            }
            Kind::PartsDone(PartsDone { file, upload, parts })
        }
        "file-done" => Kind::FileDone(FileDone { file: required_arg(args)?, etag: "whole".to_owned() }),
        other => return Err(format!("unknown command {other}").into()),
    })
}

fn create(args: &mut ArgumentConsumer<'_>) -> ParseResult<Create> {
    let freeze_until: String = keyword_arg(args, "until", "dumped".to_owned())?;
    let freeze_until = FreezeUntil::from_name(&freeze_until).ok_or("unknown value for `until`")?;
    let part_bytes = keyword_arg(args, "part_bytes", 0)?;
    let keep_files = keyword_arg(args, "keep_files", false)?;
    let options =
        JobOptions { freeze_until: freeze_until.into(), part_bytes, keep_files, ..JobOptions::default() };
    let target = JobTarget { url: required_arg(args)?, ..JobTarget::default() };
    Ok(Create { target: Some(target), options: Some(options) })
}

/// Parses `open ID URL`, `publish ID at=CONFIG` or `abandon ID at=CONFIG`.
fn restore(args: &mut ArgumentConsumer<'_>) -> ParseResult<Kind> {
    let step = match required_arg::<String>(args)?.as_str() {
        "open" => RestoreStep::Open,
        "publish" => RestoreStep::Publish,
        "abandon" => RestoreStep::Abandon,
        other => return Err(format!("unknown restore step {other}").into()),
    };
    let restore = required_arg(args)?;
    let url = if step == RestoreStep::Open { required_arg(args)? } else { String::new() };
    let reason =
        if step == RestoreStep::Abandon { "requested by the story".to_owned() } else { String::new() };
    let config = keyword_arg(args, "at", 0)?;
    Ok(Kind::Restore(RestoreAction {
        restore,
        step: step.into(),
        url,
        source: "old".to_owned(),
        reason,
        config,
        standby: None,
    }))
}

fn failure(args: &mut ArgumentConsumer<'_>) -> ParseResult<JobFailure> {
    Ok(JobFailure {
        code: required_arg(args)?,
        message: "requested by the story".to_owned(),
        retryable: true,
        ..JobFailure::default()
    })
}

/// Parses `GID OFFSET SHARD-BYTES... [more]`. With `more`, these are not the group's last files.
fn plan(args: &mut ArgumentConsumer<'_>) -> ParseResult<Kind> {
    let gid = required_arg(args)?;
    let offset = required_arg(args)?;
    let mut files = Vec::new();
    let mut last = true;
    while let Some(arg) = args.next_pos() {
        match arg.split_once('-') {
            Some((shard, bytes)) => {
                files.push(FilePlan { shard: shard.parse()?, bytes: bytes.parse()?, ..FilePlan::default() });
            }
            None => last = arg != "more",
        }
    }
    Ok(Kind::FilesPlanned(FilesPlanned { gid, offset, files, last }))
}

/// Formats a job on one line. A group is shown as `g1 n2#3 4/5/6`: assigned to node 2 with assignment number
/// 3, with 4 files uploaded, 5 dumped and 6 planned.
pub fn show_job(job: &Job) -> String {
    let totals = job.totals();
    let mut fields = vec![format!("m{} {} {}%", job.id, job.state(), job.progress)];
    fields.extend((job.attempt > 1).then(|| format!("attempt {} of m{}", job.attempt, job.retry_of)));
    fields.extend(job.owner.map(|owner| {
        format!("n{} epoch {}{}", owner.node, owner.epoch, if owner.leased { "" } else { " released" })
    }));
    fields.extend(job.files_kept.then(|| "dump kept".to_owned()));
    fields.extend((job.reuses_dump_of > 0).then(|| format!("reuses dump of m{}", job.reuses_dump_of)));
    fields.extend(job.pauses_moves.then(|| "pauses moves".to_owned()));
    fields.extend(job.freeze.map(|freeze| format!("freeze {} at config {}", freeze.id, freeze.config)));
    let groups = job.groups.iter().map(|group| {
        let flag = |is_set: bool, flag: &str| if is_set { format!(" {flag}") } else { String::new() };
        let frozen = flag(group.is_frozen(), "frozen");
        let verified = flag(group.freeze_verified, "verified");
        let node = flag(group.node > 0, &format!("n{}#{}", group.node, group.assignment));
        format!(
            "g{}{frozen}{verified}{node} {}/{}/{}",
            group.gid, group.files_done, group.files_dumped, group.files_planned
        )
    });
    fields.extend(groups);
    if totals.files > 0 {
        let sums = (totals.bytes_uploaded, totals.bytes_files, totals.bytes_dumped, totals.bytes_planned);
        fields.push(format!("uploaded {}/{}, dumped {}/{}", sums.0, sums.1, sums.2, sums.3));
    }
    fields.extend(job.error.as_ref().map(|error| format!("error {} in {}", error.code, error.phase())));
    fields
        .extend(view::describe_pending_cleanup(job).into_iter().map(|pending| format!("pending: {pending}")));
    fields.join("; ")
}

/// Formats a dump file on one line.
pub fn show_file(file: &DumpFile) -> String {
    let upload = file.upload.as_ref().map(|u| format!(" upload {} {}/{}", u.id, u.parts_done, u.parts));
    format!("f{} {} {:?}{}", file.index, file.key, file.stage(), upload.unwrap_or_default())
}
