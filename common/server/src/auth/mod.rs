//! Authentication and authorisation for all of a node's listeners.
//!
//! ```text
//!   request --> layer: who is it? may it call this path? --> handler: may it use this key?
//!                 |            |                                 |
//!             credential     table                             Caller
//!                 '------------'------ policy (the current rules) '
//! ```
//!
//! [`Access::serve`] is the one layer in front of a listener's routes. It looks the request's path up in
//! the [`table`], which names the [`Level`] that each RPC and HTTP route needs. A path that is not in the
//! table is not served. The decision is made from the headers, so the body of a denied request is never read.
//!
//! The layer cannot know the keys in a request. It therefore passes a [`Caller`] to the handler, which checks
//! each key. A `Caller` holds a credential and not a decision: every check uses the rules that the node has
//! at that moment. The layer also ends the open streams of a caller who loses access.
//!
//! # Invariants
//!
//! * A denial ([`is_denial`]) means that nothing was executed. A stream that is ended may have executed
//!   requests, so it gets `UNAVAILABLE` instead.
//! * Node-to-node RPCs are served only on the peer port, and never on behalf of another caller. This also
//!   holds on a node that does not enforce access control.
//! * A token is hashed and removed from the request before any handler runs.
//!
//! `wiki/Security.md` has the threat model.

pub mod audit;
mod caller;
mod credential;
mod guarded_body;
mod layer;
mod policy;
mod public_calls;
mod reflection;
pub mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use flotilla_env::tls::{Certificate, Tls};
pub use flotilla_proto::ctrl_v1::access::Permission;
use flotilla_proto::ctrl_v1::{AccessRules, Registry};
pub use flotilla_proto::identity::is_denial;
use tokio::sync::watch;
use tonic::Status;

pub use crate::auth::caller::Caller;
use crate::auth::credential::Credential;
pub use crate::auth::policy::KeyspaceAccess;
use crate::auth::policy::{Policy, Users, cannot_check_token, unauthenticated};
pub use crate::auth::reflection::client_descriptors;
pub use crate::auth::table::Level;

/// What a caller presents to [`Access::authenticate`].
#[derive(Clone, Copy)]
pub enum Login<'a> {
    /// The caller presented a user's token.
    Token {
        /// The name that the token's user must have. `None` accepts any.
        user: Option<&'a [u8]>,
        /// The token's text.
        token: &'a [u8],
    },
    /// A client certificate that TLS has verified.
    Certificate(&'a Certificate),
    /// The caller presented nothing, which only an open node accepts.
    Anonymous,
}

/// Whether a node enforces access control.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Enforcement {
    /// Callers need credentials and roles.
    On,
    /// Every caller is an admin. One that sends a token or names a user is refused, because it relies on a
    /// check that does not happen.
    Off,
}

/// The access control of one node. Cheap to clone.
#[derive(Clone)]
pub struct Access(Arc<Shared>);

struct Shared {
    enforce: bool,
    policy: watch::Sender<Policy>,
    dialer: OnceLock<Tls>,
    denials: audit::DenialLog,
    public_calls: public_calls::PublicCalls,
}

impl Access {
    /// Creates the access control of a node. If it is enforced, only `root` and nodes are admitted until
    /// [`Self::set_rules`] is called.
    pub fn new(enforcement: Enforcement) -> Self {
        let policy = watch::Sender::new(Policy::default());
        Self(Arc::new(Shared {
            enforce: enforcement == Enforcement::On,
            policy,
            dialer: OnceLock::new(),
            denials: Default::default(),
            public_calls: Default::default(),
        }))
    }

    /// Makes the node's own calls, which use `tls`, refuse revoked certificates and removed nodes too. Call
    /// it once, before the first rules and registry are set.
    pub fn guard_dialer(&self, tls: &Tls) {
        self.0.dialer.get_or_init(|| tls.clone());
    }

    /// Returns why the other nodes refuse this node's certificate, if it knows of a reason.
    pub fn certificate_problem(&self) -> Option<String> {
        self.0.dialer.get()?.problem()
    }

