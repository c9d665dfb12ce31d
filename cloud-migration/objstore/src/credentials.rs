//! Loads cloud credentials and the migration store token from the environment or from a private file.
//!
//! Secret values never appear in errors or `Debug` output.

use std::collections::BTreeMap;
use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::LazyLock;

use flotilla_env::tls::pem;
use flotilla_resources::user_file;

use crate::address::{Cloud, TargetAddress};
use crate::credentials_file;
use crate::encryption::{BACKUP_KEY_VAR, Keyring};
use crate::error::ObjstoreError;

/// The variable that holds a migration store's bearer token, in its own credentials and in its clients'.
pub const STORE_TOKEN_VAR: &str = "FLOTILLA_STORE_TOKEN";
/// The variable that holds the comma-separated URLs of the migration stores that a node may contact. It is to
/// [`STORE_TOKEN_VAR`] what `AWS_ENDPOINT_URL` is to the access key.
pub const STORE_URL_VAR: &str = "FLOTILLA_STORE_URL";
/// The variable that, if `true` or `1`, allows credentials from the host's metadata service: an EC2
/// instance profile, a GCE service account or an Azure managed identity.
///
/// This is opt-in because the host's identity may be another than the operator meant, and because probing the
/// service is slow on hosts that do not have one.
pub const INSTANCE_PROFILE_VAR: &str = "FLOTILLA_INSTANCE_PROFILE";

/// The variables with which the command-line tools of S3, GCS and Azure name a PEM file of trusted CAs.
const CA_VARS: [(Cloud, &str); 3] = [
    (Cloud::S3, "AWS_CA_BUNDLE"),
    (Cloud::Gcs, "CLOUDSDK_CORE_CUSTOM_CA_CERTS_FILE"),
    (Cloud::Azure, "REQUESTS_CA_BUNDLE"),
];
/// The same for every cloud. In the environment, it also replaces the system's CAs.
const CA_FILE_VAR: &str = "SSL_CERT_FILE";
/// The variables that name a JSON file of Google's, in ascending order of precedence.
const GOOGLE_FILE_VARS: [&str; 2] = ["GOOGLE_APPLICATION_CREDENTIALS", "GOOGLE_SERVICE_ACCOUNT"];

/// The maximum size of a credentials file. A real one has only a few lines.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// Credentials and connection settings, keyed by environment variable name: `AWS_ACCESS_KEY_ID`,
/// `AWS_ENDPOINT_URL`, `AWS_REGION`, [`STORE_TOKEN_VAR`] and so on.
#[derive(Clone, Default)]
pub struct Credentials {
    settings: BTreeMap<String, String>,
    /// The file that the settings are from, and those of the environment that apply unless it replaces them.
    origin: Option<(PathBuf, BTreeMap<String, String>)>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("names", &self.settings.keys().collect::<Vec<_>>())
            .finish_non_exhaustive()
    }
}

fn credentials_error(detail: impl Into<String>) -> ObjstoreError {
    ObjstoreError::Credentials(detail.into())
}

/// Returns true if `name` is not [`BACKUP_KEY_VAR`], but was surely meant to be.
pub fn is_misspelled_backup_key(name: &str) -> bool {
    let upper = name.to_ascii_uppercase();
    let is_about_it = upper.contains("ENCRYPT") || (upper.contains("BACKUP") && upper.contains("KEY"));
    let is_close = strsim::osa_distance(&upper, BACKUP_KEY_VAR) <= 2;
    name != BACKUP_KEY_VAR && (is_close || (upper.starts_with("FLOTILLA") && is_about_it))
}

/// Refuses a file that other users can access. One that this process does not own may be readable by its
/// group, because that is how the process reads it, as in the volume of a Kubernetes Secret.
fn check_mode(path: &Path, mode: u32, is_owned: bool) -> Result<(), ObjstoreError> {
    let path = path.display();
    let next_step = match is_owned {
        true if mode & 0o077 != 0 => format!("run chmod 600 {path}"),
        false if mode & 0o037 != 0 => "give it mode 440, in Kubernetes with defaultMode: 0440".to_owned(),
        _ => return Ok(()),
    };
    Err(credentials_error(format!("{path} has mode {mode:o} and is accessible to other users; {next_step}")))
}

