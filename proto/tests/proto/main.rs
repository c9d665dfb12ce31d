//! Checks that the handwritten prost messages match the `.proto` files, and that those files are documented.
//!
//! Each handwritten message is encoded with every field set. A decoder that knows only the `.proto` files
//! must find no unknown or missing field, and must re-encode the message to the same bytes.

use std::collections::BTreeSet;

use bytes::Bytes;
use flotilla_proto::{DESCRIPTORS, ctrl_v1 as ctrl, kv_v1 as kv, migration_v1 as migration};
use prost::Message;
use prost_reflect::prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorProto};
use prost_reflect::{DescriptorPool, DynamicMessage, ReflectMessage};

mod registry_delta;
mod txn;

fn pool() -> DescriptorPool {
    DescriptorPool::decode(DESCRIPTORS).expect("valid descriptors")
}

/// Decodes `message` as the `.proto` message `name`, and describes the first mismatch, if any.
fn find_mismatch(name: &str, message: &impl Message) -> Option<String> {
    let descriptor =
        pool().get_message_by_name(name).unwrap_or_else(|| panic!("{name} is not in any .proto file"));
    let bytes = message.encode_to_vec();
    let dynamic = match DynamicMessage::decode(descriptor.clone(), bytes.as_slice()) {
        Ok(dynamic) => dynamic,
        Err(error) => return Some(format!("{name}: {error}")),
    };
    if dynamic.unknown_fields().next().is_some() {
        return Some(format!("{name}: the .proto lacks a field"));
    }
    let set: BTreeSet<u32> = dynamic.fields().map(|(field, _)| field.number()).collect();
    let in_oneofs: BTreeSet<u32> = dynamic
        .descriptor()
        .oneofs()
        .filter(|oneof| !oneof.is_synthetic())
        .flat_map(|oneof| oneof.fields().map(|field| field.number()).collect::<Vec<_>>())
        .collect();
    let missing = descriptor
        .fields()
        .find(|field| !set.contains(&field.number()) && !in_oneofs.contains(&field.number()));
    if let Some(field) = missing {
        return Some(format!("{name}: field {} of the .proto is not written", field.name()));
    }
    (dynamic.encode_to_vec() != bytes).then(|| format!("{name}: re-encoding gives different bytes"))
}

fn assert_matches_proto(name: &str, message: &impl Message) {
    assert_eq!(find_mismatch(name, message), None);
}

fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

#[test]
fn operations_match_proto() {
    use kv::op::{Expected, Kind};
    let get = kv::Get { key: bytes("k") };
    let put = kv::Put { key: bytes("k"), value: bytes("v"), ttl_ms: 1, expires_at_ms: 2 };
    let append = kv::Append { key: bytes("k"), suffix: bytes("v") };
    let delete = kv::Delete { key: bytes("k") };
    let cas = |expected| kv::CompareAndSet { key: bytes("k"), expected, new: Some(bytes("n")), ttl_ms: 1 };
    assert_matches_proto("flotilla.kv.v1.Get", &get);
    assert_matches_proto("flotilla.kv.v1.Put", &put);
    assert_matches_proto("flotilla.kv.v1.Append", &append);
    assert_matches_proto("flotilla.kv.v1.Delete", &delete);
    let increment = kv::Increment { key: bytes("k"), delta: -3, ttl_ms: 1 };
    let expire = kv::Expire { key: bytes("k"), ttl_ms: 1, expires_at_ms: 2 };
    assert_matches_proto("flotilla.kv.v1.Increment", &increment);
    assert_matches_proto("flotilla.kv.v1.Expire", &expire);
    let idempotency_key = kv::IdempotencyKey { key: bytes("k"), user: "u".to_owned() };
    assert_matches_proto("flotilla.kv.v1.IdempotencyKey", &idempotency_key);
    let kinds = [
        Kind::Increment(increment),
        Kind::Expire(expire),
        // prost writes a oneof at its lowest tag, so tags 4 and 5 would come out in another order.
        Kind::CompareAndSet(kv::CompareAndSet { new: None, ttl_ms: 0, ..cas(Some(Expected::Exists(true))) }),
        Kind::Get(get),
        Kind::Put(put),
        Kind::Append(append),
        Kind::Delete(delete),
        Kind::CompareAndSet(cas(Some(Expected::Value(bytes("v"))))),
        Kind::CompareAndSet(cas(Some(Expected::Version(7)))),
        Kind::CompareAndSet(cas(None)),
    ];
    let ops: Vec<kv::Op> = kinds.into_iter().map(|kind| kv::Op { kind: Some(kind) }).collect();
    ops.iter().for_each(|op| assert_matches_proto("flotilla.kv.v1.Op", op));
    assert_matches_proto("flotilla.kv.v1.Op", &kv::Op { kind: Some(Kind::Txn(txn::sample())) });
    assert_matches_proto(
        "flotilla.kv.v1.WriteId",
        &kv::WriteId { client: 1, lane: 2, seq: 3, issued_at_ms: 4 },
    );
}

