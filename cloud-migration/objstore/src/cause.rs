//! Why a store refuses a request, and what the operator must change.
//!
//! The cause comes from the error code that S3, GCS or Azure documents, or from the type of a TLS error. A
//! status alone says little: S3 answers an expired token, a wrong region and a bad request all with 400.

use std::error::Error;
use std::io;

use rustls::CertificateError;

/// The cause of a refusal. It displays as the next step.
#[derive(Clone, PartialEq, Eq, Debug, Default, thiserror::Error)]
pub enum Cause {
    /// The store gave no error code, or an unknown one.
    #[default]
    #[error("check the credentials, their permissions and the system clock")]
    Unknown,
    /// Temporary credentials have expired.
    #[error(
        "the credentials have expired; put new ones into the credentials file, which a running job rereads \
         (the environment is read only at startup)"
    )]
    Expired,
    /// The access key does not exist.
    #[error("the store does not know the access key; check AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL")]
    UnknownKey,
    /// The secret key does not belong to the access key.
    #[error("the signature is wrong; check AWS_SECRET_ACCESS_KEY")]
    WrongSecret,
    /// The session token or the bearer token is not valid.
    #[error("the token is invalid or has expired; check AWS_SESSION_TOKEN, or the identity on GCS or Azure")]
    InvalidToken,
    /// Azure's single code for a wrong key, an expired SAS token and a wrong clock.
    #[error(
        "check AZURE_STORAGE_ACCOUNT_KEY, the expiry of any AZURE_STORAGE_SAS_TOKEN, and the system clock"
    )]
    AzureAuthentication,
    /// The Azure storage account accepts no account keys.
    #[error("the account accepts no keys; unset AZURE_STORAGE_ACCOUNT_KEY, and use an identity")]
    KeysDisabled,
    /// The firewall of an Azure storage account has refused the host.
    #[error("allow this host in the network rules of the storage account")]
    Firewall,
    /// The clocks of this host and of the store differ too much.
    #[error("this host's clock differs from the store's; correct it")]
    Clock,
    /// The credentials are valid, and do not allow the request.
    #[error("grant this operation to the credentials, and check the bucket's policy")]
    Permission,
    /// A retention period or a legal hold protects the object.
    #[error("a retention period or a legal hold protects the object")]
    Immutable,
    /// The cloud account or the whole bucket is disabled.
    #[error("the account or the bucket is disabled; check its status and billing with the provider")]
    Disabled,
    /// The bucket's KMS key cannot be used.
    #[error("check that the bucket's KMS key, or AWS_SSE_KMS_KEY_ID, is enabled and may be used")]
    Kms,
    /// The object is in an archive storage class.
    #[error("the object is archived; restore it in the store, and remove the lifecycle rule that moved it")]
    Archived,
    /// The bucket is in another region, which the store may have named.
    #[error(
        "the bucket is in another region; set AWS_REGION{}, and any AWS_ENDPOINT_URL to match",
        .0.as_ref().map_or(" to it".to_owned(), |region| format!("={region}"))
    )]
    Region(Option<String>),
    /// No trusted CA has signed the server's certificate.
    #[error(
        "no trusted CA has signed the server's certificate; set AWS_CA_BUNDLE, or SSL_CERT_FILE for any \
         cloud, to the PEM file of its CA"
    )]
    UnknownCa,
    /// The server's certificate is for another host, has expired or is otherwise unacceptable.
    #[error("use an endpoint that the server's certificate names, or replace the certificate")]
    Certificate,
    /// The endpoint does not speak TLS.
    #[error("the server does not speak TLS; check the scheme and the port of the endpoint")]
    NotTls,
    /// The service that issues temporary credentials has refused, or its response is unusable.
    #[error("check the identity's token file and role, and that the role trusts the identity")]
    Login,
    /// The request would have gone to the host's metadata service without the opt-in.
    #[error("set FLOTILLA_INSTANCE_PROFILE=true to allow that")]
    MetadataService,
    /// A migration store has refused the client's token.
    #[error("give the migration store and its clients the same FLOTILLA_STORE_TOKEN")]
    StoreToken,
    /// The bucket has refused the migration store.
    #[error("correct the credentials of the migration store")]
    StoreCredentials,
}

impl Cause {
    /// Returns the cause of an error response. `region` is the bucket's, if the response names it.
    pub(crate) fn from_code(status: u16, code: &str, region: Option<&str>) -> Self {
        let is_name = |name: &&str| {
            (1..=64).contains(&name.len()) && name.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-')
        };
        let region = region.filter(is_name).map(str::to_owned);
        match code {
            "ExpiredToken" | "TokenRefreshRequired" => Self::Expired,
            "InvalidAccessKeyId" => Self::UnknownKey,
            "SignatureDoesNotMatch" => Self::WrongSecret,
            "InvalidToken" | "AuthenticationRequired" | "InvalidAuthenticationInfo" => Self::InvalidToken,
            "AuthenticationFailed" => Self::AzureAuthentication,
            "KeyBasedAuthenticationNotPermitted" => Self::KeysDisabled,
            "AuthorizationFailure" | "AuthorizationSourceIPMismatch" => Self::Firewall,
            "RequestTimeTooSkewed" | "RequestExpired" => Self::Clock,
            "AccessDenied" if status == 401 => Self::StoreToken,
            "StoreDenied" => Self::StoreCredentials,
            "AccessDenied" | "AuthorizationPermissionMismatch" | "InsufficientAccountPermissions" => {
                Self::Permission
            }
            "RetentionPolicyNotMet" | "ObjectUnderActiveHold" => Self::Immutable,
            "BlobImmutableDueToPolicy" | "BlobImmutableDueToLegalHold" => Self::Immutable,
            "AllAccessDisabled" | "AccountProblem" | "AccountIsDisabled" => Self::Disabled,
            "InvalidObjectState" | "BlobArchived" => Self::Archived,
            "PermanentRedirect" | "TemporaryRedirect" | "IllegalLocationConstraintException" => {
                Self::Region(region)
            }
            "AuthorizationHeaderMalformed" | "AuthorizationQueryParametersError" => Self::Region(region),
            _ if code.starts_with("KMS.") => Self::Kms,
            _ if (300..400).contains(&status) && region.is_some() => Self::Region(region),
            _ => Self::Unknown,
        }
    }

    /// Returns the cause of a failed connection, if it is a TLS error that a retry will not cure.
    pub(crate) fn from_transport(error: &(dyn Error + 'static)) -> Option<Self> {
        // The `source` of an I/O error skips the error that it wraps.
        let mut causes =
            std::iter::successors(Some(error), |&error| match error.downcast_ref::<io::Error>() {
                Some(error) => error.get_ref().map(|inner| inner as &(dyn Error + 'static)),
                None => error.source(),
            });
        match causes.find_map(|cause| cause.downcast_ref::<rustls::Error>())? {
            // A CA with the same name as a trusted one gives a bad signature.
            rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            ) => Some(Self::UnknownCa),
            rustls::Error::InvalidCertificate(_) => Some(Self::Certificate),
            rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => Some(Self::NotTls),
            _ => None,
        }
    }

    /// Returns true if the store has accepted the credentials, and protects the object from them.
    pub(crate) fn is_protection(&self) -> bool {
        matches!(self, Self::Permission | Self::Immutable)
    }
}
