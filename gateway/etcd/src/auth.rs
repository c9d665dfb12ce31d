//! Finds out who is calling, and which keyspace that caller reaches.
//!
//! | Cluster | The caller is the user of | `Authenticate` |
//! |---|---|---|
//! | secure | its token, or else its certificate | checks the password, a Flotilla token, and returns it |
//! | open | no user: it may do everything | returns a token that selects the keyspace with the user's name |
//!
//! Clients decide by etcd's exact texts whether to authenticate again, so those errors keep Flotilla's
//! explanation in their metadata.

use flotilla_env::tls::Certificate;
use flotilla_etcd_messages::keyspace::{Empty, request};
use flotilla_etcd_messages::rpc::{
    AuthStatusResponse, AuthenticateRequest, AuthenticateResponse, ResponseHeader,
};
use flotilla_gateway::{Call, Error, Reason};
use flotilla_proto::ctrl_v1::access::{ROOT, TOKEN_PREFIX};
use flotilla_server::auth::{Access, Caller, KeyspaceAccess, Login};
use flotilla_server::quota::ClientQuota;
use flotilla_types::keys::check_keyspace_name;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use http::request::Parts;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::error::{self, refused};
use crate::server::{EtcdServer, RAFT_TERM};
use crate::tenant::Tenant;

/// The metadata in which etcd's gRPC clients send their token.
const TOKEN_METADATA: &str = "token";
/// The metadata with which a client asks for an error instead of waiting for a leader.
const LEADER_METADATA: &str = "hasleader";
/// The metadata with which an admin, or any client of an open cluster, selects a keyspace.
const KEYSPACE_METADATA: &str = "flotilla-keyspace";
/// The start of the tokens of an open cluster. The rest is the name of a keyspace.
const OPEN_TOKEN_PREFIX: &str = "keyspace:";
const CANNOT_CHECK_TOKEN: &str = "this node is open, so it checks no token and enforces no role; start the \
                                  nodes with --certs-dir, or send no token";

/// A caller who has been admitted to a keyspace.
pub(crate) struct Admitted {
    pub tenant: Tenant,
    /// The keyspace that the caller has asked for, if any.
    requested: Option<String>,
}

impl Admitted {
    /// Admits the sender of the request with `head`, whose operations must end by `deadline`.
    pub fn new(access: &Access, head: &Parts, deadline: Option<Instant>) -> Result<Self, Status> {
        let quota = ClientQuota::from_extensions(&head.extensions)?;
        let token = token(&head.headers);
        let mut requested = head.headers.get(KEYSPACE_METADATA).map(|name| name.as_bytes());
        let login = match (token, head.extensions.get::<Certificate>()) {
            (Some(token), _) if !access.is_enforced() => {
                requested = requested.or(Some(keyspace_of_open_token(token)?));
                Login::Anonymous
            }
            // A token comes first, because a proxy may present its own certificate for all of its clients.
            (Some(token), _) => Login::Token { user: None, token },
            (None, Some(certificate)) => Login::Certificate(certificate),
            (None, None) => Login::Anonymous,
        };
        let caller = log_in(access, login, &quota)?;
        let requested = requested.map(|name| String::from_utf8_lossy(name).into_owned());
        requested.as_deref().map_or(Ok(()), check_name)?;
        let KeyspaceAccess { name, may_write } = keyspace(&caller, requested.as_deref())?;
        let call = Call { caller, quota, deadline, holder: None };
        let requires_leader = head.headers.get(LEADER_METADATA).is_some_and(|value| value == "true");
        Ok(Self { tenant: Tenant { requires_leader, ..Tenant::new(call, name, may_write) }, requested })
    }

    /// Fails if the caller's access has changed since it was admitted.
    pub fn check_unchanged(&self) -> Result<(), Status> {
        let Tenant { call, name, may_write, .. } = &self.tenant;
        // On an open node it cannot.
        if call.caller.name().is_empty() {
            return Ok(());
        }
        match call.caller.keyspace(self.requested.as_deref()) {
            Ok(now) if now.name == *name && (now.may_write || !may_write) => Ok(()),
            _ => Err(error::permission_denied()),
        }
    }

    /// Waits until the caller's access changes, and returns the status with which its open call ends. The
    /// call may have had an effect.
    pub async fn changed(self) -> Status {
        let Tenant { call, name, may_write, .. } = self.tenant;
        let current = KeyspaceAccess { name, may_write };
        let requested = self.requested.as_deref();
        call.caller.keyspace_changed(requested, &current).await;
        match call.caller.keyspace(requested) {
            Ok(new) if new.name == current.name => {
                Status::unavailable("the user's roles have changed: call again")
            }
            // After `UNAVAILABLE`, a watcher would resume in another keyspace at the revision of this one.
            _ => Status::permission_denied(error::permission_denied().message()),
        }
    }
}

