//! Finds `FLOTILLA_*` environment variables that do not have the effect that their author expects.
//!
//! A misspelled flag or key of the settings file is an error. A misspelled variable gets only a warning,
//! because the environment is shared with other programs and other versions of this one. A misspelled
//! backup key also makes every backup fail, because it would not be encrypted.

use clap::CommandFactory;
use flotilla_objstore::{
    BACKUP_KEY_VAR, INSTANCE_PROFILE_VAR, STORE_TOKEN_VAR, STORE_URL_VAR, is_misspelled_backup_key,
};

use crate::args::Args;

const PREFIX: &str = "FLOTILLA_";
/// An empty value of this variable is meaningful: it keeps `flotilla up` from supplying a default.
const MAY_BE_EMPTY: &str = "FLOTILLA_BACKUP_DIRS";
/// The variables that belong to no flag. The last two configure the build.
const WITHOUT_FLAG: [&str; 9] = [
    crate::etcd::PASSWORD_VAR,
    crate::lock::TOKEN_VAR,
    "FLOTILLA_LOG",
    STORE_TOKEN_VAR,
    BACKUP_KEY_VAR,
    STORE_URL_VAR,
    INSTANCE_PROFILE_VAR,
    "FLOTILLA_CACHE",
    "FLOTILLA_COMMIT",
];

/// Returns a warning for each variable that no command reads, or that gives a flag an empty value. Values are
/// never included, because they may be secrets.
pub fn warnings() -> Vec<String> {
    let variables = std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value)));
    let mut variables: Vec<_> = variables.filter(|(name, _)| name.starts_with(PREFIX)).collect();
    variables.retain(|(name, _)| !WITHOUT_FLAG.contains(&name.as_str()));
    if variables.is_empty() {
        return Vec::new();
    }
    variables.sort();
    let command = Args::command();
    let warning = |(name, value): (String, std::ffi::OsString)| match has_flag(&command, &name) {
        true if value.is_empty() && name != MAY_BE_EMPTY => {
            Some(format!("the environment variable {name} is empty; give it a value or unset it"))
        }
        false if is_misspelled_backup_key(&name) && std::env::var_os(BACKUP_KEY_VAR).is_none() => {
            Some(format!("the environment variable {name} is unknown; backups fail without {BACKUP_KEY_VAR}"))
        }
        false if !is_service_link(&name) => Some(format!(
            "the environment variable {name} is unknown and has no effect; --help lists the valid names"
        )),
        _ => None,
    };
    variables.into_iter().filter_map(warning).collect()
}

fn has_flag(command: &clap::Command, variable: &str) -> bool {
    command.get_arguments().any(|flag| flag.get_env().is_some_and(|name| name == variable))
        || command.get_subcommands().any(|subcommand| has_flag(subcommand, variable))
}

/// Returns whether Kubernetes sets `name` in every pod if there is a service whose name starts with
/// `flotilla`.
fn is_service_link(name: &str) -> bool {
    name.split('_').any(|word| word == "SERVICE" || word == "PORT")
}
