//! A minimal HTTP/1.1 client for a node's HTTP endpoint.

use flotilla_env::tls::Tls;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;

use super::Cluster;

impl Cluster {
    /// Sends one request, such as `GET /metrics`, with `json` as its body. Returns the status code and the
    /// response body. The cluster must have been built with
    /// [`ClusterBuilder::http`](super::ClusterBuilder::http).
    pub async fn http(&self, node: u64, request_line: &str, json: &str) -> (u16, String) {
        self.send_http(node, self.credentials.tls.as_ref(), None, request_line, json).await
    }

    /// Like [`Self::http`] on a secure cluster, with these credentials instead of root's.
    pub async fn http_as(
        &self,
        node: u64,
        tls: &Tls,
        token: Option<&str>,
        request_line: &str,
        json: &str,
    ) -> (u16, String) {
        self.send_http(node, Some(tls), token, request_line, json).await
    }

    async fn send_http(
        &self,
        node: u64,
        tls: Option<&Tls>,
        token: Option<&str>,
        request_line: &str,
        json: &str,
    ) -> (u16, String) {
        let address = self.node(node).spec().http.as_deref().expect("the cluster was built with HTTP");
        let head = format!("{request_line} HTTP/1.1\r\nhost: {address}\r\nconnection: close");
        let body = format!("content-type: application/json\r\ncontent-length: {}\r\n\r\n{json}", json.len());
        let head =
            head + &token.map(|token| format!("\r\nauthorization: Bearer {token}")).unwrap_or_default();
        let socket = TcpStream::connect(address).await.expect("a running node listens");
        let mut stream = match tls {
            None => Either::Left(socket),
            Some(tls) => {
                let host = socket.peer_addr().expect("the socket is connected").ip().into();
                let connector = TlsConnector::from(std::sync::Arc::new(tls.client_config()));
                Either::Right(Box::new(
                    connector.connect(host, socket).await.expect("the handshake succeeds"),
                ))
            }
        };
        stream.write_all(format!("{head}\r\n{body}").as_bytes()).await.expect("the request is sent");
        stream.flush().await.expect("the request is sent");
        let mut response = String::new();
        stream.read_to_string(&mut response).await.expect("the response is UTF-8");
        let (head, body) =
            response.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{request_line}: {response:?}"));
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
        (status.unwrap_or_else(|| panic!("{request_line}: {head}")), body.to_owned())
    }

    /// Returns the value of one metric. `name` includes the labels but not the `flotilla_` prefix.
    pub async fn metric(&self, node: u64, name: &str) -> f64 {
        let (_, page) = self.http(node, "GET /metrics", "").await;
        let value = |line: &str| line.strip_prefix(&format!("flotilla_{name} "))?.parse().ok();
        page.lines().find_map(value).unwrap_or_else(|| panic!("node {node} has no {name}: {page}"))
    }
}
