//! Access control: users, roles, token hashes and revoked certificates, and the commands that change them.
//!
//! A user proves who it is with a token or a client certificate. It has roles, and a role grants permissions
//! on key prefixes or on a keyspace. Whatever no role grants is denied. [`ROOT`] is built in and not stored.
//!
//! A token is 256 random bits that the admin's client generates. Only its hash ([`hash_token`]) is sent to
//! the controller, so no log, snapshot or backup holds a secret. With that much entropy, a fast hash without
//! a salt cannot be reversed.

use std::fmt;

use flotilla_types::cluster_version::THIRD;

pub use super::generated::access_change::Change;
pub use super::generated::access_rules::Origin;
pub use super::generated::grant::Permission;
pub use super::generated::user::UserState;
pub use super::generated::{
    AccessChange, AccessRules, CertificateCutoff, Grant, NewToken, NewUser, Role, TokenRecord, User,
    UserRole, UserToken,
};

/// The built-in user. It is always an admin, has no tokens, and cannot be changed or deleted.
pub const ROOT: &str = "root";
/// The name of the role whose users may see the sizes and traffic of all keyspaces. It needs no grants.
pub const MONITOR_ROLE: &str = "monitor";
/// The start of every token, which lets secret scanners recognize one.
pub const TOKEN_PREFIX: &str = "flotilla_";
/// The length of a token's hash.
pub const TOKEN_HASH_BYTES: usize = 32;
/// The maximum length of the name of a user or a role.
pub const NAME_BYTES_MAX: usize = 64;
/// The maximum number of users.
pub const USERS_MAX: usize = 1024;
/// The maximum number of roles.
pub const ROLES_MAX: usize = 1024;
/// The maximum number of roles of one user.
pub const USER_ROLES_MAX: usize = 16;
/// The maximum number of tokens of one user.
pub const USER_TOKENS_MAX: usize = 8;
/// The maximum number of grants of one role.
pub const ROLE_GRANTS_MAX: usize = 64;
/// The maximum length of a grant's prefix.
pub const PREFIX_BYTES_MAX: usize = 1024;
/// The maximum encoded size of all users and roles.
pub const RULES_BYTES_MAX: usize = 1024 * 1024;
/// The maximum number of revoked certificates.
pub const REVOKED_SERIALS_MAX: usize = 4096;
/// The maximum number of names with a [`CertificateCutoff`].
pub const CERTIFICATE_CUTOFFS_MAX: usize = 2 * USERS_MAX;
/// The maximum number of hex digits in a certificate's serial number (RFC 5280 allows 20 bytes).
pub const SERIAL_DIGITS_MAX: usize = 40;

impl AccessRules {
    /// Returns the BLAKE3 digest of everything but the revision and the origin, as 64 hex digits.
    pub fn digest(&self) -> String {
        let content = Self { revision: 0, origin: 0, ..self.clone() };
        blake3::hash(&prost::Message::encode_to_vec(&content)).to_string()
    }

