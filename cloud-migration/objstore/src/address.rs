//! Parsing and validation of target URLs.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use crate::error::ObjstoreError;

/// The URL path under which a migration store serves its API.
pub const STORE_PATH: &str = "/api/v2/migration";

/// The protocol of a bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cloud {
    /// Amazon S3, or a compatible store.
    S3,
    /// Google Cloud Storage.
    Gcs,
    /// Azure Blob Storage, where a bucket is called a container.
    Azure,
}

impl Cloud {
    pub(crate) const ALL: [Self; 3] = [Self::S3, Self::Gcs, Self::Azure];

    fn scheme(self) -> &'static str {
        match self {
            Self::S3 => "s3://",
            Self::Gcs => "gs://",
            Self::Azure => "az://",
        }
    }

    /// Returns what the names of this cloud's settings start with.
    pub(crate) fn settings_prefix(self) -> &'static str {
        match self {
            Self::S3 => "AWS_",
            Self::Gcs => "GOOGLE_",
            Self::Azure => "AZURE_",
        }
    }
}

/// A parsed target URL. It never contains credentials, so it is safe to log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TargetAddress {
    /// A bucket, written as `s3://bucket/prefix`, `gs://bucket/prefix` or `az://container/prefix`.
    Bucket {
        /// The protocol.
        cloud: Cloud,
        /// The bucket name.
        bucket: String,
        /// The key prefix, without leading or trailing slashes. Empty means the whole bucket.
        prefix: String,
    },
    /// A directory, written as `file:///path` with percent-encoding.
    Directory {
        /// The absolute path.
        path: PathBuf,
    },
    /// A migration store, written as `http(s)://host[:port][/path]`. The suffix `/api/v2/migration/ID`
    /// selects one dump in it.
    MigrationStore {
        /// The URL up to [`STORE_PATH`], without a trailing slash.
        base: String,
        /// The store migration id. `None` until the upload is registered with the migration store.
        id: Option<String>,
    },
}

impl TargetAddress {
    /// Returns the address of the directory at the absolute `path`, without any `..` or trailing slash.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Invalid`] if the path is the root, or too long.
    pub fn directory(path: PathBuf) -> Result<Self, ObjstoreError> {
        Self::Directory { path }.to_string().parse()
    }
}

fn invalid(detail: impl Into<String>) -> ObjstoreError {
    ObjstoreError::Invalid(detail.into())
}

impl FromStr for TargetAddress {
    type Err = ObjstoreError;

    // An invalid URL may contain a secret, so errors never quote it.
    fn from_str(text: &str) -> Result<Self, ObjstoreError> {
        if text.len() > 1024 {
            return Err(invalid(format!("the URL is {} bytes long, the limit is 1024", text.len())));
        }
        if text.starts_with("file:") {
            return parse_directory(text);
        }
        if !text.bytes().all(|byte| byte.is_ascii_graphic() && !br#"@?#"\<>%"#.contains(&byte)) {
            return Err(invalid(
                "the URL must be printable ASCII without spaces or any of @ ? # % \" \\ < >; \
                 pass credentials and parameters in the environment or a credentials file",
            ));
        }
        for cloud in Cloud::ALL {
            if let Some(rest) = text.strip_prefix(cloud.scheme()) {
                return parse_bucket(cloud, rest);
            }
        }
        if text.starts_with("http://") || text.starts_with("https://") {
            return parse_store(text);
        }
        Err(invalid(
            "the URL must begin with s3://, gs:// or az:// (a bucket), file:/// (a directory), or http:// \
             or https:// (a migration store)",
        ))
    }
}

fn parse_directory(text: &str) -> Result<TargetAddress, ObjstoreError> {
    let is_plain = text.starts_with("file:///") && !text.contains(['?', '#', '\\', '\t', '\r', '\n']);
    let path = reqwest::Url::parse(text).ok().filter(|_| is_plain).and_then(|url| url.to_file_path().ok());
    // The URL parser resolves `..`, but not one that is hidden behind an encoded slash.
    let is_valid = |path: &PathBuf| path.parent().is_some() && path.iter().all(|segment| segment != "..");
    let path = path.filter(is_valid).ok_or_else(|| {
        invalid(
            "a directory must be written as file:///path, with three slashes, a path other than /, and \
             percent-encoding for ? # and \\",
        )
    })?;
    Ok(TargetAddress::Directory { path: path.components().collect() })
}

