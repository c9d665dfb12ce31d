//! Direct access to a backup target, with the credentials of this process rather than those of the nodes.

use std::path::PathBuf;

use flotilla_objstore::{Location, ObjstoreError, RequestOptions, Target};

use crate::exit;

/// The location of a backup and the credentials for it.
#[derive(clap::Args, Clone, Debug)]
pub struct TargetArgs {
    /// Location of the backup: `s3://bucket/prefix`, or `https://HOST/api/v2/migration/ID` for a migration
    /// store
    #[arg(value_name = "URL")]
    pub url: String,
    /// Credentials file with NAME=value lines and mode 0600 [default: the environment]
    #[arg(long, value_name = "FILE")]
    pub credentials_file: Option<PathBuf>,
}

/// Opens the target that `args` describe.
pub fn open(args: &TargetArgs) -> anyhow::Result<Target> {
    let location = Location {
        url: args.url.clone(),
        credentials_file: args.credentials_file.clone(),
        external_id: None,
    };
    Target::open(&location, RequestOptions::default()).map_err(|error| to_exit_error(&error))
}

/// Converts an object store error to an error with the matching exit code.
pub fn to_exit_error(error: &ObjstoreError) -> anyhow::Error {
    let message = error.to_string();
    match error {
        ObjstoreError::Invalid(_) | ObjstoreError::Credentials(_) => exit::usage_error(message),
        ObjstoreError::Unreachable { .. } => exit::unreachable(message),
        _ => exit::failure(message),
    }
}
