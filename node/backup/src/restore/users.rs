//! Restores the users, roles and revoked certificates of a backup, and says what became of them.
//!
//! The controller admits none of the backup's users until an admin enables them, and keeps the users and
//! roles that the cluster already has. An open cluster takes the data of a secure one only on request.

use std::collections::BTreeSet;

use flotilla_cloud_migration::Standby;
use flotilla_dump::{Manifest, ManifestAccess, ManifestError};
use flotilla_node_data::replica::reconciler::ActionError;
use flotilla_objstore::ObjstoreError;
use flotilla_proto::ctrl_v1::access::{Change, Origin, User, UserState};
use flotilla_proto::ctrl_v1::{AccessRules, Code};
use flotilla_proto::restore_v1::RunRequest;
use flotilla_types::cluster_version::{NONE, THIRD};
use flotilla_types::wire::decode_strict;

use super::{RestoreError, retry};
use crate::BackupContext;

/// The number of names after which a note abbreviates its list.
const NAMES_SHOWN_MAX: usize = 20;

/// Returns the rules of a manifest or a point, or `None` if the dumped cluster was open and had none.
///
/// # Errors
/// Fails if they are corrupt.
pub fn rules_of(access: Option<&ManifestAccess>) -> Result<Option<AccessRules>, RestoreError> {
    let decode = |bytes: Vec<u8>| {
        let malformed = |error| ManifestError::Malformed(format!("its access rules do not decode ({error})"));
        decode_strict::<AccessRules>(bytes.into()).map_err(malformed)
    };
    let rules = access.map(|access| access.bytes().and_then(decode));
    let mut rules = rules.transpose().map_err(ObjstoreError::from)?;
    if let Some(rules) = rules.as_mut().filter(|rules| rules.origin() == Origin::Unspecified) {
        rules.set_origin(Origin::Unrecorded);
    }
    Ok(rules)
}

/// Returns `rules` as a controller of cluster version `version` can take them.
///
/// # Errors
/// Fails if that would lose the record of deleted users.
pub fn for_version(mut rules: AccessRules, version: u32) -> Result<AccessRules, RestoreError> {
    if version < THIRD {
        rules.set_origin(Origin::Unspecified);
        if rules.needs_third_version() {
            return Err(RestoreError::Refused(format!(
                "the backup's users need cluster version {THIRD}, but this cluster has {version}; upgrade its \
                 nodes and run `flotilla ctl finalize`"
            )));
        }
    }
    Ok(rules)
}

/// Checks that restoring a backup with these `rules` admits no user by accident. It changes nothing.
///
/// # Errors
/// Fails if the backup was secured and this cluster is open, unless `request` accepts that. Before cluster
/// version 3, it also fails if a name would give a user more rights.
pub async fn check(
    context: &BackupContext,
    request: &RunRequest,
    rules: Option<&AccessRules>,
) -> Result<(), RestoreError> {
    let Some(backup) = rules else { return Ok(()) };
    if backup.was_secured() {
        check_enforced(context, request, backup.origin() == Origin::Secure)?;
    }
    check_names(context, backup).await
}

/// Fails if the controller, which renames nothing before cluster version 3, would give a user more rights.
///
/// # Errors
/// Also fails if the controller is unreachable.
pub async fn check_names(context: &BackupContext, backup: &AccessRules) -> Result<(), RestoreError> {
    let version = cluster_version(context);
    if version == NONE || version >= THIRD {
        return Ok(());
    }
    let backup = for_version(backup.clone(), version)?;
    let read = || async { context.controller.get_access().await.map_err(|status| unreachable(&status)) };
    let own = retry(context, || Box::pin(read())).await?.rules.unwrap_or_default();
    let role = own.colliding_roles(&backup).next().map(|role| format!("role {}", role.name));
    let user = own.users.iter().find(|user| own.outranks_namesake(&user.name, &backup));
    match role.or(user.map(|user| format!("user {}", user.name))) {
        None => Ok(()),
        Some(name) => Err(RestoreError::Refused(format!(
            "this cluster has its own, different {name}, whose rights a user of the backup would get; delete \
             it, or upgrade the nodes and run `flotilla ctl finalize`"
        ))),
    }
}

