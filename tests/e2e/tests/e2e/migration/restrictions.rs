//! A request cannot make a node contact a URL or read a file that the node's settings do not allow. These
//! tests need no S3 server.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::{Arc, Mutex};

use flotilla_e2e::cluster::Cluster;
use flotilla_proto::restore_v1::RunRequest;
use flotilla_proto::restore_v1::restore_service_client::RestoreServiceClient;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

const TOKEN: &str = "token-of-the-node";

/// An HTTP server that records what it receives, and answers every request with the same response.
struct Recorder {
    url: String,
    received: Arc<Mutex<String>>,
}

impl Recorder {
    async fn start(status_and_headers: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let received = Arc::new(Mutex::new(String::new()));
        let record = received.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 4096];
                let length = stream.read(&mut request).await.unwrap_or(0);
                let request = String::from_utf8_lossy(&request[..length]);
                record.lock().expect("not poisoned").push_str(&format!("connection: {request}"));
                let response = format!(
                    "HTTP/1.1 {status_and_headers}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
                );
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });
        Self { url, received }
    }

    fn received(&self) -> String {
        self.received.lock().expect("not poisoned").clone()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_contacts_only_the_migration_store_that_its_credentials_list() {
    let attacker = Recorder::start("404 Not Found".to_owned()).await;
    let listed = Recorder::start(format!("307 Temporary Redirect\r\nlocation: {}/", attacker.url)).await;
    let store = format!("{}/store", listed.url);
    let variables = [("FLOTILLA_STORE_TOKEN", TOKEN), ("FLOTILLA_STORE_URL", &store)];
    let (cluster, _) = Cluster::single_node().env_vars(&variables).start_with_groups(&[(1, &[1])]).await;

    let near_misses = [listed.url.clone(), format!("{store}-2"), format!("{store}/../other")];
    for url in near_misses.iter().chain([&attacker.url]) {
        cluster.flotilla(&["backup", "start", "--dry-run", url]).await.expect(1, &["FLOTILLA_STORE_URL"]);
    }
    let dump = format!("{}/api/v2/migration/1", attacker.url);
    cluster.flotilla(&["restore", &dump]).await.expect(1, &["FLOTILLA_STORE_URL"]);
    let unchecked = ["backup", "start", &attacker.url, "--skip-preflight", "--wait"];
    cluster.flotilla(&unchecked).await.expect(1, &["FLOTILLA_STORE_URL"]);
    assert_eq!(listed.received(), "");

    // The listed store does get the token, but its redirect is not followed.
    cluster.flotilla(&["backup", "start", "--dry-run", &format!("{store}/")]).await.expect(1, &[]);
    assert!(listed.received().contains(TOKEN), "{}", listed.received());
    assert_eq!(attacker.received(), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn request_cannot_name_a_file_outside_the_credentials_directory() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let dir = root.path().join("credentials");
    std::fs::create_dir(&dir).expect("a new directory");
    let store = Recorder::start("404 Not Found".to_owned()).await;
    for path in [dir.join("inside"), root.path().join("outside")] {
        let file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
        let text = format!("FLOTILLA_STORE_TOKEN={TOKEN}\nFLOTILLA_STORE_URL={}\n", store.url);
        file.expect("a new file").write_all(text.as_bytes()).expect("written");
    }
    let builder = Cluster::single_node().http();
    let cluster = builder.setting("backup_credentials_dir", format!("{dir:?}")).start().await;
    cluster.join(&cluster.client().await, &[(1, &[1])]).await;
    let restores = RestoreServiceClient::new(cluster.service(1));
    // The CLI refuses a path itself, so these requests bypass it.
    let responses = async |credentials: &str| {
        let body = json!({ "target": store.url, "credentials": credentials }).to_string();
        let (_, backup) = cluster.http(1, "POST /api/cloud-migration", &body).await;
        let url = format!("{}/api/v2/migration/1", store.url);
        let request = RunRequest { url, credentials: credentials.to_owned(), ..RunRequest::default() };
        let mut progress = restores.clone().run(request).await.expect("a stream").into_inner();
        let mut restore = String::new();
        while let Some(report) = progress.message().await.expect("a report") {
            restore = report.failure;
        }
        [backup, restore]
    };

    let missing = responses("/no/such/file").await;
    assert!(missing.iter().all(|text| text.contains("--backup-credentials-dir")), "{missing:?}");
    for existing in [&root.path().join("outside").display().to_string(), "../outside", "..", "/etc/passwd"] {
        assert_eq!(responses(existing).await, missing, "{existing}");
    }
    assert_eq!(store.received(), "");
    responses("inside").await;
    assert!(store.received().contains(TOKEN), "{}", store.received());
}
