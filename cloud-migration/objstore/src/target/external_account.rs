//! Google's workload identity federation, which `object_store` lacks.
//!
//! A credential file of type `external_account` holds no secret. It says where to find a token of another
//! issuer, such as Kubernetes. Google's token service exchanges that for an access token, which may in turn
//! be exchanged for one of a service account.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http::Method;
use object_store::CredentialProvider;
use object_store::gcp::GcpCredential;
use reqwest::Url;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::connector::Connector;
use crate::cause::Cause;
use crate::credentials::Credentials;
use crate::error::ObjstoreError;
use crate::retry::RequestFailure;

const FILE_VAR: &str = "GOOGLE_APPLICATION_CREDENTIALS";
const SCOPE: &str = "https://www.googleapis.com/auth/cloud-platform";
/// The lifetime that is requested for a service account's token, and assumed at most for any token.
const LIFETIME_SECONDS: u64 = 3600;

/// The fields of the credential file that are used.
#[derive(Deserialize)]
struct Config {
    audience: String,
    subject_token_type: String,
    token_url: String,
    service_account_impersonation_url: Option<String>,
    workforce_pool_user_project: Option<String>,
    credential_source: Source,
}

/// Where the other issuer's token is: in a file, or at a URL.
#[derive(Deserialize, Default)]
#[serde(default)]
struct Source {
    file: Option<String>,
    url: Option<String>,
    headers: BTreeMap<String, String>,
    format: Format,
    /// Set if the token is a request that is signed with AWS credentials.
    environment_id: Option<String>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Format {
    /// The field that holds the token, if the source is JSON.
    subject_token_field_name: Option<String>,
}

/// The source of access tokens for one credential file.
pub struct ExternalAccount {
    config: Config,
    connector: Connector,
    /// The last access token, and when to replace it. The lock lets only one request fetch the next.
    cached: Mutex<Option<(Arc<GcpCredential>, Instant)>>,
}

impl std::fmt::Debug for ExternalAccount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ExternalAccount").finish_non_exhaustive()
    }
}

impl ExternalAccount {
    /// Reads the credential file. Returns `None` if there is none, or `object_store` knows its type.
    pub fn load(credentials: &Credentials, connector: &Connector) -> Result<Option<Self>, ObjstoreError> {
        let has_key =
            ["GOOGLE_SERVICE_ACCOUNT", "GOOGLE_SERVICE_ACCOUNT_KEY"].iter().any(|it| credentials.has(it));
        if has_key {
            return Ok(None);
        }
        let Some(bytes) = credentials.read_named_file(FILE_VAR)? else { return Ok(None) };
        // The errors of `serde_json` may quote a value.
        let invalid = |problem: &str| ObjstoreError::Credentials(format!("the file of {FILE_VAR} {problem}"));
        let file: Value = serde_json::from_slice(&bytes)
            .map_err(|error| invalid(&format!("is not valid JSON, at line {}", error.line())))?;
        match file["type"].as_str() {
            Some("external_account") => {}
            Some("service_account" | "authorized_user") => return Ok(None),
            _ => {
                return Err(invalid(
                    "must have the type service_account, external_account or authorized_user",
                ));
            }
        }
        let config: Config = serde_json::from_value(file).map_err(|_| {
            invalid("needs a valid audience, subject_token_type, token_url and credential_source")
        })?;
        let source = &config.credential_source;
        if source.environment_id.is_some() || (source.file.is_none() && source.url.is_none()) {
            return Err(invalid(
                "has a credential_source that is not supported; use one with a token in a file or at a URL",
            ));
        }
        let allows_http = credentials.is_true("GOOGLE_ALLOW_HTTP");
        let mut services =
            std::iter::once(&config.token_url).chain(&config.service_account_impersonation_url);
        if !allows_http && services.any(|url| !url.starts_with("https://")) {
            return Err(invalid(
                "names a token service without https://; correct it or set GOOGLE_ALLOW_HTTP=true",
            ));
        }
        Ok(Some(Self { config, connector: connector.clone(), cached: Mutex::default() }))
    }

