//! Databases and collections, as roles, monitoring tools and the other APIs see them.

use flotilla_client::access::{Grant, Permission};
use flotilla_client::{Client, ClientOptions, ScanOptions, ScanRange, ShardId};
use flotilla_e2e::cluster::{Cluster, secure};
use flotilla_env::Credentials;
use flotilla_proto::export_v1::export_service_client::ExportServiceClient;
use flotilla_proto::export_v1::{BeginRequest, RenewRequest};
use flotilla_proto::v1::GetRequest;
use flotilla_types::keys::database_prefix;

use super::{Connection, one_small_node, start};

#[tokio::test(flavor = "multi_thread")]
async fn database_is_apart_from_other_databases_roles_and_apis() {
    let cluster = start(one_small_node().secure().http()).await;
    let grants = [
        (Permission::Read, "", 0),
        (Permission::Read, "", 1),
        (Permission::Write, "", 1),
        (Permission::Read, "a", 2),
        (Permission::Read, "", 3),
        (Permission::Script, "", 0),
    ];
    let grants =
        grants.map(|(permission, prefix, database)| Grant { database, ..Grant::new(permission, prefix) });
    let token = secure::add_user(&cluster.client().await, "ada", grants.into()).await;
    let add_role =
        async |database| cluster.flotilla(&["role", "add", "r", "--read", "", "--database", database]).await;
    add_role("16").await.expect(2, &["use 0 to 15"]);
    add_role("15").await.expect(0, &[]);
    cluster.flotilla(&["role", "list"]).await.expect(0, &["read all keys in database 15"]);
    let mut root = Connection::open(&cluster, 1).await;
    for database in 0..5 {
        root.expect(&format!("SELECT {database}"), "+OK").await;
        root.expect(&format!("RPUSH a {database}"), ":1").await;
        root.expect("SET b secret EX 86400", "+OK").await;
    }

    let mut ada = Connection::log_in(&cluster, 1, &token).await;
    for (database, command, expected) in [
        (0, "LPOP a", "-NOPERM"),
        (0, "FLUSHDB", "-NOPERM"),
        (0, "COPY b c DB 0", "-NOPERM"),
        (0, "COPY b c DB 1", ":1"),
        (1, "COPY b c DB 3", "-NOPERM"),
        (1, "FLUSHALL", "-NOPERM"),
        (1, "MOVE a 4", "-NOPERM"),
        (1, "SCAN 0 TYPE list", "*2\r\n$1\r\n0\r\n*1\r\n$1\r\na"),
        (1, "FLUSHDB", "+OK"),
        (1, "RANDOMKEY", "$-1"),
        (2, "LINDEX a 0", "$1\r\n2"),
        (2, "KEYS *", "*1\r\n$1\r\na"),
        (2, "RANDOMKEY", "$1\r\na"),
        (3, "FLUSHDB", "-NOPERM"),
        (4, "DBSIZE", ":0"),
        (4, "GET b", "-NOPERM"),
    ] {
        ada.expect(&format!("SELECT {database}"), "+OK").await;
        ada.expect(command, expected).await;
    }
    assert!(ada.run("CLIENT INFO").await.contains(" db=4 "));
    let info = ada.run("INFO all keyspace").await;
    let counts: Vec<&str> = info.lines().filter_map(|line| line.strip_suffix(",avg_ttl=0")).collect();
    assert_eq!(counts, ["db0:keys=2,expires=1", "db2:keys=1,expires=0", "db3:keys=2,expires=1"]);
    assert!(info.contains("cmdstat_rpush:calls=5,") && info.contains("errorstat_NOPERM:count=8\r"), "{info}");

    // Ada may read database 3, but not by its stored keys.
    let tls = cluster.anonymous_tls();
    let stored = format!("{}%01%03", "%ff".repeat(8));
    for (request, status, part) in [
        ("GET /v1/kv/a", 409, "WRONG_TYPE"),
        ("GET /v1/kv", 200, r#""collection":"list""#),
        (&format!("GET /v1/kv/{stored}b"), 400, "reserved"),
        (&format!("DELETE /v1/kv/{stored}b"), 400, "reserved"),
        (&format!("GET /v1/watch?prefix={stored}"), 400, "reserved"),
        (&format!("GET /v1/kv?prefix={stored}"), 200, r#""entries":[]"#),
        ("GET /api/databases/3/keys", 200, r#""key":"b""#),
        ("GET /api/databases/3/key?key=a", 200, r#""version":""#),
        (&format!("GET /api/databases/0/key?key={stored}b"), 400, "reserved"),
        ("GET /api/databases/4/keys", 403, "in database 4"),
        ("GET /api/databases/4/key?key=b", 403, "in database 4"),
    ] {
        let response = cluster.http_as(1, &tls, Some(&token), request, "").await;
        assert!(response.0 == status && response.1.contains(part), "{request}: {response:?}");
    }
    let mut scan = cluster.client().await.scan(ScanRange::Prefix(database_prefix(3)), ScanOptions::default());
    assert_eq!(scan.next_page().await.expect("the scan succeeds"), None);
    let get = GetRequest { key: "a".into(), stale: false };
    let status = cluster.gateway(1).get(get).await.expect_err("a list is not a string");
    assert_eq!(status.code(), tonic::Code::FailedPrecondition, "{status:?}");
    assert_eq!(status.metadata().get("flotilla-reason").expect("a reason"), "WRONG_TYPE");
    cluster.flotilla(&["get", "a"]).await.expect(1, &["Redis list"]);
    cluster.flotilla(&["scan"]).await.expect(1, &["b\tsecret", "1 Redis collection"]);
    let scan = cluster.flotilla(&["--json", "scan"]).await.expect(0, &[]).json();
    assert!(scan["rows"][0]["collection"] == "list" && scan["rows"][2].is_null(), "{scan}");
    cluster.flotilla_as(&["--token", &token], &["export", "-"]).await.expect(5, &["--database 2 --read"]);

    check_key_sets_need_an_admin(&cluster, &token).await;
    check_checkpoint_of_another_user_is_refused(&cluster, &token).await;
    check_share_of_patterns(&cluster, &token).await;
    check_script_lists_only_readable_keys(&mut ada).await;
    check_limit_of_listing_script(&mut root).await;

    root.expect("SELECT 0", "+OK").await;
    root.expect("FLUSHDB", "+OK").await;
    root.expect("SELECT 4", "+OK").await;
    root.expect("DBSIZE", ":2").await;
    cluster.finish().await;
}

async fn check_script_lists_only_readable_keys(user: &mut Connection) {
    let script = "local counts = 0 for database = 2, 4 do redis.call('select', database) \
                  counts = counts * 100 + #redis.call('keys', '*') * 10 + #redis.call('scan', 0)[2] \
                  end return counts";
    assert_eq!(user.call(&["EVAL", script, "0"]).await, ":112200");
}

async fn check_limit_of_listing_script(root: &mut Connection) {
    // Each stored key has 4000 bytes, so 2097 fit into 8 MiB.
    let fill = "for n = ARGV[1] + 0, ARGV[2] + 0 do \
                redis.call('set', string.rep('k', 3986) .. (1000 + n), 1) end return 0";
    let list = ["EVAL", "return redis.call('incr', 'runs') + #redis.call('keys', 'k*1001')", "0"];
    root.expect("SELECT 5", "+OK").await;
    for (first, last) in [("1", "700"), ("701", "1400"), ("1401", "2097")] {
        assert_eq!(root.call(&["EVAL", fill, "0", first, last]).await, ":0");
    }
    assert_eq!(root.call(&list).await, ":2");
    assert_eq!(root.call(&["EVAL", fill, "0", "2098", "2098"]).await, ":0");
    let reply = root.call(&list).await;
    assert!(reply.contains("8388608 bytes: start the pattern with a longer prefix"), "{reply}");
    root.expect("GET runs", "$1\r\n1").await;
}

/// A key set has the counts of all databases, and tells whether a key with a chosen prefix is locked.
async fn check_checkpoint_of_another_user_is_refused(cluster: &Cluster, token: &str) {
    let mut root = ExportServiceClient::new(cluster.service(1));
    let config = cluster.config(&cluster.client().await).await;
    let gid = config.owners().next().expect("there are shards").1.get();
    let begun = root.begin(BeginRequest { gid, ..BeginRequest::default() }).await.expect("a response");
    let release = RenewRequest { checkpoint: begun.get_ref().checkpoints[0].id, release: true };
    let mut user = ExportServiceClient::new(cluster.service_with_token(1, token));
    let status = user.renew(release).await.expect_err("the checkpoint is root's");
    assert_eq!(status.code(), tonic::Code::PermissionDenied, "{status:?}");
    root.renew(release).await.expect("its owner may release it");
}

async fn check_key_sets_need_an_admin(cluster: &Cluster, token: &str) {
    let credentials = Credentials { tls: Some(cluster.anonymous_tls()), token: token.parse().ok() };
    let options = ClientOptions::new(cluster.endpoints());
    let user = Client::connect_with(options, &credentials.environment()).await.expect("a client");
    let read = async |client: Client| client.key_sets(vec![ShardId(0)], vec![database_prefix(4)]).await;
    read(cluster.client().await).await.expect("an admin may");
    let denial = read(user).await.expect_err("a denial").to_string();
    assert!(denial.contains("may not administer"), "{denial}");
}

async fn check_share_of_patterns(cluster: &Cluster, token: &str) {
    let mut user = Connection::log_in(cluster, 1, token).await;
    // Each of these counts as 64 of the user's 7168 patterns.
    let pattern = |number: usize| format!("{number:*<4090}");
    for number in 0..112 {
        assert!(user.run(&format!("PSUBSCRIBE {}", pattern(number))).await.starts_with("*3"));
    }
    user.expect("PSUBSCRIBE a*", "-ERR a node may have").await;
    assert!(Connection::open(cluster, 1).await.run("PSUBSCRIBE b*").await.starts_with("*3"));
    assert!(user.run(&format!("PUNSUBSCRIBE {}", pattern(0))).await.starts_with("*3"));
    assert!(user.run("PSUBSCRIBE a*").await.starts_with("*3"));
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn status_names_a_user_who_has_its_share_of_the_connections() {
    let cluster = start(Cluster::single_node().secure()).await;
    let token =
        secure::add_user(&cluster.client().await, "ada", vec![Grant::new(Permission::Read, "")]).await;
    // This allows 32 Redis connections, of which one user may have 14.
    cluster.node(1).limit_open_files(512);
    let mut connections = Vec::new();
    for _ in 0..14 {
        connections.push(Connection::log_in(&cluster, 1, &token).await);
    }
    let status = cluster.flotilla(&["status"]).await;
    assert!(status.stdout.contains("user ada holds 14 redis_connections"), "{status:?}");
    drop(connections);
    cluster.finish().await;
}
