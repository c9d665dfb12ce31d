//! The access rules, indexed so that a check takes a few lookups.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use flotilla_env::tls::Subject;
use flotilla_proto::ctrl_v1::AccessRules;
use flotilla_proto::ctrl_v1::access::{
    Grant, MONITOR_ROLE, Permission, ROOT, Role, TOKEN_HASH_BYTES, UserState,
};
use flotilla_proto::duration::format_time;
use flotilla_proto::identity::Rejection;
use flotilla_types::engine::prefix_end;
use flotilla_types::keys::{database_prefix, is_reserved};
use flotilla_types::shares::{Account, account_of};
use tonic::Status;

use crate::auth::credential::Credential;
use crate::auth::table::Level;

/// What a node knows about who may do what.
#[derive(Default)]
pub(crate) struct Policy {
    /// `None` until the node has rules.
    pub users: Option<Users>,
    /// Whether the node had rules before it restarted. If so, `root` too must wait for `users`.
    pub had_rules: bool,
    pub removed_nodes: BTreeSet<u64>,
}

pub(crate) struct Users {
    by_name: BTreeMap<String, Arc<Rights>>,
    by_token: BTreeMap<[u8; TOKEN_HASH_BYTES], Arc<Rights>>,
    revoked_serials: BTreeSet<String>,
}

/// What one user may do.
pub(crate) struct Rights {
    pub name: String,
    pub is_admin: bool,
    state: UserState,
    /// Certificates that were issued until this time are refused, unless it is 0.
    certificate_cutoff_ms: u64,
    /// Shared among users, so that the index is no larger than the rules.
    roles: Vec<Arc<RolePrefixes>>,
    /// The keyspace that the roles grant.
    pub keyspace: Option<KeyspaceAccess>,
}

/// The keyspace that an etcd client reaches.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyspaceAccess {
    /// The keyspace's name.
    pub name: Arc<str>,
    /// Whether the client may change it.
    pub may_write: bool,
}

/// The rights of `root` and of nodes.
static ALL_RIGHTS: LazyLock<Rights> = LazyLock::new(|| Rights {
    name: ROOT.to_owned(),
    is_admin: true,
    state: UserState::Enabled,
    certificate_cutoff_ms: 0,
    roles: Vec::new(),
    keyspace: None,
});

struct RolePrefixes {
    is_admin: bool,
    is_monitor: bool,
    runs_scripts: bool,
    read: Prefixes,
    write: Prefixes,
    keyspace: Option<KeyspaceAccess>,
}

/// Prefixes of stored keys in ascending order, of which none [`covers`] another.
struct Prefixes(Vec<Vec<u8>>);

/// Returns whether `key` starts with `prefix` and is in the same database.
fn covers(prefix: &[u8], key: &[u8]) -> bool {
    key.starts_with(prefix) && is_reserved(prefix) == is_reserved(key)
}

fn stored_prefix(grant: &Grant) -> Option<Vec<u8>> {
    let database = u8::try_from(grant.database).ok()?;
    Some([&database_prefix(database)[..], &grant.prefix[..]].concat())
}

/// Returns the widest of `grants`. The controller ensures that those of one user name the same keyspace.
fn widest(grants: impl Iterator<Item = KeyspaceAccess>) -> Option<KeyspaceAccess> {
    grants.max_by_key(|grant| grant.may_write)
}

fn granted_keyspace(grant: &Grant) -> Option<KeyspaceAccess> {
    let may_write = grant.permission() == Permission::WriteKeyspace;
    grant
        .permission()
        .is_for_keyspace()
        .then(|| KeyspaceAccess { name: grant.keyspace.as_str().into(), may_write })
}

impl Prefixes {
    fn new(role: &Role, permission: Permission) -> Self {
        let grants = role.grants.iter().filter(|grant| grant.permission() == permission);
        Self::covering(grants.filter_map(stored_prefix).collect())
    }

    fn covering(mut prefixes: Vec<Vec<u8>>) -> Self {
        prefixes.sort();
        prefixes.dedup_by(|later, earlier| covers(earlier, later));
        Self(prefixes)
    }

