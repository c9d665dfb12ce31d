//! What `flotilla status` says about a real cluster. The tests of `flotilla_admin::health` cover every kind
//! of problem on constructed reports.

use std::time::Duration;

use flotilla_admin::Prober;
use flotilla_admin::health::assess;
use flotilla_client::access::{Grant, Permission};
use flotilla_e2e::cluster::secure::add_user;
use flotilla_e2e::cluster::wait::{WAIT_TIMEOUT, wait_for_problem, wait_until_healthy};
use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_types::{GroupId, shard_of_key};
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn keyspaces_are_reported_once_and_only_to_monitors_also_while_a_group_is_down() {
    let builder = Cluster::builder().shards(2).controllers(1).secure().http().etcd();
    let (cluster, client) = builder.start_with_groups(&[(1, &[1, 2]), (2, &[3])]).await;
    let tls = &cluster.anonymous_tls();
    let config = cluster.config(&client).await;
    let in_group = |gid| {
        let mut names = (0..).map(|number| format!("secret{number}"));
        names.find(|name| config.owner(shard_of_key(name.as_bytes(), 2)).get() == gid).unwrap()
    };
    let [full, other] = [1, 2].map(in_group);
    cluster.flotilla(&["etcd", "create", &full, "--quota", "1MiB"]).await.expect(0, &[]);
    cluster.flotilla(&["etcd", "create", &other]).await.expect(0, &[]);
    let monitor = add_user(&client, "monitor", Vec::new()).await;
    let tenant =
        add_user(&client, "tenant", vec![Grant::on_keyspace(Permission::WriteKeyspace, &full)]).await;
    let put = json!({ "key": "YQ==", "value": "A".repeat(1_400_000) });
    assert_eq!(cluster.etcd_json(2, Some(tls), Some(&tenant), "kv/put", &put).await.0, 200);

    let problem =
        wait_for_problem(&cluster, "keyspace_full", &format!("etcd keyspace {full} (1.0 MiB")).await;
    assert!(problem["next_step"].as_str().unwrap().contains(&format!("flotilla etcd quota {full} ")));
    let scrape = async |token: &str, nodes: &[u64]| {
        let mut pages = String::new();
        for node in nodes {
            pages += &cluster.http_as(*node, tls, Some(token), "GET /metrics", "").await.1;
        }
        pages
    };
    let keys_of = |name| format!("flotilla_keyspace_keys{{keyspace=\"{name}\"}} ");
    let pages = eventually("each keyspace has one reporter", WAIT_TIMEOUT, async || {
        let pages = scrape(&monitor, &[1, 2, 3]).await;
        let reporters = [&full, &other].map(|name| pages.matches(&keys_of(name)).count());
        (reporters == [1, 1]).then_some(pages).ok_or(format!("{reporters:?}"))
    })
    .await;
    for series in [
        format!("{}1", keys_of(&full)),
        format!("flotilla_keyspace_writes_total{{keyspace=\"{full}\"}} 1"),
        r#"flotilla_keyspaces{state="full"} 1"#.to_owned(),
        r#"flotilla_gateway_requests_total{protocol="etcd",operation="put",outcome="ok"} 1"#.to_owned(),
    ] {
        assert!(pages.lines().any(|line| line == series), "{series}");
    }
    for (token, may_see) in [(&monitor, true), (&tenant, false)] {
        let status = cluster.flotilla_as(&["--token", token], &["status", "--json"]).await.stdout;
        let overview = cluster.http_as(1, tls, Some(token), "GET /api/overview", "").await.1;
        for report in [status, overview, scrape(token, &[1, 2, 3]).await] {
            assert!(report.contains("keyspaces") || report.contains("\"etcd\""), "{report}");
            assert_eq!(report.contains("secret"), may_see, "{report}");
        }
    }

    cluster.kill9(&[3]);
    wait_for_problem(&cluster, "keyspace_full", &full).await;
    let pages = scrape(&monitor, &[1, 2]).await;
    assert!(pages.contains("flotilla_keyspaces{") && !pages.contains(&keys_of(&other)));
}