#[test]
fn replies_match_proto() {
    let hint = kv::Hint { gid: 1, node: 2, address: "a:1".to_owned() };
    assert_matches_proto("flotilla.kv.v1.Hint", &hint);
    let reply = kv::Reply {
        code: kv::Code::WrongGroup.into(),
        value: Some(bytes("v")),
        version: 1,
        config: 2,
        gid: 3,
        results: vec![kv::Reply::default()],
        hint: Some(hint),
        message: "m".to_owned(),
        retry_after_ms: 4,
        time_ms: 5,
        migration: 6,
        ttl_ms: 7,
        created: true,
        no_quorum: true,
        expires_at_ms: 8,
        length: 9,
    };
    assert_matches_proto("flotilla.kv.v1.Reply", &reply);
    assert_matches_proto(
        "flotilla.kv.v1.ScanRow",
        &kv::ScanRow {
            key: bytes("k"),
            value: bytes("v"),
            version: 1,
            expires_at_ms: 2,
            omitted_bytes: 3,
            config: 4,
        },
    );
    let cursor = kv::TransferCursor {
        phase: 2,
        key: bytes("k"),
        counter: 1,
        rounds: 2,
        round_until: 3,
        round_bytes: 4,
        previous_round_bytes: 5,
        event: 6,
        round_until_event: 7,
    };
    assert_matches_proto("flotilla.kv.v1.TransferCursor", &cursor);
}

#[test]
fn feed_messages_match_proto() {
    use kv::feed::{Event, EventKind, FeedPosition, ShardChanges};
    assert_matches_proto("flotilla.kv.v1.FeedPosition", &FeedPosition { shard: 1, after: Some(0) });
    let event = Event { kind: 1, key: bytes("k"), value: bytes("v"), version: 2, expires_at_ms: 3 };
    assert_matches_proto("flotilla.kv.v1.Event", &event);
    let refusal = Some(kv::Reply::ok());
    let changes = ShardChanges { shard: 1, refusal, events: vec![event], through: 2, latest: 3 };
    assert_matches_proto("flotilla.kv.v1.ShardChanges", &changes);
    assert_enum_matches_proto::<EventKind>("flotilla.kv.v1.EventKind");
}

#[test]
fn status_messages_match_proto() {
    let moving =
        kv::MoveStatus { peer: 1, config: 2, bytes_done: 3, bytes_remaining: 4, step: "rows".to_owned() };
    assert_matches_proto("flotilla.kv.v1.MoveStatus", &moving);
    let intent = kv::IntentStatus { primary: 1, prepared_at_ms: 2, keys: 3 };
    assert_matches_proto("flotilla.kv.v1.IntentStatus", &intent);
    let shard = kv::ShardStatus {
        shard: 1,
        phase: 2,
        config: 3,
        keys: 4,
        bytes: 5,
        sessions: 6,
        version: 7,
        moving: Some(moving),
        time_ms: 8,
        id_time_ms: 9,
        intents: 10,
        oldest_intent: Some(intent),
        decisions: 11,
        feed_events: Some(12),
    };
    assert_matches_proto("flotilla.kv.v1.ShardStatus", &shard);
    let freeze = kv::FreezeProof {
        freeze: 1,
        migration: 2,
        config: 3,
        thaws: 4,
        writes: 5,
        renewals: 6,
        at_ms: 7,
        lease_ms: 8,
    };
    assert_matches_proto("flotilla.kv.v1.FreezeProof", &freeze);
    assert_matches_proto(
        "flotilla.kv.v1.GroupStatus",
        &kv::GroupStatus {
            config: 1,
            settled: 2,
            shards: vec![shard],
            pending_source_gcs: 3,
            freezes: vec![freeze],
        },
    );
}

