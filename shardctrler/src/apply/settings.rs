//! The Configure command, which changes one cluster setting.

use crate::api::command::Configure;
use crate::api::settings::{SETTINGS, Setting};
use crate::api::{GroupRecord, GroupState};
use crate::redundancy;
use crate::refusal::{CommandOutput, CommandResult, Refusal};
use crate::write_batch::CtrlerWriteBatch;

/// Changes a cluster setting. Repeating the command writes nothing.
pub(crate) fn configure(batch: &mut CtrlerWriteBatch<'_, '_, '_>, request: &Configure) -> CommandResult {
    // A leader of the previous release proposes any name, and refuses those that it does not know.
    let exists = |setting: &&Setting| setting.cluster_version <= batch.latest_config.cluster_version;
    let Some(setting) = Setting::from_name(&request.name).filter(exists) else {
        let names: Vec<_> = SETTINGS.iter().filter(exists).map(|setting| setting.name).collect();
        let name: String = request.name.chars().take(40).collect();
        return Err(Refusal::not_found(format!(
            "unknown cluster setting {name:?}; valid names are {}",
            names.join(", ")
        )));
    };
    let before = batch.registry.settings.unwrap_or_default();
    let mut settings = before;
    setting.set_from_str(&mut settings, &request.value).map_err(Refusal::invalid)?;
    if setting.name == "replicas" {
        apply_replicas(batch, request, settings.replicas.unwrap_or(0))?;
    }
    // The two settings that create groups replace each other.
    match setting.name {
        "groups-per-node" if settings.groups_per_node.is_some() => settings.auto_groups = None,
        "auto-groups" if settings.has_auto_groups() => settings.groups_per_node = None,
        _ => {}
    }
    if setting.name == if settings.has_auto_groups() { "auto-groups" } else { "groups-per-node" } {
        settings.groups_declined = 0;
    }
    if settings != before {
        batch.put_settings(settings);
    }
    Ok(CommandOutput::default())
}

/// Makes the groups follow `replicas`, the new value of that setting. Without `force`, no group gets smaller.
fn apply_replicas(
    batch: &mut CtrlerWriteBatch<'_, '_, '_>,
    request: &Configure,
    replicas: u64,
) -> Result<(), Refusal> {
    let before = batch.registry.replicas_setting() as u64;
    let count = usize::try_from(replicas).unwrap_or(usize::MAX);
    if !request.force
        && let Some(loss) = redundancy::setting_loss(&batch.registry, count)
    {
        return Err(Refusal::refused(format!("replicas: {loss}")));
    }
    let live = batch.registry.groups.iter().filter(|group| group.state() == GroupState::Live);
    let groups: Vec<GroupRecord> = live.cloned().collect();
    for group in groups {
        // While the setting was off, the operator chose every size.
        let chosen = if before == 0 { group.replicas.len() as u64 } else { group.explicit_replicas };
        let stays_larger = replicas > 0 && chosen > replicas && !request.force;
        let explicit_replicas = if stays_larger { chosen } else { 0 };
        if explicit_replicas != group.explicit_replicas {
            batch.put_group(GroupRecord { explicit_replicas, ..group });
        }
    }
    Ok(())
}
