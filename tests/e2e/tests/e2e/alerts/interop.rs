//! Runs every query of the alert rules and of the dashboard against a Prometheus that scrapes a cluster.

use flotilla_e2e::cluster::limiter::Weight;
use flotilla_e2e::cluster::secure::add_user;
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_test_support::tools;
use rand::RngCore;
use serde_json::Value;

use super::prometheus::{Prometheus, ScrapeCredentials};
use super::{RULE_TESTS, RULES, between, read, repo_path};

/// A query, and the labels that its summary or legend takes from the result.
struct Query {
    owner: String,
    expression: String,
    labels: Vec<String>,
}

/// Turns a rule into a query that has a result whether or not the alert's condition holds.
fn rule_query(rule: &Value) -> Query {
    let mut expression = rule["query"].as_str().unwrap().replace("absent(", "(");
    for comparison in [" > ", " < ", " == "] {
        expression = expression.replace(comparison, &format!("{comparison}bool "));
    }
    let labels = between(rule["annotations"]["summary"].as_str().unwrap(), "$labels.", ' ');
    Query { owner: rule["name"].to_string(), expression, labels: labels.map(str::to_owned).collect() }
}

/// Returns the queries of the dashboard's panels and variables, with the variables filled in.
fn dashboard_queries() -> Vec<Query> {
    let text = read("deploy/grafana/flotilla.json");
    let text = text.replace("$job", "flotilla").replace("$instance", ".*").replace("$__rate_interval", "5m");
    let dashboard: Value = serde_json::from_str(&text).unwrap();
    let mut queries = Vec::new();
    for panel in dashboard["panels"].as_array().unwrap().iter().filter(|panel| panel["type"] != "row") {
        for target in panel["targets"].as_array().unwrap() {
            queries.push(Query {
                owner: format!("panel {}", panel["title"]),
                expression: target["expr"].as_str().unwrap().to_owned(),
                labels: between(target["legendFormat"].as_str().unwrap(), "{{", '}')
                    .map(Into::into)
                    .collect(),
            });
        }
    }
    let variables = dashboard["templating"]["list"].as_array().unwrap();
    for variable in variables.iter().filter(|variable| variable["type"] == "query") {
        let arguments = between(variable["query"].as_str().unwrap(), "label_values(", ')').next().unwrap();
        let (expression, label) = arguments.rsplit_once(", ").unwrap();
        let owner = format!("variable {}", variable["name"]);
        queries.push(Query { owner, expression: expression.to_owned(), labels: vec![label.to_owned()] });
    }
    assert_eq!(queries.len(), text.matches("\"expr\"").count() + text.matches("label_values(").count());
    queries
}

/// Checks that `query` returns a number with the labels that it needs, and names only outcomes that exist.
async fn check(prometheus: &Prometheus, query: &Query) -> Result<(), String> {
    let Query { owner, expression, labels } = query;
    let failure = |reason: String| format!("{owner}: {expression}: {reason}");
    let found = prometheus.get("query", &[&format!("query={expression}")]).await.map_err(failure)?;
    let is_usable = |series: &Value| {
        series["value"][1] != "NaN" && labels.iter().all(|label| series["metric"][label].is_string())
    };
    if !found["result"].as_array().unwrap().iter().any(is_usable) {
        return Err(failure(format!("no number with the labels {labels:?} in {}", found["result"])));
    }
    // A misspelled alternative of a regular expression, or the operand of `!=`, would not empty the result.
    for (label, operator) in [("outcome", "=~"), ("outcome", "!="), ("operation", "!=")] {
        let start = format!("{label}{operator}\"");
        for alternatives in between(expression, &start, '"') {
            let values = prometheus.get(&format!("label/{label}/values"), &[]).await?;
            let exists = |name: &&str| values.as_array().unwrap().iter().any(|value| value == name);
            if let Some(unknown) = alternatives.split('|').find(|name| !exists(name)) {
                return Err(failure(format!("the {label} {unknown} is not in {values}")));
            }
        }
    }
    Ok(())
}

