//! Restores the users, roles and revoked certificates of a backup, and says what became of them.
//!
//! The controller admits none of the backup's users until an admin enables them, and keeps the users and
//! roles that the cluster already has.

use flotilla_dump::{ManifestAccess, ManifestError};
use flotilla_node_data::replica::reconciler::ActionError;
use flotilla_objstore::ObjstoreError;
use flotilla_proto::ctrl_v1::access::{Change, User, UserState};
use flotilla_proto::ctrl_v1::{AccessRules, Code};
use flotilla_types::wire::decode_strict;

use super::{RestoreError, retry};
use crate::BackupContext;

/// The number of names after which a note abbreviates its list.
const NAMES_SHOWN_MAX: usize = 20;

/// Returns the rules of a manifest or a point, or `None` if the dumped cluster had none.
///
/// # Errors
/// Fails if they are corrupt.
pub fn rules_of(access: Option<&ManifestAccess>) -> Result<Option<AccessRules>, RestoreError> {
    let decode = |bytes: Vec<u8>| {
        let malformed = |error| ManifestError::Malformed(format!("its access rules do not decode ({error})"));
        decode_strict::<AccessRules>(bytes.into()).map_err(malformed)
    };
    let rules = access.map(|access| access.bytes().and_then(decode));
    Ok(rules.transpose().map_err(ObjstoreError::from)?)
}

/// Adds `rules` to the controller's. It is idempotent, and needs an open restore.
///
/// # Errors
/// Fails if the controller is unreachable, if the rules are invalid, or if the result would exceed a limit.
pub async fn import(context: &BackupContext, rules: &AccessRules) -> Result<(), RestoreError> {
    let change = Change::ImportRules(rules.clone()).into();
    let send = || async {
        let response = context.controller.change_access(&change).await;
        Ok(response
            .map_err(|status| ActionError(format!("the controller is unreachable: {}", status.message())))?)
    };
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
        current.user(&user.name).is_some_and(|own| own.roles != user.roles || own.tokens != user.tokens)
    };
    let users = list(backup.users.iter().filter(differs).map(|user| &user.name));
    let roles = backup.roles.iter().filter(|role| current.role(&role.name).is_some_and(|own| own != *role));
    let roles = list(roles.map(|role| &role.name));
    let open = "This cluster is open: it does not enforce the backup's users and roles, so anyone who reaches \
                a node can read and change the restored data.";
    let notes = [
        waiting.map(|names| format!("These users are restored, but not enabled: {names}. {ADVICE}")),
        users.map(|names| format!("This cluster keeps its own, different users of these names: {names}.")),
        roles.map(|names| {
            format!("This cluster keeps its own, different roles of these names, also for restored users: {names}.")
        }),
        (!response.enforced).then(|| open.to_owned()),
    ];
    notes.into_iter().flatten().collect()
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
