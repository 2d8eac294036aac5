//! The signing key for service account tokens.

mod rsa;

use crate::{Error, ErrorKind, Result, der};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::{
    rand::SystemRandom,
    signature::{
        ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair,
        RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_SHA256, RsaKeyPair, RsaPublicKeyComponents,
        UnparsedPublicKey,
    },
};
use rustls_pki_types::alg_id;
use std::{fmt, io};

/// The key that signs service account tokens: ECDSA P-256 for ES256, or RSA for RS256 (RFC 7518).
///
/// ```
/// let key = luthier_pki::TokenKey::generate()?;
/// let signature = key.sign(b"claims")?;
/// assert!(key.verify(b"claims", &signature));
/// # Ok::<(), luthier_pki::Error>(())
/// ```
pub struct TokenKey {
    pair: Pair,
    pem: String,
    id: String,
}

enum Pair {
    Ecdsa(Box<EcdsaKeyPair>),
    Rsa(Box<RsaKeyPair>),
}

impl fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenKey")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl TokenKey {
    /// Generates an ECDSA key, which takes less than a millisecond.
    ///
    /// # Errors
    /// `Crypto` if the system random number generator fails.
    pub fn generate() -> Result<Self> {
        let rng = SystemRandom::new();
        let document = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &rng)
            .map_err(|_| Error::new(ErrorKind::Crypto, "generate", "token key"))?;
        Self::from_pem(&der::pem("PRIVATE KEY", document.as_ref()))
    }

    /// Generates a 2048-bit RSA key, which blocks for some tenths of a second. RS256 is the one
    /// algorithm that every relying party of OpenID Connect supports.
    ///
    /// # Errors
    /// `Crypto` if the system random number generator fails.
    pub fn generate_rsa() -> Result<Self> {
        let key = rsa::generate()
            .ok_or_else(|| Error::new(ErrorKind::Crypto, "generate", "token key"))?;
        Self::from_pem(&der::pem("RSA PRIVATE KEY", &key))
    }

    /// Loads a key from PEM: P-256 in PKCS #8 or SEC 1, or RSA of 2048, 3072 or 4096 bits in
    /// PKCS #8 or #1.
    ///
    /// # Errors
    /// `Malformed` if it is none of these.
    pub fn from_pem(pem: &str) -> Result<Self> {
        let malformed = || Error::new(ErrorKind::Malformed, "read", "token key");
        let key = crate::key_format::for_ring(pem).map_err(|e| malformed().with_source(e))?;
        let rng = SystemRandom::new();
        let secret = key.secret_der();
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, secret, &rng)
            .map(|pair| Pair::Ecdsa(pair.into()))
            .or_else(|_| {
                let pair = RsaKeyPair::from_pkcs8(secret).or_else(|_| RsaKeyPair::from_der(secret));
                pair.map(|pair| Pair::Rsa(pair.into()))
            })
            .map_err(|_| {
                let expected = "expected RSA of 2048, 3072 or 4096 bits, or P-256";
                malformed().with_source(io::Error::other(expected))
            })?;
        let spki = match &pair {
            Pair::Ecdsa(pair) => {
                der::public_key_info(alg_id::ECDSA_P256.as_ref(), pair.public_key().as_ref())
            }
            Pair::Rsa(pair) => {
                der::public_key_info(alg_id::RSA_ENCRYPTION.as_ref(), pair.public_key().as_ref())
            }
        };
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

    /// Returns the `alg` of its signatures: `ES256` or `RS256`.
    pub fn algorithm(&self) -> &'static str {
        match self.pair {
            Pair::Ecdsa(_) => "ES256",
            Pair::Rsa(_) => "RS256",
        }
    }

    /// Returns the members of the public JSON Web Key (RFC 7517).
    pub fn jwk(&self) -> Vec<(&'static str, String)> {
        let text = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        let mut members = vec![
            ("use", "sig".to_owned()),
            ("kid", self.id.clone()),
            ("alg", self.algorithm().to_owned()),
        ];
        match &self.pair {
            Pair::Ecdsa(_) => {
                let (x, y) = self.point();
                members.extend([("kty", "EC".into()), ("crv", "P-256".into())]);
                members.extend([("x", text(x)), ("y", text(y))]);
            }
            Pair::Rsa(pair) => {
                let key = RsaPublicKeyComponents::<Vec<u8>>::from(pair.public());
                members.extend([
                    ("kty", "RSA".into()),
                    ("n", text(&key.n)),
                    ("e", text(&key.e)),
                ]);
            }
        }
        members
    }

    /// Returns the 32-byte x and y coordinates of an ECDSA public key. Both are empty for RSA;
    /// [`jwk`](Self::jwk) describes either.
    pub fn point(&self) -> (&[u8], &[u8]) {
        match &self.pair {
            Pair::Ecdsa(pair) => pair.public_key().as_ref()[1..].split_at(32),
            Pair::Rsa(_) => (&[], &[]),
        }
    }

    /// Signs `message`. An ECDSA signature is the 64-byte concatenation of r and s.
    ///
    /// # Errors
    /// `Crypto` if the system random number generator fails.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>> {
        let rng = SystemRandom::new();
        let signature = match &self.pair {
            Pair::Ecdsa(pair) => pair.sign(&rng, message).map(|s| s.as_ref().to_vec()),
            Pair::Rsa(pair) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(&RSA_PKCS1_SHA256, &rng, message, &mut signature)
                    .map(|()| signature)
            }
        };
        signature.map_err(|_| Error::new(ErrorKind::Crypto, "sign", "service account token"))
    }

    /// Returns whether `signature` is a valid signature of `message` by this key.
    pub fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        let key = match &self.pair {
            Pair::Ecdsa(pair) => {
                UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, pair.public_key().as_ref())
            }
            Pair::Rsa(pair) => {
                UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, pair.public_key().as_ref())
            }
        };
        key.verify(message, signature).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_verifies_only_for_its_message_and_key() {
        let other = TokenKey::generate().unwrap();
        for key in [
            TokenKey::generate().unwrap(),
            TokenKey::generate_rsa().unwrap(),
        ] {
            let signature = key.sign(b"a").unwrap();
            let reloaded = TokenKey::from_pem(key.pem()).unwrap();
            assert_eq!(reloaded.id(), key.id());
            assert!(reloaded.verify(b"a", &signature));
            assert!(!key.verify(b"b", &signature) && !other.verify(b"a", &signature));
        }
    }
}