#[test]
fn freeze_commands_match_proto() {
    let freeze =
        kv::freeze::Freeze { freeze: 1, migration: 2, config: 3, lease_ms: 4, now_ms: 5, writes_wait: true };
    assert_matches_proto("flotilla.kv.v1.Freeze", &freeze);
    assert_matches_proto("flotilla.kv.v1.Thaw", &kv::freeze::Thaw { freeze: 1 });
    assert_matches_proto("flotilla.kv.v1.RenewFreeze", &kv::freeze::RenewFreeze { freeze: 1 });
}

#[test]
fn restore_record_matches_proto() {
    use flotilla_cloud_migration_api::{RestoreOutcome, RestoreRecord};
    let record = RestoreRecord {
        id: 1,
        outcome: 2,
        config: 3,
        fresh_config: 4,
        url: "u".to_owned(),
        source: "s".to_owned(),
        reason: "r".to_owned(),
        opened_ms: 5,
        ended_ms: 6,
    };
    assert_matches_proto("flotilla.migration.v1.RestoreRecord", &record);
    assert_enum_matches_proto::<RestoreOutcome>("flotilla.migration.v1.RestoreRecord.RestoreOutcome");
}

#[test]
fn controller_messages_match_proto() {
    assert_matches_proto("flotilla.ctrl.v1.ShardConfig", &ctrl::ShardConfig { num: 1, shards: vec![1, 2] });
    let group = ctrl::NewGroup { gid: 1, nodes: vec![1, 2] };
    assert_matches_proto("flotilla.ctrl.v1.NewGroup", &group);
    assert_matches_proto("flotilla.ctrl.v1.Join", &ctrl::Join { groups: vec![group] });
    assert_matches_proto("flotilla.ctrl.v1.Leave", &ctrl::Leave { gids: vec![1] });
    let one = ctrl::Move { shard: 1, gid: 2 };
    assert_matches_proto("flotilla.ctrl.v1.Move", &one);
    assert_matches_proto("flotilla.ctrl.v1.CancelMove", &ctrl::CancelMove { shard: 1 });
    assert_matches_proto("flotilla.ctrl.v1.MoveMany", &ctrl::MoveMany { base: 1, moves: vec![one] });
    let (name, value) = ("n".to_owned(), "v".to_owned());
    assert_matches_proto("flotilla.ctrl.v1.Configure", &ctrl::Configure { name, value });
    let (cluster, address, zone) = ("c".to_owned(), "a:1".to_owned(), "z".to_owned());
    assert_matches_proto(
        "flotilla.ctrl.v1.Register",
        &ctrl::Register {
            cluster,
            node: 1,
            disk: 2,
            address,
            peer_address: "a:2".to_owned(),
            zone,
            redis_address: "a:3".to_owned(),
        },
    );
    assert_matches_proto(
        "flotilla.ctrl.v1.Report",
        &ctrl::Report { gid: 1, incarnation: 2, initialised: true, settled: 3, member: 4 },
    );
    let (name, holder) = ("n".to_owned(), "h".to_owned());
    assert_matches_proto(
        "flotilla.ctrl.v1.Lock",
        &ctrl::Lock { name, holder, ttl_ms: 1, maybe_duplicate: true },
    );
    assert_matches_proto("flotilla.ctrl.v1.Unlock", &ctrl::Unlock { name: "n".to_owned(), token: 1 });
    assert_matches_proto(
        "flotilla.ctrl.v1.ChangeReplicas",
        &ctrl::ChangeReplicas { gid: 1, incarnation: 2, add: 3, remove: 4, cause: 1 },
    );
    let finish = ctrl::FinishReplicaChange { gid: 1, incarnation: 2, revision: 3, members: vec![4, 5] };
    assert_matches_proto("flotilla.ctrl.v1.FinishReplicaChange", &finish);
    assert_matches_proto("flotilla.ctrl.v1.Drain", &ctrl::Drain { node: 1, undo: true });
    assert_matches_proto("flotilla.ctrl.v1.RemoveNode", &ctrl::RemoveNode { node: 1 });
    let response = ctrl::Response {
        code: 1,
        message: "m".to_owned(),
        config: 2,
        revision: 3,
        token: 4,
        holder: "h".to_owned(),
        expires_at_ms: 5,
        migration: 6,
        count: 7,
    };
    assert_matches_proto("flotilla.ctrl.v1.Response", &response);
}