impl Credentials {
    /// Loads credentials from `file`, or from the environment if `file` is `None`. A file without
    /// [`BACKUP_KEY_VAR`] or [`STORE_TOKEN_VAR`] gets that of the environment, so that naming a file cannot
    /// turn encryption or authentication off. The same holds for the variables that name trusted CAs.
    ///
    /// # Errors
    /// Fails as [`Self::from_file`] does. Loading from the environment never fails.
    pub fn load(file: Option<&Path>) -> Result<Self, ObjstoreError> {
        Self::load_inheriting(file, &[BACKUP_KEY_VAR, STORE_TOKEN_VAR])
    }

    /// Like [`Self::load`], for a file that a remote caller has chosen. Such a file lists its own migration
    /// stores, which must not receive the token of those in the environment.
    pub(crate) fn load_for_caller(file: Option<&Path>) -> Result<Self, ObjstoreError> {
        Self::load_inheriting(file, &[BACKUP_KEY_VAR])
    }

    fn load_inheriting(file: Option<&Path>, inherited: &[&str]) -> Result<Self, ObjstoreError> {
        let mut environment = Self::from_env();
        let Some(file) = file else { return Ok(environment) };
        environment.settings.retain(|name, _| {
            inherited.contains(&name.as_str()) || is_ca_var(name) || is_misspelled_backup_key(name)
        });
        Self::from_file_over(file, environment.settings)
    }

    fn from_file_over(file: &Path, inherited: BTreeMap<String, String>) -> Result<Self, ObjstoreError> {
        let mut settings = inherited.clone();
        settings.extend(Self::read_file(file)?.settings);
        Ok(Self { settings, origin: Some((file.to_owned(), inherited)) })
    }

    /// Returns the credentials that the file holds now, or a copy if they are not from a file.
    ///
    /// Fails if the file names other endpoints by now, because its secrets are not meant for the old ones.
    pub(crate) fn reread(&self) -> Result<Self, ObjstoreError> {
        let Some((file, inherited)) = &self.origin else { return Ok(self.clone()) };
        let latest = Self::from_file_over(file, inherited.clone())?;
        let endpoints = Cloud::ALL.into_iter().flat_map(endpoint_vars);
        let mut names = endpoints.chain(&["AZURE_STORAGE_ACCOUNT_NAME", STORE_URL_VAR]);
        match names.find(|name| latest.get(name) != self.get(name)) {
            Some(name) => Err(credentials_error(format!(
                "{name} has changed in {}, and a running job cannot change its endpoint",
                file.display()
            ))),
            None => Ok(latest),
        }
    }

    /// Returns whether [`Self::digest`] depends on a file.
    pub(crate) fn has_files(&self) -> bool {
        self.origin.is_some() || GOOGLE_FILE_VARS.iter().any(|name| self.has(name))
    }

