//! The Access command, which changes users, roles and revoked certificates.
//!
//! A change is made on a copy of the rules, which is stored only if it is within all limits. Nothing pauses
//! these commands, and no limit refuses one that takes a permission or a token away.

mod cutoffs;
mod import;

use flotilla_types::cluster_version::THIRD;
use flotilla_types::keys::{DATABASES, RESERVED_MESSAGE, check_keyspace_name, is_reserved};
use prost::Message;

use crate::api::access::{
    AccessChange, CERTIFICATE_CUTOFFS_MAX, Change, Grant, NewUser, PREFIX_BYTES_MAX, Permission,
    REVOKED_SERIALS_MAX, ROLE_GRANTS_MAX, ROLES_MAX, RULES_BYTES_MAX, Role, SERIAL_DIGITS_MAX,
    TOKEN_HASH_BYTES, TokenRecord, USER_ROLES_MAX, USER_TOKENS_MAX, USERS_MAX, User, UserRole, UserState,
    UserToken, check_name, check_user_name, normalize_serial, token_id,
};
use crate::api::{AccessRules, Code};
use crate::refusal::{CommandOutput, CommandResult, Refusal, ensure};
use crate::write_batch::CtrlerWriteBatch;

/// Applies one change. Writes nothing if the rules already are as requested.
pub(crate) fn change(
    batch: &mut CtrlerWriteBatch<'_, '_, '_>,
    request: &AccessChange,
    now_ms: u64,
) -> CommandResult {
    let unknown = || Refusal::invalid("change: the request names no known change to users or roles; set one");
    let change = request.change.as_ref().ok_or_else(unknown)?;
    if matches!(change, Change::ImportRules(_))
        && !batch.latest_restore.as_ref().is_some_and(|it| it.is_open())
    {
        return Err(Refusal::refused("users are imported only by an open restore; run flotilla restore"));
    }
    let mut rules = (*batch.access).clone();
    let version = batch.latest_config.cluster_version;
    cutoffs::resolve_unknown(&mut rules, now_ms);
    edit(&mut rules, change, version, now_ms)?;
    check_limits(&rules)?;
    store(batch, rules);
    Ok(CommandOutput { token: batch.access.revision, ..CommandOutput::default() })
}

/// Replaces the rules with an edited copy, if that differs.
pub(super) fn store(batch: &mut CtrlerWriteBatch<'_, '_, '_>, mut rules: AccessRules) {
    if rules != *batch.access {
        rules.revision += 1;
        batch.put_access(rules);
    }
}

/// Notes that the cluster has reached version 3, before which deleting a user left no cutoff.
pub(super) fn begin_recording_deletions(batch: &mut CtrlerWriteBatch<'_, '_, '_>, now_ms: u64) {
    if batch.access.revision > 0 {
        let rules = AccessRules { unrecorded_until_ms: cutoffs::at(now_ms), ..(*batch.access).clone() };
        store(batch, rules);
    }
}

/// Returns the rules with those of a backup added. The users that were enabled in it get the state `enabled`.
pub(super) fn merged(
    batch: &CtrlerWriteBatch<'_, '_, '_>,
    backup: &AccessRules,
    enabled: UserState,
    now_ms: u64,
) -> Result<AccessRules, Refusal> {
    let mut rules = (*batch.access).clone();
    import::import(&mut rules, backup, enabled, batch.latest_config.cluster_version, now_ms)?;
    check_limits(&rules)?;
    Ok(rules)
}

