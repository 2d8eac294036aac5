//! The signing key for service account tokens.

use crate::{Error, ErrorKind, Result, der};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::{
    rand::SystemRandom,
    signature::{
        ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair,
        UnparsedPublicKey,
    },
};
use rustls_pki_types::{PrivateKeyDer, pem::PemObject};
use std::fmt;

/// The DER prefix of a P-256 SubjectPublicKeyInfo (RFC 5480). The 65-byte point follows.
const SPKI_P256: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a,
    0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];

/// The key that signs service account tokens, using ES256 (RFC 7518): ECDSA P-256 with SHA-256.
///
/// ```
/// let key = luthier_pki::TokenKey::generate()?;
/// let signature = key.sign(b"claims")?;
/// assert!(key.verify(b"claims", &signature));
/// # Ok::<(), luthier_pki::Error>(())
/// ```
pub struct TokenKey {
    pair: EcdsaKeyPair,
    pem: String,
    id: String,
}

impl fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenKey")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl TokenKey {
    /// Generates a new key.
    ///
    /// # Errors
    /// `Crypto` if the system random number generator fails.
    pub fn generate() -> Result<Self> {
        let rng = SystemRandom::new();
        let document = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &rng)
            .map_err(|_| Error::new(ErrorKind::Crypto, "generate", "token key"))?;
        Self::from_pem(&der::pem("PRIVATE KEY", document.as_ref()))
    }

    /// Loads a PKCS #8 key from PEM.
    ///
    /// # Errors
    /// `Malformed` if it is not a P-256 key.
    pub fn from_pem(pem: &str) -> Result<Self> {
        let malformed = || Error::new(ErrorKind::Malformed, "read", "token key");
        let key = PrivateKeyDer::from_pem_slice(pem.as_bytes())
            .map_err(|e| malformed().with_source(e))?;
        let rng = SystemRandom::new();
        let pair =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, key.secret_der(), &rng)
                .map_err(|_| malformed())?;
        let spki = [&SPKI_P256, pair.public_key().as_ref()].concat();
        let digest = ring::digest::digest(&ring::digest::SHA256, &spki);
        Ok(Self {
            id: URL_SAFE_NO_PAD.encode(digest),
            pem: pem.to_owned(),
            pair,
        })
    }

    pub(crate) fn pem(&self) -> &str {
        &self.pem
    }

    /// Returns the key id (`kid`): the SHA-256 hash of the public key, in unpadded base64url.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the 32-byte x and y coordinates of the public key, for a JSON Web Key.
    pub fn point(&self) -> (&[u8], &[u8]) {
        self.pair.public_key().as_ref()[1..].split_at(32)
    }

    /// Signs `message`, and returns the 64-byte concatenation of r and s.
    ///
    /// # Errors
    /// `Crypto` if the system random number generator fails.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>> {
        let signature = self.pair.sign(&SystemRandom::new(), message);
        let signature = signature
            .map_err(|_| Error::new(ErrorKind::Crypto, "sign", "service account token"))?;
        Ok(signature.as_ref().to_vec())
    }

    /// Returns whether `signature` is a valid signature of `message` by this key.
    pub fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, self.pair.public_key())
            .verify(message, signature)
            .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_verifies_only_for_its_message_and_key() {
        let (key, other) = (TokenKey::generate().unwrap(), TokenKey::generate().unwrap());
        let signature = key.sign(b"a").unwrap();
        let reloaded = TokenKey::from_pem(key.pem()).unwrap();
        assert_eq!(reloaded.id(), key.id());
        assert!(reloaded.verify(b"a", &signature));
        assert!(!key.verify(b"b", &signature) && !other.verify(b"a", &signature));
    }
}
