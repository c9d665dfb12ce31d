//! The layer and the checks, without a network. Requests carry the extension that TLS would add.

mod checks;
mod connections;
mod credentials;
mod routes;
mod streams;

use std::convert::Infallible;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use flotilla_env::net::Routes;
use flotilla_env::tls::{Certificate, Subject};
use flotilla_proto::ctrl_v1::access::{Grant, Role, TokenRecord, User, UserState, hash_token};
use flotilla_proto::ctrl_v1::{AccessRules, NodeRecord, Registry, RemovedDisk};
use tonic::{Code, Status};
use tower::ServiceExt;

use crate::Port;
use crate::auth::{Access, Caller, Enforcement, Login, Permission};

const REVOKED_SERIAL: &str = "bad";
/// When every certificate of these tests was issued.
const ISSUED_MS: u64 = 1_800_000_000_000;
const REMOVED_NODE: u64 = 9;

/// Returns rules in which each user has a role of the same name, and its name as its token.
fn rules(users: &[(&str, &[(Permission, &[u8])])]) -> AccessRules {
    let mut rules =
        AccessRules { revoked_serials: vec![REVOKED_SERIAL.to_owned()], ..AccessRules::default() };
    for (name, grants) in users {
        let grants = grants.iter().map(|(permission, prefix)| Grant::new(*permission, *prefix)).collect();
        let tokens = vec![TokenRecord { hash: hash_token(name).to_vec(), created_ms: 0 }];
        let state = if *name == "disabled" { UserState::Disabled } else { UserState::Enabled }.into();
        let name = (*name).to_owned();
        rules.roles.push(Role { name: name.clone(), grants });
        rules.users.push(User { name: name.clone(), state, roles: vec![name], tokens });
    }
    rules
}

/// Returns a node's access control, with one user of each kind. Nodes 2 and 9 have left, and 2 is back.
fn secure() -> Access {
    let access = Access::new(Enforcement::On);
    access.set_rules(&rules(&[
        ("admin", &[(Permission::Admin, b"")]),
        ("both", &[(Permission::Read, b""), (Permission::Write, b"")]),
        ("disabled", &[(Permission::Admin, b"")]),
        ("roleless", &[]),
        ("reader", &[(Permission::Read, b"a/")]),
        ("writer", &[(Permission::Write, b"a/")]),
    ]));
    access.set_registry(&Registry {
        nodes: vec![NodeRecord { node: 2, ..NodeRecord::default() }],
        removed_disks: [2, REMOVED_NODE].map(|node| RemovedDisk { node, disk: node, replaced: false }).into(),
        ..Registry::default()
    });
    access
}

fn caller(access: &Access, name: &str) -> Caller {
    access.authenticate(Login::Token { user: None, token: name.as_bytes() }, None).expect("a user")
}

/// The credentials of a request.
#[derive(Clone, Copy, Debug)]
enum As {
    Anonymous,
    Token(&'static str),
    User(&'static str),
    Node(u64),
    Revoked(&'static As),
}

impl As {
    fn request(self, path: &str) -> Request {
        let certificate = |subject| Certificate {
            subject,
            serial: "1".to_owned(),
            issued_ms: ISSUED_MS,
            not_after_ms: u64::MAX,
        };
        let builder = Request::post(path);
        let builder = match self {
            Self::Anonymous => builder,
            Self::Token(token) => builder.header("authorization", format!("Bearer {token}")),
            Self::User(name) => builder.extension(certificate(Subject::User(name.to_owned()))),
            Self::Node(node) => builder.extension(certificate(Subject::Node(node))),
            Self::Revoked(holder) => {
                let mut request = holder.request(path);
                let certificate = request.extensions_mut().get_mut::<Certificate>();
                certificate.expect("a certificate").serial = REVOKED_SERIAL.to_owned();
                return request;
            }
        };
        builder.body(Body::empty()).expect("a valid request")
    }
}

/// Returns `router` behind the rules of `access` for `port`.
fn guarded(
    access: &Access,
    port: Port,
    router: Router,
) -> impl tower::Service<Request, Response = http::Response<tonic::body::Body>, Error = Infallible> + Clone + use<>
{
    let access = access.clone();
    let routes = Routes::from_service(router);
    tower::service_fn(move |request: Request| {
        access.serve(port, request.map(tonic::body::Body::new), |request| routes.serve(request))
    })
}

/// Sends `request` to routes that accept every path, and returns the caller that they saw.
async fn call(access: &Access, port: Port, request: Request) -> Result<Caller, Code> {
    let echo = Router::new().fallback(async |request: Request| {
        assert!(request.headers().get("authorization").is_none(), "a handler can see the token");
        axum::Extension(Caller::from_extensions(request.extensions()).expect("a caller"))
    });
    let response = guarded(access, port, echo).oneshot(request).await.expect("infallible");
    response.extensions().get().cloned().ok_or_else(|| match response.status().as_u16() {
        200 => {
            let code = Status::from_header_map(response.headers()).expect("a status").code();
            if code == Code::ResourceExhausted {
                assert_eq!(response.headers()["flotilla-outcome"], "not-applied");
            }
            code
        }
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::NotFound,
        _ => Code::Unavailable,
    })
}
