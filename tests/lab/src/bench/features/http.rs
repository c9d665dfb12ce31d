//! The callers of the rows in HTTP/1.1: Flotilla's HTTP API, and etcd's JSON gateway.

use std::time::Instant;

use anyhow::{Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use futures::future::try_join_all;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{AUTHORIZATION, HOST};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;

use super::audience::Audience;
use super::data::{self, LOADED};
use super::meter::{self, Caller, Sample};
use super::rows::{Call, Row};
use super::servers::{HTTP_OFFSET, Kind, System};

/// A connection to the HTTP port of one server.
pub struct Connection {
    sender: SendRequest<Full<Bytes>>,
    host: String,
    authorization: Option<String>,
}

impl Connection {
    /// Opens connection number `index`.
    pub async fn open(system: &System<'_>, index: usize) -> Result<Self> {
        let host = system.address(HTTP_OFFSET, index);
        let (sender, connection) = handshake(TokioIo::new(system.connect(&host).await?)).await?;
        tokio::spawn(connection);
        let scheme = if system.kind == Kind::Etcd { "" } else { "Bearer " };
        Ok(Self { sender, host, authorization: system.token().map(|token| format!("{scheme}{token}")) })
    }

    /// Returns the body of the response, and fails unless its status is a success.
    pub async fn send(&mut self, method: Method, path: &str, body: Bytes) -> Result<String> {
        let mut request = Request::builder().method(method).uri(path).header(HOST, &self.host);
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        self.sender.ready().await?;
        let response = self.sender.send_request(request.body(Full::new(body))?).await?;
        let status = response.status();
        let text = String::from_utf8(response.into_body().collect().await?.to_bytes().into())?;
        ensure!(status.is_success(), "{path} has answered {status}: {text}");
        Ok(text)
    }

    /// Calls etcd with a JSON object whose fields are bytes.
    async fn post(&mut self, path: &str, fields: [(&str, &[u8]); 2]) -> Result<String> {
        let fields = fields.map(|(name, bytes)| format!(r#""{name}":"{}""#, BASE64_STANDARD.encode(bytes)));
        self.send(Method::POST, path, format!("{{{}}}", fields.join(",")).into()).await
    }
}

pub async fn measure(system: &System<'_>, row: &Row, call: Call) -> Result<Sample> {
    let connections = try_join_all((0..row.clients).map(|index| Connection::open(system, index))).await?;
    let is_etcd = system.kind == Kind::Etcd;
    let generation = data::new_generation();
    let caller = |connection| HttpCaller { connection, is_etcd, row: *row, call, generation, index: 0 };
    meter::measure(system, connections.into_iter().map(caller).collect(), &Audience::default()).await
}

struct HttpCaller {
    connection: Connection,
    is_etcd: bool,
    row: Row,
    call: Call,
    /// The generation of the values that this round writes.
    generation: usize,
    /// The number of the last key that was put or got.
    index: usize,
}

fn key_path(key: &[u8]) -> String {
    format!("/v1/kv/{}", key.escape_ascii())
}

impl HttpCaller {
    async fn put(&mut self) -> Result<String> {
        let (key, value) = data::entry(&self.row, self.index, self.generation);
        if self.is_etcd {
            self.connection.post("/v3/kv/put", [("key", &key), ("value", &value)]).await
        } else {
            self.connection.send(Method::PUT, &key_path(&key), value).await
        }
    }

    async fn check_get(&mut self, generation: usize) -> Result<()> {
        let (key, value) = data::entry(&self.row, self.index, generation);
        let is_right = if self.is_etcd {
            let text = self.connection.post("/v3/kv/range", [("key", &key), ("range_end", &[])]).await?;
            text.contains(&BASE64_STANDARD.encode(value))
        } else {
            self.connection.send(Method::GET, &key_path(&key), Bytes::new()).await? == value
        };
        ensure!(is_right, "key {} has a wrong value", self.index);
        Ok(())
    }

    async fn check_scan(&mut self, count: usize) -> Result<()> {
        let range = data::random_range(&self.row, count);
        let [start, end] = [range.start, range.end].map(data::key);
        let text = if self.is_etcd {
            self.connection.post("/v3/kv/range", [("key", &start), ("range_end", &end)]).await?
        } else {
            let path = format!("/v1/kv?start={}&end={}", start.escape_ascii(), end.escape_ascii());
            self.connection.send(Method::GET, &path, Bytes::new()).await?
        };
        ensure!(text.matches(r#""value":"#).count() == count, "a scan has returned wrong keys: {text}");
        Ok(())
    }
}

impl Caller for HttpCaller {
    async fn call(&mut self, _: Instant) -> Result<u32> {
        self.index = rand::random_range(0..self.row.keys);
        match self.call {
            Call::Put => drop(self.put().await?),
            Call::Get => self.check_get(LOADED).await?,
            Call::Scan(count) => self.check_scan(count).await?,
            other => bail!("there is no HTTP caller for {other:?}"),
        }
        Ok(1)
    }

    async fn verify(&mut self) -> Result<()> {
        if self.call == Call::Put { self.check_get(self.generation).await } else { Ok(()) }
    }
}
