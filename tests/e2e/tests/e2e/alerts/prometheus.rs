//! A Prometheus server that runs the example configuration and the alert rules.

use std::fs::{self, File};
use std::path::Path;
use std::process::Child;

use flotilla_e2e::cluster::binary::command_with_pdeathsig;
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{eventually, ports};
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;

use super::{RULES, read};

/// A Prometheus process. Dropping it kills the process.
pub struct Prometheus {
    child: Child,
    address: String,
    dir: TempDir,
}

/// What the example configuration needs to scrape a secure cluster.
pub struct ScrapeCredentials<'a> {
    pub ca_cert: &'a Path,
    pub token: &'a str,
}

impl Prometheus {
    /// Starts a server that scrapes `targets` every second, and waits until it has scraped them all.
    ///
    /// The only change to the rules is that rates are taken over 10 seconds instead of 5 minutes. Their `for`
    /// durations stay, so an alert whose condition holds is pending rather than firing.
    pub async fn start(
        program: &Path,
        targets: &[String],
        credentials: Option<ScrapeCredentials<'_>>,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config = read("deploy/prometheus/prometheus.yml")
            .replace("interval: 15s", "interval: 1s")
            .replace(r#"["10.0.0.1:7201", "10.0.0.2:7201", "10.0.0.3:7201"]"#, &format!("{targets:?}"));
        match credentials {
            Some(ScrapeCredentials { ca_cert, token }) => {
                fs::copy(ca_cert, dir.path().join("flotilla-ca.crt")).unwrap();
                fs::write(dir.path().join("flotilla-token"), token).unwrap();
            }
            None => config.truncate(config.find("# Remove the rest of this job").unwrap()),
        }
        fs::write(dir.path().join("prometheus.yml"), config).unwrap();
        fs::write(dir.path().join("alerts.yml"), read(RULES).replace("[5m]", "[10s]")).unwrap();
        let address = format!("127.0.0.1:{}", ports::allocate());
        let child = command_with_pdeathsig(program)
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
            .args(["--web.listen-address", &address])
            .current_dir(dir.path())
            .stderr(File::create(dir.path().join("log")).unwrap())
            .spawn()
            .unwrap();
        let server = Self { child, address, dir };
        eventually("Prometheus has scraped every node", WAIT_TIMEOUT, async || {
            let found = server.get("targets", &[]).await?;
            let active = found["activeTargets"].as_array().into_iter().flatten();
            let up = active.filter(|target| target["health"] == "up").count();
            (up == targets.len()).then_some(()).ok_or(found.to_string())
        })
        .await;
        server
    }

    /// Calls `/api/v1/<path>` with `parameters`, each of the form `name=value`, and returns the data.
    pub async fn get(&self, path: &str, parameters: &[&str]) -> Result<Value, String> {
        let mut curl = Command::new(flotilla_test_support::tools::system("curl"));
        curl.args(["--silent", "--show-error", "--get", "--noproxy", "*", "--max-time", "30"]);
        curl.args(parameters.iter().flat_map(|parameter| ["--data-urlencode", parameter]));
        let run = curl.arg(format!("http://{}/api/v1/{path}", self.address)).output().await.unwrap();
        match serde_json::from_slice::<Value>(&run.stdout) {
            Ok(mut response) if response["status"] == "success" => Ok(response["data"].take()),
            _ => Err(String::from_utf8_lossy(&[run.stdout, run.stderr].concat()).into_owned()),
        }
    }

    /// Returns the rules, each with its pending and firing `alerts`. Panics if the evaluation of one failed.
    pub async fn rules(&self) -> Result<Vec<Value>, String> {
        let found = self.get("rules", &[]).await?;
        let groups = found["groups"].as_array().unwrap().iter();
        let rules: Vec<Value> = groups.flat_map(|group| group["rules"].as_array().unwrap().clone()).collect();
        assert!(!rules.is_empty(), "{found}");
        for rule in &rules {
            assert_ne!(rule["health"], "err", "{rule}");
            assert!(!rule["alerts"].to_string().contains("error expanding template"), "{rule}");
        }
        Ok(rules)
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        if let Ok(Some(status)) = self.child.try_wait() {
            let log = fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            eprintln!("Prometheus exited with {status}:\n{log}");
        }
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
