//! A valid request for every method of every gRPC service, and a mutator for fuzzing.
//!
//! The test `hostile::calls::every_method_has_a_sample_request` checks that no method is missing.

mod ctrl;
mod gateway;
mod migration;

use bytes::Bytes;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::redis_v1::{ClientsRequest, CountRequest, DeliverRequest, Publication};
use flotilla_proto::{kv_v1 as kv, monitor_v1 as monitor, raft_v1 as raft, recovery_v1 as recovery};
use flotilla_types::Wire;
use rand::rngs::StdRng;
use rand::{Rng, RngCore};

use crate::raw_requests;

/// An id that no node or group has, even after one of its bits is flipped.
const UNUSED_ID: u64 = 900;

/// A valid request for one gRPC method.
pub struct SampleRequest {
    /// `/package.Service/Method`.
    pub path: String,
    /// The encoded protobuf message.
    pub body: Bytes,
}

fn sample(service: &str, method: &str, request: &impl Wire) -> SampleRequest {
    SampleRequest { path: format!("/flotilla.{service}/{method}"), body: request.to_bytes() }
}

/// Returns at least one request for every method.
///
/// None of them harms a cluster in which group 1 is `Live`. Requests that would change the cluster refer to
/// groups, nodes, jobs and files that do not exist, and Raft messages carry the id of another cluster.
pub fn requests() -> Vec<SampleRequest> {
    [
        kv_requests(),
        txn_requests(),
        recovery_requests(),
        monitor_requests(),
        redis_requests(),
        ctrl::requests(),
        gateway::requests(),
        migration::requests(),
        raft_requests(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn kv_requests() -> Vec<SampleRequest> {
    let service = "kv.v1.ShardKvService";
    let put = raw_requests::put(raw_requests::write_id(0xbad, 1), "wild", "value");
    let get = Kind::Get(kv::Get { key: Bytes::from_static(b"wild"), any_type: false });
    let then_ops = vec![kv::Op { kind: Some(get) }, put.op.clone().unwrap_or_default()];
    let compares =
        vec![kv::Compare { key: "tame".into(), condition: Some(kv::txn::Condition::Exists(false)) }];
    let batch = Kind::Txn(kv::Txn { compares, else_ops: then_ops.clone(), then_ops, ..Default::default() });
    let batch = kv::CommandRequest { gid: 1, timeout_ms: 500, ..raw_requests::command(put.id, batch) };
    let put = kv::CommandRequest { gid: 1, timeout_ms: 500, ..put };
    let tagged = |tag, command| kv::TaggedCommand { tag, command: Some(command) };
    let scan = kv::ScanRequest {
        gid: 1,
        shards: vec![0, 1],
        limit: 9,
        cursor: Bytes::from_static(b"\x02cursor"),
        timeout_ms: 500,
        ..Default::default()
    };
    let streamed_scan = kv::CommandRequest { scan: Some(Box::new(scan.clone())), ..Default::default() };
    let cursor = Some(kv::TransferCursor {
        phase: 2,
        key: Bytes::from_static(b"k"),
        counter: 9,
        rounds: 2,
        round_until: 9,
        round_bytes: 9,
        previous_round_bytes: 9,
        event: 9,
        round_until_event: 9,
    });
    let pull = kv::GetShardsDataRequest {
        gid: 1,
        shard: 1,
        config: 1,
        cursor,
        seal: true,
        bytes_max: 99,
        chunks_max: 2,
        leader_only: false,
    };
    vec![
        sample(service, "Command", &put),
        sample(service, "Command", &batch),
        sample(
            service,
            "CommandStream",
            &kv::CommandStreamRequest {
                commands: vec![tagged(1, put), tagged(2, batch), tagged(3, streamed_scan)],
            },
        ),
        sample(service, "Scan", &scan),
        sample(service, "Changes", &changes_request()),
        sample(service, "Reserve", &reserve_request()),
        sample(service, "PollKey", &poll_key_request()),
        sample(service, "GetShardsData", &pull),
        sample(service, "DeleteShardsData", &kv::DeleteShardsDataRequest { gid: 1, shard: 1, config: 1 }),
        sample(service, "GetStatus", &kv::GetStatusRequest { gid: Some(1) }),
        sample(service, "ListLeaders", &kv::ListLeadersRequest {}),
        sample(service, "ResetClock", &kv::ResetClockRequest { gid: 1, shard: 1, clock_ms: 9 }),
        sample(service, "GetDigest", &kv::GetDigestRequest { gid: 1, slice: None }),
        sample(service, "Compact", &kv::CompactRequest { gid: Some(1) }),
    ]
}

fn poll_key_request() -> kv::PollKeyRequest {
    kv::PollKeyRequest {
        gid: 1,
        key: Bytes::from_static(b"polled"),
        version: Some(9),
        wait_ms: 9,
        account: 0,
        holder: Some(kv::Holder { time_ms: 9, nonce: UNUSED_ID }),
        node: 9,
        is_shared: true,
    }
}

fn reserve_request() -> kv::ReserveRequest {
    let holder = Some(kv::Holder { time_ms: 9, nonce: UNUSED_ID });
    let contender = kv::Contender { holder, account: 0, age_ms: 9, timeout_ms: 9 };
    kv::ReserveRequest {
        gid: 1,
        contender,
        keys: vec![Bytes::from_static(b"reserved")],
        lease_ms: 9,
        prefixes: Vec::new(),
        may_write: true,
        pauses_clock: true,
        advance_to_ms: 0,
    }
}

// If the `Prepare` stores an intent, that is soon aborted, because its primary has no decision on it.
fn txn_requests() -> Vec<SampleRequest> {
    use kv::txn::{AttemptId, Finish, Inquire, IntentId, Prepare, Resolution, Verdict};
    use kv::txn_step::Kind as Step;
    let attempt = AttemptId { primary: 1, epoch: 9, nonce: UNUSED_ID };
    let get = kv::Op { kind: Some(Kind::Get(kv::Get { key: Bytes::from_static(b"tame"), any_type: false })) };
    let part = kv::Txn { then_ops: vec![get], ..Default::default() };
    let resolutions =
        vec![Resolution { shard: 0, number: UNUSED_ID, attempt, verdict: Verdict::Abort.into() }];
    let steps = [
        Step::Prepare(Prepare { attempt, part: part.clone(), now_ms: 9, account: 0 }),
        Step::Finish(Finish { resolutions, forget: vec![attempt] }),
        Step::Inquire(Inquire { attempt, intent: IntentId { shard: 0, number: UNUSED_ID } }),
        Step::Read(part),
    ];
    let steps = steps
        .map(|step| kv::TxnStep {
            gid: 1,
            lock_wait_ms: 9,
            tag: 9,
            contender: Some(Default::default()),
            kind: Some(step),
        })
        .into();
    vec![sample("kv.v1.TxnService", "Steps", &kv::TxnStepsRequest { steps })]
}

fn changes_request() -> kv::ChangesRequest {
    let position = |shard, after| kv::feed::FeedPosition { shard, after };
    let positions = vec![position(0, Some(1)), position(1, None)];
    kv::ChangesRequest {
        gid: 1,
        positions,
        start: "w".into(),
        end: "x".into(),
        keys_only: true,
        wait_ms: 9,
        account: 0,
        follow: true,
    }
}

fn recovery_requests() -> Vec<SampleRequest> {
    let service = "recovery.v1.RecoveryService";
    let planned =
        flotilla_proto::ctrl_v1::Recovery { id: 1, lost_nodes: vec![UNUSED_ID], ..Default::default() };
    let pause = kv::recovery::StepKind::Pause(kv::recovery::Pause { lost_quorum: true });
    let step = kv::recovery::RecoveryStep { recovery: UNUSED_ID, now_ms: 0, kind: Some(pause) }.to_bytes();
    vec![
        sample(service, "Inspect", &recovery::InspectRequest { backup: Some(Default::default()) }),
        sample(service, "Begin", &recovery::BeginRequest { recovery: Some(planned), revision: UNUSED_ID }),
        sample(service, "Finish", &recovery::FinishRequest { recovery: UNUSED_ID }),
        sample(service, "Step", &recovery::StepRequest { gid: 1, incarnation: 1, step }),
    ]
}

fn monitor_requests() -> Vec<SampleRequest> {
    let service = "monitor.v1.MonitorService";
    vec![
        sample(service, "GetActivity", &monitor::GetActivityRequest { events_max: 9 }),
        sample(service, "GetDiagnostics", &monitor::GetDiagnosticsRequest {}),
        sample(service, "GetLogFilter", &monitor::GetLogFilterRequest {}),
        sample(service, "SetLogFilter", &monitor::SetLogFilterRequest { filter: "info,unused=warn".into() }),
    ]
}

fn redis_requests() -> Vec<SampleRequest> {
    let service = "redis.v1.RedisService";
    let message = Publication {
        channel: "wild".into(),
        sharded: false,
        payload: Some("x".into()),
        age_ms: 1,
        count_only: false,
    };
    let deliver = DeliverRequest {
        queue: 1,
        offset: u64::MAX,
        messages: vec![message],
        dropped_age_ms: Some(u64::MAX),
    };
    vec![
        sample(service, "Deliver", &deliver),
        sample(service, "Clients", &ClientsRequest { action: 2, ids: vec![1], ..ClientsRequest::default() }),
        sample(service, "Count", &CountRequest { namespace: 1, names: Vec::new(), pattern: "w*".into() }),
    ]
}

fn raft_requests() -> Vec<SampleRequest> {
    let service = "raft.v1.RaftService";
    // The id of another cluster. Real ids are 128 random bits, so no mutation turns this into one.
    let route = Some(raft::Route {
        cluster_high: 1,
        cluster_low: 2,
        gid: 1,
        incarnation: 1,
        from_member: 3,
        to_member: 4,
        protocol: flotilla_proto::identity::PROTOCOL,
    });
    let vote = Some(raft::Vote { term: 9, member: 3, committed: true });
    let last_log_id = Some(raft::LogId { term: 9, index: u64::MAX });
    let entry = raft::Entry {
        log_id: last_log_id,
        payload: Some(raft::entry::Payload::Blank(raft::Blank {})),
        ..Default::default()
    };
    let append = raft::AppendRequest {
        route,
        vote,
        prev_log_id: last_log_id,
        entries: vec![entry],
        leader_commit: last_log_id,
        no_quorum: true,
    };
    let appends = vec![raft::TaggedAppend { id: 7, request: Some(append) }; 2];
    let checks = vec![raft::LeaderCheck { route, vote, hibernating_at: last_log_id }; 2];
    let files = vec![raft::SnapshotFile { name: "../x".into(), bytes: u64::MAX }; 2];
    let begin = raft::SnapshotBegin { route, vote, files, ..Default::default() };
    let frame = raft::SnapshotFrame { frame: Some(raft::snapshot_frame::Frame::Begin(begin)) };
    vec![
        sample(service, "StreamAppends", &raft::Appends { appends, fragment: None }),
        sample(service, "CheckLeaders", &raft::LeaderChecks { checks }),
        sample(service, "Vote", &raft::VoteRequest { route, vote, last_log_id, ..Default::default() }),
        sample(
            service,
            "TransferLeader",
            &raft::TransferLeaderRequest { route, from_leader: vote, to_leader: 1, last_log_id },
        ),
        sample(service, "InstallSnapshot", &frame),
    ]
}

/// Applies one to five random mutations: truncation, an inserted byte, a repeated suffix, an inserted run of
/// `0xff`, a random suffix, or a bit flip.
pub fn mutate(request: &[u8], rng: &mut StdRng) -> Vec<u8> {
    let mut out = request.to_vec();
    for _ in 0..rng.random_range(1..6) {
        let index = rng.random_range(0..=out.len());
        match rng.random_range(0..6) {
            0 => out.truncate(index),
            1 => out.insert(index, rng.random()),
            2 => out.extend_from_within(index..),
            3 => out.splice(index..index, [255; 9]).for_each(drop),
            4 => {
                let mut noise = vec![0; rng.random_range(0..64)];
                rng.fill_bytes(&mut noise);
                out.splice(index.., noise).for_each(drop);
            }
            _ => out.iter_mut().skip(index).take(1).for_each(|byte| *byte ^= 1 << rng.random_range(0..8)),
        }
    }
    out
}
