//! The source of the credentials that sign each request: a key, or an identity that obtains temporary ones.
//!
//! If the settings are incomplete, `object_store` falls back to the host's metadata service, and so to
//! another identity than the operator meant. [`check_complete`] refuses such settings first.

use std::sync::Arc;

use async_trait::async_trait;
use object_store::aws::{AmazonS3Builder, AwsCredential};
use object_store::azure::{AzureConfigKey, AzureCredential, MicrosoftAzureBuilder};
use object_store::gcp::{GcpCredential, GoogleCloudStorageBuilder};
use object_store::{CredentialProvider, RetryConfig};

use super::connector::{Connector, Route};
use super::external_account::ExternalAccount;
use crate::address::Cloud;
use crate::cause::Cause;
use crate::credentials::{Credentials, INSTANCE_PROFILE_VAR};
use crate::error::ObjstoreError;
use crate::http::HttpClient;
use crate::reloading::Reloading;
use crate::retry::RequestFailure;

/// A source of one cloud's credentials.
pub type Provider<T> = Arc<dyn CredentialProvider<Credential = T>>;

/// Builds the source that the settings select for a bucket. It fetches tokens through the connector.
type Select<T> = fn(&Credentials, &str, Connector) -> Result<Provider<T>, ObjstoreError>;

/// Returns the source of credentials for `bucket`, which follows the credentials file. No request is sent.
pub fn provider<T: Send + Sync + 'static>(
    cloud: Cloud,
    bucket: &str,
    credentials: &Credentials,
    http: &HttpClient,
    select: Select<T>,
) -> Result<Provider<T>, ObjstoreError> {
    let bucket = bucket.to_owned();
    let http = http.clone();
    let build = move |credentials: &Credentials| {
        credentials.validate(cloud)?;
        check_complete(cloud, credentials)?;
        let route = Route::Credentials { may_ask_metadata: credentials.is_true(INSTANCE_PROFILE_VAR) };
        select(credentials, &bucket, Connector { http: http.clone(), route })
    };
    Ok(Arc::new(Reloading::new(credentials, build)?))
}

#[async_trait]
impl<T: Send + Sync + 'static> CredentialProvider for Reloading<Provider<T>> {
    type Credential = T;

    async fn get_credential(&self) -> object_store::Result<Arc<T>> {
        self.get().get_credential().await.map_err(|error| {
            let unusable = "cannot read the token file, or the service sent no usable credentials";
            RequestFailure::find(&error)
                .unwrap_or_else(|| RequestFailure::denied(unusable, Cause::Login))
                .into()
        })
    }
}

pub fn no_retries() -> RetryConfig {
    RetryConfig { max_retries: 0, ..RetryConfig::default() }
}

pub fn s3_builder(credentials: &Credentials, bucket: &str) -> AmazonS3Builder {
    let builder = credentials.configure(Cloud::S3, AmazonS3Builder::new(), AmazonS3Builder::with_config);
    builder.with_bucket_name(bucket).with_retry(no_retries())
}

pub fn gcs_builder(credentials: &Credentials, bucket: &str) -> GoogleCloudStorageBuilder {
    let builder = GoogleCloudStorageBuilder::new();
    let builder = credentials.configure(Cloud::Gcs, builder, GoogleCloudStorageBuilder::with_config);
    builder.with_bucket_name(bucket).with_retry(no_retries())
}

pub fn azure_builder(credentials: &Credentials, container: &str) -> MicrosoftAzureBuilder {
    let builder = MicrosoftAzureBuilder::new();
    let builder = credentials.configure(Cloud::Azure, builder, MicrosoftAzureBuilder::with_config);
    builder.with_container_name(container).with_retry(no_retries())
}

// `object_store` exposes its sources of credentials only through a client, so each of these builds one.

pub fn s3(
    credentials: &Credentials,
    bucket: &str,
    connector: Connector,
) -> Result<Provider<AwsCredential>, ObjstoreError> {
    let client = s3_builder(credentials, bucket).with_http_connector(connector).build();
    Ok(client.map_err(|_| invalid_settings(Cloud::S3))?.credentials().clone())
}

pub fn gcs(
    credentials: &Credentials,
    bucket: &str,
    connector: Connector,
) -> Result<Provider<GcpCredential>, ObjstoreError> {
    if let Some(account) = ExternalAccount::load(credentials, &connector)? {
        return Ok(Arc::new(account));
    }
    let client = gcs_builder(credentials, bucket).with_http_connector(connector).build();
    Ok(client.map_err(|_| invalid_settings(Cloud::Gcs))?.credentials().clone())
}

pub fn azure(
    credentials: &Credentials,
    container: &str,
    connector: Connector,
) -> Result<Provider<AzureCredential>, ObjstoreError> {
    let client = azure_builder(credentials, container).with_http_connector(connector).build();
    Ok(client.map_err(|_| invalid_settings(Cloud::Azure))?.credentials().clone())
}

/// Replaces the error of a builder, which may quote a secret value.
pub fn invalid_settings(cloud: Cloud) -> ObjstoreError {
    ObjstoreError::Credentials(format!(
        "the {}* settings are invalid; check the account, the key and any file that they name",
        cloud.settings_prefix()
    ))
}

