//! What a user can learn or break outside its own prefix.

use bytes::Bytes;
use flotilla_client::{ClientError, ErrorKind};
use flotilla_e2e::raw_requests::{command, get, put, write_id};
use flotilla_proto::ctrl_v1::WatchConfigRequest;
use flotilla_proto::ctrl_v1::access::Change;
use flotilla_proto::ctrl_v1::shard_ctrler_service_client::ShardCtrlerServiceClient;
use flotilla_proto::cursor::ScanCursor;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::shard_kv_service_client::ShardKvServiceClient;
use flotilla_proto::kv_v1::{
    Code, CommandRequest, CommandStreamRequest, Consistency, IdempotencyKey, Reply, ScanRequest,
    ScanResponse, TaggedCommand, Txn, WriteId,
};
use flotilla_types::Wire;

use super::*;

const READ_WRITE: &[Permission] = &[Permission::Read, Permission::Write];

impl Fixture {
    async fn send(&self, token: &str, request: CommandRequest) -> Reply {
        let request = CommandRequest { gid: 1, timeout_ms: 60_000, ..request };
        let response = ShardKvServiceClient::new(self.service(Some(token))).command(request).await;
        response.expect("a response").into_inner().reply.expect("a reply")
    }

    async fn scan_on_stream(&self, token: &str, scan: ScanRequest) -> Reply {
        let command = Some(CommandRequest { scan: Some(Box::new(scan)), ..CommandRequest::default() });
        let message = CommandStreamRequest { commands: vec![TaggedCommand { tag: 1, command }] };
        let mut kv = ShardKvServiceClient::new(self.service(Some(token)));
        let opened = Box::pin(kv.command_stream(futures::stream::iter([message]))).await;
        let mut responses = opened.expect("a stream").into_inner();
        let mut response = responses.message().await.expect("no failure").expect("a response");
        response.replies.remove(0).reply.expect("a reply")
    }
}

fn kind<T>(result: Result<T, ClientError>) -> Result<(), ErrorKind> {
    result.map(drop).map_err(|error| error.kind())
}

async fn check_reads_of_another_prefix(fixture: &Fixture, alice: &str) {
    let stale = CommandRequest { consistency: Consistency::Stale.into(), ..get("b/secret") };
    let ops = [put(WriteId::default(), "a/half", "v"), get("b/secret")].into_iter().filter_map(|it| it.op);
    let txn = command(Some(write_id(1, 1)), Kind::Txn(Txn { then_ops: ops.collect(), ..Txn::default() }));
    for request in [get("b/secret"), stale, txn] {
        let reply = fixture.send(alice, request).await;
        assert!(
            reply.code() == Code::PermissionDenied && !format!("{reply:?}").contains("hidden"),
            "{reply:?}"
        );
    }
    assert_eq!(fixture.root.get("a/half").await.expect("a read"), None);

    let mut kv = ShardKvServiceClient::new(fixture.service(Some(alice)));
    let tagged = |(tag, key)| TaggedCommand { tag, command: Some(CommandRequest { gid: 1, ..get(key) }) };
    let commands = (0..).zip(["b/secret", "b/missing", "a/1"]).map(tagged).collect();
    let requests = futures::stream::iter([CommandStreamRequest { commands }]);
    let mut responses = kv.command_stream(requests).await.expect("a stream").into_inner();
    let mut codes = [Code::Unspecified; 3];
    while let Some(response) = responses.message().await.expect("a response") {
        for tagged in response.replies {
            codes[tagged.tag as usize] = tagged.reply.expect("a reply").code();
        }
    }
    assert_eq!(codes, [Code::PermissionDenied, Code::PermissionDenied, Code::Ok]);

    let scan = |prefix: &'static str, start: &'static str, end: &'static str, cursor: &str| {
        let cursor = ScanCursor { key: cursor.into() }.encode().expect("a cursor").into();
        ScanRequest {
            gid: 1,
            shards: vec![0],
            prefix: prefix.into(),
            start: start.into(),
            end: end.into(),
            cursor,
            ..Default::default()
        }
    };
    let scans = [
        (scan("a/", "", "", ""), Some(2)),
        (scan("", "a/", "a0", ""), Some(2)),
        (scan("a/", "", "", "0"), Some(2)),
        (scan("a/", "", "", "b/"), Some(0)),
        (scan("a", "", "", ""), None),
        (scan("", "a/", "", ""), None),
        (scan("", "", "", "a/"), None),
        (
            ScanRequest { consistency: Consistency::Stale.into(), keys_only: true, ..scan("b/", "", "", "") },
            None,
        ),
    ];
    for (request, rows) in scans {
        let page =
            kv.scan(ScanRequest { limit: 2, ..request.clone() }).await.expect("a response").into_inner();
        let found = page.refusal.as_ref().map_or(Ok(page.rows.len()), |refusal| Err(refusal.code()));
        assert_eq!(found, rows.ok_or(Code::PermissionDenied), "{request:?}");
        assert_eq!(page.cursor, Bytes::new(), "the cursor names a key beyond the range");

        let reply = fixture.scan_on_stream(alice, ScanRequest { limit: 2, ..request }).await;
        assert_eq!(reply.code(), found.err().unwrap_or(Code::Ok));
        let streamed = reply.value.map(|page| ScanResponse::decode_from(page).expect("a page").rows);
        assert_eq!(streamed, rows.is_some().then_some(page.rows));
    }

    let allowed = || scan("a/", "", "", "");
    for (request, is_too_large) in [
        (ScanRequest { shards: (0..256).collect(), ..allowed() }, false),
        (ScanRequest { shards: (0..257).collect(), ..allowed() }, true),
        (ScanRequest { prefix: "a/".repeat(4096).into(), ..allowed() }, true),
        (ScanRequest { key_set_prefixes: vec!["a/".into()], ..allowed() }, true),
    ] {
        let reply = fixture.scan_on_stream(alice, request).await;
        let is_refused = reply.code() == Code::Invalid && reply.message.ends_with("call Scan");
        assert_eq!(is_refused, is_too_large, "{reply:?}");
    }
}