fn edit(rules: &mut AccessRules, change: &Change, version: u32, now_ms: u64) -> Result<(), Refusal> {
    match change {
        Change::AddUser(user) => {
            add_user(rules, user, now_ms)?;
            let cutoff_ms = rules.dropped_cutoff_ms.max(rules.unrecorded_until_ms);
            cutoffs::raise(rules, &user.name, cutoff_ms);
            cutoffs::trim(rules);
        }
        Change::DeleteUser(name) => {
            user_mut(rules, name)?;
            rules.users.retain(|user| user.name != *name);
            if version >= THIRD {
                cutoffs::raise(rules, name, cutoffs::at(now_ms));
                cutoffs::trim(rules);
            }
        }
        Change::EnableUser(name) => user_mut(rules, name)?.set_state(UserState::Enabled),
        Change::DisableUser(name) => user_mut(rules, name)?.set_state(UserState::Disabled),
        Change::EnableRestored(_) => {
            let restored = rules.users.iter_mut().filter(|user| user.state() == UserState::Restored);
            restored.for_each(|user| user.set_state(UserState::Enabled));
        }
        Change::GrantRole(UserRole { user, role }) => grant_role(rules, user, role)?,
        Change::RevokeRole(UserRole { user, role }) => {
            check_name("role", role).map_err(Refusal::invalid)?;
            let missing = || format!("user {user} does not have role {role}; see flotilla user list");
            remove(&mut user_mut(rules, user)?.roles, |it| it == role, missing)?;
        }
        Change::AddToken(token) => add_token(rules, &token.user, &token.hash, now_ms)?,
        Change::RevokeToken(UserToken { user, id }) => {
            let missing = || format!("user {user} has no token {id:08x}; see flotilla user list");
            remove(&mut user_mut(rules, user)?.tokens, |token| token.id() == *id, missing)?;
        }
        Change::AddRole(role) => add_role(rules, role)?,
        Change::DeleteRole(name) => {
            role_mut(rules, name)?;
            rules.roles.retain(|role| role.name != *name);
            rules.users.iter_mut().for_each(|user| user.roles.retain(|role| role != name));
        }
        Change::Grant(role) => add_grants(role_mut(rules, &role.name)?, &role.grants)?,
        Change::Revoke(role) => remove_grants(role_mut(rules, &role.name)?, &role.grants)?,
        Change::RevokeCertificate(serial) => insert_sorted(&mut rules.revoked_serials, parse_serial(serial)?),
        Change::UnrevokeCertificate(serial) => {
            let serial = parse_serial(serial)?;
            let missing = || format!("certificate {serial} is not revoked; see flotilla user list");
            remove(&mut rules.revoked_serials, |it| *it == serial, missing)?;
        }
        Change::ImportRules(backup) => import::import(rules, backup, UserState::Restored, version, now_ms)?,
    }
    Ok(())
}

fn user_mut<'r>(rules: &'r mut AccessRules, name: &str) -> Result<&'r mut User, Refusal> {
    check_user_name(name).map_err(Refusal::invalid)?;
    let missing = || Refusal::not_found(format!("there is no user {name}; see flotilla user list"));
    rules.users.iter_mut().find(|user| user.name == name).ok_or_else(missing)
}

fn role_mut<'r>(rules: &'r mut AccessRules, name: &str) -> Result<&'r mut Role, Refusal> {
    check_name("role", name).map_err(Refusal::invalid)?;
    let missing = || Refusal::not_found(format!("there is no role {name}; see flotilla role list"));
    rules.roles.iter_mut().find(|role| role.name == name).ok_or_else(missing)
}

fn insert_sorted(items: &mut Vec<String>, item: String) {
    if let Err(index) = items.binary_search(&item) {
        items.insert(index, item);
    }
}

/// Removes the item that `is_match` selects. Its absence is a refusal, so that a mistyped revocation does not
/// look like a success.
fn remove<T>(
    items: &mut Vec<T>,
    is_match: impl Fn(&T) -> bool,
    missing: impl FnOnce() -> String,
) -> Result<(), Refusal> {
    items.remove(items.iter().position(is_match).ok_or_else(|| Refusal::not_found(missing()))?);
    Ok(())
}

fn at_most(count: usize, limit: usize, what: &str, advice: &str) -> Result<(), Refusal> {
    if count <= limit {
        return Ok(());
    }
    Err(Refusal::too_many(format!("there would be {count} {what}, but the limit is {limit}; {advice}")))
}

fn add_user(rules: &mut AccessRules, new: &NewUser, now_ms: u64) -> Result<(), Refusal> {
    let name = &new.name;
    check_user_name(name).map_err(Refusal::invalid)?;
    let Err(index) = rules.users.binary_search_by(|user| user.name.cmp(name)) else {
        let message =
            format!("user {name} already exists; for a new token, run flotilla user add-token {name}");
        return Err(Refusal::new(Code::AlreadyExists, message));
    };
    at_most(new.roles.len(), USER_ROLES_MAX, &format!("roles of user {name}"), "merge some roles")?;
    let user = User { name: name.clone(), state: UserState::Enabled.into(), ..User::default() };
    rules.users.insert(index, user);
    new.roles.iter().try_for_each(|role| grant_role(rules, name, role))?;
    if new.token_hash.is_empty() { Ok(()) } else { add_token(rules, name, &new.token_hash, now_ms) }
}