#[tokio::test(flavor = "multi_thread")]
async fn surviving_leader_does_not_make_shards_count_as_served() {
    let cluster = Cluster::builder().shards(4).start().await;
    let client = cluster.client().await;
    let old_config = cluster.config(&client).await;
    let old_registry = cluster.registry(&client).await;
    cluster.join(&client, &[(1, &[1, 2, 3]), (2, &[1, 2, 3])]).await;
    client.put("key", "value").await.unwrap();
    assert!(wait_until_healthy(&cluster).await.contains("4 of 4 served, 0 moving, 1 keys"));

    let survivor = cluster.wait_leader(1).await;
    let stopped: Vec<u64> = cluster.nodes().into_iter().filter(|node| *node != survivor).collect();
    let killed_ms = cluster.env().clock.now_ms();
    cluster.kill9(&stopped);
    let cause = format!("nodes {}, {} are unreachable", stopped[0], stopped[1]);
    let message = format!("groups 1, 2 have no quorum (1 of 3 voters available, 2 needed): {cause}");
    let problem = wait_for_problem(&cluster, "no_quorum", &message).await;
    assert_eq!((&problem["nodes"], &problem["severity"]), (&json!(stopped), &json!("critical")));
    assert!(problem["since_ms"].as_u64().unwrap().abs_diff(killed_ms) < 60_000, "{problem}");
    wait_for_problem(&cluster, "no_quorum", "the controller has no quorum").await;
    let expected =
        ["0 of 4 served", "\n  since: ", "\n  next step: start nodes", "shards 0, 1, 2, 3 are not"];
    let text = cluster.flotilla(&["status"]).await.expect(1, &expected).stdout;
    assert!(!text.contains(" leader,") && !text.contains("no contact"), "{text}");

    // A caller whose topology predates the groups gets the current one, although there is no quorum.
    let prober = Prober::new(cluster.env().clone(), Duration::from_secs(30));
    let view = Box::pin(prober.view_from(&old_config, &old_registry)).await;
    let health = assess(&view);
    assert!(health.problems.iter().any(|problem| problem.message == message), "{:#?}", health.problems);
    assert_eq!((health.groups.len(), health.served_count(), health.key_count()), (3, 0, 1));

    cluster.restart(&stopped);
    assert!(wait_until_healthy(&cluster).await.contains("4 of 4 served"));
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stuck_replica_change_names_its_cause_and_a_command_that_ends_it() {
    let (cluster, client) =
        Cluster::builder().nodes(2).controllers(1).shards(1).start_with_groups(&[(1, &[1])]).await;
    // The controller accepts the change only until it notices that the node is down.
    eventually("a replica is being added on a dead node", WAIT_TIMEOUT, async || {
        wait_until_healthy(&cluster).await;
        cluster.kill9(&[2]);
        let changed = client.admin().change_replicas(GroupId(1), 2, 0).await;
        changed.map(drop).map_err(|error| error.to_string()).inspect_err(|_| cluster.restart(&[2]))
    })
    .await;
    let message = "group 1, adding node 2 (requested), is stuck: node 2 is unreachable";
    let problem = wait_for_problem(&cluster, "replica_change_stuck", message).await;
    assert!(problem["since_ms"].is_u64(), "{problem}");
    assert!(wait_for_problem(&cluster, "node_unreachable", "node 2").await["since_ms"].is_u64());

    let command = problem["next_step"].as_str().unwrap().split('`').nth(1).expect("a command");
    let arguments: Vec<&str> = command.split(' ').skip(1).chain(["--wait"]).collect();
    cluster.flotilla(&arguments).await.expect(0, &["is on nodes 1"]);
    let text = cluster.flotilla(&["status"]).await.expect(1, &["it hosts no replicas"]).stdout;
    assert!(!text.contains("stuck"), "{text}");
}
