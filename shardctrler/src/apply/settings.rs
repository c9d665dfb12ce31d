//! The Configure command, which changes one cluster setting.

use crate::api::command::Configure;
use crate::api::settings::{SETTINGS, Setting};
use crate::refusal::{CommandOutput, CommandResult, Refusal};
use crate::write_batch::CtrlerWriteBatch;

/// Changes a cluster setting. Writes nothing if it already has the requested value.
pub(crate) fn configure(batch: &mut CtrlerWriteBatch<'_, '_, '_>, request: &Configure) -> CommandResult {
    let Some(setting) = Setting::from_name(&request.name) else {
        let names: Vec<_> = SETTINGS.iter().map(|setting| setting.name).collect();
        let name: String = request.name.chars().take(40).collect();
        return Err(Refusal::not_found(format!(
            "unknown cluster setting {name:?}; valid names are {}",
            names.join(", ")
        )));
    };
    let before = batch.registry.settings.unwrap_or_default();
    let mut settings = before;
    setting.set_from_str(&mut settings, &request.value).map_err(Refusal::invalid)?;
    if settings != before {
        batch.put_settings(settings);
    }
    Ok(CommandOutput::default())
}
