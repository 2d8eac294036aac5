//! The crypto provider: rustls's for ring, with what Go has besides: P-521, and SHA-512 on every
//! curve.

mod nist_p521;

pub(crate) use nist_p521::P521Key;

use crate::signature::{Hash, KeyKind, PublicKey, Scheme};
use rustls::{
    NamedGroup, SignatureScheme,
    crypto::{CryptoProvider, KeyProvider, WebPkiSupportedAlgorithms, ring},
    sign::SigningKey,
};
use rustls_pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm, alg_id,
};
use std::sync::{Arc, LazyLock};

type Algorithm = &'static dyn SignatureVerificationAlgorithm;

/// Returns the crypto provider that this crate uses: ring, extended with the curve P-521 and with
/// ECDSA over SHA-512. Call [`CryptoProvider::install_default`] on it to make it the process default.
pub fn provider() -> Arc<CryptoProvider> {
    let mut provider = of_ring();
    // A client sends a key for the first group. rustls begins with P-384, which costs a server
    // milliseconds for each connection; of these groups, Go prefers X25519 too. A server ignores
    // this order: see `ServerTls::unverifying_config_for`.
    provider
        .kx_groups
        .sort_by_key(|group| group.name() != NamedGroup::X25519);
    // Last, because it is the slowest. In TLS 1.2 a server uses a P-521 certificate only if the
    // client lists the curve.
    provider.kx_groups.push(&nist_p521::Group);
    provider.key_provider = &Keys;
    provider.signature_verification_algorithms = WebPkiSupportedAlgorithms {
        all: &ALL,
        mapping: &MAPPING,
    };
    Arc::new(provider)
}

#[allow(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but builds with only a C compiler"
)]
fn of_ring() -> CryptoProvider {
    ring::default_provider()
}

/// The algorithms for programs that verify with webpki, as kube's own clients do.
static ALL: LazyLock<Vec<Algorithm>> = LazyLock::new(|| {
    let mut all = of_ring().signature_verification_algorithms.all.to_vec();
    all.extend(WITH_SHA512);
    all.extend(P521_WITH_SHORT_HASHES);
    all
});

static MAPPING: LazyLock<Vec<(SignatureScheme, &[Algorithm])>> = LazyLock::new(|| {
    let mut mapping = of_ring().signature_verification_algorithms.mapping.to_vec();
    mapping.push((SignatureScheme::ECDSA_NISTP521_SHA512, &WITH_SHA512));
    mapping
});

/// TLS 1.3 uses only the first.
static WITH_SHA512: [Algorithm; 3] = [
    &Ecdsa::p521(Hash::Sha512, alg_id::ECDSA_SHA512),
    &Ecdsa::sha512(KeyKind::P384, alg_id::ECDSA_P384),
    &Ecdsa::sha512(KeyKind::P256, alg_id::ECDSA_P256),
];

static P521_WITH_SHORT_HASHES: [Algorithm; 2] = [
    &Ecdsa::p521(Hash::Sha256, alg_id::ECDSA_SHA256),
    &Ecdsa::p521(Hash::Sha384, alg_id::ECDSA_SHA384),
];

#[derive(Debug)]
struct Ecdsa {
    curve: KeyKind,
    curve_id: AlgorithmIdentifier,
    hash: Hash,
    hash_id: AlgorithmIdentifier,
}

impl Ecdsa {
    const fn p521(hash: Hash, hash_id: AlgorithmIdentifier) -> Self {
        Self {
            curve: KeyKind::P521,
            curve_id: alg_id::ECDSA_P521,
            hash,
            hash_id,
        }
    }

    const fn sha512(curve: KeyKind, curve_id: AlgorithmIdentifier) -> Self {
        Self {
            curve,
            curve_id,
            hash: Hash::Sha512,
            hash_id: alg_id::ECDSA_SHA512,
        }
    }
}

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let key = PublicKey {
            kind: self.curve,
            bytes: public_key.to_vec(),
        };
        key.verify(Scheme::Ecdsa(self.hash), message, signature)
            .map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.curve_id
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.hash_id
    }
}

#[derive(Debug)]
struct Keys;

impl KeyProvider for Keys {
    fn load_private_key(
        &self,
        key: PrivateKeyDer<'static>,
    ) -> Result<Arc<dyn SigningKey>, rustls::Error> {
        load_key(&key).ok_or_else(|| rustls::Error::General(SUPPORTED_KEYS.into()))
    }
}

pub(crate) const SUPPORTED_KEYS: &str =
    "expected RSA of 2048 to 4096 bits, Ed25519, or ECDSA on P-256, P-384 or P-521";

/// Loads a private key, if it is one of the [`SUPPORTED_KEYS`].
pub(crate) fn load_key(key: &PrivateKeyDer<'_>) -> Option<Arc<dyn SigningKey>> {
    match ring::sign::any_supported_type(key) {
        Ok(key) => Some(key),
        Err(_) => Some(Arc::new(P521Key::from_der(key)?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_exchange_prefers_x25519_and_keeps_the_nist_curves() {
        let provider = provider();
        let names = Vec::from_iter(provider.kx_groups.iter().map(|group| group.name()));
        assert_eq!(names[0], NamedGroup::X25519);
        assert_eq!(names.len(), of_ring().kx_groups.len() + 1);
    }
}