    /// Returns the user of this name, in whatever state. [`ROOT`] is not among the users.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(self.users.binary_search_by(|user| user.name.as_str().cmp(name)).ok()?)
    }

    /// Returns the role of this name.
    pub fn role(&self, name: &str) -> Option<&Role> {
        self.roles.get(self.roles.binary_search_by(|role| role.name.as_str().cmp(name)).ok()?)
    }

    /// Returns the user that has a token with this hash, in whatever state. It searches all users.
    pub fn token_owner(&self, hash: &[u8]) -> Option<&User> {
        self.users.iter().find(|user| user.tokens.iter().any(|token| token.hash == hash))
    }

    /// Returns the grants of all roles of `user`.
    pub fn grants<'a>(&'a self, user: &'a User) -> impl Iterator<Item = &'a Grant> {
        user.roles.iter().filter_map(|name| self.role(name)).flat_map(|role| &role.grants)
    }

    /// Returns whether the certificate with this serial number, in hex, is revoked. A malformed number counts
    /// as revoked.
    pub fn is_revoked(&self, serial: &str) -> bool {
        normalize_serial(serial).is_none_or(|serial| self.revoked_serials.binary_search(&serial).is_ok())
    }

    /// Returns the time, in Unix milliseconds, at or before which a certificate for `name` must not have been
    /// issued. Returns 0 if any is accepted.
    pub fn certificate_cutoff_ms(&self, name: &str) -> u64 {
        let index = self.certificate_cutoffs.binary_search_by(|cutoff| cutoff.user.as_str().cmp(name));
        index.map_or(0, |index| self.certificate_cutoffs[index].issued_until_ms)
    }

    /// Returns whether there is no user, role or revoked certificate.
    pub fn is_empty(&self) -> bool {
        self.users.is_empty() && self.roles.is_empty() && self.revoked_serials.is_empty()
    }

    /// Returns whether a field is set that needs cluster version 3.
    pub fn needs_third_version(&self) -> bool {
        !self.certificate_cutoffs.is_empty()
            || self.dropped_cutoff_ms != 0
            || self.unrecorded_until_ms != 0
            || self.origin != 0
            || self.roles.iter().any(Role::names_keyspace)
    }

    /// Returns what a backup stores of these rules, if anything. `is_enforced` says that the cluster is
    /// secure.
    pub fn for_backup(&self, is_enforced: bool, cluster_version: u32) -> Option<Self> {
        if !is_enforced && self.revision == 0 {
            return None;
        }
        let mut rules = self.clone();
        if cluster_version >= THIRD {
            rules.set_origin(if is_enforced { Origin::Secure } else { Origin::Open });
        } else if is_enforced && rules.is_empty() {
            // Release 0.2.0 refuses an origin, but reads rules of revision 0, which no open cluster writes.
            rules.revision = 0;
        }
        Some(rules)
    }

    /// Returns whether these are the rules of a secure cluster's backup. If the backup does not say, having
    /// users, roles or revoked certificates counts as secure.
    pub fn was_secured(&self) -> bool {
        match self.origin() {
            Origin::Secure => true,
            Origin::Unrecorded => self.revision == 0 || !self.is_empty(),
            Origin::Open | Origin::Unspecified => false,
        }
    }

    /// Returns whether these rules have a user `name` who may do something that the user of that name in
    /// `backup` may not. Two users that share a token are the same one, and do not count.
    pub fn outranks_namesake(&self, name: &str, backup: &Self) -> bool {
        let (Some(own), Some(other)) = (self.user(name), backup.user(name)) else { return false };
        let is_shared = |token: &TokenRecord| other.tokens.iter().any(|it| it.hash == token.hash);
        let is_disabled = |user: &User| user.state() == UserState::Disabled;
        let is_extra = |grant: &Grant| !backup.grants(other).any(|it| it.covers(grant));
        !own.tokens.iter().any(is_shared)
            && ((is_disabled(other) && !is_disabled(own))
                || self.grants(own).any(is_extra)
                || (self.may_monitor(own) && !backup.may_monitor(other)))
    }

    fn may_monitor(&self, user: &User) -> bool {
        user.roles.iter().any(|role| role == MONITOR_ROLE)
            || self.grants(user).any(|grant| grant.permission() == Permission::Admin)
    }

    /// Returns the roles of `backup` that a restore must not leave under their names: these rules have a
    /// different role of that name, and the restore adds a user who has it.
    pub fn colliding_roles<'a>(&'a self, backup: &'a Self) -> impl Iterator<Item = &'a Role> {
        backup.roles.iter().filter(|role| {
            self.role(&role.name).is_some_and(|own| own != *role)
                && backup
                    .users
                    .iter()
                    .any(|user| user.roles.contains(&role.name) && self.user(&user.name).is_none())
        })
    }
}

impl AccessChange {
    /// Returns whether any field holds the text of a token, which must not reach the Raft log.
    pub fn contains_token(&self) -> bool {
        let is_token = |text: &[u8]| {
            text.strip_prefix(TOKEN_PREFIX.as_bytes()).is_some_and(|it| it.iter().all(u8::is_ascii_hexdigit))
        };
        prost::Message::encode_to_vec(self).windows(TOKEN_PREFIX.len() + 64).any(is_token)
    }
}