#[test]
fn registry_matches_proto() {
    let replica = ctrl::Replica { node: 1, member: 2, disk: 3 };
    assert_matches_proto("flotilla.ctrl.v1.Replica", &replica);
    let group = ctrl::GroupRecord {
        gid: 1,
        incarnation: 2,
        replicas: vec![replica],
        initial_members: vec![replica],
        state: 1,
        initialised: true,
        settled: 3,
        leave_config: 4,
        teardown_revision: 5,
        change: Some(ctrl::ReplicaChange {
            revision: 1,
            cause: 2,
            adding_node: 3,
            removing: vec![replica],
            first_new_member: 4,
        }),
    };
    assert_matches_proto("flotilla.ctrl.v1.GroupRecord", &group);
    let (address, zone) = ("a:1".to_owned(), "z".to_owned());
    let node = ctrl::NodeRecord {
        node: 1,
        address,
        peer_address: "a:2".to_owned(),
        zone,
        disk: 2,
        drained: true,
        redis_address: "a:3".to_owned(),
    };
    assert_matches_proto("flotilla.ctrl.v1.NodeRecord", &node);
    let cluster = "c".to_owned();
    let settings = ctrl::ClusterSettings {
        move_bytes_per_second: Some(1),
        moves_max: Some(2),
        auto_rebalance: Some(1),
        rebalance_tolerance_percent: Some(3),
        rebalance_pause_seconds: Some(4),
        node_lost_after_ms: Some(5),
        replica_changes_max: Some(6),
        balance_leaders_after_ms: Some(7),
        snapshot_bytes_per_second: Some(8),
        balance_replicas_after_ms: Some(9),
        groups_per_node: Some(10),
        watch_keep_seconds: Some(11),
        watch_keep_bytes: Some(12),
    };
    assert_matches_proto("flotilla.ctrl.v1.ClusterSettings", &settings);
    let removed = ctrl::RemovedDisk { node: 1, disk: 2, replaced: true };
    assert_matches_proto("flotilla.ctrl.v1.RemovedDisk", &removed);
    let registry = ctrl::Registry {
        bootstrap: 4,
        removed_disks: vec![removed],
        revision: 1,
        cluster,
        shards: 2,
        groups: vec![group],
        nodes: vec![node],
        next_member: 3,
        recoveries: vec![ctrl::Recovery::default()],
        settings: Some(settings),
    };
    assert_matches_proto("flotilla.ctrl.v1.Registry", &registry);
}

#[test]
fn access_rules_match_proto() {
    use ctrl::access::*;
    let text = || "t".to_owned();
    let grant = Grant::new(Permission::Write, "p");
    assert_matches_proto("flotilla.ctrl.v1.Grant", &grant);
    let role = Role { name: text(), grants: vec![grant] };
    assert_matches_proto("flotilla.ctrl.v1.Role", &role);
    let token = TokenRecord { hash: vec![1], created_ms: 2 };
    assert_matches_proto("flotilla.ctrl.v1.TokenRecord", &token);
    let user = User { name: text(), state: 2, roles: vec![text()], tokens: vec![token] };
    assert_matches_proto("flotilla.ctrl.v1.User", &user);
    let rules = AccessRules {
        revision: 1,
        users: vec![user],
        roles: vec![role.clone()],
        revoked_serials: vec![text()],
    };
    assert_matches_proto("flotilla.ctrl.v1.AccessRules", &rules);
    let new_user = NewUser { name: text(), roles: vec![text()], token_hash: vec![1] };
    assert_matches_proto("flotilla.ctrl.v1.NewUser", &new_user);
    let user_role = UserRole { user: text(), role: text() };
    assert_matches_proto("flotilla.ctrl.v1.UserRole", &user_role);
    let new_token = NewToken { user: text(), hash: vec![1] };
    assert_matches_proto("flotilla.ctrl.v1.NewToken", &new_token);
    let user_token = UserToken { user: text(), id: 1 };
    assert_matches_proto("flotilla.ctrl.v1.UserToken", &user_token);
    // Many changes have the same type, so only their names show that the tags agree.
    let changes = [
        ("add_user", Change::AddUser(new_user)),
        ("delete_user", Change::DeleteUser(text())),
        ("enable_user", Change::EnableUser(text())),
        ("disable_user", Change::DisableUser(text())),
        ("enable_restored", Change::EnableRestored(true)),
        ("grant_role", Change::GrantRole(user_role.clone())),
        ("revoke_role", Change::RevokeRole(user_role)),
        ("add_token", Change::AddToken(new_token)),
        ("revoke_token", Change::RevokeToken(user_token)),
        ("add_role", Change::AddRole(role.clone())),
        ("delete_role", Change::DeleteRole(text())),
        ("grant", Change::Grant(role.clone())),
        ("revoke", Change::Revoke(role)),
        ("revoke_certificate", Change::RevokeCertificate(text())),
        ("unrevoke_certificate", Change::UnrevokeCertificate(text())),
        ("import_rules", Change::Import(rules)),
    ];
    let descriptor = pool().get_message_by_name("flotilla.ctrl.v1.AccessChange").expect("in the .proto");
    assert_eq!(descriptor.fields().len(), changes.len());
    for (name, change) in changes {
        let change = AccessChange::from(change);
        assert_matches_proto(descriptor.full_name(), &change);
        let decoded = DynamicMessage::decode(descriptor.clone(), &change.encode_to_vec()[..]).expect(name);
        assert!(decoded.has_field_by_name(name), "{name}");
    }
    assert_enum_matches_proto::<Permission>("flotilla.ctrl.v1.Grant.Permission");
    assert_enum_matches_proto::<UserState>("flotilla.ctrl.v1.User.UserState");
}

