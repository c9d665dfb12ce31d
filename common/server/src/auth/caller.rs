//! The sender of a request, and the checks that handlers make for it.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use flotilla_env::tls::Subject;
use flotilla_proto::ctrl_v1::access::{Permission, ROOT};
use flotilla_proto::kv_v1::Op;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_types::keys::{DEFAULT_KEYSPACE, database_prefix, is_reserved, split_database};
use flotilla_types::shares::{Account, UNMETERED, account_of};
use http::header::{AUTHORIZATION, CONNECTION};
use http::{Extensions, HeaderMap, HeaderValue};
use tonic::Status;

use crate::auth::credential::{CLIENT_ADDRESS, Credential, ON_BEHALF_OF, ON_BEHALF_OF_NODE};
use crate::auth::policy::{KeyspaceAccess, Policy, Rights, forbidden};
use crate::auth::table::Level;
use crate::auth::{Access, Enforcement};

/// The number of bytes of a key that a denial quotes.
const QUOTED_BYTES_MAX: usize = 64;

/// The sender of a request. Cheap to clone.
///
/// Every check uses the node's current rules, so a handler may keep a `Caller` for as long as it likes. Each
/// fails with `UNAUTHENTICATED` if the caller's credential is no longer good.
#[derive(Clone)]
pub struct Caller {
    /// `None` if the caller may do everything.
    principal: Option<Arc<Principal>>,
    is_node: bool,
    /// The address from which the caller connected, to this node or to the one that relayed the call.
    pub(crate) address: Option<SocketAddr>,
}

/// A caller on a node that enforces access control.
pub(crate) struct Principal {
    access: Access,
    name: String,
    credential: Credential,
    /// The credential of the node that relayed the call.
    relay: Option<Credential>,
    /// The level of the call.
    level: Level,
}

impl Principal {
    fn admit<'p>(&self, policy: &'p Policy) -> Result<&'p Rights, Status> {
        if let Some(Err(status)) = self.relay.as_ref().map(|relay| policy.admit(relay, Level::Node)) {
            // The caller is not at fault, and may succeed through another node.
            return Err(Status::unavailable(format!("the relaying node was refused: {}", status.message())));
        }
        policy.admit(&self.credential, self.level)
    }

    /// Checks that the caller could still make this call.
    pub fn check(&self) -> Result<(), Status> {
        self.admit(&self.access.0.policy.borrow()).map(drop)
    }

    /// Waits until [`Self::check`] fails, and returns its error.
    pub async fn revoked(self: Arc<Self>) -> Status {
        let mut changes = self.access.0.policy.subscribe();
        loop {
            if let Err(status) = self.check() {
                return status;
            }
            // This cannot fail, because the principal keeps the sender alive.
            let _ = changes.changed().await;
        }
    }
}

impl Caller {
    /// Returns the caller for work that the node does on its own account. It may do everything.
    pub fn unrestricted() -> Self {
        Self::open_node(None)
    }

    /// Returns a caller who passes no check, even on a node that does not enforce access control.
    pub fn without_rights() -> Self {
        Self::anonymous(&Access::new(Enforcement::On))
    }

    /// Returns a client of a node that does not enforce access control.
    pub(crate) fn open(address: Option<SocketAddr>) -> Self {
        Self { principal: None, is_node: false, address }
    }

    /// Returns a peer of a node that does not enforce access control.
    pub(crate) fn open_node(address: Option<SocketAddr>) -> Self {
        Self { principal: None, is_node: true, address }
    }

    /// Returns the caller of a public route, who passes no check.
    pub(crate) fn anonymous(access: &Access) -> Self {
        let access = access.clone();
        let name = "anonymous".to_owned();
        let principal =
            Principal { access, name, credential: Credential::Anonymous, relay: None, level: Level::User };
        Self { principal: Some(Arc::new(principal)), is_node: false, address: None }
    }

    /// Returns the holder of `credential`, if it may make a call of `level`. Logs a denial under `action`.
    pub(crate) fn admit(
        access: &Access,
        credential: Credential,
        relay: Option<Credential>,
        address: Option<SocketAddr>,
        level: Level,
        action: &str,
    ) -> Result<Self, Status> {
        let mut principal =
            Principal { access: access.clone(), name: String::new(), credential, relay, level };
        let admitted = principal.admit(&access.0.policy.borrow()).map(|rights| rights.name.clone());
        let user = admitted
            .inspect_err(|status| access.0.denials.log(&principal.credential, address, action, status))?;
        let node = match &principal.credential {
            Credential::SimulatedNode => Some("node".to_owned()),
            Credential::Certificate { subject: Subject::Node(node), .. } => Some(format!("node-{node}")),
            _ => None,
        };
        let is_node = node.is_some();
        principal.name = node.unwrap_or(user);
        Ok(Self { principal: Some(Arc::new(principal)), is_node, address })
    }