fn parse_bucket(cloud: Cloud, rest: &str) -> Result<TargetAddress, ObjstoreError> {
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    let prefix = prefix.trim_matches('/');
    let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b".-_".contains(&byte);
    // The name can become part of a host name, and `object_store` panics if that is invalid.
    let fits_host = reqwest::Url::parse(&format!("https://{bucket}.invalid")).is_ok();
    if !fits_host || !(3..=63).contains(&bucket.len()) || !bucket.bytes().all(allowed) {
        return Err(invalid(
            "the bucket name must be 3 to 63 lowercase letters, digits, dots, hyphens or underscores",
        ));
    }
    if prefix.split('/').any(|part| matches!(part, "." | "..") || (part.is_empty() && !prefix.is_empty())) {
        return Err(invalid("the prefix must not contain empty, `.` or `..` path segments"));
    }
    Ok(TargetAddress::Bucket { cloud, bucket: bucket.to_owned(), prefix: prefix.to_owned() })
}

fn parse_store(text: &str) -> Result<TargetAddress, ObjstoreError> {
    let url = reqwest::Url::parse(text).map_err(|error| invalid(format!("invalid URL: {error}")))?;
    // Given `http:///x`, the URL parser would take the first path segment as the host.
    let has_no_host = text.split_once("://").is_none_or(|(_, rest)| rest.starts_with('/'));
    if has_no_host || url.host_str().is_none_or(str::is_empty) {
        return Err(invalid("the URL has no host"));
    }
    let text = text.trim_end_matches('/');
    let Some((base, rest)) = text.split_once(STORE_PATH) else {
        return Ok(TargetAddress::MigrationStore { base: text.to_owned(), id: None });
    };
    let id = rest.trim_matches('/');
    if !id.is_empty() {
        validate_id(id)?;
    }
    Ok(TargetAddress::MigrationStore { base: base.to_owned(), id: (!id.is_empty()).then(|| id.to_owned()) })
}

/// Checks that a store migration id is safe to embed in URL paths and object keys.
pub fn validate_id(id: &str) -> Result<(), ObjstoreError> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if id.is_empty() || id.len() > 64 || !id.bytes().all(allowed) {
        return Err(invalid("a store migration id must be 1 to 64 letters, digits, `-` or `_`"));
    }
    Ok(())
}

impl fmt::Display for TargetAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bucket { cloud, bucket, prefix } => write!(f, "{}{bucket}/{prefix}", cloud.scheme()),
            Self::Directory { path } => {
                f.write_str("file://")?;
                path.as_os_str().as_encoded_bytes().iter().try_for_each(|&byte| match byte {
                    _ if byte.is_ascii_alphanumeric() || b"/-_.~+=,".contains(&byte) => {
                        write!(f, "{}", char::from(byte))
                    }
                    _ => write!(f, "%{byte:02X}"),
                })
            }
            Self::MigrationStore { base, id: None } => f.write_str(base),
            Self::MigrationStore { base, id: Some(id) } => write!(f, "{base}{STORE_PATH}/{id}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_addresses() {
        let s3 = |bucket: &str, prefix: &str| TargetAddress::Bucket {
            cloud: Cloud::S3,
            bucket: bucket.into(),
            prefix: prefix.into(),
        };
        let store = |base: &str, id: Option<&str>| TargetAddress::MigrationStore {
            base: base.into(),
            id: id.map(Into::into),
        };
        let cases = [
            ("s3://bucket", s3("bucket", "")),
            ("s3://bucket/", s3("bucket", "")),
            ("s3://my-bucket.1/a/b/", s3("my-bucket.1", "a/b")),
            ("http://host:80/", store("http://host:80", None)),
            ("https://host/deep", store("https://host/deep", None)),
            ("http://h/api/v2/migration/", store("http://h", None)),
            ("http://h/x/api/v2/migration/a-1", store("http://h/x", Some("a-1"))),
        ];
        for (text, expected) in cases {
            assert_eq!(text.parse::<TargetAddress>().unwrap(), expected, "{text}");
        }
        for text in ["gs://bucket/a/b", "az://container/a"] {
            assert_eq!(text.parse::<TargetAddress>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn rejects_invalid_addresses_without_echoing_them() {
        let cases = [
            "",
            "s3://",
            "s3://a",
            "s3://UPPER/x",
            "s3://xn--a/x",
            "s3://bucket/a//b",
            "s3://bucket/../x",
            "ftp://bucket/x",
            "bucket/x",
            "http://",
            "http:///x",
            "http://secret:word@host/",
            "https://h/?token=secret",
            "s3://bucket/a b",
            "http://h/api/v2/migration/a/b",
            "http://h:99999/",
            "s3://bucket/%2e%2e",
        ];
        for text in cases {
            let error = text.parse::<TargetAddress>().expect_err(text);
            assert_eq!((error.code(), error.is_retryable()), ("target_invalid", false), "{text}");
            assert!(!error.to_string().contains("secret"), "{error}");
        }
    }
}