    /// Returns a digest that changes with the settings, and with the key files that they name.
    pub(crate) fn digest(&self) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new();
        for (name, value) in &self.settings {
            hasher.update(name.as_bytes()).update(b"=").update(value.as_bytes()).update(b"\n");
        }
        for name in GOOGLE_FILE_VARS {
            hasher.update(&self.read_named_file(name).ok().flatten().unwrap_or_default());
        }
        hasher.finalize()
    }

    /// Reads all non-empty environment variables that start with `AWS_`, `GOOGLE_` or `AZURE_`, as well as
    /// [`STORE_URL_VAR`], [`INSTANCE_PROFILE_VAR`] and those that name trusted CAs. It reads
    /// [`BACKUP_KEY_VAR`], its misspellings and [`STORE_TOKEN_VAR`] even if they are empty, so that a secret
    /// that failed to arrive is an error.
    pub fn from_env() -> Self {
        // Reading takes milliseconds, and a burst of requests would keep the runtime from Raft's heartbeats.
        static ENVIRONMENT: LazyLock<Credentials> = LazyLock::new(Credentials::read_env);
        ENVIRONMENT.clone()
    }

    fn read_env() -> Self {
        let is_relevant = |name: &str| {
            Cloud::ALL.iter().any(|cloud| name.starts_with(cloud.settings_prefix()))
                || [STORE_URL_VAR, INSTANCE_PROFILE_VAR].contains(&name)
                || is_ca_var(name)
        };
        let settings = std::env::vars_os().filter_map(|(name, value)| {
            let name = name.into_string().ok()?;
            let value = value.to_string_lossy().into_owned();
            let is_secret =
                name == BACKUP_KEY_VAR || name == STORE_TOKEN_VAR || is_misspelled_backup_key(&name);
            let is_skipped = name == CA_FILE_VAR && is_bundle_of_host(Path::new(&value));
            (is_secret || (is_relevant(&name) && !value.is_empty() && !is_skipped))
                .then(|| expand_home(name, value))
        });
        Self { settings: settings.collect(), origin: None }
    }

    /// Reads a `.env` file or an AWS credentials file. The names are those of the environment variables, in
    /// any case. A value may have quotes and a comment, and is otherwise literal.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Credentials`] if the file cannot be read, is accessible to other users, is
    /// not a regular file, exceeds 64 KiB, or has a malformed line or several profiles.
    pub fn from_file(path: &Path) -> Result<Self, ObjstoreError> {
        Self::from_file_over(path, BTreeMap::new())
    }

    fn read_file(path: &Path) -> Result<Self, ObjstoreError> {
        let read_error =
            |error: std::io::Error| credentials_error(format!("cannot read {}: {error}", path.display()));
        let metadata = std::fs::metadata(path).map_err(read_error)?;
        check_mode(path, metadata.mode() & 0o777, metadata.uid() == rustix::process::geteuid().as_raw())?;
        if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
            return Err(credentials_error(format!(
                "{} must be a regular file of at most {FILE_BYTES_MAX} bytes",
                path.display()
            )));
        }
        let settings = credentials_file::parse(&user_file::read_text(path).map_err(read_error)?)
            .map_err(|problem| credentials_error(format!("{}, {problem}", path.display())))?;
        let settings = settings.into_iter().map(|(name, value)| expand_home(name, value));
        Ok(Self { settings: settings.collect(), origin: None })
    }

    /// Adds or replaces one setting, after which the credentials follow no file. For tests and tools.
    pub fn with(mut self, name: &str, value: &str) -> Self {
        self.settings.insert(name.to_owned(), value.to_owned());
        Self { origin: None, ..self }
    }

    /// Returns the encryption keys.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Credentials`] if [`BACKUP_KEY_VAR`] is set to anything but a list of keys,
    /// or if only a misspelling of it is set.
    pub fn keyring(&self) -> Result<Keyring, ObjstoreError> {
        if let Some(keys) = self.get(BACKUP_KEY_VAR) {
            return Keyring::parse(keys);
        }
        match self.settings.keys().find(|name| is_misspelled_backup_key(name)) {
            Some(name) => Err(credentials_error(format!(
                "the environment variable {name} is unknown, so backups would not be encrypted; put the key \
                 into {BACKUP_KEY_VAR}, or unset {name}"
            ))),
            None => Ok(Keyring::default()),
        }
    }

    /// Returns the CAs to trust at `address`, beside those of the system.
    pub(crate) fn root_certificates(
        &self,
        address: &TargetAddress,
    ) -> Result<Vec<reqwest::Certificate>, ObjstoreError> {
        let cloud = match address {
            TargetAddress::Bucket { cloud, .. } => *cloud,
            TargetAddress::MigrationStore { .. } => Cloud::S3,
            TargetAddress::Directory { .. } => return Ok(Vec::new()),
        };
        let mut roots = Vec::new();
        for name in CA_VARS.iter().filter(|var| var.0 == cloud).map(|var| var.1).chain([CA_FILE_VAR]) {
            let Some(path) = self.get(name).filter(|path| !path.is_empty()) else { continue };
            let text = pem::read(Path::new(path)).map_err(|error| unreadable(name, error.problem))?;
            let invalid = |problem: &str| {
                credentials_error(format!(
                    "the file of {name} must hold the certificates of CAs, but {problem}"
                ))
            };
            for der in pem::certificates(&text).map_err(invalid)? {
                roots.push(reqwest::Certificate::from_der(&der).map_err(|_| invalid("one is malformed"))?);
            }
        }
        Ok(roots)
    }

    /// Reads the file whose path is in the setting `name`, if that is set.
    pub(crate) fn read_named_file(&self, name: &str) -> Result<Option<Vec<u8>>, ObjstoreError> {
        let path = self.get(name).filter(|path| !path.is_empty()).map(Path::new);
        path.map(user_file::read_bytes).transpose().map_err(|error| unreadable(name, error))
    }

    /// Returns the text of the file that the setting `name` names, if that is the key of a service account
    /// of Google's.
    fn service_account_key(&self, name: &str) -> Option<String> {
        let path = self.get(name).filter(|_| GOOGLE_FILE_VARS.contains(&name))?;
        let text = user_file::read_text(Path::new(path)).ok()?;
        let file: serde_json::Value = serde_json::from_str(&text).ok()?;
        file.get("private_key").map(|_| text)
    }

    /// Checks that `object_store`, which decodes nothing, can read the file that the setting `name` names.
    fn check_plain_file(&self, name: &str, path: &str) -> Result<(), ObjstoreError> {
        let Ok(Some(text)) = self.read_named_file(name) else { return Ok(()) };
        let is_read_by_us = || {
            let file: serde_json::Value = serde_json::from_slice(&text).unwrap_or_default();
            file["type"] == "external_account" || file.get("private_key").is_some()
        };
        // Its issuer may have replaced the file in between, but with another one in ASCII.
        let is_marked = std::fs::read(path).is_ok_and(|raw| raw != text && !raw.is_ascii());
        let problem = if is_marked && !is_read_by_us() {
            "starts with a byte order mark; save it as UTF-8 without one"
        } else if name == "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE" && text.contains(&b'\n') {
            "has a line break, which a header cannot hold; remove it"
        } else {
            return Ok(());
        };
        Err(credentials_error(format!("the file of {name} {problem}")))
    }

    /// Returns the bearer token for a migration store, if one is set.
    pub fn store_token(&self) -> Option<&str> {
        self.get(STORE_TOKEN_VAR)
    }

    /// Checks that [`STORE_URL_VAR`] lists the migration store at `base`. Scheme, host, port and path must
    /// all be the same.
    pub(crate) fn check_store_allowed(&self, base: &str) -> Result<(), ObjstoreError> {
        let requested = reqwest::Url::parse(base).ok();
        let listed = self.get(STORE_URL_VAR).unwrap_or_default().split(',').map(str::trim);
        let mut is_allowed = false;
        for url in listed.filter(|url| !url.is_empty()) {
            let Ok(TargetAddress::MigrationStore { base: allowed, id: None }) = url.parse() else {
                return Err(credentials_error(format!(
                    "{STORE_URL_VAR} must be a comma-separated list of URLs such as https://HOST:PORT"
                )));
            };
            is_allowed |= requested.is_some() && reqwest::Url::parse(&allowed).ok() == requested;
        }
        if is_allowed {
            return Ok(());
        }
        Err(ObjstoreError::Invalid(format!(
            "{base} is not a migration store that the node may contact; correct the URL, or set \
             {STORE_URL_VAR} to it in the environment or the credentials file of every node"
        )))
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.settings.get(name).map(String::as_str)
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| !value.is_empty())
    }

    pub(crate) fn is_true(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| matches!(value, "1") || value.eq_ignore_ascii_case("true"))
    }

    /// Returns the settings of `cloud`. An empty one counts as unset.
    pub(crate) fn settings_of(&self, cloud: Cloud) -> impl Iterator<Item = (&String, &String)> {
        self.settings
            .iter()
            .filter(move |(name, value)| name.starts_with(cloud.settings_prefix()) && !value.is_empty())
    }

    /// Applies the settings of `cloud` to a builder of `object_store`. Names that it does not know belong to
    /// other tools and are skipped.
    pub(crate) fn configure<B, K: FromStr>(&self, cloud: Cloud, builder: B, set: fn(B, K, String) -> B) -> B {
        self.settings_of(cloud).fold(builder, |builder, (name, value)| {
            // `object_store` gets the decoded text of a key file instead of its path.
            let (name, value) = match self.service_account_key(name) {
                Some(text) => ("GOOGLE_SERVICE_ACCOUNT_KEY", text),
                None => (name.as_str(), value.clone()),
            };
            match name.to_ascii_lowercase().parse() {
                Ok(key) => set(builder, key, value),
                Err(_) => builder,
            }
        })
    }

    /// Returns the host and port of the configured endpoint, if there is one.
    pub(crate) fn host(&self, cloud: Cloud) -> Option<String> {
        let endpoint = endpoint_vars(cloud).iter().find_map(|name| self.get(name))?;
        Some(endpoint.parse::<http::Uri>().ok()?.authority()?.to_string())
    }

    /// Checks that the settings of `cloud` are well-formed.
    pub(crate) fn validate(&self, cloud: Cloud) -> Result<(), ObjstoreError> {
        // An empty endpoint must not send the backup to the cloud's default one.
        for name in endpoint_vars(cloud) {
            self.get(name).map_or(Ok(()), |url| self.validate_endpoint(cloud, name, url))?;
        }
        // `object_store` panics if a setting makes a URL or a header invalid.
        for (name, value) in self.settings_of(cloud) {
            let ends_with = |suffixes: &[&str]| suffixes.iter().any(|suffix| name.ends_with(suffix));
            let is_valid = if ends_with(&["_REGION", "_STORAGE_ACCOUNT_NAME"]) {
                value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
            } else if ends_with(&["_ID", "_TOKEN", "_URI", "_ENDPOINT", "_HOST"]) {
                value.bytes().all(|byte| byte.is_ascii_graphic())
            } else {
                true
            };
            if !is_valid {
                return Err(credentials_error(format!(
                    "{name} contains an invalid character, such as a space or a line break; remove it"
                )));
            }
            if is_path_var(name) && !is_ca_var(name) {
                self.check_plain_file(name, value)?;
            }
        }
        Ok(())
    }

    fn validate_endpoint(&self, cloud: Cloud, name: &str, url: &str) -> Result<(), ObjstoreError> {
        let is_plain = !url.contains(['@', '?', '#']) && reqwest::Url::parse(url).is_ok();
        let uri = url.parse::<http::Uri>().ok().filter(|_| is_plain);
        let allow_http = format!("{}ALLOW_HTTP", cloud.settings_prefix());
        match uri.as_ref().and_then(http::Uri::scheme_str) {
            Some("http") if !self.is_true(&allow_http) => Err(credentials_error(format!(
                "{name} uses unencrypted HTTP; use https:// or set {allow_http}=true"
            ))),
            Some("http" | "https") => Ok(()),
            _ => Err(credentials_error(format!("{name} is not a valid URL; use https://HOST:PORT"))),
        }
    }
}

