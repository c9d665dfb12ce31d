//! Lets rcgen sign with any key that a node could use. By itself, it reads only PKCS #8, and not the formats
//! that `openssl ecparam -genkey` and older versions of `openssl genrsa` write.

use flotilla_env::tls::pem;
use rcgen::{PublicKeyData, SignatureAlgorithm, SigningKey};
use rustls::SignatureScheme;
use rustls::sign::Signer;
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};

/// The private key of a CA.
pub struct CaKey {
    signer: Box<dyn Signer>,
    algorithm: &'static SignatureAlgorithm,
    public_key: Vec<u8>,
}

impl CaKey {
    /// Parses the text of a PEM file. The error is the problem and the next step.
    pub fn parse(text: &str) -> Result<Self, String> {
        let key = pem::signing_key(text)?;
        let algorithms = [
            (SignatureScheme::ECDSA_NISTP256_SHA256, &rcgen::PKCS_ECDSA_P256_SHA256),
            (SignatureScheme::ECDSA_NISTP384_SHA384, &rcgen::PKCS_ECDSA_P384_SHA384),
            (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
            (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
        ];
        let found = algorithms.into_iter().find_map(|(scheme, algorithm)| {
            let signer = key.choose_scheme(&[scheme])?;
            let der = key.public_key()?;
            let (_, info) = SubjectPublicKeyInfo::from_der(&der).ok()?;
            let public_key = info.subject_public_key.data.to_vec();
            Some(Self { signer, algorithm, public_key })
        });
        found.ok_or_else(|| "a key of this type cannot sign certificates; use ECDSA with P-256".to_owned())
    }
}

impl PublicKeyData for CaKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public_key
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl SigningKey for CaKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.signer.sign(message).map_err(|_| rcgen::Error::RemoteKeyError)
    }
}
