//! Public keys and the verification of signatures: of certificates, requests and handshakes.
//!
//! The algorithms are those of Go's `crypto/x509`, without P-224 and RSA below 2048 bits. ring
//! verifies what it can; the crates p256, p384 and p521 take the other pairs of curve and hash.

use crate::der;
use p521::ecdsa::signature::hazmat::PrehashVerifier;
use ring::{digest, signature as by_ring};
use rustls_pki_types::alg_id;
use std::fmt;
use x509_parser::{
    prelude::{AlgorithmIdentifier, SubjectPublicKeyInfo},
    signature_algorithm::RsaSsaPssParams,
};

const MIN_RSA_BITS: usize = 2048;
const MAX_RSA_BITS: usize = 8192;

/// The reason why a signature is not accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The key did not make it.
    Mismatch,
    RsaSize {
        bits: usize,
    },
    UnsupportedKey,
    /// Its hash, which is named, has collisions.
    Insecure(&'static str),
    UnsupportedAlgorithm,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Mismatch => f.write_str("the signature is wrong"),
            Self::RsaSize { bits } => write!(
                f,
                "the RSA key has {bits} bits, and must have {MIN_RSA_BITS} to {MAX_RSA_BITS}"
            ),
            Self::UnsupportedKey => {
                f.write_str("the key is none of RSA, Ed25519, and ECDSA on P-256, P-384 or P-521")
            }
            Self::Insecure(hash) => write!(
                f,
                "the signature uses the insecure algorithm {hash}; sign it with SHA-256"
            ),
            Self::UnsupportedAlgorithm => f.write_str(
                "the signature's algorithm is none of Ed25519, and RSA or ECDSA with SHA-256, \
                 SHA-384 or SHA-512 (RSA-PSS needs a salt of the hash's length)",
            ),
        }
    }
}

impl std::error::Error for Fault {}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hash {
    Sha1,
    Sha256,
    Sha384,
    Sha512,
}

impl Hash {
    fn algorithm(self) -> &'static digest::Algorithm {
        match self {
            Self::Sha1 => &digest::SHA1_FOR_LEGACY_USE_ONLY,
            Self::Sha256 => &digest::SHA256,
            Self::Sha384 => &digest::SHA384,
            Self::Sha512 => &digest::SHA512,
        }
    }
}

/// A signature algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scheme {
    RsaPkcs1(Hash),
    RsaPss(Hash),
    Ecdsa(Hash),
    Ed25519,
}

impl Scheme {
    /// Reads the algorithm of a signing request, for which Go still accepts SHA-1.
    pub(crate) fn of_request(algorithm: &AlgorithmIdentifier<'_>) -> Result<Self, Fault> {
        Ok(match &*algorithm.algorithm.to_id_string() {
            "1.2.840.113549.1.1.4" => return Err(Fault::Insecure("MD5")),
            "1.2.840.113549.1.1.5" | "1.3.14.3.2.29" => Self::RsaPkcs1(Hash::Sha1),
            "1.2.840.113549.1.1.11" => Self::RsaPkcs1(Hash::Sha256),
            "1.2.840.113549.1.1.12" => Self::RsaPkcs1(Hash::Sha384),
            "1.2.840.113549.1.1.13" => Self::RsaPkcs1(Hash::Sha512),
            "1.2.840.113549.1.1.10" => {
                Self::RsaPss(pss_hash(algorithm).ok_or(Fault::UnsupportedAlgorithm)?)
            }
            "1.2.840.10045.4.1" => Self::Ecdsa(Hash::Sha1),
            "1.2.840.10045.4.3.2" => Self::Ecdsa(Hash::Sha256),
            "1.2.840.10045.4.3.3" => Self::Ecdsa(Hash::Sha384),
            "1.2.840.10045.4.3.4" => Self::Ecdsa(Hash::Sha512),
            "1.3.101.112" if algorithm.parameters.is_none() => Self::Ed25519,
            _ => return Err(Fault::UnsupportedAlgorithm),
        })
    }

    /// Reads the algorithm of a certificate.
    pub(crate) fn of_certificate(algorithm: &AlgorithmIdentifier<'_>) -> Result<Self, Fault> {
        match Self::of_request(algorithm)? {
            Self::RsaPkcs1(Hash::Sha1) | Self::Ecdsa(Hash::Sha1) => Err(Fault::Insecure("SHA-1")),
            scheme => Ok(scheme),
        }
    }
}

