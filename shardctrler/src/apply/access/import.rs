//! Adds the rules of a backup to those of the cluster.
//!
//! A name may mean different things in the two. From cluster version 3 on, no credential gains a right by
//! that:
//!
//! | both have a | result |
//! |---|---|
//! | role, with different grants | the backup's users get theirs under another name |
//! | user | the cluster keeps its own; if that one may do more, the name's certificates so far are refused |
//! | name, of which one has deleted the user | the deleted user's certificates are refused |

use std::collections::BTreeSet;

use flotilla_types::cluster_version::THIRD;

use super::{cutoffs, insert_sorted, validate};
use crate::api::AccessRules;
use crate::api::access::{NAME_BYTES_MAX, Origin, Role, UserState};
use crate::refusal::Refusal;

/// Adds what `rules` lacks from `foreign`, without changing an existing user's roles or tokens. The backup's
/// enabled users get the state `enabled`, which admits them only in a cutover.
///
/// A backup may be older than a revocation, and anyone who can write to its bucket can edit it. Its
/// revoked serial numbers and cutoffs are added as they are, so an edited backup can lock certificates out.
pub(super) fn import(
    rules: &mut AccessRules,
    foreign: &AccessRules,
    enabled: UserState,
    version: u32,
    now_ms: u64,
) -> Result<(), Refusal> {
    let invalid = |refusal: Refusal| {
        Refusal::invalid(format!("the backup's users and roles are not valid ({})", refusal.message))
    };
    let mut backup = validate(foreign).map_err(invalid)?;
    if version >= THIRD {
        if foreign.origin() == Origin::Unrecorded && foreign.revision > 0 {
            backup.unrecorded_until_ms = cutoffs::at(now_ms);
        }
        merge_cutoffs(rules, &backup, now_ms);
        rename_colliding_roles(rules, &mut backup);
    }
    backup.roles.retain(|role| rules.role(&role.name).is_none());
    backup.users.retain(|user| rules.user(&user.name).is_none());
    let hashes: BTreeSet<_> = rules.users.iter().flat_map(|user| &user.tokens).map(|it| &it.hash).collect();
    for user in &mut backup.users {
        user.tokens.retain(|token| !hashes.contains(&token.hash));
        if user.is_enabled() {
            user.set_state(enabled);
        }
    }
    rules.roles.append(&mut backup.roles);
    rules.roles.sort_by(|a, b| a.name.cmp(&b.name));
    rules.users.append(&mut backup.users);
    rules.users.sort_by(|a, b| a.name.cmp(&b.name));
    backup.revoked_serials.into_iter().for_each(|serial| insert_sorted(&mut rules.revoked_serials, serial));
    cutoffs::trim(rules);
    Ok(())
}

fn merge_cutoffs(rules: &mut AccessRules, backup: &AccessRules, now_ms: u64) {
    for user in &backup.users {
        let cutoff_ms = match rules.user(&user.name) {
            None => rules.dropped_cutoff_ms,
            // Nothing tells the certificates of the two users apart.
            Some(_) if rules.outranks_namesake(&user.name, backup) => cutoffs::at(now_ms),
            Some(_) => 0,
        };
        cutoffs::raise(rules, &user.name, cutoff_ms);
    }
    for cutoff in &backup.certificate_cutoffs {
        cutoffs::raise(rules, &cutoff.user, cutoff.issued_until_ms);
    }
    rules.dropped_cutoff_ms = rules.dropped_cutoff_ms.max(backup.dropped_cutoff_ms);
    rules.unrecorded_until_ms = rules.unrecorded_until_ms.max(backup.unrecorded_until_ms);
    cutoffs::resolve_unknown(rules, now_ms);
}

fn rename_colliding_roles(own: &AccessRules, backup: &mut AccessRules) {
    let colliding: Vec<Role> = own.colliding_roles(backup).cloned().collect();
    for role in colliding {
        let is_free = |name: &String| own.role(name).is_none() && backup.role(name).is_none();
        let mut names = (1..=u32::MAX).map(|attempt| restored_name(&role.name, attempt));
        let name = names.find(is_free).expect("there are fewer roles than names");
        for user in backup.users.iter_mut().filter(|user| user.roles.contains(&role.name)) {
            user.roles.retain(|it| *it != role.name);
            insert_sorted(&mut user.roles, name.clone());
        }
        let index = backup.roles.partition_point(|it| it.name < name);
        backup.roles.insert(index, Role { name, grants: role.grants });
    }
}

/// Returns `NAME.restored`, then `NAME.restored2` and so on. A long name is shortened to fit.
fn restored_name(name: &str, attempt: u32) -> String {
    let suffix = if attempt == 1 { ".restored".to_owned() } else { format!(".restored{attempt}") };
    name.chars().take(NAME_BYTES_MAX - suffix.len()).chain(suffix.chars()).collect()
}