#[test]
fn recovery_record_matches_proto() {
    let survivor = Some(ctrl::Replica { node: 1, member: 2, disk: 3 });
    let group = ctrl::RecoveredGroup { gid: 1, incarnation: 2, action: 1, survivor, replicas_wanted: 3 };
    assert_matches_proto("flotilla.ctrl.v1.RecoveredGroup", &group);
    let losses = ctrl::ShardLosses { stale: vec![1], partial: vec![2], missing: vec![3] };
    assert_matches_proto("flotilla.ctrl.v1.ShardLosses", &losses);
    let text = || "t".to_owned();
    let refill = ctrl::RefillSource { url: text(), credentials: text(), external_id: text() };
    assert_matches_proto("flotilla.ctrl.v1.RefillSource", &refill);
    let recovery = ctrl::Recovery {
        id: 1,
        plan: 2,
        phase: 3,
        started_ms: 4,
        lost_nodes: vec![5],
        groups: vec![group],
        first_new_member: 6,
        refill: Some(refill),
        losses: Some(losses),
        version_floor: 7,
    };
    assert_matches_proto("flotilla.ctrl.v1.Recovery", &recovery);
    assert_enum_matches_proto::<ctrl::RecoveryPhase>("flotilla.ctrl.v1.Recovery.RecoveryPhase");
    assert_enum_matches_proto::<ctrl::RecoveryAction>("flotilla.ctrl.v1.RecoveredGroup.RecoveryAction");
}

fn job() -> migration::Job {
    let text = || "t".to_owned();
    let group = migration::JobGroup {
        gid: 1,
        incarnation: 2,
        ack: Some(migration::FreezeAck { index: 1, term: 2, write_counter_sum: 3 }),
        freeze_verified: true,
        node: 3,
        assignment: 4,
        files_planned: 5,
        plan_complete: true,
        files_dumped: 6,
        files_done: 7,
        nodes: vec![8],
        lost_nodes: vec![9],
        thaw_unconfirmed: true,
        pinned: true,
    };
    migration::Job {
        id: 1,
        external_id: text(),
        attempt: 2,
        retry_of: 3,
        state: 4,
        progress: 5,
        detail: text(),
        target: Some(migration::JobTarget { url: text(), credentials: text() }),
        options: Some(options()),
        owner: Some(migration::JobOwner { node: 1, epoch: 2, leased: true, renewals: 3 }),
        freeze: Some(migration::JobFreeze {
            id: 1,
            config: 2,
            started_ms: 3,
            complete_ms: 4,
            ended_ms: 5,
            thawed_ms: 6,
        }),
        groups: vec![group],
        totals: Some(totals()),
        compensations: vec![migration::Compensation { kind: 2, id: 1 }],
        error: Some(migration::JobFailure { code: text(), phase: 1, message: text(), retryable: true }),
        created_ms: 1,
        updated_ms: 2,
        timeline: vec![migration::JobEvent { at_ms: 1, description: text() }],
        revision: 4,
        pauses_moves: true,
        plan_digest: 5,
        cluster: text(),
        shards: 6,
        files_kept: true,
        reuses_dump_of: 7,
    }
}