/// Returns the settings that replace the endpoint of `cloud`, in order of precedence.
fn endpoint_vars(cloud: Cloud) -> &'static [&'static str] {
    match cloud {
        Cloud::S3 => &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"],
        Cloud::Gcs => &["GOOGLE_BASE_URL"],
        Cloud::Azure => &["AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"],
    }
}

fn is_ca_var(name: &str) -> bool {
    name == CA_FILE_VAR || CA_VARS.iter().any(|var| var.1 == name)
}

/// Returns whether the file that [`CA_FILE_VAR`] names in the environment is left to the TLS library, which
/// skips what it cannot use. Hosts set it for all programs: to an empty file, or to a bundle in which OpenSSL
/// finds trust rules.
fn is_bundle_of_host(path: &Path) -> bool {
    !std::fs::metadata(path).is_ok_and(|file| file.len() > 0)
        || pem::read(path).is_ok_and(|text| text.contains("-----BEGIN TRUSTED CERTIFICATE"))
}

fn is_path_var(name: &str) -> bool {
    is_ca_var(name) || GOOGLE_FILE_VARS.contains(&name) || name.ends_with("_TOKEN_FILE")
}

/// Returns a setting with a leading `~` expanded, if it is a path.
fn expand_home(name: String, value: String) -> (String, String) {
    let expanded = user_file::expand_home(Path::new(&value)).ok().filter(|_| is_path_var(&name));
    (name, expanded.map_or(value, |path| path.display().to_string()))
}