async fn check_ids_of_another_user(fixture: &Fixture, alice: &str, bob: &str) {
    // Alice gets in first with Bob's client id and a higher sequence number.
    assert_eq!(fixture.send(alice, put(write_id(42, 9), "a/x", "v")).await.code(), Code::Ok);
    let write = put(write_id(42, 1), "b/x", "v");
    let first = fixture.send(bob, write.clone()).await;
    assert_eq!(first.code(), Code::Ok, "{first:?}");
    assert_eq!(fixture.send(bob, write).await.version, first.version, "a retry is still recognized");
    let own = fixture.send(alice, put(write_id(42, 1), "a/x", "v")).await;
    assert_eq!(own.code(), Code::SessionExpired, "the same id does collide within one user");

    let idempotency_key = Some(IdempotencyKey { key: "once".into(), user: "bob".to_owned() });
    let keyed = |client, value| CommandRequest {
        idempotency_key: idempotency_key.clone(),
        ..put(write_id(client, 1), "b/shared", value)
    };
    let carol = fixture.add_user("carol", &[Permission::Write], "b/").await;
    assert_eq!(fixture.send(&carol, keyed(50, "squatted")).await.code(), Code::Ok);
    assert_eq!(fixture.send(bob, keyed(51, "real")).await.code(), Code::Ok);
    assert_eq!(fixture.send(bob, keyed(52, "other")).await.code(), Code::IdempotencyKeyReused);
}

#[tokio::test(flavor = "multi_thread")]
async fn user_can_neither_read_nor_disturb_another_prefix() {
    let fixture = Fixture::start(Cluster::builder().nodes(1)).await;
    let alice = fixture.add_user("alice", READ_WRITE, "a/").await;
    let bob = fixture.add_user("bob", READ_WRITE, "b/").await;
    for key in ["0", "a/1", "a/2", "b/secret"] {
        fixture.root.put(key, "hidden").await.expect("root writes");
    }
    check_reads_of_another_prefix(&fixture, &alice).await;
    check_ids_of_another_user(&fixture, &alice, &bob).await;

    let writer = fixture.add_user("writer", &[Permission::Write], "").await;
    let writer = fixture.client(&writer).await;
    assert_eq!(kind(writer.put("b/counter", "1").await), Ok(()));
    assert_eq!(kind(writer.increment("b/counter", 0).await), Err(ErrorKind::Denied));
    let ttl = std::time::Duration::from_secs(1);
    assert_eq!(kind(writer.admin().lock_migrations("me", ttl, ttl).await), Err(ErrorKind::Denied));
    assert_eq!(kind(writer.try_lock("b/secret", "me", ttl).await), Err(ErrorKind::Denied));
    assert_eq!(kind(writer.get("b/counter").await), Err(ErrorKind::Denied));
    assert_eq!(kind(fixture.client(&alice).await.admin().unlock_migrations(2).await), Err(ErrorKind::Denied));
    fixture.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_applies_to_open_streams() {
    let fixture = Fixture::start(Cluster::builder().nodes(1)).await;
    let token = fixture.add_user("alice", READ_WRITE, "a/").await;
    let alice = fixture.client(&token).await;
    alice.put("a/1", "before").await.expect("alice writes");
    let mut controller = ShardCtrlerServiceClient::new(fixture.service(Some(&token)));
    let mut watch =
        controller.watch_config(WatchConfigRequest::default()).await.expect("a stream").into_inner();

    // The user stays, so its command stream does too.
    secure::change_access(&fixture.root, Change::DeleteRole("alice".to_owned())).await;
    let denied = alice.put("a/1", "after").await.expect_err("the role is gone");
    assert!(
        denied.kind() == ErrorKind::Denied && !denied.is_indeterminate() && !denied.is_retryable(),
        "{denied}"
    );

    secure::change_access(&fixture.root, Change::DeleteUser("alice".to_owned())).await;
    let ended = loop {
        match watch.message().await {
            Ok(update) => assert!(update.is_some(), "the stream ended without a reason"),
            Err(status) => break status,
        }
    };
    assert!(ended.message().contains("revoked"), "{ended}");
    assert_eq!(kind(alice.get("a/1").await), Err(ErrorKind::Denied));
    assert_eq!(kind(alice.put("a/1", "after").await), Err(ErrorKind::Denied));
    assert_eq!(fixture.root.get("a/1").await.expect("a read").expect("a value").value, "before");
    fixture.cluster.finish().await;
}
