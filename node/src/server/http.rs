//! The HTTP port: `/healthz` (liveness), `/readyz` (readiness), `/metrics` (Prometheus text), the REST API
//! for cloud migrations, and the gateway's `/v1`.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Extension, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{Request, StatusCode};
use axum::response::IntoResponse;
use axum::routing::get;
use flotilla_env::net::{NetworkError, Routes, respond};
use flotilla_gateway::Gateway;
use flotilla_gateway::http::ApiError;
use flotilla_node_data::NodeContext;
use flotilla_server::quota::{ClientQuota, Work};
use flotilla_server::{Port, http_server};
use tokio::net::TcpListener;
use tonic::body::Body;

use super::cross_site::{self, AllowedHosts};
use super::health::Health;
use crate::metrics::{Audience, Metrics};

/// The largest JSON request body, which holds a URL and a few numbers. The gateway has its own limit.
const BODY_BYTES_MAX: usize = 64 * 1024;

/// The sources of the readiness and metrics pages.
#[derive(Clone)]
pub struct HttpServer {
    pub context: Arc<NodeContext>,
    pub health: Arc<Health>,
    pub metrics: Metrics,
}

/// Binds `address`, and returns the task that serves the built-in pages, `api` and `gateway`. It ends only if
/// it fails.
///
/// # Errors
/// Returns [`NetworkError::Listen`] if the address cannot be bound.
pub async fn bind(
    address: SocketAddr,
    server: HttpServer,
    api: Router,
    gateway: Gateway,
) -> Result<impl Future<Output = ()> + Send + 'static, NetworkError> {
    let fail = |source| NetworkError::Listen { address, source };
    let listener = TcpListener::bind(address).await.map_err(fail)?;
    let context = server.context.clone();
    let tls = context.env.tls.clone();
    let hosts = match tls {
        Some(_) => AllowedHosts::any(),
        None => AllowedHosts::new(&context.options.settings.http_hosts, &context.identity.address),
    };
    let router = Router::new()
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .with_state(server)
        .merge(api)
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .merge(flotilla_gateway::http::routes(gateway));
    // `with_state` turns the handlers into services, which would otherwise happen for every request.
    let routes = Routes::from_service(router.with_state::<()>(()));
    let access = context.access.clone();
    let refuse = |error: ApiError| respond(error.into_response().map(Body::new));
    let etcd_advice = format!("wrong port: {}", super::wrong_port::etcd_advice(&context.identity));
    let admitted = Routes::from_fn(move |request| {
        if request.uri().path() == "/version" || request.uri().path().starts_with("/v3") {
            return refuse(ApiError::new(StatusCode::NOT_FOUND, "NOT_FOUND", etcd_advice.clone()));
        }
        if let Err(error) = cross_site::check(&hosts, &request) {
            return refuse(error);
        }
        access.serve(Port::Http, request, |request| match check_query_of_admin_request(&request) {
            Ok(()) => routes.serve(request),
            Err(error) => refuse(error),
        })
    });
    Ok(http_server::serve(listener, tls, admitted, context.quota.clone()))
}

/// The requests under `/api` that change something have all their arguments in the body.
fn check_query_of_admin_request(request: &Request<Body>) -> Result<(), ApiError> {
    let has_query = request.uri().query().is_some_and(|query| !query.is_empty());
    if has_query && !request.method().is_safe() && request.uri().path().starts_with("/api/") {
        let message = "this request takes no query parameters: remove them";
        return Err(ApiError::new(StatusCode::BAD_REQUEST, "INVALID_ARGUMENT", message));
    }
    Ok(())
}

async fn readyz(
    State(server): State<HttpServer>,
    Extension(caller): Extension<flotilla_server::auth::Caller>,
    uri: axum::http::Uri,
) -> (StatusCode, String) {
    server.health.readyz(&caller, uri.query())
}

async fn metrics(
    State(server): State<HttpServer>,
    Extension(caller): Extension<flotilla_server::auth::Caller>,
    Extension(quota): Extension<ClientQuota>,
) -> impl IntoResponse {
    let audience = if caller.may_monitor() { Audience::Monitor } else { Audience::AnyUser };
    let _permit = quota.permit(Work::Report).await;
    ([(CONTENT_TYPE, crate::metrics::CONTENT_TYPE)], server.metrics.render(audience))
}
