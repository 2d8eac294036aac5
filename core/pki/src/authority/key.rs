//! The private key of a CA.

use crate::{Error, ErrorKind, Result, provider::P521Key};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm, SigningKey};
use rustls::sign::Signer;
use rustls_pki_types::{PrivateKeyDer, alg_id};

#[derive(Debug)]
pub(super) enum AuthorityKey {
    Ring(Box<KeyPair>),
    P521(Box<P521Key>, PrivateKeyDer<'static>),
}

impl AuthorityKey {
    pub(super) fn from_der(key: &PrivateKeyDer<'_>) -> std::result::Result<Self, rcgen::Error> {
        match KeyPair::try_from(key) {
            Ok(pair) => Ok(Self::Ring(pair.into())),
            Err(error) => {
                let parsed = P521Key::from_der(key).ok_or(error)?;
                Ok(Self::P521(parsed.into(), key.clone_key()))
            }
        }
    }

    pub(super) fn secret_der(&self) -> &[u8] {
        match self {
            Self::Ring(pair) => pair.serialized_der(),
            Self::P521(_, der) => der.secret_der(),
        }
    }

    pub(super) fn public_key_info(&self) -> Vec<u8> {
        match self {
            Self::Ring(pair) => pair.subject_public_key_info(),
            Self::P521(key, _) => key.public_key_info(),
        }
    }

    /// Returns the identifier of its signatures' algorithm, if rcgen cannot write that.
    pub(super) fn algorithm(&self) -> Option<&'static [u8]> {
        static ECDSA_SHA512: rustls_pki_types::AlgorithmIdentifier = alg_id::ECDSA_SHA512;

        matches!(self, Self::P521(..)).then(|| ECDSA_SHA512.as_ref())
    }

    pub(super) fn sign(&self, message: &[u8]) -> Result<Vec<u8>> {
        let failed = || Error::new(ErrorKind::Crypto, "sign", "a certificate");
        match self {
            Self::Ring(pair) => pair.sign(message).map_err(|e| failed().with_source(e)),
            Self::P521(key, _) => key.sign(message).map_err(|e| failed().with_source(e)),
        }
    }

    pub(super) fn draft(&self) -> Draft {
        let mut draft = Draft::of_holder(&self.public_key_info());
        if let Self::Ring(pair) = self {
            draft.algorithm = pair.algorithm();
        }
        draft
    }
}

/// The stand-in for a key while rcgen drafts a certificate, which gives it the key's identifier.
/// [`complete`](crate::der::complete) then inserts the real key and signature.
#[derive(Debug)]
pub(super) struct Draft {
    public_key_info: Vec<u8>,
    algorithm: &'static SignatureAlgorithm,
}

impl Draft {
    pub(super) fn of_holder(public_key_info: &[u8]) -> Self {
        Self {
            public_key_info: public_key_info.to_vec(),
            algorithm: &PKCS_ECDSA_P256_SHA256,
        }
    }
}

impl PublicKeyData for Draft {
    fn subject_public_key_info(&self) -> Vec<u8> {
        self.public_key_info.clone()
    }

    fn der_bytes(&self) -> &[u8] {
        &self.public_key_info
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl SigningKey for Draft {
    fn sign(&self, _: &[u8]) -> std::result::Result<Vec<u8>, rcgen::Error> {
        Ok(Vec::new())
    }
}
