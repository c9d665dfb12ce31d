//! `flotilla user` and `flotilla role` with the real binary, and what a restart, a restore and a recovery do
//! to the users.

use std::path::Path;
use std::time::Duration;

use flotilla_e2e::cluster::binary::{self, CommandOutput};
use flotilla_e2e::cluster::{Cluster, ClusterBuilder, eventually, secure};
use flotilla_proto::ctrl_v1::RefillSource;
use flotilla_proto::recovery_v1::InspectRequest;
use flotilla_proto::recovery_v1::recovery_service_client::RecoveryServiceClient;
use serde_json::{Value, json};

const DENIED: i32 = 5;

async fn run(cluster: &Cluster, command: &str) -> CommandOutput {
    cluster.flotilla(&command.split(' ').collect::<Vec<_>>()).await
}

async fn run_with(cluster: &Cluster, token: &str, command: &str) -> CommandOutput {
    cluster.flotilla_as(&["--token", token], &command.split(' ').collect::<Vec<_>>()).await
}

/// Issues a certificate for `user`, and returns the flags that present it. A later one does not replace it.
async fn issue(cluster: &Cluster, user: &str, label: &str) -> [String; 2] {
    let dir = cluster.certs_dir();
    secure::cert(&dir, &["create-client", user]).await.expect(0, &[]);
    [("cert", "crt"), ("key", "key")].map(|(flag, extension)| {
        let kept = dir.join(format!("{label}.{extension}"));
        std::fs::rename(dir.join(format!("client-{user}.{extension}")), &kept).expect("it was issued");
        format!("--{flag}={}", kept.display())
    })
}

async fn get_with(cluster: &Cluster, [cert, key]: &[String; 2]) -> CommandOutput {
    cluster.flotilla_as(&[cert, key], &["get", "shop/key"]).await
}

/// Waits until every node has confirmed the rules, and returns `user list`.
async fn confirmed(cluster: &Cluster) -> Value {
    eventually("all nodes confirm the rules", Duration::from_secs(60), async || {
        let list = run(cluster, "user list --json").await.expect(0, &[]).json();
        if list["unconfirmed_nodes"] == json!([]) { Ok(list) } else { Err(list.to_string()) }
    })
    .await
}

/// Runs a change that succeeds, waits until it is in force, and returns its standard output.
async fn change(cluster: &Cluster, command: &str) -> String {
    let output = run(cluster, command).await.expect(0, &[]);
    assert!(!output.stderr.contains("NOT ENFORCED"), "{output:?}");
    confirmed(cluster).await;
    output.stdout.trim_end().to_owned()
}

async fn one_node(builder: ClusterBuilder) -> Cluster {
    let (cluster, _) = builder.nodes(1).controllers(1).shards(1).start_with_groups(&[(1, &[1])]).await;
    cluster
}

