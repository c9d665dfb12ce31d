//! Keeps the OpenAPI document and the routes in step. Besides these tests, [`Curl`] checks the status, the
//! headers and the body of every response against the document.

use std::collections::BTreeSet;

use flotilla_e2e::cluster::Cluster;
use flotilla_gateway::http::ROUTES;
use serde_json::Value;

use super::curl::{Curl, OPENAPI, resolve};
use super::start;

const METHODS: [&str; 7] = ["GET", "PUT", "POST", "DELETE", "PATCH", "OPTIONS", "TRACE"];

fn operation(path: &str, method: &str) -> Option<&'static Value> {
    OPENAPI["paths"][path].get(method.to_lowercase())
}

#[test]
fn document_has_exactly_the_routes() {
    let mut documented = BTreeSet::new();
    for path in OPENAPI["paths"].as_object().unwrap().keys().map(String::as_str) {
        let methods = METHODS.into_iter().filter(|method| operation(path, method).is_some());
        documented.extend(methods.map(|method| (path, method)));
        documented.extend(operation(path, "GET").map(|_| (path, "HEAD")));
    }
    let routes = ROUTES.iter().flat_map(|(path, methods)| methods.iter().map(|method| (*path, *method)));
    assert_eq!(documented, routes.collect());
}

#[tokio::test(flavor = "multi_thread")]
async fn node_takes_exactly_the_documented_methods_and_query_parameters() {
    let (cluster, _client) = start(Cluster::builder(), 1).await;
    let curl = Curl::new(&cluster, 1, "http");
    assert_eq!(curl.send("GET /v1/openapi.json").await.expect(200).json(), *OPENAPI);
    for (path, methods) in ROUTES {
        for method in METHODS {
            // The refusal of an unknown parameter lists the known ones.
            let response = curl.send(&format!("{method} {}?unknown=1", path.replace("{key}", "a/b"))).await;
            let Some(operation) = operation(path, method) else {
                let response = response.expect_error(405, "METHOD_NOT_ALLOWED");
                assert_eq!(response.header("allow"), methods.join(", "));
                continue;
            };
            let parameters = operation["parameters"].as_array().into_iter().flatten().map(resolve);
            let in_query = parameters.filter(|parameter| parameter["in"] == "query");
            let names: Vec<_> = in_query.map(|parameter| parameter["name"].as_str().unwrap()).collect();
            let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            let error = response.expect_error(400, "INVALID_ARGUMENT").json();
            let message = error["error"].as_str().unwrap();
            assert!(message.ends_with(&format!("takes: {names}")), "{method} {path}: {message}");
        }
    }
    for path in ["/v1", "/v1/", "/v1/kvs", "/v1/append", "/v1//kv/a", "/v1/openapi.json/"] {
        curl.send(&format!("GET {path}")).await.expect_error(404, "NOT_FOUND");
    }
    cluster.finish().await;
}
