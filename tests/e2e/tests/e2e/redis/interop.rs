//! Compatibility with software that we did not write: a real Redis or Valkey, its tools, and client
//! libraries. `scripts/valkey-suite` also runs Valkey's own tests.

mod applications;
mod failover;
mod import;

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use flotilla_e2e::cluster::binary::{CommandOutput, command_with_pdeathsig, run_program};
use flotilla_e2e::cluster::limiter::Weight;
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually, ports, secure};
use flotilla_test_support::tools;
use flotilla_types::{GroupId, ShardId, shard_of_key};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use super::{Connection, SHARDS, address, encode, file, start};

/// Some clients retry for ever.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs a program, which must succeed.
async fn run(program: &Path, arguments: &[&str], stdin: Stdio) -> CommandOutput {
    let output = tokio::time::timeout(PROGRAM_TIMEOUT, run_program(program, arguments, stdin, &[])).await;
    output.unwrap_or_else(|_| panic!("{} {arguments:?} did not end", program.display())).expect(0, &[])
}

/// How the reference server runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ServerMode {
    /// Without Redis Cluster.
    Standalone,
    /// As a node of Redis Cluster.
    Cluster,
}

/// Starts a real server without persistence. Returns its process, which ends when dropped, and its address.
async fn start_reference(program: &Path, dir: &Path, mode: ServerMode) -> (Child, String) {
    let [port, bus_port] = [(); 2].map(|()| ports::allocate().to_string());
    let mut command = Command::from(command_with_pdeathsig(program));
    command.args(["--bind", "127.0.0.1", "--port", &port, "--save", "", "--loglevel", "warning"]);
    if mode == ServerMode::Cluster {
        command.args(["--cluster-enabled", "yes", "--cluster-port", &bus_port]);
    }
    let child = command.current_dir(dir).stdout(Stdio::null()).kill_on_drop(true).spawn();
    let child = child.expect("redis-server starts");
    let address = format!("127.0.0.1:{port}");
    let connect = async || TcpStream::connect(&address).await.map_err(|error| error.to_string());
    eventually("redis-server listens", WAIT_TIMEOUT, connect).await;
    (child, address)
}

/// Waits until a point of the continuous backup has all earlier writes.
async fn wait_for_point(cluster: &Cluster) {
    let status =
        async || cluster.flotilla(&["--json", "status"]).await.json()["backups"]["continuous"].take();
    let wanted = status().await["point"].as_u64().unwrap_or(0) + 2;
    eventually("a new point can be restored", WAIT_TIMEOUT, async || {
        let status = status().await;
        let is_reached = status["restorable"] == true && status["point"].as_u64() >= Some(wanted);
        is_reached.then_some(()).ok_or(status.to_string())
    })
    .await;
}

