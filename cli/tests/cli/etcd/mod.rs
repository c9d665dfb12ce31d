//! `flotilla etcd`: managing keyspaces, and copying into one.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

mod fixture;

use std::sync::Arc;

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::{ImportRequest, Request, request};
use flotilla_etcd_messages::mvcc::KeyValue;
use flotilla_etcd_messages::rpc::CompactionRequest;
use flotilla_test_support::link::{Link, LinkFault, LinkPair};
use serde_json::{Value, json};

use self::fixture::{Cluster, Etcd, start_relay};
use crate::finalize::retry;
use crate::{CLOSED_ENDPOINT, EXIT_FAILURE, EXIT_SUCCESS, EXIT_UNREACHABLE, EXIT_USAGE, run};

const MEBIBYTE: u64 = 1 << 20;

#[test]
fn bad_arguments_are_refused_before_connecting_and_passwords_are_not_echoed() {
    for (line, expected) in [
        ("create a/b", "not a valid keyspace name"),
        ("create root", "name is reserved"),
        ("copy 127.0.0.1:1 root", "name is reserved"),
        ("quota a 0", "must be above 0"),
        ("copy 127.0.0.1 a", "expected host:port"),
        ("copy http://root:secret@127.0.0.1:1 a", "FLOTILLA_FROM_PASSWORD"),
        ("copy 127.0.0.1:1 a --from-user root:secret", "FLOTILLA_FROM_PASSWORD"),
        ("copy 127.0.0.1:1 a --from-user root", "needs the password"),
        ("copy http://127.0.0.1:1 a --from-ca-cert ca.crt", "asks for TLS"),
        ("copy 127.0.0.1:1 a --from-ca-cert /nonexistent", "/nonexistent"),
    ] {
        let arguments: Vec<_> =
            ["--endpoints", CLOSED_ENDPOINT, "etcd"].into_iter().chain(line.split(' ')).collect();
        let result = run(&arguments);
        assert_eq!(result.code, EXIT_USAGE, "{line}: {}", result.err);
        assert!(result.err.contains(expected) && !result.err.contains("secret"), "{line}: {}", result.err);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keyspace_is_created_listed_and_deleted_only_with_confirmation() {
    let cluster = Cluster::start().await;
    let list = || serde_json::from_str::<Value>(&cluster.run("list --json")).unwrap()["keyspaces"].clone();
    assert!(cluster.run("delete default --yes").contains("does not exist"));
    assert!(cluster.run("create shop").contains("a quota of 8.0 GiB"));
    cluster.run("create blog --quota 1MiB");
    cluster.assert_fails("create shop", EXIT_FAILURE, "already exists");
    cluster.assert_fails("quota other 1GiB", EXIT_FAILURE, "does not exist");
    cluster.run("quota shop 2MiB");
    cluster.etcd("shop").put("a", "1", 0).await;
    let rows: Vec<Value> = (list().as_array().unwrap().iter())
        .map(|it| json!([it["name"], it["quota_bytes"], it["keys"], it["revision"], it["gid"]]))
        .collect();
    assert_eq!(rows, [json!(["blog", MEBIBYTE, 0, 1, 1]), json!(["shop", 2 * MEBIBYTE, 1, 2, 1])]);
    assert!(cluster.run("list").lines().nth(2).unwrap().starts_with("shop      open"));

    cluster.assert_fails("delete shop", EXIT_USAGE, "pass --yes");
    assert_eq!(list()[1]["keys"], 1);
    let errors = |line: &str| {
        let arguments: Vec<_> =
            ["--endpoints", cluster.endpoint.as_str()].into_iter().chain(line.split(' ')).collect();
        let result = run(&arguments);
        assert_eq!(result.code, EXIT_SUCCESS, "{line}: {}", result.err);
        result.err
    };
    errors("user add alice --keyspace shop --no-token");
    let revoke = "role revoke keyspace.shop --keyspace shop";
    for line in ["etcd delete shop --yes", "etcd create shop"] {
        let note = errors(line);
        assert!(note.contains("alice") && note.contains(revoke), "{line}: {note}");
    }
    errors(revoke);
    assert!(!errors("etcd delete shop --yes").contains("alice"));
    assert_eq!(list().as_array().unwrap().len(), 1);
    cluster.stop().await;
}

/// Runs `start`, and waits until it has caused `bytes` more bytes on `link`, which then holds back the rest.
async fn hold_after(link: &Link, bytes: u64, start: impl AsyncFnOnce()) {
    link.hold_after(link.bytes() + bytes);
    Box::pin(start()).await;
    retry(async || link.is_holding().then_some(()).ok_or("the link carries too little")).await;
}

/// Copies `source` into the keyspace `copy`. A relay stops the copy in each step, while the source changes.
async fn copy_stays_exact_while_the_source_changes(cluster: &Cluster, source: &Etcd, address: &str) {
    let keys = |prefix: &str, count, width: usize| -> Vec<Bytes> {
        (0..count).map(|number: u32| format!("{prefix}/{number:0width$}").into()).collect()
    };
    for id in 1..=4 {
        source.grant(id, 600 + id).await;
    }
    source.put_all(&[Bytes::from_static(b"\0"), Bytes::from_static(b"\xff\xff")], &Bytes::new(), 0).await;
    source.put_all(&keys("a", 50, 2), &"first".into(), 1).await;
    for key in keys("large", 4, 1) {
        source.put(key, vec![7; MEBIBYTE as usize], 0).await;
    }
    source.put_all(&keys("long", 2000, 2000), &"x".into(), 0).await;
    source.put_all(&keys("z", 50, 2), &"last".into(), 2).await;
    source.put("short-lived", "", 3).await;
    let links = Arc::new(LinkPair::default());
    let relay = start_relay(address.to_owned(), links.clone()).await;
    let responses = &links.reverse;

    // During the listing, keys change on both sides of its position, and its first revision is compacted.
    let line = format!("{CLOSED_ENDPOINT},{relay} copy --from-keyspace source --timeout 60s");
    responses.hold_after(MEBIBYTE);
    let mut copy = cluster.start_copy(&line, "unused");
    retry(async || responses.is_holding().then_some(()).ok_or("the listing has not begun")).await;
    let first_revision = cluster.keyspaces.describe("copy").await.unwrap().unwrap().revision;
    source.put("a/01", "changed", 0).await;
    source.put("z/01", "changed", 1).await;
    source.delete("a/40", "large/1").await;
    source.delete("z/40", "z/45").await;
    source.revoke(3).await;
    let compaction = CompactionRequest { revision: first_revision + 1, physical: false };
    let () = source.call("KV/Compact", compaction).await.unwrap();
    responses.heal();
    copy.wait_for("following").await;
    assert!(cluster.etcd("copy").list(0).await.is_err());

    // The connection breaks between the fragments of one revision.
    hold_after(responses, 3 * MEBIBYTE, async || source.delete("long/", "long0").await).await;
    responses.set_fault(LinkFault::Reset);
    retry(async || (links.forward.hits() > 1).then_some(()).ok_or("no connection was reset")).await;
    responses.heal();
    let count = source.list(0).await.unwrap().1.len() as u64;
    let describe = async || cluster.keyspaces.describe("copy").await.unwrap().unwrap();
    retry(async || Some(describe().await).filter(|it| it.keys == count).ok_or("behind")).await;

    // A write makes the comparison start again, and the end of a lease does not.
    hold_after(responses, MEBIBYTE, async || copy.type_finish().await).await;
    source.put("late", "write", 0).await;
    responses.heal();
    copy.wait_for("still being written: key 'late'").await;
    hold_after(responses, MEBIBYTE, async || copy.type_finish().await).await;
    source.revoke(2).await;
    responses.heal();
    let result = copy.output().await;
    assert_eq!(result.code, EXIT_SUCCESS, "{}", result.err);
    assert!(result.out.contains("are equal") && !result.err.contains("starting again"), "{}", result.err);

    let target = cluster.etcd("copy");
    assert!(target.list(0).await.unwrap() == source.list(0).await.unwrap());
    assert_eq!(target.leases().await, [(1, 601, 40), (4, 604, 0)]);
    assert_eq!(source.leases().await, target.leases().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_of_a_keyspace_stays_exact_while_it_changes() {
    let cluster = Cluster::start().await;
    cluster.run("create source");
    let source = cluster.etcd("source");
    Box::pin(copy_stays_exact_while_the_source_changes(&cluster, &source, &cluster.etcd_address)).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_opens_only_an_equal_keyspace_and_can_be_repeated_until_then() {
    let cluster = Cluster::start().await;
    cluster.run("create source --quota 5MiB");
    let source = cluster.etcd("source");
    source.put("key", "old", 0).await;
    source.put("key", vec![1; 2000], 0).await;
    source.grant(1, 600).await;
    let from = format!("{} --from-keyspace source", cluster.etcd_address);
    cluster.assert_fails(&format!("copy {CLOSED_ENDPOINT} copy"), EXIT_UNREACHABLE, "cannot read the source");
    cluster.assert_fails(&format!("copy {from} source --yes"), EXIT_USAGE, "is keyspace source itself");
    cluster.assert_fails(&format!("copy {from} small --yes --quota 1000"), EXIT_FAILURE, "larger --quota");

    let mut copy = cluster.start_copy(&format!("{from} copy"), "unused");
    copy.wait_for("following").await;
    let id = cluster.keyspaces.describe("copy").await.unwrap().unwrap().id;
    let kv = KeyValue {
        key: "extra".into(),
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        ..Default::default()
    };
    let kind = Some(request::Kind::Import(ImportRequest { id, kvs: vec![kv], ..Default::default() }));
    assert_eq!(cluster.keyspaces.write("copy", Request { kind, is_copy: true }).await.unwrap().kind, None);
    copy.type_finish().await;
    let result = copy.output().await;
    assert_eq!(result.code, EXIT_FAILURE, "{}", result.err);
    assert!(result.err.contains("differs from the source: key 'extra'"), "{}", result.err);
    assert!(cluster.etcd("copy").list(0).await.is_err());

    assert!(cluster.run(&format!("copy {from} copy --yes")).contains("quota of 5.0 MiB"));
    let (revision, kvs) = source.list(0).await.unwrap();
    source.put("key", "newer", 0).await;
    cluster.assert_fails(&format!("copy {from} copy --yes"), EXIT_FAILURE, "already exists, with 1 keys");
    assert_eq!(cluster.etcd("copy").list(0).await.unwrap(), (revision, kvs));

    cluster.run(&format!("copy {from} raised --yes --replace"));
    let (raised, kvs) = cluster.etcd("raised").list(0).await.unwrap();
    assert!(raised > 1 << 50, "{raised}");
    assert_eq!(kvs, source.list(0).await.unwrap().1);
    assert!(cluster.etcd("raised").list(revision + 1).await.unwrap_err().message().contains("compacted"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_replaces_a_keyspace_only_with_confirmation_and_from_another_that_has_keys() {
    let cluster = Cluster::start().await;
    let from = &cluster.etcd_address;
    for expected in ["reading keyspace default", "name the keyspace to read with --from-keyspace"] {
        cluster.assert_fails(&format!("copy {from} shop --yes"), EXIT_USAGE, expected);
    }
    assert_eq!(cluster.keyspaces.describe("shop").await.unwrap(), None);

    cluster.run("create earlier");
    let (source, target) = (cluster.etcd("earlier"), cluster.etcd("default"));
    target.put("present", "1", 0).await;
    let before = target.list(0).await.unwrap();
    let replace = format!("copy {from} default --replace --from-keyspace earlier");
    source.put("gone", "1", 0).await;
    source.delete("gone", "").await;
    cluster.assert_fails(&format!("{replace} --yes"), EXIT_USAGE, "has no keys");
    source.put("past", "1", 0).await;
    cluster.assert_fails(&replace, EXIT_USAGE, "pass --yes");
    cluster.assert_fails(&format!("copy {from} default --replace --yes"), EXIT_USAGE, "default itself");
    let unreachable = format!("copy {CLOSED_ENDPOINT} default --replace --yes");
    cluster.assert_fails(&unreachable, EXIT_UNREACHABLE, "cannot read the source");
    assert_eq!(target.list(0).await.unwrap(), before);

    cluster.run(&format!("{replace} --yes"));
    assert_eq!(target.list(0).await.unwrap().1, source.list(0).await.unwrap().1);
    assert!(target.list(before.0).await.unwrap_err().message().contains("compacted"));
    cluster.stop().await;
}

mod interop {
    use std::process::Stdio;

    use flotilla_test_support::tools;

    use super::fixture::free_address;
    use super::*;

    const EXIT_DENIED: i32 = 5;

    #[tokio::test(flavor = "multi_thread")]
    async fn copy_of_a_real_etcd_stays_exact_and_can_log_in() {
        let dir = tempfile::tempdir().unwrap();
        let address = free_address().to_string();
        let [url, peer_url] = [format!("http://{address}"), format!("http://{}", free_address())];
        let mut command = tokio::process::Command::new(tools::pinned("etcd"));
        command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
        command.args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url]);
        command.args(["--initial-cluster", &format!("default={peer_url}"), "--bcrypt-cost=4"]);
        let _etcd = command.current_dir(&dir).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
        let cluster = Cluster::start().await;
        let source = Etcd::new(&address, "source");
        retry(async || source.list(0).await).await;
        Box::pin(copy_stays_exact_while_the_source_changes(&cluster, &source, &address)).await;

        for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
            let mut etcdctl = tokio::process::Command::new(tools::pinned("etcdctl"));
            let result = etcdctl.args(["--endpoints", &url]).args(line.split(' ')).output().await.unwrap();
            assert!(result.status.success(), "{result:?}");
        }
        cluster.assert_fails(&format!("copy {url} second --yes"), EXIT_FAILURE, "--from-user");
        for (password, code) in [("wrong", EXIT_DENIED), ("secret", EXIT_SUCCESS)] {
            let copy = cluster.start_copy(&format!("{url} second --from-user root --yes"), password);
            let result = copy.output().await;
            assert_eq!(result.code, code, "{}", result.err);
        }
        assert!(cluster.etcd("second").list(0).await.unwrap() == cluster.etcd("copy").list(0).await.unwrap());
        cluster.stop().await;
    }
}
