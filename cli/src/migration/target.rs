//! Direct access to a backup target, with the credentials of this process rather than those of the nodes.

use std::path::PathBuf;

use flotilla_objstore::{Location, ObjstoreError, RequestOptions, Target, TargetAddress};

use crate::exit;

/// The location of a backup and the credentials for it.
#[derive(clap::Args, Clone, Debug)]
pub struct TargetArgs {
    /// Location of the backup: `s3://bucket/prefix` (or `gs://`, `az://`), a directory on this machine, or
    /// `https://HOST/api/v2/migration/ID` for a migration store
    #[arg(value_name = "URL", value_parser = parse_url)]
    pub url: String,
    /// Credentials file with NAME=value lines and mode 0600 [default: the environment]
    #[arg(long, value_name = "FILE")]
    pub credentials_file: Option<PathBuf>,
}

/// Parses a target on the command line. A plain path becomes an absolute `file://` URL.
pub fn parse_url(text: &str) -> Result<String, String> {
    // A mistyped URL such as `s3:/bucket` must not become a directory. Opening it reports the error.
    if text.is_empty() || text.split('/').next().is_some_and(|first| first.contains(':')) {
        return Ok(text.to_owned());
    }
    let path = flotilla_resources::user_file::expand_home(text.as_ref()).and_then(std::path::absolute);
    let path = path.map_err(|error| error.to_string())?;
    TargetAddress::directory(path).map(|address| address.to_string()).map_err(|error| error.to_string())
}

/// Parses the name of a credentials file on the nodes.
pub fn parse_credentials_name(text: &str) -> Result<String, String> {
    let checked = flotilla_cloud_migration::validate_credentials_name(text);
    checked.map(|()| text.to_owned()).map_err(|refusal| refusal.message)
}

/// Opens the target that `args` describe.
pub fn open(args: &TargetArgs) -> anyhow::Result<Target> {
    let location = Location {
        url: args.url.clone(),
        credentials_file: args.credentials_file.clone(),
        external_id: None,
    };
    Target::open(&location, RequestOptions::default()).map_err(to_exit_error)
}

/// Converts an object store error to an error with the matching exit code.
pub fn to_exit_error(error: ObjstoreError) -> anyhow::Error {
    let message = error.to_string();
    match error {
        ObjstoreError::Invalid(_) | ObjstoreError::Credentials(_) => exit::usage_error(message),
        ObjstoreError::Unreachable { .. } => exit::unreachable(message),
        _ => exit::failure(message),
    }
}