fn totals() -> migration::JobTotals {
    migration::JobTotals {
        files: 1,
        files_dumped: 2,
        files_done: 3,
        bytes_planned: 4,
        bytes_dumped: 5,
        bytes_files: 6,
        bytes_uploaded: 7,
        rows: 8,
    }
}

fn options() -> migration::JobOptions {
    migration::JobOptions {
        freeze_until: 3,
        drain_timeout_ms: 1,
        freeze_timeout_ms: 2,
        node_timeout_ms: 3,
        file_bytes: 4,
        multipart_bytes: 5,
        part_bytes: 6,
        parallel_parts: 7,
        dump_bytes_per_second: 8,
        upload_bytes_per_second: 9,
        uncompressed: true,
        keep_objects: true,
        keep_files: true,
    }
}

#[test]
fn backup_schedule_matches_proto() {
    let migration::Job { target, options, error, .. } = job();
    let schedule = migration::BackupSchedule { target, options, interval_ms: 1, offset_ms: 2, keep: 3 };
    assert_matches_proto("flotilla.migration.v1.BackupSchedule", &schedule);
    let (url, directory) = ("u".to_owned(), "d".to_owned());
    let record = migration::BackupRecord { job: 1, url, directory, taken_ms: 2, bytes: 3 };
    assert_matches_proto("flotilla.migration.v1.BackupRecord", &record);
    let backups = migration::Backups {
        last_good: Some(record.clone()),
        schedule: Some(schedule),
        due_ms: 1,
        retry_ms: 2,
        running: 3,
        failures: 4,
        last_failure: error,
        kept: vec![record.clone()],
        expired: vec![record],
        delete_error: "e".to_owned(),
    };
    assert_matches_proto("flotilla.migration.v1.Backups", &backups);
}

#[test]
fn migration_messages_match_proto() {
    let job = job();
    assert_matches_proto("flotilla.migration.v1.JobOptions", &options());
    assert_matches_proto("flotilla.migration.v1.JobTotals", &totals());
    assert_matches_proto("flotilla.migration.v1.JobGroup", &job.groups[0]);
    assert_matches_proto("flotilla.migration.v1.FreezeAck", &job.groups[0].ack.expect("filled in"));
    assert_matches_proto("flotilla.migration.v1.JobOwner", &job.owner.expect("filled in"));
    assert_matches_proto("flotilla.migration.v1.JobFreeze", &job.freeze.expect("filled in"));
    assert_matches_proto("flotilla.migration.v1.JobTarget", job.target.as_ref().expect("filled in"));
    assert_matches_proto("flotilla.migration.v1.Compensation", &job.compensations[0]);
    assert_matches_proto("flotilla.migration.v1.JobFailure", job.error.as_ref().expect("filled in"));
    assert_matches_proto("flotilla.migration.v1.JobEvent", &job.timeline[0]);
    assert_matches_proto("flotilla.migration.v1.Job", &job);
    let meta = migration::FileMeta {
        length: 1,
        rows: 2,
        raw_bytes: 3,
        md5: bytes("m"),
        blake3: bytes("b"),
        row_checksum: bytes("r"),
    };
    assert_matches_proto("flotilla.migration.v1.FileMeta", &meta);
    let upload = migration::MultipartUpload { id: "u".to_owned(), part_bytes: 1, parts: 2, parts_done: 3 };
    assert_matches_proto("flotilla.migration.v1.MultipartUpload", &upload);
    let file = migration::DumpFile {
        index: 1,
        gid: 2,
        shard: 3,
        file_number: 4,
        begin: bytes("a"),
        end: bytes("b"),
        planned_bytes: 5,
        stage: 2,
        key: "k".to_owned(),
        meta: Some(meta),
        upload: Some(upload),
        etag: "e".to_owned(),
        dump_assignment: 6,
    };
    assert_matches_proto("flotilla.migration.v1.DumpFile", &file);
    assert_matches_proto(
        "flotilla.migration.v1.UploadedPart",
        &migration::UploadedPart { number: 1, etag: "e".to_owned() },
    );
}

