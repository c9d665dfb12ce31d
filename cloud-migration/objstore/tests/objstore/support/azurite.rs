//! Azurite, Microsoft's emulator of Azure Blob Storage, installed by `scripts/tool.sh`.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use flotilla_objstore::Credentials;
use flotilla_test_support::{ports, tools};
use ring::hmac;

use super::BUCKET;

const ACCOUNT: &str = "flotilla";
const KEY: &[u8] = b"flotilla-test-secret";

/// A running server with the empty container [`BUCKET`]. Dropping it kills the process.
pub struct Azurite {
    child: Child,
    pub endpoint: String,
}

/// Returns the credentials for a server, or for a proxy in front of it.
pub fn credentials(endpoint: &str) -> Credentials {
    Credentials::default()
        .with("AZURE_STORAGE_ACCOUNT_NAME", ACCOUNT)
        .with("AZURE_STORAGE_ACCOUNT_KEY", &BASE64_STANDARD.encode(KEY))
        .with("AZURE_STORAGE_ENDPOINT", &format!("{endpoint}/{ACCOUNT}"))
        .with("AZURE_ALLOW_HTTP", "true")
}

pub async fn start() -> Azurite {
    let port = ports::allocate().to_string();
    let child = Command::new(tools::pinned("azurite"))
        .args(["--blobHost", "127.0.0.1", "--blobPort", &port, "--inMemoryPersistence", "--disableTelemetry"])
        .env("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{}", BASE64_STANDARD.encode(KEY)))
        .stdin(Stdio::null())
        .spawn()
        .unwrap();
    let server = Azurite { child, endpoint: format!("http://127.0.0.1:{port}") };
    server.create_container().await;
    server
}

impl Azurite {
    /// Waits for the server and creates the container, which `object_store` cannot do.
    async fn create_container(&self) {
        let version = "2023-11-03";
        let empty_headers = "\n".repeat(11);
        let signed = format!(
            "PUT\n{empty_headers}x-ms-version:{version}\n/{ACCOUNT}/{ACCOUNT}/{BUCKET}\nrestype:container"
        );
        let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, KEY), signed.as_bytes());
        let _ = rustls::crypto::ring::default_provider().install_default();
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        let request = client
            .put(format!("{}/{ACCOUNT}/{BUCKET}?restype=container", self.endpoint))
            .header("x-ms-version", version)
            .header("authorization", format!("SharedKey {ACCOUNT}:{}", BASE64_STANDARD.encode(signature)));
        let deadline = Instant::now() + Duration::from_secs(90);
        let response = loop {
            match request.try_clone().unwrap().send().await {
                Ok(response) => break response,
                Err(error) => assert!(Instant::now() < deadline, "Azurite did not start: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        };
        response.error_for_status().unwrap();
    }
}

impl Drop for Azurite {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