/// Deletes all keys, and waits until the shards store no page either.
async fn flush_and_wait_for_space(cluster: &Cluster) {
    Connection::open(cluster, 1).await.expect("FLUSHALL", "+OK").await;
    eventually("the shards are empty", WAIT_TIMEOUT, async || {
        let status = cluster.flotilla(&["--json", "status"]).await.json();
        let groups = status["group_health"].as_array().expect("the groups");
        groups.iter().all(|group| group["bytes"] == 0).then_some(()).ok_or(format!("{groups:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn collections_survive_a_move_a_crash_a_restore_and_a_promotion_and_free_their_space() {
    let python = tools::pinned("python");
    let digest = async |cluster: &Cluster, round: &[&str]| {
        let arguments = [file("durability.py"), address(cluster, 1)];
        let arguments: Vec<&str> =
            arguments.iter().map(String::as_str).chain(round.iter().copied()).collect();
        run(&python, &arguments, Stdio::null()).await.stdout
    };
    let start_target = async |shards| {
        let cluster = Cluster::single_node().redis().shards(shards).start().await;
        cluster.join(&cluster.client().await, &[(1, &[1])]).await;
        cluster
    };
    let (source, standby) = tokio::join!(Box::pin(start(Cluster::single_node())), Box::pin(start_target(7)));
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("backup").display().to_string();
    // The first round is in the full backup, and the others are in its log.
    let first = digest(&source, &["first"]).await;
    let plain = dir.path().join("plain").display().to_string();
    source.flotilla(&["backup", "start", &plain, "--wait"]).await.expect(0, &[]);
    source.flotilla(&["backup", "schedule", &path, "--every", "1h", "--continuous=1s"]).await.expect(0, &[]);
    wait_for_point(&source).await;
    standby.flotilla(&["restore", &path, "--follow"]).await.expect(0, &["is a standby"]);
    let second = digest(&source, &["second"]).await;

    let client = source.client().await;
    for (shard, owner) in (0..).zip(source.wait_settled(&client).await.shards) {
        client.admin().move_shard(ShardId(shard), GroupId(3 - owner)).await.expect("the move starts");
        source.wait_settled(&client).await;
    }
    source.kill9(&[1]);
    source.restart(&[1]);
    source.wait_settled(&client).await;
    wait_for_point(&source).await;
    assert_eq!(digest(&source, &[]).await, second);
    let time = std::time::UNIX_EPOCH.elapsed().expect("a time after 1970").as_millis().to_string();
    let third = digest(&source, &["third"]).await;
    assert_ne!(third, second);
    wait_for_point(&source).await;
    let point =
        source.flotilla(&["--json", "status"]).await.json()["backups"]["continuous"]["point"].as_u64();
    eventually("the standby has the point", WAIT_TIMEOUT, async || {
        let status = standby.flotilla(&["--json", "status"]).await.json()["backups"]["standby"].take();
        (status["point"].as_u64() >= point).then_some(()).ok_or(status.to_string())
    })
    .await;
    standby.flotilla(&["restore", "--promote", "--force"]).await.expect(0, &[]);
    assert_eq!(digest(&standby, &[]).await, third);
    for cluster in [source, standby] {
        flush_and_wait_for_space(&cluster).await;
        cluster.finish().await;
    }

    let restore = async |command: &[&str], output: &str, expected: &str| {
        let restored = Box::pin(start_target(3)).await;
        restored.flotilla(command).await.expect(0, &[output]);
        assert_eq!(digest(&restored, &[]).await, expected);
        flush_and_wait_for_space(&restored).await;
        restored.finish().await;
    };
    Box::pin(restore(&["restore", &path, "--at", &time], "restored the state of", &second)).await;
    Box::pin(restore(&["restore", &plain], "restored", &first)).await;
}

/// Also checks that every command is compared, and that the wiki lists every expected difference.
#[tokio::test(flavor = "multi_thread")]
async fn replies_equal_those_of_a_real_server() {
    let server = tools::pinned("redis-server");
    let python = tools::pinned("python");
    let cluster = start(Cluster::single_node().weight(Weight::Medium)).await;
    let (_plain, plain) = start_reference(&server, cluster.dir(), ServerMode::Standalone).await;
    let (_clustered, clustered) = start_reference(&server, cluster.dir(), ServerMode::Cluster).await;
    let [program, script, page] = ["compare.py", "commands.txt", "../../../../../wiki/Redis.md"].map(file);
    let node = address(&cluster, 1);
    let arguments = [&program, &script, &page, &node, &plain, &clustered].map(String::as_str);
    run(&python, &arguments, Stdio::null()).await.expect(0, &[": 0 problems"]);
    let arguments = ["-B", &file("random_commands.py"), &node, &plain, "0", "18"];
    run(&python, &arguments, Stdio::null()).await.expect(0, &[": 0 problems"]);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_programs_that_are_correct_on_a_real_server_are_correct_here() {
    let server = tools::pinned("redis-server");
    let python = tools::pinned("python");
    let program = file("semantics.py");
    let cluster = Cluster::builder().weight(Weight::Heavy).redis().shards(256).start().await;
    let nodes = cluster.nodes();
    cluster.join(&cluster.client().await, &[(1, &nodes), (2, &nodes)]).await;

    let (reference, reference_address) =
        start_reference(&server, cluster.dir(), ServerMode::Standalone).await;
    let target = format!("{}@{reference_address}", reference.id().expect("the server runs"));
    run(&python, &[&program, &target], Stdio::null()).await;
    let [first, second, third] = [1, 2, 3].map(|node| {
        let pid = cluster.node(node).pid().expect("the node runs").as_raw_nonzero();
        format!("{pid}@{}", address(&cluster, node))
    });
    run(&python, &[&program, &first, &second, &third], Stdio::null()).await;
    cluster.finish().await;
}

/// Creates keys that are read whole and in parts, and a stream whose pending entries are partly deleted.
const KEYS_TO_COPY: &str = "
    local call = redis.call
    for name, size in pairs({small = 9, large = 1100}) do
        for n = 1, size do
            call('rpush', 'list:' .. name, n % 7)
            call('hset', 'hash:' .. name, n, '\\t\\255' .. n)
            call('sadd', 'set:' .. name, n)
            call('zadd', 'zset:' .. name, 1 / (n - 1), n)
            call('xadd', 'stream:' .. name, n, 'n', n)
        end
    end
    call('xgroup', 'create', 'stream:small', 'group', 0)
    call('xreadgroup', 'group', 'group', 'ada', 'streams', 'stream:small', '>')
    call('xclaim', 'stream:small', 'group', 'bob', 0, 4)
    call('xtrim', 'stream:small', 'minid', 3)
    call('xdel', 'stream:small', 5, 9)
    call('xgroup', 'create', 'empty', 'group', '$', 'mkstream')
    call('expire', 'list:large', 3600)
    call('set', 'string', '')
    call('select', 15)
    return call('set', 'string', 'other', 'ex', 3600)";

/// Returns the replies that describe the keys of [`KEYS_TO_COPY`].
async fn describe_copied_keys(connection: &mut Connection) -> Vec<String> {
    let commands = "select 0,dbsize,get string,lrange list:small 0 -1,lrange list:large 0 -1,\
        pexpiretime list:large,hgetall hash:small,hlen hash:large,hget hash:large 77,smembers set:small,\
        sort set:large,zrange zset:small 0 -1 withscores,zrange zset:large 0 -1,xrange stream:large - +,\
        xrange stream:small - +,xinfo groups stream:small,xpending stream:small group,xinfo groups empty,\
        xadd stream:small 9 n 9,select 15,get string,pexpiretime string,select 0";
    let mut replies = Vec::new();
    for command in commands.split(',') {
        replies.push(connection.run(command).await);
    }
    replies
}

#[tokio::test(flavor = "multi_thread")]
async fn all_types_survive_an_import_from_a_real_server_and_an_export() {
    let server = tools::pinned("redis-server");
    let cluster = start(Cluster::single_node()).await;
    let (_reference, source_address) = start_reference(&server, cluster.dir(), ServerMode::Standalone).await;
    let url = format!("redis://{source_address}");
    let mut source = Connection::connect(source_address, None).await;
    let mut node = Connection::open(&cluster, 1).await;
    assert_eq!(source.call(&["eval", KEYS_TO_COPY, "0"]).await, "+OK");
    let expected = describe_copied_keys(&mut source).await;

    node.expect("rpush list:small replaced", ":1").await;
    cluster.flotilla(&["import", &url]).await.expect(0, &["compared 13 keys", "0 other keys"]);
    let itself = format!("redis://{}", address(&cluster, 1));
    cluster.flotilla(&["import", &itself]).await.expect(2, &["belongs to this cluster"]);
    assert_eq!(describe_copied_keys(&mut node).await, expected);

    let file = cluster.dir().join("all.tsv").display().to_string();
    cluster.flotilla(&["export", &file]).await.expect(0, &["13 keys"]);
    cluster.flotilla(&["export", "--stale", "-"]).await.expect(4, &["omits Redis collections"]);
    node.expect("flushall", "+OK").await;
    cluster.flotilla(&["import", &file]).await.expect(0, &[]);
    assert_eq!(describe_copied_keys(&mut node).await, expected);

    source.expect("select 15", "+OK").await;
    source.expect("setrange huge 19999999 x", ":20000000").await;
    cluster.flotilla(&["import", &format!("{url}/15")]).await.expect(1, &["key 'huge'", "1 of 2 keys"]);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_cli_and_redis_benchmark_work_unchanged() {
    let cli = tools::pinned("redis-cli");
    let benchmark = tools::pinned("redis-benchmark");
    let cluster = start(Cluster::single_node()).await;
    let address = address(&cluster, 1);
    let (_, port) = address.rsplit_once(':').expect("host:port");
    let call = async |program: &Path, arguments: &str, stdin: Stdio| {
        let arguments: Vec<_> = ["-p", port].into_iter().chain(arguments.split(' ')).collect();
        let output = run(program, &arguments, stdin).await;
        assert_eq!(output.stderr, "", "{}", output.command_line);
        output.stdout
    };
    let redis_cli = async |arguments: &str| call(&cli, arguments, Stdio::null()).await;

    assert_eq!(redis_cli("set greeting hello").await, "OK\n");
    assert_eq!(redis_cli("-3 get greeting").await, "hello\n");
    assert_eq!(redis_cli("-c append greeting !").await, "6\n");
    assert_eq!(cluster.flotilla(&["get", "greeting"]).await.expect(0, &[]).stdout.trim(), "hello!");

    let keys: BTreeSet<String> = (0..1500).map(|n| format!("piped:{n}")).collect();
    let requests: Vec<u8> = keys.iter().flat_map(|key| encode(&["SET", key, "value"])).collect();
    let input = cluster.dir().join("requests");
    std::fs::write(&input, requests).expect("the directory is writable");
    let report = call(&cli, "--pipe --pipe-timeout 0", File::open(input).expect("it exists").into()).await;
    assert!(report.contains("errors: 0, replies: 1500"), "{report}");
    let scanned = redis_cli("--scan --pattern piped:*").await;
    assert_eq!(scanned.lines().map(str::to_owned).collect::<BTreeSet<_>>(), keys);

    // redis-benchmark exits with an error if it receives one.
    for options in ["-n 64", "-n 256 -P 16"] {
        let arguments = format!("--csv -c 4 -d 256 -t ping,set,get,incr,mset {options}");
        let report = call(&benchmark, &arguments, Stdio::null()).await;
        assert_eq!(report.lines().count(), 7, "a header and six tests: {report}");
    }
    // Some versions send a few more requests than they count.
    let counter: u64 = redis_cli("get counter:__rand_int__").await.trim().parse().expect("a number");
    assert!((320..=400).contains(&counter), "{counter}");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_libraries_work_unchanged() {
    let python = tools::pinned("python");
    let node = tools::pinned("node");
    let cluster = start(Cluster::builder().weight(Weight::Medium)).await;
    let [first, second, third] = [1, 2, 3].map(|node| address(&cluster, node));
    run(&python, &[&file("libraries.py"), &first, &second, &third], Stdio::null()).await;
    run(&node, &[&file("ioredis.js"), &first], Stdio::null()).await.expect(0, &["ioredis passed"]);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_a_hot_shard_and_shows_its_busiest_key_only_to_admins() {
    let cluster = start(Cluster::single_node().secure()).await;
    let token = secure::add_user(&cluster.client().await, "monitor", Vec::new()).await;
    let mut command = Command::from(command_with_pdeathsig(&tools::pinned("python")));
    command.args([file("hot_key.py"), address(&cluster, 1)]).arg(cluster.certs_dir());
    let mut reader = command.kill_on_drop(true).spawn().expect("Python starts");

    let status = eventually("the status names a key", WAIT_TIMEOUT, async || {
        let status = cluster.flotilla(&["--json", "status"]).await.json();
        let hot = &status["hot_shards"][0];
        if hot["busy_keys"][0].is_object() { Ok(status) } else { Err(hot.to_string()) }
    })
    .await;
    let shard = shard_of_key(b"shop", SHARDS).get();
    assert_eq!(status["hot_shards"][0]["shard"], shard);
    assert_eq!(status["healthy"], true);
    assert!(status["nodes"][0]["cpu_percent"].is_u64(), "{status}");
    let warning = format!("warning: shard {shard} alone overloads group");
    let key = r#"busiest keys: "{shop}:front page\n" in database 3 (about "#;
    cluster.flotilla(&["status"]).await.expect(0, &[&warning, key]);

    let text = cluster.flotilla_as(&["--token", &token], &["status"]).await.expect(0, &[&warning]).stdout;
    let json = cluster.flotilla_as(&["--token", &token], &["--json", "status"]).await.stdout;
    let archive = cluster.dir().join("doctor.tar.gz").display().to_string();
    cluster.flotilla(&["doctor", &archive]).await.expect(0, &[]);
    // The archive also has the node's metrics and log.
    let diagnostics = run(Path::new("tar"), &["-xzOf", &archive], Stdio::null()).await.stdout;
    for output in [text, json, diagnostics] {
        assert!(output.contains("alone overloads") && !output.contains("front page"), "{output}");
    }
    reader.kill().await.expect("Python ends");
    cluster.finish().await;
}