// Compares names without case and underscores, because `NO_KEY` in the .proto is `NoKey` in Rust.
fn assert_enum_matches_proto<T: TryFrom<i32> + std::fmt::Debug>(name: &str) {
    let descriptor = pool().get_enum_by_name(name).expect("in the .proto");
    for value in descriptor.values() {
        let rust = T::try_from(value.number()).map(|rust| format!("{rust:?}").to_lowercase()).ok();
        assert_eq!(rust, Some(value.name().replace('_', "").to_lowercase()), "{name}");
    }
    let beyond = descriptor.values().map(|value| value.number()).max().expect("not empty") + 1;
    assert!(T::try_from(beyond).is_err(), "{name}: the .proto lacks value {beyond}");
}

#[test]
fn enums_match_proto() {
    assert_enum_matches_proto::<kv::Code>("flotilla.kv.v1.Code");
    assert_enum_matches_proto::<kv::ShardPhase>("flotilla.kv.v1.ShardPhase");
    assert_enum_matches_proto::<kv::TransferPhase>("flotilla.kv.v1.TransferPhase");
    assert_enum_matches_proto::<ctrl::Code>("flotilla.ctrl.v1.Code");
    assert_enum_matches_proto::<ctrl::GroupState>("flotilla.ctrl.v1.GroupState");
    assert_enum_matches_proto::<ctrl::ChangeCause>("flotilla.ctrl.v1.ChangeCause");
    assert_enum_matches_proto::<migration::JobState>("flotilla.migration.v1.JobState");
    assert_enum_matches_proto::<migration::FreezeUntil>("flotilla.migration.v1.JobOptions.FreezeUntil");
    assert_enum_matches_proto::<migration::CompensationKind>(
        "flotilla.migration.v1.Compensation.CompensationKind",
    );
    assert_enum_matches_proto::<migration::FileStage>("flotilla.migration.v1.DumpFile.FileStage");
}

#[test]
fn missing_or_unknown_code_is_not_success() {
    for code in [0, 999, -1] {
        let reply = kv::Reply { code, ..kv::Reply::default() };
        assert_eq!((reply.code(), reply.is_outcome()), (kv::Code::Unspecified, false));
        assert_eq!(ctrl::Response { code, ..ctrl::Response::default() }.code(), ctrl::Code::Unspecified);
        let change = migration::ChangeResponse { code, ..Default::default() };
        assert_eq!(change.code(), migration::ChangeCode::Unspecified);
    }
}

#[test]
fn mismatched_message_is_detected() {
    // A `Replica` has different types than a `Lock` at the same tags. A zero field is not encoded at all.
    assert!(find_mismatch("flotilla.ctrl.v1.Lock", &ctrl::Replica { node: 1, member: 2, disk: 3 }).is_some());
    assert!(
        find_mismatch("flotilla.ctrl.v1.Replica", &ctrl::Replica { node: 1, member: 2, disk: 0 }).is_some()
    );
}

/// The name and source path of an element of a `.proto` file. A path alternates between a field number in
/// `descriptor.proto` and an index into that field; see `SourceCodeInfo.Location.path` there.
type Element = (String, Vec<i32>);

/// Pairs each of `items`, which are field `field` of `parent`, with its own [`Element`].
fn children<'a, T>(
    parent: &Element,
    field: i32,
    items: &'a [T],
    name: fn(&T) -> &str,
) -> Vec<(Element, &'a T)> {
    let element = |index, item| {
        (format!("{}.{}", parent.0, name(item)), [parent.1.as_slice(), &[field, index]].concat())
    };
    (0..).zip(items).map(|(index, item)| (element(index, item), item)).collect()
}

fn collect_enums(parent: &Element, field: i32, enums: &[EnumDescriptorProto], found: &mut Vec<Element>) {
    for (element, descriptor) in children(parent, field, enums, |item| item.name()) {
        let values = children(&element, 2, &descriptor.value, |item| item.name());
        found.push(element);
        found.extend(values.into_iter().map(|(value, _)| value));
    }
}

