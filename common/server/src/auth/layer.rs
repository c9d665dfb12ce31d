//! The access check in front of every listener's routes.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Json;
use axum::response::IntoResponse;
use flotilla_env::net::{ResponseFuture, respond};
use flotilla_env::tls::{Certificate, Subject};
use flotilla_proto::not_applied;
use flotilla_proto::relay::is_direct_only;
use flotilla_proto::v1::ErrorReason;
use futures::{FutureExt, TryFutureExt};
use http::header::{AUTHORIZATION, CONTENT_TYPE, ORIGIN, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, StatusCode};
use serde_json::json;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::Port;
use crate::auth::caller::Principal;
use crate::auth::credential::{CLIENT_ADDRESS, Credential, ON_BEHALF_OF, ON_BEHALF_OF_NODE};
use crate::auth::guarded_body::{BodyKind, guard};
use crate::auth::policy::{cannot_check_token, forbidden};
use crate::auth::table::{Level, http_level, rpc_level};
use crate::auth::{Access, Caller, audit};
use crate::grpc_server::{Simulated, is_grpc};
use crate::quota::ClientQuota;

type Request = http::Request<Body>;
type Response = http::Response<Body>;

impl Access {
    /// Passes `request` to `next` with its [`Caller`] if the rules for `port` admit it, and otherwise refuses
    /// it. Both bodies end when the caller loses access. `next` must leave its work to the future that it
    /// returns, or the audit log would miss it.
    pub fn serve(
        &self,
        port: Port,
        mut request: Request,
        next: impl FnOnce(Request) -> ResponseFuture,
    ) -> ResponseFuture {
        let (caller, level) = match self.admit(port, &mut request) {
            Ok(admitted) => admitted,
            Err(status) if port == Port::Http => return respond(http_refusal(&status)),
            Err(status) => return respond(status.into_http()),
        };
        let principal = caller.principal().filter(|_| level != Level::Public).cloned();
        if let Some(principal) = &principal {
            request = request.map(|body| guard(body, BodyKind::Request, principal.clone()));
        }
        let audited = (level == Level::Admin).then(|| (caller.clone(), action(&request).to_owned()));
        request.extensions_mut().insert(caller);
        let mut response = next(request);
        if let Some((caller, action)) = audited {
            response =
                Box::pin(audit::record(caller, action, response.map(unwrap), describe_response).map(Ok));
        } else if level == Level::Public && port != Port::Http {
            let access = self.clone();
            response = Box::pin(async move { Ok(access.0.public_calls.run(response.map(unwrap)).await) });
        }
        match principal {
            Some(principal) => Box::pin(response.map_ok(move |it| guard_response(it, port, principal))),
            None => response,
        }
    }

    /// Decides on a request from its headers, and removes those that hold credentials.
    fn admit(&self, port: Port, request: &mut Request) -> Result<(Caller, Level), Status> {
        let token = request.headers_mut().remove(AUTHORIZATION);
        let on_behalf_of = request.headers_mut().remove(ON_BEHALF_OF).filter(|_| port == Port::Peer);
        let is_node = port == Port::Peer && on_behalf_of.is_none();
        let relayed_node = request.headers_mut().remove(ON_BEHALF_OF_NODE).filter(|_| is_node);
        if relayed_node.is_some() && is_direct_only(request.uri().path()) {
            return Err(forbidden("this call cannot be relayed; send it to the node's own peer address"));
        }
        let on_behalf_of = on_behalf_of.or(relayed_node);
        let address = match on_behalf_of {
            Some(_) => request.headers().get(CLIENT_ADDRESS).and_then(|it| it.to_str().ok()?.parse().ok()),
            None => request.extensions().get::<ClientQuota>().and_then(ClientQuota::address),
        };
        let level = find_level(port, is_node, request)?;
        if port != Port::Http && is_from_web_page(request.headers()) {
            return Err(forbidden("a web page must not call a gRPC port; send the request from a server"));
        }
        if !self.0.enforce {
            // Other schemes are never Flotilla's. They come from a proxy that has checked them itself.
            let credential = token.as_ref().map(Credential::from_authorization);
            if level != Level::Public && matches!(credential, Some(Credential::Token(_))) {
                return Err(cannot_check_token());
            }
            let caller = if is_node { Caller::open_node(address) } else { Caller::open(address) };
            return Ok((caller, level));
        }
        if level == Level::Public {
            return Ok((Caller::anonymous(self), level));
        }
        let certificate = request.extensions().get::<Certificate>();
        let (credential, relay) = if port == Port::Peer {
            let node = match certificate {
                None if request.extensions().get::<Simulated>().is_some() => Credential::SimulatedNode,
                Some(node @ Certificate { subject: Subject::Node(_), .. }) => Credential::certificate(node),
                _ => {
                    return Err(forbidden("the peer port is for nodes; use the node's client address"));
                }
            };
            match on_behalf_of.as_ref().map(Credential::from_header) {
                Some(caller) if !is_node => (caller, Some(node)),
                Some(caller @ Credential::Certificate { subject: Subject::Node(_), .. }) => {
                    (caller, Some(node))
                }
                Some(_) if node == Credential::SimulatedNode => (Credential::SimulatedNode, Some(node)),
                Some(_) => {
                    return Err(forbidden("the call was relayed as a node's, but its caller is no node"));
                }
                None => (node, None),
            }
        } else {
            // A token comes first, because a proxy may present its own certificate for all of its clients.
            let token = token.as_ref().map(Credential::from_authorization);
            (token.or(certificate.map(Credential::certificate)).unwrap_or(Credential::Anonymous), None)
        };
        let caller = Caller::admit(self, credential, relay, address, level, action(request))?;
        // A connection to the peer port belongs to a node, also while it carries the calls of users.
        if let Some(quota) = request.extensions().get::<ClientQuota>().filter(|_| port != Port::Peer) {
            quota.log_in(&caller).map_err(|refusal| {
                not_applied(ErrorReason::Overloaded, Status::resource_exhausted(refusal.to_string()))
            })?;
        }
        Ok((caller, level))
    }
}