fn grant_role(rules: &mut AccessRules, name: &str, role: &str) -> Result<(), Refusal> {
    role_mut(rules, role)?;
    let roles = &mut user_mut(rules, name)?.roles;
    insert_sorted(roles, role.to_owned());
    at_most(roles.len(), USER_ROLES_MAX, &format!("roles of user {name}"), "merge some roles")
}

fn add_token(rules: &mut AccessRules, name: &str, hash: &[u8], created_ms: u64) -> Result<(), Refusal> {
    ensure(hash.len() == TOKEN_HASH_BYTES, || {
        format!("the token's hash has {} bytes; send the {TOKEN_HASH_BYTES}-byte BLAKE3 hash", hash.len())
    })?;
    let is_in_use = rules.token_owner(hash).is_some();
    let tokens = &mut user_mut(rules, name)?.tokens;
    if is_in_use || tokens.iter().any(|token| token.id() == token_id(hash)) {
        let message = format!("token {:08x} already exists; generate another one", token_id(hash));
        return Err(Refusal::new(Code::AlreadyExists, message));
    }
    tokens.push(TokenRecord { hash: hash.to_vec(), created_ms });
    let advice = "revoke one with flotilla user revoke-token";
    at_most(tokens.len(), USER_TOKENS_MAX, &format!("tokens of user {name}"), advice)
}

fn add_role(rules: &mut AccessRules, new: &Role) -> Result<(), Refusal> {
    let name = &new.name;
    check_name("role", name).map_err(Refusal::invalid)?;
    let Err(index) = rules.roles.binary_search_by(|role| role.name.cmp(name)) else {
        let message = format!("role {name} already exists; to extend it, run flotilla role grant {name}");
        return Err(Refusal::new(Code::AlreadyExists, message));
    };
    rules.roles.insert(index, Role { name: name.clone(), grants: Vec::new() });
    add_grants(&mut rules.roles[index], &new.grants)
}

fn check_grant(grant: &Grant) -> Result<(), Refusal> {
    if !grant.keyspace.is_empty() {
        let is_whole = grant.prefix.is_empty() && grant.database == 0;
        ensure(grant.permission().is_for_keyspace() && is_whole, || {
            "a grant on a keyspace covers all of it; use READ_KEYSPACE or WRITE_KEYSPACE, without a prefix \
             or a database"
                .into()
        })?;
        return check_keyspace_name(&grant.keyspace).map_err(Refusal::invalid);
    }
    // Stored logs may hold this refusal for the numbers that keyspace permissions have now.
    ensure(grant.permission() != Permission::Unspecified && !grant.permission().is_for_keyspace(), || {
        format!("permission {} is unknown; use read, write, script or admin", grant.permission)
    })?;
    ensure(grant.permission() != Permission::Admin || grant.prefix.is_empty(), || {
        "admin applies to the whole cluster, so its prefix must be empty; use read and write for a prefix"
            .into()
    })?;
    ensure(grant.permission() != Permission::Script || grant.prefix.is_empty(), || {
        "script names no keys, so its prefix must be empty; read and write say which keys a script may use"
            .into()
    })?;
    ensure(grant.database < u32::from(DATABASES), || {
        format!("database {} does not exist; use 0 to {}", grant.database, DATABASES - 1)
    })?;
    ensure(
        grant.database == 0 || matches!(grant.permission(), Permission::Read | Permission::Write),
        || format!("{} applies to all databases; leave the database out", grant.permission().name()),
    )?;
    ensure(!is_reserved(&grant.prefix), || RESERVED_MESSAGE.into())?;
    ensure(grant.prefix.len() <= PREFIX_BYTES_MAX, || {
        format!("a prefix has {} bytes, but the limit is {PREFIX_BYTES_MAX}; shorten it", grant.prefix.len())
    })
}