/// Returns the token of a request. An `authorization` of another scheme is meant for a proxy.
fn token(headers: &HeaderMap) -> Option<&[u8]> {
    let value = headers.get(TOKEN_METADATA).or(headers.get(AUTHORIZATION))?.as_bytes();
    let token = match value.split_at_checked("bearer ".len()) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case(b"bearer ") => token.trim_ascii(),
        _ => value,
    };
    Some(token).filter(|token| !token.is_empty() && !token.contains(&b' '))
}

/// Refuses any other token, so that its client authenticates again instead of using the default keyspace.
fn keyspace_of_open_token(token: &[u8]) -> Result<&[u8], Status> {
    token.strip_prefix(OPEN_TOKEN_PREFIX.as_bytes()).ok_or_else(|| invalid_token(CANNOT_CHECK_TOKEN))
}

fn invalid_token(detail: &str) -> Status {
    explained(Code::Unauthenticated, "etcdserver: invalid auth token", detail)
}

fn explained(code: Code, text: &str, detail: &str) -> Status {
    error::with_detail(refused(code, text), detail)
}

fn check_name(name: &str) -> Result<(), Status> {
    check_keyspace_name(name).map_err(|message| refused(Code::InvalidArgument, message))
}

/// Returns the caller that `login` identifies, and makes it the user of its connection.
fn log_in(access: &Access, login: Login<'_>, quota: &ClientQuota) -> Result<Caller, Status> {
    let caller = access.authenticate(login, quota.address()).map_err(|denial| {
        let detail = denial.message();
        match login {
            _ if denial.code() == Code::Unavailable => refused(Code::Unavailable, detail),
            Login::Anonymous => explained(Code::InvalidArgument, "etcdserver: user name is empty", detail),
            Login::Token { user: None, .. } => invalid_token(detail),
            Login::Token { user: Some(_), .. } => {
                let text = "etcdserver: authentication failed, invalid user ID or password";
                explained(Code::InvalidArgument, text, detail)
            }
            // No client can repair this by itself, so the text is for its operator.
            Login::Certificate(_) => refused(Code::PermissionDenied, detail),
        }
    })?;
    if access.is_enforced() {
        let overloaded = |message| error::of_gateway(Error::new(Reason::Overloaded, message));
        quota.log_in(&caller).map_err(|refusal| overloaded(refusal.to_string()))?;
    }
    Ok(caller)
}

fn keyspace(caller: &Caller, requested: Option<&str>) -> Result<KeyspaceAccess, Status> {
    caller.keyspace(requested).map_err(|_| {
        let what = requested.map_or("any keyspace".to_owned(), |name| format!("the keyspace {name}"));
        let message = format!(
            "access denied: no role of user {} grants {what}; an admin can run `flotilla role grant ROLE \
             --keyspace NAME`",
            caller.name()
        );
        refused(Code::PermissionDenied, message)
    })
}

impl EtcdServer {
    /// Returns the header of a response that is about no keyspace.
    fn node_header(&self) -> Option<ResponseHeader> {
        let member_id = self.gateway().node().get();
        Some(ResponseHeader { member_id, raft_term: RAFT_TERM, ..ResponseHeader::default() })
    }

    pub(crate) fn auth_status(&self, access: &Access) -> AuthStatusResponse {
        AuthStatusResponse { header: self.node_header(), enabled: access.is_enforced(), auth_revision: 1 }
    }

    pub(crate) async fn authenticate(
        &self,
        access: &Access,
        quota: ClientQuota,
        AuthenticateRequest { name, password }: AuthenticateRequest,
    ) -> Result<AuthenticateResponse, Status> {
        if access.is_enforced() {
            let login = Login::Token { user: Some(name.as_bytes()), token: password.as_bytes() };
            log_in(access, login, &quota)?;
            return Ok(AuthenticateResponse { header: self.node_header(), token: password });
        }
        // A client that gets etcd's text goes on without a token.
        if password.starts_with(TOKEN_PREFIX) {
            return Err(refused(Code::FailedPrecondition, CANNOT_CHECK_TOKEN));
        }
        if name == ROOT {
            return Err(refused(Code::FailedPrecondition, "etcdserver: authentication is not enabled"));
        }
        check_name(&name)?;
        let token = format!("{OPEN_TOKEN_PREFIX}{name}");
        let call = Call { caller: access.anonymous(quota.address()), quota, deadline: None, holder: None };
        let response = self.call(&Tenant::new(call, name, false), request::Kind::Describe(Empty {})).await?;
        Ok(AuthenticateResponse { header: self.header_of(&response), token })
    }
}