    pub(crate) fn principal(&self) -> Option<&Arc<Principal>> {
        self.principal.as_ref()
    }

    pub(crate) fn credential(&self) -> &Credential {
        self.principal.as_ref().map_or(&Credential::Anonymous, |principal| &principal.credential)
    }

    /// Returns the caller of a gRPC request.
    ///
    /// # Errors
    /// Returns `PERMISSION_DENIED` if the request has not passed through [`Access::serve`].
    pub fn of<T>(request: &tonic::Request<T>) -> Result<Self, Status> {
        Self::from_extensions(request.extensions())
    }

    /// Returns the caller of an HTTP request.
    ///
    /// # Errors
    /// Fails like [`Self::of`].
    pub fn from_extensions(extensions: &Extensions) -> Result<Self, Status> {
        let caller = extensions.get().cloned();
        caller.ok_or_else(|| forbidden("the request was not authenticated; this is a bug, please report it"))
    }

    /// Returns the user's name, `node-N` for a node, or an empty string if access control is not enforced.
    pub fn name(&self) -> &str {
        self.principal.as_ref().map_or("", |principal| &principal.name)
    }

    /// Returns whether the caller is a node that acts on its own account.
    pub fn is_node(&self) -> bool {
        self.is_node
    }

    /// Returns whether the caller is an admin or a node, or access control is not enforced.
    pub fn is_admin(&self) -> bool {
        self.principal.as_ref().is_none_or(|principal| {
            principal.admit(&principal.access.0.policy.borrow()).is_ok_and(|rights| rights.is_admin)
        })
    }

    /// Returns whether the caller may see the names, sizes and traffic of all keyspaces. Admins may, and so
    /// may the users of the role with the name `monitor`.
    pub fn may_monitor(&self) -> bool {
        self.principal.as_ref().is_none_or(|principal| {
            principal.admit(&principal.access.0.policy.borrow()).is_ok_and(Rights::allows_monitoring)
        })
    }

    /// Returns the account whose shares the caller's requests take.
    pub fn account(&self) -> Account {
        if self.is_admin() { UNMETERED } else { account_of(self.name()) }
    }

    /// Returns the account of a request that names the account `named`. Only a node, on behalf of its
    /// gateway's user, may choose it.
    pub fn account_for(&self, named: Account) -> Account {
        if self.is_node { named } else { self.account() }
    }

    /// Runs `check` on the rights of a caller who is not an admin. Its error says what the caller may not do.
    fn check(&self, action: &str, check: impl FnOnce(&Rights) -> Result<(), String>) -> Result<(), Status> {
        let Some(principal) = &self.principal else { return Ok(()) };
        let name = &principal.name;
        let shared = &principal.access.0;
        let policy = shared.policy.borrow();
        let checked =
            principal.admit(&policy).map(|rights| if rights.is_admin { Ok(()) } else { check(rights) });
        drop(policy);
        checked?.map_err(|what| {
            // Keys are data, so only the caller gets to see them.
            shared.denials.log(
                &principal.credential,
                self.address,
                action,
                &forbidden(format!("no role of user {name} allows it")),
            );
            forbidden(format!("user {name} may not {what}; ask an admin for a role that allows it"))
        })
    }

    /// Checks that the caller's credential is still accepted.
    ///
    /// # Errors
    /// Returns `UNAUTHENTICATED` if not.
    pub fn check_credential(&self) -> Result<(), Status> {
        self.principal.as_ref().map_or(Ok(()), |principal| principal.check())
    }

    /// Checks that the caller may run scripts. The keys that a script uses need their own checks.
    ///
    /// # Errors
    /// Returns `PERMISSION_DENIED` if not.
    pub fn check_script(&self) -> Result<(), Status> {
        self.check("run a script", |rights| {
            if rights.allows_scripts() { Ok(()) } else { Err("run scripts".to_owned()) }
        })
    }

    /// Returns the stored prefixes of the keys that the caller may read in `database`. They ascend, and none
    /// starts with another. A caller who may read all of them gets the prefix of the database.
    ///
    /// # Errors
    /// Fails like [`Self::check_credential`].
    pub fn readable_prefixes(&self, database: u8) -> Result<Vec<Vec<u8>>, Status> {
        let mut prefixes = vec![database_prefix(database).to_vec()];
        self.check("list keys", |rights| {
            prefixes = rights.readable_prefixes();
            prefixes.retain(|prefix| split_database(prefix).is_some_and(|(own, _)| own == database));
            Ok(())
        })?;
        Ok(prefixes)
    }

    /// Checks that the caller is an admin.
    ///
    /// # Errors
    /// Returns `PERMISSION_DENIED` if not.
    pub fn check_admin(&self) -> Result<(), Status> {
        self.check("administer", |_| Err("administer the cluster".to_owned()))
    }