impl User {
    /// Returns whether the user's tokens and certificates are accepted.
    pub fn is_enabled(&self) -> bool {
        self.state() == UserState::Enabled
    }
}

impl Role {
    /// Returns whether a grant names a keyspace, which needs cluster version 3.
    pub fn names_keyspace(&self) -> bool {
        self.grants.iter().any(|grant| !grant.keyspace.is_empty())
    }
}

impl Grant {
    /// Returns a grant of `permission` on the keys of database 0 that start with `prefix`.
    pub fn new(permission: Permission, prefix: impl Into<Vec<u8>>) -> Self {
        Self { permission: permission.into(), prefix: prefix.into(), ..Self::default() }
    }

    /// Returns a grant of `permission`, which must be [one for keyspaces](Permission::is_for_keyspace), on
    /// the keyspace `name`.
    pub fn on_keyspace(permission: Permission, name: impl Into<String>) -> Self {
        Self { permission: permission.into(), keyspace: name.into(), ..Self::default() }
    }

    /// Returns whether this grant allows all that `other` does.
    fn covers(&self, other: &Self) -> bool {
        let is_implied =
            (self.permission(), other.permission()) == (Permission::WriteKeyspace, Permission::ReadKeyspace);
        self.permission() == Permission::Admin
            || ((self.permission == other.permission || is_implied)
                && self.keyspace == other.keyspace
                && self.database == other.database
                && other.prefix.starts_with(&self.prefix))
    }
}

impl TokenRecord {
    /// Returns the id that names the token in lists and commands. It is not secret.
    pub fn id(&self) -> u32 {
        token_id(&self.hash)
    }
}

impl Permission {
    /// Returns the permission's name in lower case.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unspecified => "nothing",
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
            Self::Script => "script",
            Self::ReadKeyspace => "read keyspace",
            Self::WriteKeyspace => "read and write keyspace",
        }
    }

    /// Returns whether the permission applies to a keyspace.
    pub fn is_for_keyspace(self) -> bool {
        matches!(self, Self::ReadKeyspace | Self::WriteKeyspace)
    }
}

/// Returns the token that consists of these random bytes.
pub fn format_token(random: [u8; 32]) -> String {
    format!("{TOKEN_PREFIX}{}", hex::encode(random))
}

/// Returns the BLAKE3 hash of the whole text of a token.
pub fn hash_token(token: impl AsRef<[u8]>) -> [u8; TOKEN_HASH_BYTES] {
    blake3::hash(token.as_ref()).into()
}

/// Returns the id of the token with this hash. See [`UserToken::id`].
pub fn token_id(hash: &[u8]) -> u32 {
    hash.first_chunk().copied().map_or(0, u32::from_be_bytes)
}

/// Returns a hex serial number in lower case, without colons and leading zeros, or `None` if it is malformed.
pub fn normalize_serial(serial: &str) -> Option<String> {
    let digits = serial.replace(':', "").to_ascii_lowercase();
    let significant = Some(digits.trim_start_matches('0')).filter(|rest| !rest.is_empty()).unwrap_or("0");
    let is_hex = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    (is_hex && significant.len() <= SERIAL_DIGITS_MAX).then(|| significant.to_owned())
}

/// Checks the name of a role or a user. `what` is `role` or `user`.
///
/// # Errors
/// Returns a message that states the rule. It does not repeat the name, which may be a misplaced token.
pub fn check_name(what: &str, name: &str) -> Result<(), String> {
    let is_valid = name.len() <= NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte));
    if is_valid {
        return Ok(());
    }
    Err(format!(
        "the {what} name is not valid; use 1 to {NAME_BYTES_MAX} ASCII letters, digits and the characters \
         . _ - @, starting with a letter or a digit"
    ))
}

