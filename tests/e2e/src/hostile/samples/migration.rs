//! Requests about cloud migrations: their records, freezes and restores.
//!
//! The target is a port of this machine at which nobody listens, and the credentials are a file that is not there. So no
//! migration begins, and nothing is sent anywhere.

use bytes::Bytes;
use flotilla_cloud_migration::Command;
use flotilla_cloud_migration::command::{Empty, Kind};
use flotilla_dump::{Digest, ManifestFile, Position, Sums};
use flotilla_proto::freeze_v1::{FreezeRequest, freeze_request};
use flotilla_proto::migration_v1::{
    CancelRequest, FilesRequest, ForgetRequest, GetRequest, ListRequest, Options, PartsRequest,
    PreflightRequest, ProposeRequest, RetryRequest, StartRequest, Target, WatchRequest, WorkRequest,
};
use flotilla_proto::restore_v1::{Page, Place, ReadFileRequest, RunRequest, StepRequest, step_request};
use flotilla_shardkv::api::freeze::{Freeze, RenewFreeze};
use flotilla_types::Wire;

use super::{NOBODY, Valid, valid};

const URL: &str = "http://127.0.0.1:1";
const CREDENTIALS: &str = "/nowhere/credentials";

/// A request for every method, and for every step of a freeze or a restore that does no harm.
pub fn requests() -> Vec<Valid> {
    [changes(), questions(), freezes(), restores()].into_iter().flatten().collect()
}

fn migration(method: &str, request: &impl Wire) -> Valid {
    valid("migration.v1.MigrationService", method, request)
}

fn changes() -> Vec<Valid> {
    let target = Some(Target { url: URL.to_owned(), credentials_file: CREDENTIALS.to_owned() });
    let options = Some(Options { part_bytes: u64::MAX, parallel_parts: u32::MAX, ..Default::default() });
    let renew = Command { id: NOBODY, epoch: 1, kind: Some(Kind::Renew(Empty {})) };
    let start = StartRequest {
        request_id: 1,
        target: target.clone(),
        options: options.clone(),
        skip_preflight: false,
    };
    vec![
        migration("Preflight", &PreflightRequest { target: target.clone(), options }),
        migration("Preflight", &PreflightRequest { target, options: None }),
        migration("Start", &start),
        migration("Cancel", &CancelRequest { id: NOBODY }),
        migration("Retry", &RetryRequest { request_id: 2, id: NOBODY }),
        migration("Forget", &ForgetRequest { id: NOBODY, force: true }),
        migration("Propose", &ProposeRequest { command: renew.to_bytes() }),
    ]
}

fn questions() -> Vec<Valid> {
    vec![
        migration("Get", &GetRequest { id: NOBODY, stale: false }),
        migration("List", &ListRequest { stale: true, after: NOBODY, wait_ms: 50 }),
        migration("Watch", &WatchRequest { id: NOBODY }),
        migration("Files", &FilesRequest { id: NOBODY, from: u32::MAX, limit: u32::MAX, stale: false }),
        migration("Parts", &PartsRequest { id: NOBODY, file: u32::MAX }),
        migration("Work", &WorkRequest { id: NOBODY, flush: false }),
    ]
}

fn freezes() -> Vec<Valid> {
    use freeze_request::Step;
    let freeze = Freeze { freeze: NOBODY, migration: 1, config: 1, lease_ms: u64::MAX, now_ms: u64::MAX };
    let steps = [
        (NOBODY, Step::Freeze(freeze)),
        (1, Step::Renew(RenewFreeze { freeze: NOBODY })),
        (1, Step::Prove(NOBODY)),
    ];
    let request = |(gid, step)| FreezeRequest { gid, step: Some(step) };
    steps.map(|step| valid("freeze.v1.FreezeService", "Step", &request(step))).into()
}

fn restores() -> Vec<Valid> {
    use step_request::Step;
    let service = "restore.v1.RestoreService";
    let run = RunRequest {
        url: URL.to_owned(),
        credentials_file: CREDENTIALS.to_owned(),
        external_id: "x".to_owned(),
        abandon: false,
    };
    let steps = [
        Step::Rows(Bytes::new()),
        Step::Place(Place { file: u32::MAX, shard: u32::MAX }),
        Step::Sum(Page { shard: 1, from: Bytes::from_static(b"\x01k") }),
        Step::Look(true),
    ];
    let request = |step| StepRequest { gid: 1, restore: NOBODY, step: Some(step), crc32c: 0 };
    let steps = steps.map(|step| valid(service, "Step", &request(step)));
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
    let (dump, file) = (Some(run.clone()), file.to_json().into());
    let read = ReadFileRequest { dump, restore: NOBODY, config: 1, cuts: 3, shards: 16_384, index: 0, file };
    [valid(service, "Run", &run), valid(service, "ReadFile", &read)].into_iter().chain(steps).collect()
}