/// Like [`check`] for the point that `standby` holds, without reading the backup.
///
/// # Errors
/// Fails if the point was secured and this cluster is open, unless `request` accepts that.
pub fn check_promotion(
    context: &BackupContext,
    request: &RunRequest,
    standby: &Standby,
) -> Result<(), RestoreError> {
    if counts_as_secured(standby) {
        check_enforced(context, request, standby.secured.is_some())?;
    }
    Ok(())
}

fn counts_as_secured(standby: &Standby) -> bool {
    standby.secured.unwrap_or_else(|| has_rules(standby))
}

/// Returns whether [`check_names`] could refuse the rules of the point that `standby` holds.
pub fn needs_name_check(context: &BackupContext, standby: &Standby) -> bool {
    let own = context.topology.current().access.unwrap_or_default();
    has_rules(standby) && may_collide(&own, &standby.access_digest, cluster_version(context))
}

fn has_rules(standby: &Standby) -> bool {
    !standby.access_digest.is_empty() && standby.access_digest != AccessRules::default().digest()
}

/// Returns whether a controller of cluster version `version` could mix up its `own` names with those of the
/// rules that have `digest`.
fn may_collide(own: &AccessRules, digest: &str, version: u32) -> bool {
    version < THIRD && !(own.users.is_empty() && own.roles.is_empty()) && own.digest() != digest
}

