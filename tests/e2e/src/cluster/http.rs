//! The operators' HTTP door of a node, asked as plainly as it gets.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::Cluster;

impl Cluster {
    /// One request, `GET /metrics` for example, to a node that was started with this door. Gives the status and the body.
    pub async fn http(&self, node: u64, request_line: &str, json: &str) -> (u16, String) {
        let address = self.node(node).spec().http.as_deref().expect("the cluster was built with HTTP");
        let head = format!("{request_line} HTTP/1.1\r\nhost: {address}\r\nconnection: close");
        let body = format!("content-type: application/json\r\ncontent-length: {}\r\n\r\n{json}", json.len());
        let mut stream = TcpStream::connect(address).await.expect("a running node listens");
        stream.write_all(format!("{head}\r\n{body}").as_bytes()).await.expect("it takes a request");
        let mut response = String::new();
        stream.read_to_string(&mut response).await.expect("it answers in text");
        let (head, body) =
            response.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{request_line}: {response:?}"));
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
        (status.unwrap_or_else(|| panic!("{request_line}: {head}")), body.to_owned())
    }

    /// One sample of a node's metrics, without the project's prefix and with its labels.
    pub async fn metric(&self, node: u64, name: &str) -> u64 {
        let (_, page) = self.http(node, "GET /metrics", "").await;
        let value = |line: &str| line.strip_prefix(&format!("flotilla_{name} "))?.parse().ok();
        page.lines().find_map(value).unwrap_or_else(|| panic!("node {node} has no {name}: {page}"))
    }
}