fn add_grants(role: &mut Role, grants: &[Grant]) -> Result<(), Refusal> {
    grants.iter().try_for_each(check_grant)?;
    role.grants.extend_from_slice(grants);
    role.grants.sort_by(|a, b| {
        (&a.keyspace, a.database, &a.prefix, a.permission).cmp(&(
            &b.keyspace,
            b.database,
            &b.prefix,
            b.permission,
        ))
    });
    role.grants.dedup();
    let advice = "use shorter prefixes or another role";
    at_most(role.grants.len(), ROLE_GRANTS_MAX, &format!("grants of role {}", role.name), advice)
}

fn remove_grants(role: &mut Role, grants: &[Grant]) -> Result<(), Refusal> {
    grants.iter().try_for_each(check_grant)?;
    if let Some(grant) = grants.iter().find(|grant| !role.grants.contains(grant)) {
        let message = format!("role {} has no grant {grant}; see flotilla role list", role.name);
        return Err(Refusal::not_found(message));
    }
    role.grants.retain(|grant| !grants.contains(grant));
    Ok(())
}

fn parse_serial(serial: &str) -> Result<String, Refusal> {
    normalize_serial(serial).ok_or_else(|| {
        let rule = format!("use up to {SERIAL_DIGITS_MAX} hex digits, as flotilla cert list shows them");
        Refusal::invalid(format!("the serial number is not valid; {rule}"))
    })
}

/// Checks that `user` has at most one keyspace, because an etcd client has no way to choose one.
fn check_one_keyspace(rules: &AccessRules, user: &User) -> Result<(), Refusal> {
    let mut names = rules.grants(user).map(|grant| &grant.keyspace).filter(|name| !name.is_empty());
    let Some(first) = names.next() else { return Ok(()) };
    let Some(second) = names.find(|name| *name != first) else { return Ok(()) };
    Err(Refusal::refused(format!(
        "user {} would have the keyspaces {first} and {second}, but an etcd client reaches only one; revoke \
         the earlier grant first, or add another user",
        user.name
    )))
}

/// Checks the limits on the rules as a whole.
fn check_limits(rules: &AccessRules) -> Result<(), Refusal> {
    at_most(rules.users.len(), USERS_MAX, "users", "delete unused ones")?;
    at_most(rules.roles.len(), ROLES_MAX, "roles", "delete unused ones")?;
    let advice = "remove expired ones with flotilla user revoke-cert --cancel, or rotate the CA";
    at_most(rules.revoked_serials.len(), REVOKED_SERIALS_MAX, "revoked certificates", advice)?;
    let cutoffs = rules.certificate_cutoffs.len();
    at_most(cutoffs, CERTIFICATE_CUTOFFS_MAX, "names of deleted users", "the rules are corrupt")?;
    // A user counts as if it had the longest state, so that enabling one cannot exceed the limit.
    let users = rules.users.iter().map(|user| user.encoded_len() + if user.state == 0 { 2 } else { 0 });
    let bytes = users.chain(rules.roles.iter().map(Role::encoded_len)).sum();
    at_most(bytes, RULES_BYTES_MAX, "bytes of users and roles", "delete unused ones")?;
    rules.users.iter().try_for_each(|user| check_one_keyspace(rules, user))
}

/// Returns rules from a backup or a recovery plan in canonical form, with revision 0 and no origin. They
/// pass the same checks as rules that were built by commands.
pub(crate) fn validate(foreign: &AccessRules) -> Result<AccessRules, Refusal> {
    check_limits(foreign)?;
    let AccessRules { dropped_cutoff_ms, unrecorded_until_ms, .. } = *foreign;
    let mut rules = AccessRules { dropped_cutoff_ms, unrecorded_until_ms, ..AccessRules::default() };
    for cutoff in &foreign.certificate_cutoffs {
        check_user_name(&cutoff.user).map_err(Refusal::invalid)?;
        cutoffs::raise(&mut rules, &cutoff.user, cutoff.issued_until_ms);
    }
    foreign.roles.iter().try_for_each(|role| add_role(&mut rules, role))?;
    for user in &foreign.users {
        let new = NewUser { name: user.name.clone(), roles: user.roles.clone(), token_hash: Vec::new() };
        add_user(&mut rules, &new, 0)?;
        user_mut(&mut rules, &user.name)?.set_state(user.state());
        for token in &user.tokens {
            add_token(&mut rules, &user.name, &token.hash, token.created_ms)?;
        }
    }
    for serial in &foreign.revoked_serials {
        insert_sorted(&mut rules.revoked_serials, parse_serial(serial)?);
    }
    Ok(rules)
}
