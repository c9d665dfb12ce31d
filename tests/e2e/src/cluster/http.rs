//! A minimal HTTP/1.1 client for a node's HTTP port and its etcd port.

use flotilla_env::tls::{Socket, Tls};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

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
        read_response(send(address, tls, token, request_line, json).await, request_line).await
    }

    /// Posts `request` to `path` under `/v3/` on the etcd port of `node`, and returns the status code and the
    /// response.
    pub async fn etcd_json(
        &self,
        node: u64,
        tls: Option<&Tls>,
        token: Option<&str>,
        path: &str,
        request: &Value,
    ) -> (u16, Value) {
        let (status, body) =
            read_response(self.etcd_json_stream(node, tls, token, path, request).await, path).await;
        (status, serde_json::from_str(&body).unwrap_or_else(|_| panic!("{path}: {body}")))
    }

    /// Like [`Self::etcd_json`], but returns the connection, on which the response arrives.
    pub async fn etcd_json_stream(
        &self,
        node: u64,
        tls: Option<&Tls>,
        token: Option<&str>,
        path: &str,
        request: &Value,
    ) -> Box<dyn Socket> {
        send(&self.etcd_address(node), tls, token, &format!("POST /v3/{path}"), &request.to_string()).await
    }

    /// Returns the value of one metric. `name` includes the labels but not the `flotilla_` prefix.
    pub async fn metric(&self, node: u64, name: &str) -> f64 {
        let (_, page) = self.http(node, "GET /metrics", "").await;
        let value = |line: &str| line.strip_prefix(&format!("flotilla_{name} "))?.parse().ok();
        page.lines().find_map(value).unwrap_or_else(|| panic!("node {node} has no {name}: {page}"))
    }
}

async fn send(
    address: &str,
    tls: Option<&Tls>,
    token: Option<&str>,
    request_line: &str,
    json: &str,
) -> Box<dyn Socket> {
    let head = format!("{request_line} HTTP/1.1\r\nhost: {address}\r\nconnection: close");
    let body = format!("content-type: application/json\r\ncontent-length: {}\r\n\r\n{json}", json.len());
    let head = head + &token.map(|token| format!("\r\nauthorization: Bearer {token}")).unwrap_or_default();
    let socket = TcpStream::connect(address).await.expect("a running node listens");
    let mut stream: Box<dyn Socket> = match tls {
        None => Box::new(socket),
        Some(tls) => {
            let host = socket.peer_addr().expect("the socket is connected").ip().into();
            let connector = TlsConnector::from(std::sync::Arc::new(tls.client_config()));
            Box::new(connector.connect(host, socket).await.expect("the handshake succeeds"))
        }
    };
    stream.write_all(format!("{head}\r\n{body}").as_bytes()).await.expect("the request is sent");
    stream.flush().await.expect("the request is sent");
    stream
}

async fn read_response(mut stream: Box<dyn Socket>, request_line: &str) -> (u16, String) {
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("the response is UTF-8");
    let (head, body) =
        response.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{request_line}: {response:?}"));
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    (status.unwrap_or_else(|| panic!("{request_line}: {head}")), body.to_owned())
}