    /// Checks that the caller has `permission` on the stored `key`, which includes its database.
    ///
    /// # Errors
    /// Returns `PERMISSION_DENIED` if not.
    pub fn check_key(&self, permission: Permission, key: &[u8]) -> Result<(), Status> {
        self.check("access a key", |rights| check_key(rights, permission, key))
    }

    /// Returns whether the caller may write `key`. Unlike a check, it logs no denial.
    pub fn may_write(&self, key: &[u8]) -> bool {
        self.principal.as_ref().is_none_or(|principal| {
            principal
                .admit(&principal.access.0.policy.borrow())
                .is_ok_and(|rights| rights.is_admin || rights.allows_key(Permission::Write, key))
        })
    }

    /// Checks that the caller has `permission` on every possible key from `start` up to but excluding `end`.
    /// An empty `end` means unbounded.
    ///
    /// # Errors
    /// Returns `PERMISSION_DENIED` if not.
    pub fn check_range(&self, permission: Permission, start: &[u8], end: &[u8]) -> Result<(), Status> {
        self.check("access a range", |rights| {
            if rights.allows_range(permission, start, end) {
                return Ok(());
            }
            let range = match (start, end) {
                ([], []) => String::new(),
                _ if is_reserved(start) => format!(" with the prefix {}", quote(start)),
                (_, []) => format!(" from {} on", quote(start)),
                _ => format!(" from {} to {}", quote(start), quote(end)),
            };
            Err(format!("{} all keys{range}", permission.name()))
        })
    }

    /// Checks that the caller may execute `op`, including both branches of a transaction. A comparison
    /// in a transaction takes read permission, and so does a write whose reply depends on the stored value.
    ///
    /// # Errors
    /// Returns `PERMISSION_DENIED` if not.
    pub fn check_op(&self, op: &Op) -> Result<(), Status> {
        self.check("access a key", |rights| check_op(rights, op))
    }

    /// Returns the keyspace that the caller reaches through the etcd API: the one that its roles grant. An
    /// admin reaches any that it has `requested`, and the default one if it has no grant.
    ///
    /// # Errors
    /// Returns `PERMISSION_DENIED` if the caller has no keyspace, or has requested another one.
    pub fn keyspace(&self, requested: Option<&str>) -> Result<KeyspaceAccess, Status> {
        let Some(principal) = &self.principal else { return Ok(any_keyspace(requested)) };
        let shared = &principal.access.0;
        let selected = select_keyspace(principal.admit(&shared.policy.borrow())?, requested);
        selected.ok_or_else(|| {
            let status = forbidden(format!("no role of user {} allows it", principal.name));
            shared.denials.log(&principal.credential, self.address, "access a keyspace", &status);
            status
        })
    }

    /// Checks that the caller has `permission`, which is one for keyspaces, on the keyspace `name`.
    ///
    /// # Errors
    /// Returns `PERMISSION_DENIED` if not.
    pub fn check_keyspace(&self, permission: Permission, name: &str) -> Result<(), Status> {
        self.check(permission.name(), |rights| match select_keyspace(rights, Some(name)) {
            Some(access) if access.may_write || permission == Permission::ReadKeyspace => Ok(()),
            _ => Err(format!("{} {name}", permission.name())),
        })
    }

    /// Waits until [`Self::keyspace`] no longer returns `current` for `requested`.
    pub async fn keyspace_changed(&self, requested: Option<&str>, current: &KeyspaceAccess) {
        let Some(principal) = &self.principal else { return std::future::pending().await };
        let has_changed = |policy: &Policy| {
            let selected = principal.admit(policy).ok().and_then(|rights| select_keyspace(rights, requested));
            selected.as_ref() != Some(current)
        };
        // This cannot fail, because the principal keeps the sender alive.
        let _ = principal.access.changes().wait_for(has_changed).await;
    }

    /// Checks that the caller may speak for `node`, because its certificate names that node.
    ///
    /// # Errors
    /// Returns `PERMISSION_DENIED` if not.
    pub fn check_node(&self, node: u64) -> Result<(), Status> {
        let Some(principal) = &self.principal else { return Ok(()) };
        match &principal.credential {
            Credential::SimulatedNode => Ok(()),
            Credential::Certificate { subject: Subject::Node(own), .. } if *own == node => Ok(()),
            credential => {
                let status = forbidden(format!(
                    "the request is from node {node}, but the certificate is that of {}; give each node its \
                     own certificate",
                    principal.name
                ));
                principal.access.0.denials.log(credential, self.address, "speak for a node", &status);
                Err(status)
            }
        }
    }