/// Returns the settings of each way to log in, in order of precedence. The first setting of a way selects it,
/// and the first way is the one that a user without any settings is told about.
fn ways_to_log_in(cloud: Cloud) -> &'static [&'static [&'static str]] {
    match cloud {
        Cloud::S3 => &[
            &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
            &["AWS_SECRET_ACCESS_KEY", "AWS_ACCESS_KEY_ID"],
            &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
            &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
            &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
        ],
        Cloud::Gcs => &[
            &["GOOGLE_APPLICATION_CREDENTIALS"],
            &["GOOGLE_SERVICE_ACCOUNT"],
            &["GOOGLE_SERVICE_ACCOUNT_KEY"],
        ],
        Cloud::Azure => &[
            &["AZURE_STORAGE_ACCOUNT_KEY"],
            &["AZURE_FEDERATED_TOKEN_FILE", "AZURE_CLIENT_ID", "AZURE_TENANT_ID"],
            &["AZURE_CLIENT_SECRET", "AZURE_CLIENT_ID", "AZURE_TENANT_ID"],
            &["AZURE_STORAGE_SAS_TOKEN"],
        ],
    }
}

/// Checks that the settings of `cloud` hold one whole way to log in, or select none and allow the host's
/// identity.
fn check_complete(cloud: Cloud, credentials: &Credentials) -> Result<(), ObjstoreError> {
    let azure_key = |name: &str| name.to_ascii_lowercase().parse::<AzureConfigKey>().ok();
    let is_set = |name: &str| {
        // Most of Azure's settings have several names.
        let is_alias = |other: &str| cloud == Cloud::Azure && azure_key(other) == azure_key(name);
        credentials.settings_of(cloud).any(|(other, _)| other == name || is_alias(other))
    };
    let not_set = |name: &str, reason: &str| {
        Err(ObjstoreError::Credentials(format!(
            "{name} is not set; set it in the environment or the credentials file of every node (or, for \
             `backup verify` and `gc`, where the command runs){reason}"
        )))
    };
    let may_ask_metadata = credentials.is_true(INSTANCE_PROFILE_VAR);
    if cloud == Cloud::Azure {
        if !is_set("AZURE_STORAGE_ACCOUNT_NAME") {
            return not_set("AZURE_STORAGE_ACCOUNT_NAME", "");
        }
        if credentials.get("AZURE_CREDENTIAL_TYPE") == Some("managed_identity") && !may_ask_metadata {
            return not_set(INSTANCE_PROFILE_VAR, ", because a managed identity uses the metadata service");
        }
    }
    let ways = ways_to_log_in(cloud);
    let Some(way) = ways.iter().find(|way| is_set(way[0])) else {
        if may_ask_metadata {
            return Ok(());
        }
        let opt_in = format!(", or set {INSTANCE_PROFILE_VAR}=true to use the metadata service's identity");
        return not_set(ways[0][0], &opt_in);
    };
    if let Some(missing) = way.iter().find(|name| !is_set(name)) {
        return not_set(missing, &format!(", because {} needs it", way[0]));
    }
    for name in way.iter().filter(|name| name.ends_with("_TOKEN_FILE")) {
        credentials.read_named_file(name)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the error for settings that all have the value `/dev/null`, or an empty string.
    fn refusal(cloud: Cloud, names: &str, opt_in: &str) -> String {
        let base = Credentials::default().with(INSTANCE_PROFILE_VAR, opt_in);
        let base = base.with("AZURE_STORAGE_ACCOUNT_NAME", "account");
        let credentials = names.split_whitespace().fold(base, |all, name| all.with(name, "/dev/null"));
        check_complete(cloud, &credentials).err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn incomplete_identity_is_refused_even_with_the_opt_in() {
        for (cloud, names, missing) in [
            (Cloud::S3, "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"),
            (Cloud::S3, "AWS_SECRET_ACCESS_KEY", "AWS_ACCESS_KEY_ID"),
            (Cloud::S3, "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
            (Cloud::S3, "AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
            (Cloud::Azure, "AZURE_FEDERATED_TOKEN_FILE AZURE_TENANT_ID", "AZURE_CLIENT_ID"),
            (Cloud::Azure, "AZURE_CLIENT_SECRET AZURE_STORAGE_CLIENT_ID", "AZURE_TENANT_ID"),
        ] {
            for opt_in in ["false", "true"] {
                let error = refusal(cloud, names, opt_in);
                assert!(error.contains(&format!("{missing} is not set")), "{names}: {error}");
                assert_eq!(refusal(cloud, &format!("{names} {missing}"), opt_in), "");
            }
        }
    }

    #[test]
    fn host_identity_needs_the_opt_in() {
        for cloud in Cloud::ALL {
            let names = "AWS_ROLE_ARN AZURE_CLIENT_ID";
            assert!(refusal(cloud, names, "false").contains(INSTANCE_PROFILE_VAR), "{cloud:?}");
            assert_eq!(refusal(cloud, names, "true"), "");
        }
        let managed = Credentials::default()
            .with("AZURE_STORAGE_ACCOUNT_NAME", "account")
            .with("AZURE_STORAGE_ACCOUNT_KEY", "a2V5")
            .with("AZURE_CREDENTIAL_TYPE", "managed_identity");
        assert!(
            check_complete(Cloud::Azure, &managed).unwrap_err().to_string().contains(INSTANCE_PROFILE_VAR)
        );
        let empty = Credentials::default().with("GOOGLE_APPLICATION_CREDENTIALS", "");
        assert!(check_complete(Cloud::Gcs, &empty).is_err());
    }
}