    /// Returns the prefix of `key`, if there is one. Only the last one that is not above `key` can be it.
    fn find(&self, key: &[u8]) -> Option<&[u8]> {
        let candidates = &self.0[..self.0.partition_point(|prefix| prefix.as_slice() <= key)];
        candidates.last().map(Vec::as_slice).filter(|prefix| covers(prefix, key))
    }
}

impl Users {
    pub fn new(rules: &AccessRules) -> Self {
        let index = |role: &Role| RolePrefixes {
            is_admin: role.grants.iter().any(|grant| grant.permission() == Permission::Admin),
            is_monitor: role.name == MONITOR_ROLE,
            runs_scripts: role.grants.iter().any(|grant| grant.permission() == Permission::Script),
            read: Prefixes::new(role, Permission::Read),
            write: Prefixes::new(role, Permission::Write),
            keyspace: widest(role.grants.iter().filter_map(granted_keyspace)),
        };
        let roles: BTreeMap<_, _> =
            rules.roles.iter().map(|role| (&role.name, Arc::new(index(role)))).collect();
        let mut by_name = BTreeMap::new();
        let mut by_token = BTreeMap::new();
        for user in &rules.users {
            let roles: Vec<_> = user.roles.iter().filter_map(|name| roles.get(name).cloned()).collect();
            let name = user.name.clone();
            let is_admin = roles.iter().any(|role| role.is_admin);
            let certificate_cutoff_ms = rules.certificate_cutoff_ms(&name);
            let keyspace = widest(roles.iter().filter_map(|role| role.keyspace.clone()));
            let rights = Arc::new(Rights {
                name,
                is_admin,
                state: user.state(),
                certificate_cutoff_ms,
                roles,
                keyspace,
            });
            let hashes = user.tokens.iter().filter_map(|token| token.hash.as_slice().try_into().ok());
            by_token.extend(hashes.map(|hash| (hash, rights.clone())));
            by_name.insert(user.name.clone(), rights);
        }
        Self { by_name, by_token, revoked_serials: rules.revoked_serials.iter().cloned().collect() }
    }

    pub fn name_of(&self, account: Account) -> Option<&String> {
        let enabled = self.by_name.values().filter(|user| user.state == UserState::Enabled);
        enabled.map(|user| &user.name).find(|name| account_of(name) == account)
    }
}

impl Rights {
    fn granted_prefix(&self, permission: Permission, key: &[u8]) -> Option<&[u8]> {
        self.roles.iter().find_map(|role| match permission {
            Permission::Read => role.read.find(key),
            Permission::Write => role.write.find(key),
            Permission::Admin
            | Permission::Script
            | Permission::ReadKeyspace
            | Permission::WriteKeyspace
            | Permission::Unspecified => None,
        })
    }

    pub fn allows_monitoring(&self) -> bool {
        self.is_admin || self.roles.iter().any(|role| role.is_monitor)
    }

    pub fn allows_scripts(&self) -> bool {
        self.is_admin || self.roles.iter().any(|role| role.runs_scripts)
    }

    /// Returns the prefixes that the roles allow to read. They ascend, and none covers another.
    pub fn readable_prefixes(&self) -> Vec<Vec<u8>> {
        Prefixes::covering(self.roles.iter().flat_map(|role| role.read.0.iter().cloned()).collect()).0
    }

    pub fn allows_key(&self, permission: Permission, key: &[u8]) -> bool {
        self.is_admin || self.granted_prefix(permission, key).is_some()
    }

    /// Returns whether the grants leave no gap in `start..end`. A range ends with the database of `start`.
    pub fn allows_range(&self, permission: Permission, start: &[u8], end: &[u8]) -> bool {
        let mut covered = start.to_vec();
        while !self.is_admin && (end.is_empty() || covered.as_slice() < end) {
            let Some(prefix) = self.granted_prefix(permission, &covered) else { return false };
            covered = prefix_end(prefix);
            if covered.is_empty() {
                break;
            }
        }
        true
    }
}