    /// Maps a client id that the caller chose to one that only this user can produce.
    ///
    /// Stored replies are found by such ids. Without this mapping, a user who learnt another's id could
    /// fetch that user's reply, or use the id first and make that user's writes fail. The mapping is a
    /// cryptographic hash, because a user could undo anything simpler. It depends on nothing but the user's
    /// name, so a retry gets the same id on every node, with any credential and after any change of roles.
    /// Id 0 means "none" and is kept.
    pub fn scope_id(&self, id: u64) -> u64 {
        let name = self.name();
        if id == 0 || self.is_node || name.is_empty() || name == ROOT {
            return id;
        }
        let hash = blake3::Hasher::new().update(&id.to_le_bytes()).update(name.as_bytes()).finalize();
        hash.as_bytes().first_chunk().copied().map_or(1, u64::from_le_bytes).max(1)
    }

    /// Marks a request to another node's peer port as made on behalf of this caller. That node then treats
    /// it as if the caller had sent it to its client port.
    pub fn delegate(&self, headers: &mut HeaderMap) {
        headers.remove(AUTHORIZATION);
        // hyper drops the headers that `Connection` names, and without the mark the call is the node's own.
        headers.remove(CONNECTION);
        headers.insert(ON_BEHALF_OF, self.credential_header());
        // The caller may have sent this header itself.
        match self.address.and_then(|address| address.to_string().try_into().ok()) {
            Some(address) => headers.insert(CLIENT_ADDRESS, address),
            None => headers.remove(CLIENT_ADDRESS),
        };
    }

    /// Like [`Self::delegate`], for a node that has called this node's peer port. The other node then treats
    /// the request as if it had come to its own peer port.
    pub fn delegate_as_node(&self, headers: &mut HeaderMap) {
        self.delegate(headers);
        headers.remove(ON_BEHALF_OF);
        headers.insert(ON_BEHALF_OF_NODE, self.credential_header());
    }

    /// Returns the credential with which another node can [act for](Access::forwarded) this caller.
    pub fn forwarded_credential(&self) -> String {
        self.credential_header().to_str().unwrap_or_default().to_owned()
    }

    /// Encodes the credential for another node. Release 0.2.0 cannot parse a certificate's time of issue, so
    /// that is left out unless the user has a cutoff, which needs cluster version 3.
    fn credential_header(&self) -> HeaderValue {
        let mut credential = self.credential().clone();
        if let (Some(principal), Credential::Certificate { issued_ms, .. }) =
            (&self.principal, &mut credential)
            && !principal.access.0.policy.borrow().has_certificate_cutoff(&principal.name)
        {
            *issued_ms = 0;
        }
        credential.to_header()
    }

    /// Returns whether access control knows the caller only from the word of the node that relayed the call.
    pub fn is_relayed(&self) -> bool {
        self.principal.as_ref().is_some_and(|principal| principal.relay.is_some())
    }
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Caller").field(&self.name()).finish()
    }
}

fn any_keyspace(name: Option<&str>) -> KeyspaceAccess {
    KeyspaceAccess { name: name.unwrap_or(DEFAULT_KEYSPACE).into(), may_write: true }
}

fn select_keyspace(rights: &Rights, requested: Option<&str>) -> Option<KeyspaceAccess> {
    let granted = rights.keyspace.as_ref();
    if rights.is_admin {
        return Some(any_keyspace(requested.or(granted.map(|it| &*it.name))));
    }
    granted.filter(|it| requested.is_none_or(|name| name == &*it.name)).cloned()
}

fn check_key(rights: &Rights, permission: Permission, key: &[u8]) -> Result<(), String> {
    match rights.allows_key(permission, key) {
        true => Ok(()),
        false => Err(format!("{} the key {}", permission.name(), quote(key))),
    }
}

// The decoder's recursion limit bounds the nesting of transactions.
fn check_op(rights: &Rights, op: &Op) -> Result<(), String> {
    match &op.kind {
        // An operation without a kind does nothing, and is refused as invalid.
        None => Ok(()),
        Some(Kind::Txn(txn)) => {
            // Such a comparison observes and locks whole databases, so it is for admins only.
            if txn.key_set_compares().next().is_some() {
                return Err("compare the key set of a shard".to_owned());
            }
            txn.compares.iter().try_for_each(|compare| check_key(rights, Permission::Read, &compare.key))?;
            txn.ops().try_for_each(|op| check_op(rights, op))
        }
        Some(kind) => {
            let key = kind.key().ok_or_else(|| format!("{} without a key", kind.name()))?;
            kind.permissions().iter().try_for_each(|permission| check_key(rights, *permission, key))
        }
    }
}

fn quote(key: &[u8]) -> String {
    let (database, key) = split_database(key).unwrap_or((0, key));
    let shown = &key[..key.len().min(QUOTED_BYTES_MAX)];
    let place = if database == 0 { String::new() } else { format!(" in database {database}") };
    format!("\"{}{}\"{place}", shown.escape_ascii(), if shown.len() < key.len() { "..." } else { "" })
}