/// Checks the name of a stored user.
///
/// # Errors
/// Fails like [`check_name`], and for [`ROOT`].
pub fn check_user_name(name: &str) -> Result<(), String> {
    check_name("user", name)?;
    if name == ROOT {
        return Err(format!(
            "user {ROOT} is built in: it is always an admin, uses certificates only, and cannot be changed \
             or deleted; for an admin with a token, add another user"
        ));
    }
    Ok(())
}

// The following `Debug` implementations keep hashes out of logs.
impl fmt::Debug for TokenRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "token {:08x} created at {}", self.id(), self.created_ms)
    }
}

impl fmt::Debug for NewUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NewUser")
            .field("name", &self.name)
            .field("roles", &self.roles)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for NewToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NewToken").field("user", &self.user).finish_non_exhaustive()
    }
}

impl fmt::Debug for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Debug for AccessChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.change {
            Some(change) => write!(f, "{change}"),
            None => f.write_str("no change"),
        }
    }
}

impl From<Change> for AccessChange {
    fn from(change: Change) -> Self {
        Self { change: Some(change) }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.permission(), &self.prefix[..]) {
            (permission @ (Permission::Admin | Permission::Script), []) => f.write_str(permission.name()),
            (permission, _) if permission.is_for_keyspace() => {
                write!(f, "{} {}", permission.name(), self.keyspace.escape_default())
            }
            (permission, []) => write!(f, "{} all keys", permission.name()),
            (permission, prefix) => write!(f, "{} \"{}\"", permission.name(), prefix.escape_ascii()),
        }?;
        if self.database == 0 { Ok(()) } else { write!(f, " in database {}", self.database) }
    }
}

/// Describes the change for an audit log, without any hash.
impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The change has not been validated, so a name may be huge or be a misplaced token. The output has
        // only valid names, and no more roles or grants than the limits allow.
        fn name(name: &str) -> &str {
            if check_name("", name).is_ok() { name } else { "(invalid)" }
        }
        let serial = |serial: &str| normalize_serial(serial).unwrap_or_else(|| "(invalid)".to_owned());
        let grants = |role: &Role| {
            let is_short = |grant: &&Grant| grant.prefix.len() + grant.keyspace.len() <= PREFIX_BYTES_MAX;
            let grants = role.grants.iter().take(ROLE_GRANTS_MAX).filter(is_short);
            grants.map(Grant::to_string).collect::<Vec<_>>().join(", ")
        };
        match self {
            Self::AddUser(user) => {
                let roles: Vec<_> = user.roles.iter().take(USER_ROLES_MAX).map(|role| name(role)).collect();
                write!(f, "add user {} with roles [{}]", name(&user.name), roles.join(", "))
            }
            Self::DeleteUser(user) => write!(f, "delete user {}", name(user)),
            Self::EnableUser(user) => write!(f, "enable user {}", name(user)),
            Self::DisableUser(user) => write!(f, "disable user {}", name(user)),
            Self::EnableRestored(_) => f.write_str("enable all restored users"),
            Self::GrantRole(it) => write!(f, "grant role {} to user {}", name(&it.role), name(&it.user)),
            Self::RevokeRole(it) => write!(f, "revoke role {} from user {}", name(&it.role), name(&it.user)),
            Self::AddToken(it) => {
                write!(f, "add token {:08x} to user {}", token_id(&it.hash), name(&it.user))
            }
            Self::RevokeToken(it) => write!(f, "revoke token {:08x} of user {}", it.id, name(&it.user)),
            Self::AddRole(role) => write!(f, "add role {} with grants [{}]", name(&role.name), grants(role)),
            Self::DeleteRole(role) => write!(f, "delete role {}", name(role)),
            Self::Grant(role) => write!(f, "grant [{}] to role {}", grants(role), name(&role.name)),
            Self::Revoke(role) => write!(f, "revoke [{}] from role {}", grants(role), name(&role.name)),
            Self::RevokeCertificate(number) => write!(f, "revoke certificate {}", serial(number)),
            Self::UnrevokeCertificate(number) => write!(f, "unrevoke certificate {}", serial(number)),
            Self::ImportRules(rules) => {
                write!(f, "import {} users and {} roles from a backup", rules.users.len(), rules.roles.len())
            }
        }
    }
}
