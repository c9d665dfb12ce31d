//! Sample requests for the migration, freeze and restore services.
//!
//! The target is a closed local port and the credentials file does not exist, so no cloud migration starts
//! and no data leaves the host.

use bytes::Bytes;
use flotilla_cloud_migration::Command;
use flotilla_cloud_migration::command::{Empty, Kind};
use flotilla_dump::{Digest, ManifestFile, Position, Sums};
use flotilla_proto::freeze_v1::{CutRequest, FreezeRequest, ThawRequest, cut_request, freeze_request};
use flotilla_proto::migration_v1::{
    BackupSchedule, CancelRequest, ChangeCutoverRequest, CheckDirectoryRequest, CounterRange, FilesRequest,
    ForgetRequest, GetBackupsRequest, GetRequest, GetWorkerStatusRequest, JobOptions, JobTarget, ListRequest,
    PartsRequest, PreflightRequest, ProposeRequest, RetryRequest, SetScheduleRequest, StartRequest,
    WatchRequest, WriteIncrementRequest,
};
use flotilla_proto::restore_v1::{
    ChecksumCursor, FileShard, ReadFileRequest, RunRequest, StepRequest, step_request,
};
use flotilla_shardkv::api::freeze::{Freeze, RenewFreeze};
use flotilla_types::Wire;

use super::{SampleRequest, UNUSED_ID, sample};

const URL: &str = "http://127.0.0.1:1";
const CREDENTIALS: &str = "missing";

/// Returns a request for every method, and for every harmless step of a freeze or a restore.
pub fn requests() -> Vec<SampleRequest> {
    [write_requests(), read_requests(), freeze_requests(), restore_requests()].into_iter().flatten().collect()
}

fn migration(method: &str, request: &impl Wire) -> SampleRequest {
    sample("migration.v1.MigrationService", method, request)
}

fn write_requests() -> Vec<SampleRequest> {
    let target =
        Some(JobTarget { url: URL.to_owned(), credentials: CREDENTIALS.to_owned(), key_id: String::new() });
    let options = Some(JobOptions { part_bytes: u64::MAX, parallel_parts: u32::MAX, ..Default::default() });
    let renew = Command { id: UNUSED_ID, epoch: 1, kind: Some(Kind::Renew(Empty {})) };
    let start = StartRequest { request_id: 1, target: target.clone(), options, skip_preflight: false };
    let schedule = BackupSchedule { target: target.clone(), interval_ms: u64::MAX, ..Default::default() };
    let ranges = vec![CounterRange { shard: 0, after: 0, through: u64::MAX }];
    let increment = WriteIncrementRequest { target: target.clone(), chain: 1, point: u64::MAX, ranges };
    vec![
        migration("WriteIncrement", &increment),
        migration("ChangeCutover", &ChangeCutoverRequest { id: 7, state: 2, ..Default::default() }),
        migration("SetSchedule", &SetScheduleRequest { request_id: 3, schedule: Some(schedule) }),
        migration("Preflight", &PreflightRequest { target: target.clone(), options }),
        migration("Preflight", &PreflightRequest { target, options: None }),
        migration("Start", &start),
        migration("Cancel", &CancelRequest { id: UNUSED_ID }),
        migration("Retry", &RetryRequest { request_id: 2, id: UNUSED_ID }),
        migration("Forget", &ForgetRequest { id: UNUSED_ID, force: true }),
        migration("Propose", &ProposeRequest { command: renew.to_bytes() }),
    ]
}

fn read_requests() -> Vec<SampleRequest> {
    vec![
        migration("Get", &GetRequest { id: UNUSED_ID, stale: false }),
        migration(
            "List",
            &ListRequest {
                stale: true,
                after_revision: UNUSED_ID,
                wait_ms: 50,
                known: [(1, Default::default())].into(),
            },
        ),
        migration("GetBackups", &GetBackupsRequest { stale: true }),
        migration("Watch", &WatchRequest { id: UNUSED_ID }),
        migration("Files", &FilesRequest { id: UNUSED_ID, from: u32::MAX, limit: u32::MAX, stale: false }),
        migration("Parts", &PartsRequest { id: UNUSED_ID, file: u32::MAX }),
        migration("CheckDirectory", &CheckDirectoryRequest { url: "file:///etc/x".to_owned(), probe: 1 }),
        migration("GetWorkerStatus", &GetWorkerStatusRequest { id: UNUSED_ID, flush: false }),
    ]
}

fn freeze_requests() -> Vec<SampleRequest> {
    use freeze_request::Step;
    let freeze = Freeze {
        freeze: UNUSED_ID,
        migration: 1,
        config: 1,
        lease_ms: u64::MAX,
        now_ms: u64::MAX,
        writes_wait: true,
    };
    let steps = [
        (UNUSED_ID, Step::Freeze(freeze)),
        (1, Step::Renew(RenewFreeze { freeze: UNUSED_ID })),
        (1, Step::Verify(UNUSED_ID)),
    ];
    let request = |(gid, step)| FreezeRequest { gid, step: Some(step) };
    let service = "freeze.v1.FreezeService";
    let thaw = sample(service, "Thaw", &ThawRequest { gid: UNUSED_ID, freeze: UNUSED_ID });
    let cut = sample(service, "Cut", &CutRequest { gid: 1, step: Some(cut_request::Step::Confirm(true)) });
    steps.map(|step| sample(service, "Step", &request(step))).into_iter().chain([thaw, cut]).collect()
}

fn restore_requests() -> Vec<SampleRequest> {
    use step_request::Step;
    let service = "restore.v1.RestoreService";
    let run = RunRequest {
        url: URL.to_owned(),
        credentials: CREDENTIALS.to_owned(),
        external_id: "x".to_owned(),
        ..RunRequest::default()
    };
    let steps = [
        Step::Rows(Bytes::new()),
        Step::FileProgress(FileShard { file: u32::MAX, shard: u32::MAX }),
        Step::Checksum(ChecksumCursor { shard: 1, from: Bytes::from_static(b"\x01k") }),
        Step::CheckEmpty(true),
        Step::Follow(Vec::new().into()),
    ];
    let request = |step| StepRequest { gid: 1, restore: UNUSED_ID, step: Some(step), crc32c: 0 };
    let steps = steps.map(|step| sample(service, "Step", &request(step)));
    let file = ManifestFile {
        key: "k".to_owned(),
        gid: 1,
        shard: 0,
        start: Position::START,
        end: None,
        length: 1,
        blake3: Digest([0; 32]),
        etag: String::new(),
        raw_bytes: 1,
        sums: Sums::default(),
    };
    let dump = Some(run.clone());
    let file = file.to_json().into();
    let read = ReadFileRequest {
        dump,
        restore: UNUSED_ID,
        config: 1,
        batching_version: 3,
        shards: 16_384,
        index: 0,
        file,
    };
    [sample(service, "Run", &run), sample(service, "ReadFile", &read)].into_iter().chain(steps).collect()
}