    /// Enforces `rules` from now on, also on open streams.
    pub fn set_rules(&self, rules: &AccessRules) {
        if self.0.enforce {
            if let Some(tls) = self.0.dialer.get() {
                tls.set_revoked_serials(rules.revoked_serials.iter().cloned().collect());
            }
            let users = Users::new(rules);
            self.0.policy.send_modify(|policy| policy.users = Some(users));
        }
    }

    /// Refuses `root` until [`Self::set_rules`] is called, because the node has lost rules that may have
    /// revoked its certificate. Nodes are still admitted, or the controller could not elect a leader.
    pub fn set_rules_lost(&self) {
        self.0.policy.send_modify(|policy| policy.had_rules = true);
    }

    /// Refuses the certificates of the nodes that `registry` lists as removed.
    pub fn set_registry(&self, registry: &Registry) {
        let former = registry.removed_disks.iter().map(|removed| removed.node);
        let removed: BTreeSet<u64> = former.filter(|node| registry.node(*node).is_none()).collect();
        if let Some(tls) = self.0.dialer.get() {
            tls.set_removed_nodes(removed.clone());
        }
        self.0.policy.send_if_modified(|policy| {
            std::mem::replace(&mut policy.removed_nodes, removed) != policy.removed_nodes
        });
    }

    /// Returns a receiver that is notified whenever the rules change.
    pub(crate) fn changes(&self) -> watch::Receiver<Policy> {
        self.0.policy.subscribe()
    }

    /// Returns the name of the user who has `account`, unless that user is disabled or deleted.
    pub fn user_of(&self, account: flotilla_types::shares::Account) -> Option<String> {
        self.0.policy.borrow().users.as_ref()?.name_of(account).cloned()
    }

    /// Returns whether callers need credentials.
    pub fn is_enforced(&self) -> bool {
        self.0.enforce
    }

    /// Returns the caller of a connection from `address` that has not logged in. It passes no check, unless
    /// the node does not enforce access control.
    pub fn anonymous(&self, address: Option<SocketAddr>) -> Caller {
        if self.0.enforce { Caller::anonymous(self) } else { Caller::open(address) }
    }

    /// Returns the caller at `address` whose commands `node` has forwarded with `credential`.
    ///
    /// # Errors
    /// Fails like [`Self::authenticate`].
    pub fn forwarded(
        &self,
        node: &Caller,
        credential: &str,
        address: Option<SocketAddr>,
    ) -> Result<Caller, Status> {
        if !self.0.enforce {
            let is_open = Credential::Anonymous.to_header() == credential;
            let refusal = || Status::unauthenticated("this node cannot check a user's permissions");
            return is_open.then(|| Caller::open(address)).ok_or_else(refusal);
        }
        let credential = credential.parse().map_or(Credential::Malformed, |it| Credential::from_header(&it));
        Caller::admit(self, credential, Some(node.credential().clone()), address, Level::User, "authenticate")
    }

    /// Returns the caller that `login` identifies, for a protocol that does not pass through the layer.
    /// `address` is where the caller connected from. A denial is logged.
    ///
    /// # Errors
    /// Returns `UNAUTHENTICATED` if the credential belongs to no enabled user or to another one than `login`
    /// names, or if `login` names a user on an open node. Returns `UNAVAILABLE` if the node has no rules yet.
    pub fn authenticate(&self, login: Login<'_>, address: Option<SocketAddr>) -> Result<Caller, Status> {
        const ACTION: &str = "authenticate";
        if !self.0.enforce {
            return match login {
                Login::Token { user: Some(_), .. } => Err(cannot_check_token()),
                // Redis accepts any password of a default user that needs none.
                Login::Token { user: None, .. } | Login::Certificate(_) | Login::Anonymous => {
                    Ok(Caller::open(address))
                }
            };
        }
        let (credential, user) = match login {
            Login::Token { user, token } => (Credential::token(token), user),
            Login::Certificate(certificate) => (Credential::certificate(certificate), None),
            Login::Anonymous => (Credential::Anonymous, None),
        };
        let caller = Caller::admit(self, credential, None, address, Level::User, ACTION)?;
        if user.is_some_and(|user| user != caller.name().as_bytes()) {
            let status = unauthenticated("the token belongs to another user than the one that was named");
            self.0.denials.log(caller.credential(), address, ACTION, &status);
            return Err(status);
        }
        Ok(caller)
    }
}