/// Returns the hash of RSA-PSS, if the mask uses the same one and the salt has its length.
fn pss_hash(algorithm: &AlgorithmIdentifier<'_>) -> Option<Hash> {
    let parameters = RsaSsaPssParams::try_from(algorithm.parameters.as_ref()?).ok()?;
    let id = parameters.hash_algorithm_oid();
    let hash = match &*id.to_id_string() {
        "2.16.840.1.101.3.4.2.1" => Hash::Sha256,
        "2.16.840.1.101.3.4.2.2" => Hash::Sha384,
        "2.16.840.1.101.3.4.2.3" => Hash::Sha512,
        _ => return None,
    };
    let is_usual = parameters.mask_gen_algorithm().ok()?.hash == *id
        && parameters.salt_length() as usize == hash.algorithm().output_len()
        && parameters.trailer_field() == 1;
    is_usual.then_some(hash)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyKind {
    Rsa,
    P256,
    P384,
    P521,
    Ed25519,
}

/// A public key of a supported kind and size.
#[derive(Clone, Debug)]
pub(crate) struct PublicKey {
    pub(crate) kind: KeyKind,
    /// The content of `subjectPublicKey`.
    pub(crate) bytes: Vec<u8>,
}

impl PublicKey {
    pub(crate) fn of(info: &SubjectPublicKeyInfo<'_>) -> Result<Self, Fault> {
        let algorithm = der::first_content(info.raw).ok_or(Fault::UnsupportedKey)?;
        let kinds = [
            (alg_id::RSA_ENCRYPTION, KeyKind::Rsa),
            (alg_id::ECDSA_P256, KeyKind::P256),
            (alg_id::ECDSA_P384, KeyKind::P384),
            (alg_id::ECDSA_P521, KeyKind::P521),
            (alg_id::ED25519, KeyKind::Ed25519),
        ];
        let found = kinds.iter().find(|(id, _)| id.as_ref() == algorithm);
        let &(_, kind) = found.ok_or(Fault::UnsupportedKey)?;
        let bytes = info.subject_public_key.data.to_vec();

        if kind == KeyKind::Rsa {
            let modulus = der::first_content(&bytes).ok_or(Fault::UnsupportedKey)?;
            let bits = 8 * modulus.iter().skip_while(|byte| **byte == 0).count();
            if !(MIN_RSA_BITS..=MAX_RSA_BITS).contains(&bits) {
                return Err(Fault::RsaSize { bits });
            }
        }
        Ok(Self { kind, bytes })
    }

    pub(crate) fn verify(
        &self,
        scheme: Scheme,
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), Fault> {
        let is_valid = match (ring_algorithm(self.kind, scheme), scheme) {
            (Some(algorithm), _) => {
                let key = by_ring::UnparsedPublicKey::new(algorithm, &self.bytes);
                key.verify(message, signature).is_ok()
            }
            (None, Scheme::Ecdsa(hash)) => {
                let digest = digest::digest(hash.algorithm(), message);
                self.verify_ecdsa(digest.as_ref(), signature).is_ok()
            }
            (None, _) => false,
        };
        is_valid.then_some(()).ok_or(Fault::Mismatch)
    }

    fn verify_ecdsa(&self, digest: &[u8], signature: &[u8]) -> Result<(), p521::ecdsa::Error> {
        const UNCOMPRESSED: u8 = 4;

        // Like ring, Go reads no compressed point.
        if self.bytes.first() != Some(&UNCOMPRESSED) {
            return Err(p521::ecdsa::Error::new());
        }
        match self.kind {
            KeyKind::P256 => p256::ecdsa::VerifyingKey::from_sec1_bytes(&self.bytes)?
                .verify_prehash(digest, &p256::ecdsa::Signature::from_der(signature)?),
            KeyKind::P384 => p384::ecdsa::VerifyingKey::from_sec1_bytes(&self.bytes)?
                .verify_prehash(digest, &p384::ecdsa::Signature::from_der(signature)?),
            KeyKind::P521 => p521::ecdsa::VerifyingKey::from_sec1_bytes(&self.bytes)?
                .verify_prehash(digest, &p521::ecdsa::Signature::from_der(signature)?),
            KeyKind::Rsa | KeyKind::Ed25519 => Err(p521::ecdsa::Error::new()),
        }
    }
}

fn ring_algorithm(
    key: KeyKind,
    scheme: Scheme,
) -> Option<&'static dyn by_ring::VerificationAlgorithm> {
    use {Hash::*, KeyKind::*, Scheme::*};
    Some(match (key, scheme) {
        (Rsa, RsaPkcs1(Sha1)) => &by_ring::RSA_PKCS1_2048_8192_SHA1_FOR_LEGACY_USE_ONLY,
        (Rsa, RsaPkcs1(Sha256)) => &by_ring::RSA_PKCS1_2048_8192_SHA256,
        (Rsa, RsaPkcs1(Sha384)) => &by_ring::RSA_PKCS1_2048_8192_SHA384,
        (Rsa, RsaPkcs1(Sha512)) => &by_ring::RSA_PKCS1_2048_8192_SHA512,
        (Rsa, RsaPss(Sha256)) => &by_ring::RSA_PSS_2048_8192_SHA256,
        (Rsa, RsaPss(Sha384)) => &by_ring::RSA_PSS_2048_8192_SHA384,
        (Rsa, RsaPss(Sha512)) => &by_ring::RSA_PSS_2048_8192_SHA512,
        (P256, Ecdsa(Sha256)) => &by_ring::ECDSA_P256_SHA256_ASN1,
        (P256, Ecdsa(Sha384)) => &by_ring::ECDSA_P256_SHA384_ASN1,
        (P384, Ecdsa(Sha256)) => &by_ring::ECDSA_P384_SHA256_ASN1,
        (P384, Ecdsa(Sha384)) => &by_ring::ECDSA_P384_SHA384_ASN1,
        (KeyKind::Ed25519, Scheme::Ed25519) => &by_ring::ED25519,
        _ => return None,
    })
}