fn collect_messages(parent: &Element, field: i32, messages: &[DescriptorProto], found: &mut Vec<Element>) {
    for (element, message) in children(parent, field, messages, |item| item.name()) {
        // The compiler synthesizes a message for each map field, and a oneof for each optional field.
        if message.options.as_ref().is_some_and(|options| options.map_entry()) {
            continue;
        }
        let oneofs = children(&element, 8, &message.oneof_decl, |item| item.name());
        let oneofs = oneofs.into_iter().filter(|(_, oneof)| !oneof.name().starts_with('_'));
        let fields = children(&element, 2, &message.field, |item| item.name());
        found.push(element.clone());
        found.extend(oneofs.map(|(oneof, _)| oneof));
        found.extend(fields.into_iter().map(|(field, _)| field));
        collect_messages(&element, 3, &message.nested_type, found);
        collect_enums(&element, 4, &message.enum_type, found);
    }
}

/// Returns the services, RPCs, messages, fields, oneofs, enums and enum values that have no leading comment.
fn undocumented(file: &FileDescriptorProto) -> Vec<String> {
    let (root, mut found) = ((file.package().to_owned(), Vec::new()), Vec::new());
    for (element, service) in children(&root, 6, &file.service, |item| item.name()) {
        let methods = children(&element, 2, &service.method, |item| item.name());
        found.push(element);
        found.extend(methods.into_iter().map(|(method, _)| method));
    }
    collect_messages(&root, 4, &file.message_type, &mut found);
    collect_enums(&root, 5, &file.enum_type, &mut found);
    let locations = file.source_code_info.iter().flat_map(|info| &info.location);
    let documented: BTreeSet<&Vec<i32>> = locations
        .filter(|location| !location.leading_comments().trim().is_empty())
        .map(|location| &location.path)
        .collect();
    found.into_iter().filter(|(_, path)| !documented.contains(path)).map(|(name, _)| name).collect()
}

#[test]
fn every_proto_element_has_a_leading_comment() {
    let pool = pool();
    assert_ne!(pool.file_descriptor_protos().count(), 0);
    let missing: Vec<String> = pool.file_descriptor_protos().flat_map(undocumented).collect();
    assert!(missing.is_empty(), "add a comment above each of these: {missing:#?}");
}

#[test]
fn missing_comment_is_detected_for_every_kind_of_element() {
    let pool = pool();
    // Removes the comments of a file one at a time, and returns the elements that are reported.
    let reported = |name: &str| {
        let file = pool.get_file_by_name(name).expect("the file exists").file_descriptor_proto().clone();
        let locations = file.source_code_info.as_ref().expect("source info").location.iter();
        let mut reported = Vec::new();
        for (index, _) in locations.enumerate().filter(|(_, location)| location.leading_comments.is_some()) {
            let mut file = file.clone();
            file.source_code_info.as_mut().expect("source info").location[index].leading_comments = None;
            reported.extend(undocumented(&file));
        }
        reported
    };
    let reported = [reported("freeze.proto"), reported("migration.proto")].concat();
    for name in [
        "flotilla.freeze.v1.FreezeService",
        "flotilla.freeze.v1.FreezeService.Step",
        "flotilla.freeze.v1.FreezeRequest",
        "flotilla.freeze.v1.FreezeRequest.gid",
        "flotilla.freeze.v1.FreezeRequest.step",
        "flotilla.freeze.v1.FreezeRequest.thaw",
        "flotilla.migration.v1.JobState",
        "flotilla.migration.v1.JobState.INIT",
        "flotilla.migration.v1.DumpFile.FileStage.PLANNED",
    ] {
        assert_eq!(reported.iter().filter(|found| *found == name).count(), 1, "{name}");
    }
}

#[test]
fn key_to_shard_examples_in_kv_proto_are_correct() {
    let text = include_str!("../../proto/kv.proto");
    for key in ["foo", "{foo}.bar", "user1000"] {
        let slot = flotilla_types::slot_of_key(key.as_bytes());
        let example = format!("`{key}` has slot {slot} and is in shard {} of 64", slot.shard(64));
        assert!(text.contains(&example), "kv.proto lacks the example: {example}");
    }
}

#[test]
fn kv_proto_documents_the_current_metadata() {
    use flotilla_proto::identity::{CLUSTER_METADATA, PROTOCOL, PROTOCOL_METADATA};
    let text = include_str!("../../proto/kv.proto");
    assert!(text.contains(&format!("`{CLUSTER_METADATA}`")));
    assert!(text.contains(&format!("`{PROTOCOL_METADATA}`: the protocol version, currently `{PROTOCOL}`")));
}
