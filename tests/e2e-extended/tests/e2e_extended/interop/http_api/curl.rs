//! Sends requests with the real curl, and checks every response against the OpenAPI document.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::sync::LazyLock;

use flotilla_e2e::cluster::Cluster;
use serde_json::Value;
use tokio::process::Command;

pub static OPENAPI: LazyLock<Value> = LazyLock::new(|| {
    serde_json::from_str(flotilla_gateway::http::OPENAPI).expect("the OpenAPI document is JSON")
});

/// Returns what `value` refers to with `$ref`, or else `value` itself.
pub fn resolve(value: &'static Value) -> &'static Value {
    let Some(reference) = value["$ref"].as_str() else { return value };
    OPENAPI.pointer(&reference[1..]).unwrap_or_else(|| panic!("{reference} does not exist"))
}

/// Asserts that `value`, which is part of the response to `request`, matches `schema`.
pub fn check_schema(request: &str, schema: &'static Value, value: &Value) {
    let schema = resolve(schema);
    let is_valid = match value {
        Value::Null => schema["nullable"] == true,
        Value::Bool(_) => schema["type"] == "boolean",
        Value::Number(_) => schema["type"] == "integer",
        Value::String(_) => {
            schema["type"] == "string" && schema["enum"].as_array().is_none_or(|all| all.contains(value))
        }
        Value::Array(items) => {
            items.iter().for_each(|item| check_schema(request, &schema["items"], item));
            schema["type"] == "array"
        }
        Value::Object(fields) => {
            for (name, field) in fields.iter().filter(|_| schema["properties"].is_object()) {
                check_schema(request, &schema["properties"][name], field);
            }
            let mut required = schema["required"].as_array().into_iter().flatten();
            schema["type"] == "object" && required.all(|name| fields.contains_key(name.as_str().unwrap()))
        }
    };
    assert!(is_valid, "{request}: {value} does not match the schema {schema}");
}

/// A node's HTTP port, with the options for every request to it.
#[derive(Clone)]
pub struct Curl {
    pub url: String,
    options: Vec<String>,
}

#[derive(Debug)]
pub struct Response {
    pub request: String,
    pub status: u16,
    pub headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
}

impl Curl {
    pub fn new(cluster: &Cluster, node: u64, scheme: &str) -> Self {
        let address = cluster.node(node).spec().http.as_ref().expect("the cluster was built with HTTP");
        Self { url: format!("{scheme}://{address}"), options: Vec::new() }
    }

    pub fn with(&self, options: &[&str]) -> Self {
        let options = self.options.iter().map(String::as_str).chain(options.iter().copied());
        Self { url: self.url.clone(), options: options.map(str::to_owned).collect() }
    }

    pub fn header(&self, name: &str, value: &str) -> Self {
        self.with(&["--header", &format!("{name}: {value}")])
    }

    pub fn command(&self) -> Command {
        let mut command = Command::new(flotilla_test_support::tools::system("curl"));
        command.args([
            "--disable",
            "--silent",
            "--show-error",
            "--path-as-is",
            "--globoff",
            "--noproxy",
            "*",
        ]);
        command.args(["--max-time", "60"]).args(&self.options).stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Sends a request without a body, such as `GET /v1/kv/a`.
    pub async fn send(&self, request: &str) -> Response {
        let (method, target) = request.split_once(' ').expect("a method and a target");
        let mut command = self.command();
        // With `--request HEAD`, curl would wait for a body.
        match method {
            "HEAD" => command.arg("--head"),
            _ => command.args(["--include", "--request", method]),
        };
        let output = command.arg(format!("{}{target}", self.url)).output().await.expect("curl is installed");
        let request = format!("{request:.200} {:?}", self.options);
        assert!(output.status.success(), "{request}: {}", String::from_utf8_lossy(&output.stderr));
        let response = Response::parse(request, &output.stdout);
        if target.starts_with("/v1") && method != "HEAD" {
            response.check_documented(method, target.split('?').next().unwrap_or_default());
        }
        response
    }

    pub async fn send_body(&self, request: &str, body: impl AsRef<[u8]>) -> Response {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(&file, body).expect("the file is writable");
        self.with(&["--data-binary", &format!("@{}", file.path().display())]).send(request).await
    }
}

impl Response {
    fn parse(request: String, output: &[u8]) -> Self {
        let end = output.windows(4).position(|bytes| bytes == b"\r\n\r\n").expect("a complete head");
        let head = String::from_utf8_lossy(&output[..end]);
        let body = &output[end + 4..];
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status line");
        if status == 100 {
            return Self::parse(request, body);
        }
        let headers = head.lines().filter_map(|line| line.split_once(": "));
        let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Self { request, status, headers, body: body.to_vec() }
    }

    /// Checks that an error has the common shape, and that any other response is the documented one.
    fn check_documented(&self, method: &str, path: &str) {
        let documented = if self.status >= 400 {
            &OPENAPI["components"]["responses"]["Error"]
        } else {
            let is_route =
                |route: &str| route.strip_suffix("{key}").map_or(route == path, |p| path.starts_with(p));
            let (_, item) =
                OPENAPI["paths"].as_object().unwrap().iter().find(|(route, _)| is_route(route)).unwrap();
            resolve(&item[method.to_lowercase()]["responses"][self.status.to_string()])
        };
        assert!(documented.is_object(), "{}: status {} is not documented", self.request, self.status);
        for name in documented["headers"].as_object().into_iter().flat_map(|headers| headers.keys()) {
            self.header(&name.to_lowercase());
        }
        match documented["content"].as_object().and_then(|content| content.iter().next()) {
            None => assert!(self.body.is_empty(), "{self:?}"),
            Some((media_type, content)) => {
                assert_eq!(self.header("content-type"), media_type, "{}", self.request);
                if media_type == "application/json" {
                    check_schema(&self.request, &content["schema"], &self.json());
                }
            }
        }
    }

    #[track_caller]
    pub fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}: {:.300}", self.request, self.text());
        self
    }

    #[track_caller]
    pub fn expect_error(self, status: u16, code: &str) -> Self {
        let response = self.expect(status);
        assert_eq!(response.json()["code"], code, "{}: {}", response.request, response.text());
        response
    }

    #[track_caller]
    pub fn header(&self, name: &str) -> &str {
        let missing = || panic!("{}: no {name} in {:?}", self.request, self.headers);
        self.headers.get(name).map_or_else(missing, String::as_str)
    }

    pub fn etag(&self) -> String {
        self.header("etag").to_owned()
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    #[track_caller]
    pub fn json(&self) -> Value {
        let invalid = |error| panic!("{}: {error}: {:.300}", self.request, self.text());
        serde_json::from_slice(&self.body).unwrap_or_else(invalid)
    }
}