fn any_file_contains(path: &Path, needle: &[u8]) -> bool {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| any_file_contains(&entry.path(), needle)),
        Err(_) if path.ends_with("reserve") => false,
        Err(_) => std::fs::read(path).is_ok_and(|bytes| bytes.windows(needle.len()).any(|it| it == needle)),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn users_survive_a_restart_and_a_restore_which_admits_no_user() {
    let source = one_node(Cluster::builder().secure()).await;
    let target = one_node(Cluster::builder().secure()).await;
    change(&source, "role add shop --read-write shop/").await;
    let first = change(&source, "user add alice --role shop").await;
    let second = change(&source, "user add-token alice").await;
    let id = confirmed(&source).await["users"][0]["tokens"][0]["id"].as_str().unwrap().to_owned();
    run_with(&source, &first, "put shop/key value").await.expect(0, &[]);
    run_with(&source, &first, "put other value").await.expect(DENIED, &[]);
    run_with(&source, &first, "user list").await.expect(DENIED, &["not an admin"]);
    let misplaced =
        run(&source, &format!("user revoke-token alice {first}")).await.expect(2, &["8 hex digits"]);
    assert!(!misplaced.stderr.contains(&first));
    let misplaced = run(&source, &format!("user delete {second}")).await;
    assert!(misplaced.stderr.contains("contains a token") && !misplaced.stderr.contains(&second));
    change(&source, &format!("user revoke-token alice {id}")).await;
    change(&source, "user revoke-cert 0A:BC").await;

    let deleted = issue(&source, "carol", "deleted").await;
    let deleted_at_target = issue(&target, "carol", "deleted").await;
    change(&source, "user add carol --no-token --role shop").await;
    get_with(&source, &deleted).await.expect(0, &["value"]);
    run(&source, "user delete carol").await.expect(0, &["refused for good"]);
    let current = issue(&source, "carol", "current").await;
    let current_at_target = issue(&target, "carol", "current").await;
    change(&source, "user add carol --no-token --role shop").await;

    source.kill9(&[1]);
    // The Raft log is not compressed yet, so it would show a token as it shows the hash.
    let log = source.node(1).data_dir().join("log");
    assert!(any_file_contains(&log, &flotilla_client::access::hash_token(&second)));
    assert!(!any_file_contains(&log, second.as_bytes()), "the Raft log holds a token");
    source.restart(&[1]);
    run_with(&source, &second, "get shop/key").await.expect(0, &["value"]);
    run_with(&source, &first, "get shop/key").await.expect(DENIED, &["revoked"]);
    get_with(&source, &current).await.expect(0, &["value"]);
    get_with(&source, &deleted).await.expect(DENIED, &["an earlier user carol"]);
    let backup = source.backup_url("users");
    source.flotilla(&["backup", "start", "--wait", &backup]).await.expect(0, &[]);

    change(&target, "role add shop --admin").await;
    let announced =
        ["restored 1 keys", "not enabled: alice, carol", "user enable --restored", "NAME.restored"];
    target.flotilla(&["restore", &backup]).await.expect(0, &announced);
    let list = confirmed(&target).await;
    assert_eq!(
        (&list["users"][0]["state"], &list["revoked_certificates"]),
        (&json!("restored"), &json!(["abc"]))
    );
    run_with(&target, &second, "get shop/key").await.expect(DENIED, &["came from a backup"]);
    change(&target, "user enable --restored").await;
    run_with(&target, &second, "get shop/key").await.expect(0, &["value"]);
    run_with(&target, &first, "get shop/key").await.expect(DENIED, &["revoked"]);
    run_with(&target, &second, "get other").await.expect(DENIED, &["may not read"]);
    get_with(&target, &current_at_target).await.expect(0, &["value"]);
    get_with(&target, &deleted_at_target).await.expect(DENIED, &["an earlier user carol"]);
    change(&target, "user delete carol").await;
    change(&target, "user delete alice").await;
    target.flotilla(&["restore", &backup]).await.expect(0, &["already restored"]);
    assert_eq!(confirmed(&target).await["users"], json!([]), "repeating a restore brought a user back");
    target.finish().await;

    let open = one_node(Cluster::builder()).await;
    let points = source.backup_url("points");
    source.flotilla(&["backup", "schedule", &points, "--continuous=1s"]).await.expect(0, &[]);
    let refusal = ["is of a secure cluster", "--certs-dir", "--insecure"];
    open.flotilla(&["restore", &backup]).await.expect(1, &refusal);
    let refill =
        InspectRequest { backup: Some(RefillSource { url: backup.clone(), ..RefillSource::default() }) };
    let refused = RecoveryServiceClient::new(open.service(1)).inspect(refill).await.expect_err("a refusal");
    assert!(refused.message().contains("another, secure cluster"), "{refused}");
    open.wait_for_stdout(&["restore", &points, "--follow", "--insecure"], "is a standby").await;
    for command in [format!("restore {points} --follow"), "restore --promote --force".to_owned()] {
        run(&open, &command).await.expect(1, &refusal);
    }
    run(&open, "restore --promote --force --insecure").await.expect(0, &["This cluster is open"]);
    run(&open, "get shop/key").await.expect(0, &["value"]);
    open.finish().await;
    source.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_command_on_an_open_cluster_says_that_nothing_is_enforced() {
    let cluster = Cluster::single_node().shards(1).start().await;
    for (command, text) in [
        ("role add app --read app/ --admin", "read \"app/\", admin"),
        ("role grant app --write app/", "write \"app/\""),
        ("role grant app --script", "granted to role app: script"),
        ("role revoke app --script --admin", "revoked from role app: script, admin"),
        ("user add alice", "flotilla_"),
        ("user add bob --no-token --role app", "added user bob"),
        ("user grant alice app", "has role app"),
        ("user revoke bob app", "no longer has role app"),
        ("role list", "app   read \"app/\", write \"app/\"  alice\n"),
        ("user disable bob", "is disabled"),
        ("user list", "bob    disabled  none"),
        ("user enable bob", "is enabled"),
        ("user revoke-cert 1f", "is revoked"),
        ("user revoke-cert --cancel 1f", "no longer revoked"),
        ("user revoke-cert deadbeef", "cannot have issued deadbeef"),
        ("role add star --read shop/*", "* is not a wildcard"),
        ("user add-token bob --json", "\"enforced\":false"),
        ("role list --json", "\"permission\":\"write\""),
        ("role delete app", "deleted role app"),
        ("user delete bob", "deleted user bob"),
    ] {
        let output = run(&cluster, command).await.expect(0, &[text]);
        assert!(output.stderr.contains("users and roles are NOT ENFORCED"), "{output:?}");
    }
    run(&cluster, "role grant app").await.expect(2, &["--read, --write"]);
    let refused = run(&cluster, "user add root").await;
    assert!(refused.exit_code != 0 && refused.stdout.is_empty(), "{refused:?}");
    assert!(refused.stderr.contains("root is built in"), "{refused:?}");

    // This release records that the directory is open. Of an earlier one's, only the users tell anything.
    cluster.stop(&[1]).await;
    let marker = cluster.node(1).data_dir().join("unsecured");
    std::fs::remove_file(&marker).unwrap();
    binary::run(&cluster.node(1).arguments()).await.expect(2, &["has users or roles", "--insecure"]);
    std::fs::write(&marker, "").unwrap();
    cluster.restart(&[1]);
    run(&cluster, "user list").await.expect(0, &["alice"]);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn controller_that_is_rebuilt_from_another_node_suspends_users_and_keeps_revocations() {
    let cluster = Cluster::builder().nodes(2).controllers(1).shards(1).secure().start().await;
    cluster.join(&cluster.client().await, &[(1, &[2])]).await;
    change(&cluster, "role add writer --write k").await;
    let kept = change(&cluster, "user add kept --role writer").await;
    let revoked = change(&cluster, "user add revoked --role writer").await;
    change(&cluster, "user delete revoked").await;

    cluster.kill9(&[1]);
    let plan = cluster.dir().join("recovery.plan").display().to_string();
    cluster.wait_for_stdout(&["recover", "plan", "--lost", "1", "--plan", &plan], "even a revocation").await;
    cluster.stop(&[2]).await;
    let dir = cluster.node(2).data_dir().display().to_string();
    cluster.flotilla(&["recover", "apply", "--yes", "--plan", &plan, "--dir", &dir]).await.expect(0, &[]);
    cluster.restart(&[2]);
    run(&cluster, "recover verify").await.expect(0, &["complete", "even a revocation"]);

    run_with(&cluster, &kept, "put k v").await.expect(DENIED, &["flotilla user enable kept"]);
    change(&cluster, "user enable --restored").await;
    run_with(&cluster, &kept, "put k v").await.expect(0, &[]);
    run_with(&cluster, &revoked, "put k v").await.expect(DENIED, &["revoked"]);
    // The node accepts the new controller's changes only if their revision exceeds the one that it has.
    change(&cluster, "user disable kept").await;
    run_with(&cluster, &kept, "put k v").await.expect(DENIED, &["disabled"]);
}