impl Policy {
    /// Returns the rights of the holder of `credential`, if it may make a call of `level`.
    pub fn admit(&self, credential: &Credential, level: Level) -> Result<&Rights, Status> {
        let rights = self.identify(credential, level)?;
        if matches!(level, Level::Public | Level::User) || rights.is_admin {
            return Ok(rights);
        }
        Err(forbidden(format!("user {} is not an admin; use the credentials of an admin", rights.name)))
    }

    /// Returns whether some certificates of the user `name` are refused for their age.
    pub fn has_certificate_cutoff(&self, name: &str) -> bool {
        let user = self.users.as_ref().and_then(|users| users.by_name.get(name));
        user.is_some_and(|user| user.certificate_cutoff_ms != 0)
    }

    fn identify(&self, credential: &Credential, level: Level) -> Result<&Rights, Status> {
        let users = || {
            let message = "this node has not received the access rules yet: retry, or use another node";
            self.users.as_ref().ok_or_else(|| Status::unavailable(message))
        };
        let rights = match credential {
            Credential::SimulatedNode => return Ok(&ALL_RIGHTS),
            Credential::Anonymous => {
                return Err(unauthenticated("the request has no credentials; send a token or a certificate"));
            }
            Credential::Malformed => {
                return Err(unauthenticated("the authorization header must have the form `Bearer TOKEN`"));
            }
            Credential::Token(hash) => users()?.by_token.get(hash).ok_or_else(|| {
                unauthenticated("the token is unknown or has been revoked; ask an admin for a new one")
            })?,
            Credential::Certificate { serial, .. }
                if self.users.as_ref().is_some_and(|users| users.revoked_serials.contains(serial)) =>
            {
                return Err(unauthenticated(&format!(
                    "certificate {serial} has been revoked; use a new one"
                )));
            }
            Credential::Certificate { subject: Subject::Node(node), .. } => {
                if level == Level::FormerNode || !self.removed_nodes.contains(node) {
                    return Ok(&ALL_RIGHTS);
                }
                return Err(forbidden(format!(
                    "node {node} was removed from the cluster, so its certificates are refused; to add the \
                     host again, give it a new node id, a certificate for that id and an empty data directory"
                )));
            }
            Credential::Certificate { subject: Subject::User(name), .. } if name == ROOT => {
                if self.had_rules {
                    users()?;
                }
                return Ok(&ALL_RIGHTS);
            }
            Credential::Certificate { subject: Subject::User(name), issued_ms, .. } => {
                let rights = users()?.by_name.get(name).ok_or_else(|| {
                    unauthenticated(&format!(
                        "the certificate is for user {name:?}, who does not exist; ask an admin to add the user"
                    ))
                })?;
                if rights.certificate_cutoff_ms != 0 && *issued_ms <= rights.certificate_cutoff_ms {
                    return Err(unauthenticated(&format!(
                        "the certificate may be that of an earlier user {name}, because it was not issued after \
                         {}; ask an admin for a new one (`flotilla cert create-client {name} --overwrite`)",
                        format_time(rights.certificate_cutoff_ms)
                    )));
                }
                rights
            }
        };
        let reason = match rights.state {
            UserState::Enabled => return Ok(rights),
            UserState::Disabled => "is disabled",
            UserState::Restored => "came from a backup or a recovery",
        };
        let name = &rights.name;
        Err(unauthenticated(&format!(
            "user {name} {reason}; an admin must run `flotilla user enable {name}`"
        )))
    }
}

/// Returns the denial for a caller who expects an open node to check its credential.
pub(crate) fn cannot_check_token() -> Status {
    unauthenticated(
        "this node is open, so it checks no token and enforces no role; start the nodes with --certs-dir, or \
         send no token",
    )
}

pub(crate) fn unauthenticated(reason: &str) -> Status {
    Rejection::Denied.mark(Status::unauthenticated(format!("access denied: {reason}")))
}

/// Returns the denial for a caller who is known but lacks a permission.
pub(crate) fn forbidden(reason: impl std::fmt::Display) -> Status {
    Rejection::Denied.mark(Status::permission_denied(format!("access denied: {reason}")))
}
