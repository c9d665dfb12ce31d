//! What `flotilla status` says about a real cluster. The tests of `flotilla_admin::health` cover every kind
//! of problem on constructed reports.

use std::time::Duration;

use flotilla_admin::Prober;
use flotilla_admin::health::assess;
use flotilla_e2e::cluster::wait::{WAIT_TIMEOUT, wait_for_problem, wait_until_healthy};
use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_types::GroupId;
use serde_json::json;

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