/// The error omits the path, because a secret is sometimes put in its place.
fn unreadable(name: &str, problem: impl fmt::Display) -> ObjstoreError {
    credentials_error(format!("cannot read the file that {name} names: {problem}"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn complete() -> Credentials {
        Credentials::default().with("AWS_ACCESS_KEY_ID", "key").with("AWS_SECRET_ACCESS_KEY", "hush")
    }

    #[test]
    fn errors_name_invalid_setting_and_hide_secrets() {
        let cases = [
            (complete().with("AWS_ENDPOINT_URL", "http://127.0.0.1:1"), "AWS_ALLOW_HTTP"),
            (complete().with("AWS_ENDPOINT_URL", "hush"), "AWS_ENDPOINT_URL"),
            (complete().with("AWS_REGION", "hush hush"), "AWS_REGION"),
            (complete().with("AWS_SESSION_TOKEN", "hush\n"), "AWS_SESSION_TOKEN"),
        ];
        for (credentials, expected) in cases {
            let error = credentials.validate(Cloud::S3).expect_err(expected);
            assert_eq!((error.code(), error.is_retryable()), ("target_credentials", false));
            assert!(error.to_string().contains(expected), "{error}");
            assert!(
                !format!("{error} {error:?} {credentials:?}").contains("hush"),
                "{error:?} {credentials:?}"
            );
        }
        complete().validate(Cloud::S3).unwrap();
    }

    #[test]
    fn misspelled_backup_key_is_refused_unless_the_key_is_set_too() {
        let misspellings = "FLOTILLA_BACKUP_KEYS FLOTILA_BACKUP_KEY FLOTILLA_BAKCUP_KEY flotilla_backup_key \
                            FLOTILLA_BACKUP_KEY_FILE FLOTILLA_ENCRYPTION_KEY";
        for name in misspellings.split(' ') {
            let credentials = Credentials::default().with(name, "hush");
            let error = credentials.keyring().expect_err(name).to_string();
            assert!(error.contains(name) && !error.contains("hush"), "{error}");
            credentials.with(BACKUP_KEY_VAR, &"ab".repeat(32)).keyring().unwrap();
        }
        for name in ["FLOTILLA_KEY", "FLOTILLA_BACKUP_DIRS", "OTHER_BACKUP_KEY", BACKUP_KEY_VAR] {
            assert!(!is_misspelled_backup_key(name), "{name}");
        }
    }

    #[test]
    fn bundle_that_is_empty_or_has_trust_rules_is_left_to_the_tls_library() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, is_left) in [
            ("", true),
            ("-----BEGIN TRUSTED CERTIFICATE-----", true),
            ("-----BEGIN CERTIFICATE-----", false),
        ] {
            std::fs::write(&file, text).unwrap();
            assert_eq!(is_bundle_of_host(file.path()), is_left, "{text}");
        }
    }

    #[test]
    fn named_file_with_a_byte_order_mark_is_decoded_or_refused_for_that_reason() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let named = |name: &str, text: &str| {
            std::fs::write(&file, format!("\u{feff}{text}")).unwrap();
            Credentials::default().with(name, file.path().to_str().unwrap())
        };
        let key = r#"{"private_key": "hush"}"#;
        for name in GOOGLE_FILE_VARS {
            let credentials = named(name, key);
            credentials.validate(Cloud::Gcs).unwrap();
            let set = |_, name: String, value| (name, value);
            let given = credentials.configure(Cloud::Gcs, Default::default(), set);
            assert_eq!(given, ("google_service_account_key".to_owned(), key.to_owned()));
        }
        let error = named("AWS_WEB_IDENTITY_TOKEN_FILE", "hush").validate(Cloud::S3).unwrap_err().to_string();
        assert!(error.contains("byte order mark") && !error.contains("hush"), "{error}");
        let home = std::env::home_dir().unwrap().join("a").display().to_string();
        let expand = |name: &str| expand_home(name.to_owned(), "~/a".to_owned()).1;
        assert_eq!([expand("AWS_CA_BUNDLE"), expand("AWS_SECRET_ACCESS_KEY")], [&home[..], "~/a"]);
    }

    #[test]
    fn file_of_another_owner_may_be_readable_by_its_group() {
        let check = |mode| check_mode(Path::new("s3"), mode, false).map_err(|error| error.to_string());
        assert_eq!([check(0o440), check(0o640)], [Ok(()), Ok(())]);
        for mode in [0o644, 0o660] {
            assert!(check(mode).unwrap_err().contains("defaultMode"), "{mode:o}");
        }
    }

    #[test]
    fn reads_file_only_with_private_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("credentials");
        std::fs::write(
            &path,
            "\u{feff}# comment\n[default]\naws_access_key_id = key\nAWS_SECRET_ACCESS_KEY=\"hush\"\n\n",
        )
        .unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        assert!(Credentials::from_file(&path).unwrap_err().to_string().contains("chmod 600"));
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        let read = Credentials::from_file(&path).unwrap();
        assert_eq!(
            (read.get("AWS_ACCESS_KEY_ID"), read.get("AWS_SECRET_ACCESS_KEY")),
            (Some("key"), Some("hush"))
        );
        std::fs::write(&path, "aws_access_key_id = key\nhush\n").unwrap();
        let error = Credentials::from_file(&path).unwrap_err().to_string();
        assert!(error.contains("line 2") && !error.contains("hush"), "{error}");
        assert!(Credentials::from_file(&dir.path().join("missing")).is_err());
    }
}
