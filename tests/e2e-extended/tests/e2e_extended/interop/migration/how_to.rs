//! Runs the commands of a how-to page one at a time, so that a test can inject faults between them.

use std::cell::Cell;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use flotilla_e2e::cluster::binary::{self, CommandOutput};
use flotilla_e2e::cluster::{Cluster, ClusterBuilder, eventually};
use flotilla_e2e::migration_fixture::{BACKUP_KEY, TestStore};
use flotilla_objstore::BACKUP_KEY_VAR;
use flotilla_test_support::seaweed::{ACCESS_KEY, SECRET_KEY};
use serde_json::Value;

/// The pause between polls, each of which starts a process.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The commands in the `sh` blocks of a page, and the shell's variables.
pub struct HowTo {
    commands: Vec<String>,
    /// The number of commands that have been started.
    started: Cell<usize>,
    variables: Vec<(&'static str, String)>,
    dir: tempfile::TempDir,
    /// The limit on each command and each wait.
    timeout: Duration,
}

impl HowTo {
    /// Reads `page`. `$BACKUP` is an encrypted backup in `store`.
    pub fn new(page: &str, store: &TestStore, timeout: Duration) -> Self {
        let page = page.replace("\\\n", "");
        let blocks = page.split("```sh\n").skip(1);
        let commands = blocks.flat_map(|block| block.lines().take_while(|line| *line != "```"));
        let commands = commands.map(str::to_owned).collect();
        let variables = vec![
            ("AWS_ACCESS_KEY_ID", ACCESS_KEY.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", SECRET_KEY.to_owned()),
            ("AWS_ENDPOINT_URL", format!("http://{}", store.address())),
            ("AWS_ALLOW_HTTP", "true".to_owned()),
            (BACKUP_KEY_VAR, BACKUP_KEY.to_owned()),
            ("BACKUP", store.url("prod")),
        ];
        let dir = tempfile::tempdir().expect("a temporary directory");
        Self { commands, started: Cell::new(0), variables, dir, timeout }
    }

    /// Returns the directory in which the commands run.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn set(&mut self, name: &'static str, value: String) {
        self.variables.push((name, value));
    }

    fn variables(&self) -> Vec<(&str, &str)> {
        self.variables.iter().map(|(name, value)| (*name, value.as_str())).collect()
    }

    /// Returns a builder whose nodes have the credentials and the key.
    pub fn cluster(&self) -> ClusterBuilder {
        Cluster::builder().env_vars(&self.variables())
    }

    /// Runs the command that contains `fragment` against `cluster`. It must be the page's next command, or
    /// the previous one again.
    pub async fn run(&self, cluster: &Cluster, fragment: &str) -> CommandOutput {
        if self.commands.get(self.started.get()).is_some_and(|next| next.contains(fragment)) {
            self.started.set(self.started.get() + 1);
        }
        let command = &self.commands[self.started.get().saturating_sub(1)];
        assert!(command.contains(fragment), "the page has no {fragment:?} after `{command}`");
        let endpoints = format!("--endpoints={}", cluster.endpoints().join(","));
        let flags = cluster.as_root(&[&endpoints, "--timeout=60s"]).join(" ");
        let flotilla = binary::flotilla_path();
        let dir = self.dir.path();
        let script = format!("flotilla() {{ exec {flotilla:?} {flags} \"$@\"; }}; cd {dir:?} && {command}");
        let arguments = ["-c", &script];
        let variables = self.variables();
        let running = binary::run_program(Path::new("bash"), &arguments, Stdio::null(), &variables);
        let Ok(output) = tokio::time::timeout(self.timeout, running).await else {
            panic!("`{command}` timed out:\n{}", cluster.flotilla(&["status"]).await.stdout);
        };
        println!("$ {command}\n{}{}", output.stderr, output.stdout);
        CommandOutput { command_line: command.clone(), ..output }
    }

    /// Repeats a command until it prints `text`.
    pub async fn run_until(&self, cluster: &Cluster, fragment: &str, text: &str) {
        eventually(text, self.timeout, async || {
            tokio::time::sleep(POLL_INTERVAL).await;
            let output = self.run(cluster, fragment).await;
            output.stdout.contains(text).then_some(()).ok_or(format!("{output:?}"))
        })
        .await;
    }

    /// Waits until `backups` in the JSON status of `cluster` satisfies `condition`.
    pub async fn wait_for(&self, cluster: &Cluster, description: &str, condition: impl Fn(&Value) -> bool) {
        eventually(description, self.timeout, async || {
            tokio::time::sleep(POLL_INTERVAL).await;
            let backups = cluster.flotilla(&["--json", "status"]).await.json()["backups"].take();
            condition(&backups).then_some(()).ok_or(backups.to_string())
        })
        .await;
    }

    /// Asserts that every command of the page has run.
    pub fn finish(self) {
        assert_eq!(self.commands.get(self.started.get()), None, "the test did not run this command");
    }
}