/// The cluster is secure, and Prometheus has only the role `monitor`, without grants.
#[tokio::test(flavor = "multi_thread")]
async fn every_rule_and_panel_query_returns_data() {
    let program = tools::pinned("prometheus");
    let builder = Cluster::builder().secure().http().etcd().weight(Weight::Medium);
    let cluster =
        builder.tiny_snapshots().cluster_setting("snapshot-bytes-per-second", 8 << 10).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2])]).await;
    let token = add_user(&client, "monitor", Vec::new()).await;
    let http_address = |node| cluster.node(node).spec().http.clone().unwrap();
    let targets: Vec<String> = cluster.nodes().into_iter().map(http_address).collect();
    let credentials = ScrapeCredentials { ca_cert: &cluster.certs_dir().join("ca.crt"), token: &token };
    let prometheus = Prometheus::start(&program, &targets, Some(credentials)).await;

    // Some series exist only after a backup, after reads from an SST, or during a replica change. The new
    // replica needs a snapshot, which takes at least 30 s at the configured rate.
    let mut value = vec![0; 4 << 20];
    rand::rng().fill_bytes(&mut value);
    client.put("large", value).await.unwrap();
    let written =
        cluster.wait_view("a leader", |view| Ok(view.leader(1).ok_or("none")?.replica.committed)).await;
    eventually("the logs have purged the value", WAIT_TIMEOUT, async || {
        client.put("small", "value").await.map_err(|error| error.to_string())?;
        let purged: Vec<u64> = cluster.view().await.replicas(1).map(|entry| entry.replica.purged).collect();
        purged.iter().all(|index| *index >= written).then_some(()).ok_or(format!("{purged:?}"))
    })
    .await;
    let url = cluster.backup_url("one");
    for command in
        [&["backup", "start", &url, "--wait"][..], &["ctl", "compact"], &["ctl", "add-replica", "1", "3"]]
    {
        // These commands are refused during an election, which a busy host can cause at any time.
        eventually("the command succeeds", WAIT_TIMEOUT * 2, async || {
            let run = cluster.flotilla(command).await;
            (run.exit_code == 0).then_some(()).ok_or(format!("{run:?}"))
        })
        .await;
    }

    let mut pending: Vec<Query> = prometheus.rules().await.unwrap().iter().map(rule_query).collect();
    pending.extend(dashboard_queries());
    let data = eventually("every query returns data", WAIT_TIMEOUT * 2, async || {
        cluster.http(1, "PUT /v1/kv/small", "value").await;
        let tls = cluster.credentials().tls.as_ref();
        cluster.etcd_json(1, tls, None, "kv/put", &serde_json::json!({ "key": "YQ==" })).await;
        client.get("large").await.map_err(|error| error.to_string())?;
        let mut failures = Vec::new();
        for at in (0..pending.len()).rev() {
            match check(&prometheus, &pending[at]).await {
                Ok(()) => drop(pending.remove(at)),
                Err(failure) => failures.push(failure),
            }
        }
        if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
    });
    let alert = eventually("the replica change raises its alert", WAIT_TIMEOUT, async || {
        let rules = prometheus.rules().await?;
        let rule = rules.iter().find(|rule| rule["name"] == "FlotillaReplicaChangeStuck").unwrap();
        (rule["alerts"][0]["labels"]["gid"] == "1").then_some(()).ok_or(rule.to_string())
    });
    // On a slow host, the replica change may end before all queries have returned data.
    tokio::join!(data, alert);

    for (expression, label) in [
        ("flotilla_no_such_metric", "job"),
        ("sum(flotilla_replica_keys)", "gid"),
        ("flotilla_requests_total{outcome=~\"ok|no_such_outcome\"}", "job"),
        ("rate(flotilla_requests_total)", "job"),
    ] {
        let query =
            Query { owner: "control".into(), expression: expression.into(), labels: vec![label.into()] };
        assert!(check(&prometheus, &query).await.is_err(), "{expression} must not pass");
    }
}

#[test]
fn rules_pass_their_promtool_tests() {
    let promtool = tools::pinned("promtool");
    for (command, file) in [("check", RULES), ("test", RULE_TESTS)] {
        let run = std::process::Command::new(&promtool)
            .args([command, "rules"])
            .arg(repo_path(file))
            .output()
            .unwrap();
        let output = String::from_utf8_lossy(&run.stdout) + String::from_utf8_lossy(&run.stderr);
        assert!(run.status.success(), "promtool {command} rules {file}:\n{output}");
    }
}