    /// Returns a new access token and its lifetime in seconds.
    async fn fetch(&self) -> Result<(String, u64), RequestFailure> {
        let config = &self.config;
        let subject_token = self.subject_token().await?;
        let mut form = vec![
            ("grant_type", "urn:ietf:params:oauth:grant-type:token-exchange"),
            ("requested_token_type", "urn:ietf:params:oauth:token-type:access_token"),
            ("scope", SCOPE),
            ("audience", &config.audience),
            ("subject_token_type", &config.subject_token_type),
            ("subject_token", &subject_token),
        ];
        let options = config.workforce_pool_user_project.as_ref().map(|it| json!({ "userProject": it }));
        let options = options.map(|options| options.to_string());
        form.extend(options.as_deref().map(|options| ("options", options)));
        let encoded = Url::parse_with_params("form:", form).expect("the URL is constant");
        let body = encoded.query().unwrap_or_default().to_owned();
        let headers = [("content-type", "application/x-www-form-urlencoded")];
        let exchanged = self.send(Method::POST, &config.token_url, &headers, body).await?;
        let token = token_field(&exchanged, "access_token")?;
        let Some(url) = &config.service_account_impersonation_url else {
            let response: Value = serde_json::from_slice(&exchanged).unwrap_or_default();
            return Ok((token, response["expires_in"].as_u64().unwrap_or(0).min(LIFETIME_SECONDS)));
        };
        let body = json!({ "scope": [SCOPE], "lifetime": format!("{LIFETIME_SECONDS}s") }).to_string();
        let bearer = format!("Bearer {token}");
        let headers = [("content-type", "application/json"), ("authorization", &bearer)];
        let impersonated = self.send(Method::POST, url, &headers, body).await?;
        Ok((token_field(&impersonated, "accessToken")?, LIFETIME_SECONDS))
    }

    /// Reads the other issuer's token. It is read each time, because its issuer replaces it.
    async fn subject_token(&self) -> Result<String, RequestFailure> {
        let Source { file, url, headers, format, .. } = &self.config.credential_source;
        let bytes = match file {
            Some(path) => flotilla_resources::user_file::read_bytes(path.as_ref()).map(Bytes::from).map_err(
                |error| {
                    RequestFailure::denied(
                        format!("cannot read the token file {path}: {error}"),
                        Cause::Login,
                    )
                },
            )?,
            None => {
                let headers: Vec<_> = headers.iter().map(|(name, value)| (&name[..], &value[..])).collect();
                self.send(Method::GET, url.as_deref().unwrap_or_default(), &headers, String::new()).await?
            }
        };
        match &format.subject_token_field_name {
            Some(field) => token_field(&bytes, field),
            None => Ok(String::from_utf8_lossy(&bytes).trim().to_owned()),
        }
    }

    async fn send(
        &self,
        method: Method,
        url: &str,
        headers: &[(&str, &str)],
        body: String,
    ) -> Result<Bytes, RequestFailure> {
        let builder = http::Request::builder().method(method).uri(url);
        let builder = headers.iter().fold(builder, |builder, (name, value)| builder.header(*name, *value));
        let request = builder.body(Bytes::from(body)).map_err(|_| {
            RequestFailure::denied(
                format!("the file of {FILE_VAR} has an invalid URL or header"),
                Cause::Login,
            )
        })?;
        Ok(self.connector.fetch_credentials(request).await?.into_body())
    }
}

/// Returns the token in a field of a JSON object. It is safe to put into a header.
fn token_field(json: &[u8], field: &str) -> Result<String, RequestFailure> {
    let object: Value = serde_json::from_slice(json).unwrap_or_default();
    let token = object[field].as_str().filter(|token| token.bytes().all(|byte| byte.is_ascii_graphic()));
    let missing = || RequestFailure::denied(format!("expected a token in the field {field}"), Cause::Login);
    token.map(str::to_owned).ok_or_else(missing)
}

#[async_trait]
impl CredentialProvider for ExternalAccount {
    type Credential = GcpCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<GcpCredential>> {
        let mut cached = self.cached.lock().await;
        let now = Instant::now();
        if let Some((credential, _)) = cached.as_ref().filter(|(_, replace_at)| now < *replace_at) {
            return Ok(credential.clone());
        }
        let (bearer, seconds) = Box::pin(self.fetch()).await?;
        let credential = Arc::new(GcpCredential { bearer });
        // Half of the lifetime is left for the requests that the token signs.
        *cached = Some((credential.clone(), now + Duration::from_secs(seconds) / 2));
        Ok(credential)
    }
}