/// Checks that a recovery does not load another cluster's secured data into an open cluster.
///
/// # Errors
/// Fails if it would, or if the backup's rules are corrupt.
pub fn check_refill(context: &BackupContext, manifest: &Manifest) -> Result<(), RestoreError> {
    let was_secured = rules_of(manifest.access.as_ref())?.is_some_and(|rules| rules.was_secured());
    // The nodes of this cluster have needed --insecure to run open since its own backup.
    if was_secured
        && !context.options.enforce_access
        && manifest.cluster != context.options.cluster.to_string()
    {
        return Err(RestoreError::Refused(
            "the backup is of another, secure cluster, but this cluster is open and would serve its data to \
             anyone; start the nodes with --certs-dir, or use a backup of this cluster"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Fails if secured data would be served open. `is_certain` says that the backup records its security.
fn check_enforced(
    context: &BackupContext,
    request: &RunRequest,
    is_certain: bool,
) -> Result<(), RestoreError> {
    if context.options.enforce_access || request.insecure {
        return Ok(());
    }
    let cause =
        if is_certain { "is of a secure cluster" } else { "has access rules, so it counts as secured" };
    Err(RestoreError::Refused(format!(
        "the backup {cause}, but this cluster is open and would serve its data to anyone; use a secure \
         cluster (nodes with --certs-dir, or `flotilla up --secure`), or add --insecure to this command"
    )))
}

fn cluster_version(context: &BackupContext) -> u32 {
    context.topology.current().config.cluster_version
}

fn unreachable(status: &tonic::Status) -> RestoreError {
    ActionError(format!("the controller is unreachable: {}", status.message())).into()
}

/// Adds `rules` to the controller's. It is idempotent, and needs an open restore.
///
/// # Errors
/// Fails if the controller is unreachable, if the rules are invalid, if the result would exceed a limit, or
/// if an admin has added a name since [`check`] that it refuses.
pub async fn import(context: &BackupContext, rules: &AccessRules) -> Result<(), RestoreError> {
    Box::pin(check_names(context, rules)).await?;
    let change = Change::ImportRules(for_version(rules.clone(), cluster_version(context))?).into();
    let send =
        || async { context.controller.change_access(&change).await.map_err(|status| unreachable(&status)) };
    let response = retry(context, || Box::pin(send())).await?;
    match response.code() {
        Code::Ok => Ok(()),
        Code::TooMany => Err(RestoreError::TooManyUsers(response.message)),
        _ => Err(RestoreError::Refused(response.message)),
    }
}

/// Tells the operator, in complete sentences, what became of the `backup`'s users and roles.
pub async fn notes(context: &BackupContext, backup: &AccessRules) -> Vec<String> {
    const ADVICE: &str = "The backup may be older than a revocation, so review them with `flotilla user list` \
                          and `flotilla role list`, then run `flotilla user enable --restored`.";
    let Ok(response) = context.controller.get_access().await else {
        return vec![format!("The backup's users are refused until an admin enables them. {ADVICE}")];
    };
    let current = response.rules.unwrap_or_default();
    let is_waiting = |user: &&User| user.state() == UserState::Restored;
    let waiting = list(current.users.iter().filter(is_waiting).map(|user| &user.name));
    let differs = |user: &&User| {
        let own = current.user(&user.name);
        own.is_some_and(|own| own.tokens != user.tokens || grants(&current, own) != grants(backup, user))
    };
    let users = list(backup.users.iter().filter(differs).map(|user| &user.name));
    let roles = backup.roles.iter().filter(|role| current.role(&role.name).is_some_and(|own| own != *role));
    let roles = list(roles.map(|role| &role.name));
    let is_cut_off =
        |user: &&User| current.certificate_cutoff_ms(&user.name) > backup.certificate_cutoff_ms(&user.name);
    let cut_off = list(backup.users.iter().filter(is_cut_off).map(|user| &user.name));
    let fate = match cluster_version(context) {
        THIRD.. => "Restored users have the backup's instead, as NAME.restored.",
        _ => "Restored users get them too.",
    };
    let open = "This cluster is open: it does not enforce the backup's users and roles, so anyone who reaches \
                a node can read and change the restored data.";
    let notes = [
        waiting.map(|names| format!("These users are restored, but not enabled: {names}. {ADVICE}")),
        users.map(|names| format!("This cluster keeps its own, different users of these names: {names}.")),
        roles.map(|names| format!("This cluster keeps its own, different roles of these names: {names}. {fate}")),
        cut_off.map(|names| {
            format!(
                "Certificates for these names may be another user's, and are refused until you issue new ones: \
                 {names}."
            )
        }),
        (!response.enforced).then(|| open.to_owned()),
    ];
    notes.into_iter().flatten().collect()
}

/// Returns what `user` may do, whatever its roles are called.
fn grants(rules: &AccessRules, user: &User) -> BTreeSet<String> {
    rules.grants(user).map(ToString::to_string).collect()
}

/// Joins `names`, or returns `None` if there are none.
fn list<'a>(mut names: impl Iterator<Item = &'a String>) -> Option<String> {
    let shown: Vec<&str> = names.by_ref().take(NAMES_SHOWN_MAX).map(String::as_str).collect();
    match names.count() {
        _ if shown.is_empty() => None,
        0 => Some(shown.join(", ")),
        more => Some(format!("{} and {more} more", shown.join(", "))),
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::ctrl_v1::access::Role;
    use flotilla_types::cluster_version::SECOND;

    use super::*;

    #[test]
    fn point_with_rules_counts_as_secured_unless_it_records_an_open_source() {
        let roles = vec![Role { name: "reader".to_owned(), grants: Vec::new() }];
        let access_digest = AccessRules { roles, ..AccessRules::default() }.digest();
        let unrecorded = Standby { access_digest, ..Standby::default() };
        assert!(counts_as_secured(&unrecorded));
        assert!(!counts_as_secured(&Standby { secured: Some(false), ..unrecorded }));
        assert!(!counts_as_secured(&Standby::default()));
        assert!(counts_as_secured(&Standby { secured: Some(true), ..Standby::default() }));
    }

    #[test]
    fn unread_rules_may_collide_only_with_other_own_names_before_version_3() {
        let with_role = |name: &str| AccessRules {
            roles: vec![Role { name: name.to_owned(), grants: Vec::new() }],
            ..AccessRules::default()
        };
        let digest = with_role("theirs").digest();
        assert!(may_collide(&with_role("ours"), &digest, SECOND));
        assert!(!may_collide(&with_role("ours"), &digest, THIRD));
        assert!(!may_collide(&with_role("theirs"), &digest, SECOND));
        assert!(!may_collide(&AccessRules::default(), &digest, SECOND));
    }
}