/// Detects a cross-site request to a gRPC port. With TLS a browser speaks HTTP/2 there and presents its
/// user's certificate, and tonic ignores the content type. A page cannot send gRPC's content type without a
/// CORS preflight, which fails. A gRPC-Web proxy sends that type, so it may pass `Origin` on.
fn is_from_web_page(headers: &HeaderMap) -> bool {
    headers.contains_key(ORIGIN) && !is_grpc(headers)
}

fn find_level(port: Port, is_node: bool, request: &Request) -> Result<Level, Status> {
    let path = request.uri().path();
    if port == Port::Http {
        let unknown = || Status::not_found("there is no such path; /v1/openapi.json describes the API");
        return http_level(request.method(), path).ok_or_else(unknown);
    }
    match rpc_level(path) {
        None => Err(Status::unimplemented("")),
        Some(level) if level.is_node_only() && !is_node => Err(Status::unimplemented(format!(
            "{path} is a call between nodes, served only on the peer port"
        ))),
        Some(level) => Ok(level),
    }
}

/// Returns the request's path for the audit log. The paths under `/v1/` hold keys, which are left out.
fn action(request: &Request) -> &str {
    Some(request.uri().path()).filter(|path| !path.starts_with("/v1/")).unwrap_or("/v1/")
}

fn unwrap(result: Result<Response, Infallible>) -> Response {
    let Ok(response) = result;
    response
}

fn guard_response(response: Response, port: Port, principal: Arc<Principal>) -> Response {
    let has_events = response.headers().get(CONTENT_TYPE).is_some_and(|it| it == "text/event-stream");
    let kind = match port {
        Port::Http if has_events => BodyKind::EventStream,
        Port::Http => BodyKind::HttpResponse,
        _ => BodyKind::GrpcResponse,
    };
    response.map(|body| guard(body, kind, principal))
}

/// Returns the outcome of a call for the audit log. It omits error messages, which may quote the request.
fn describe_response(response: &Response) -> String {
    match response.headers().get("grpc-status") {
        Some(code) => code_name(Code::from_bytes(code.as_bytes())).to_owned(),
        None if response.status().is_success() => audit::OK.to_owned(),
        None => format!("HTTP_{}", response.status().as_u16()),
    }
}

/// Returns the name that the gRPC specification gives to `code`.
fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

/// Returns the HTTP status and the JSON body that report `status`.
pub(super) fn http_error(status: &Status) -> (StatusCode, serde_json::Value) {
    let (http_status, code) = match status.code() {
        Code::Unauthenticated => (StatusCode::UNAUTHORIZED, "UNAUTHENTICATED"),
        Code::PermissionDenied => (StatusCode::FORBIDDEN, "PERMISSION_DENIED"),
        Code::ResourceExhausted => (StatusCode::TOO_MANY_REQUESTS, "OVERLOADED"),
        Code::NotFound => (StatusCode::NOT_FOUND, "NOT_FOUND"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE"),
    };
    let is_retryable = http_status.is_server_error() || http_status == StatusCode::TOO_MANY_REQUESTS;
    (http_status, json!({ "error": status.message(), "code": code, "retryable": is_retryable }))
}

fn http_refusal(status: &Status) -> Response {
    let (http_status, body) = http_error(status);
    let mut response = (http_status, Json(body)).into_response();
    if http_status == StatusCode::UNAUTHORIZED {
        response
            .headers_mut()
            .insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"flotilla\""));
    }
    response.map(Body::new)
}
