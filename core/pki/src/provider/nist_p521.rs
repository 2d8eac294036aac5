//! Signing and key exchange on the curve P-521, which ring lacks.

use crate::der;
use p521::{
    PublicKey, SecretKey,
    ecdsa::{self, signature::Signer as _},
};
use ring::rand::{SecureRandom, SystemRandom};
use rustls::{
    Error, NamedGroup, PeerMisbehaved, SignatureAlgorithm, SignatureScheme,
    crypto::{ActiveKeyExchange, SharedSecret, SupportedKxGroup},
    sign::{Signer, SigningKey},
};
use rustls_pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer, alg_id};

const SCALAR_BYTES: usize = 66;
/// The length of an uncompressed point, the only form that TLS allows.
const POINT_BYTES: usize = 1 + 2 * SCALAR_BYTES;

/// A private key. It signs with SHA-512.
#[derive(Clone, Debug)]
pub(crate) struct P521Key(ecdsa::SigningKey);

impl P521Key {
    /// Reads PKCS #8 or SEC 1.
    pub(crate) fn from_der(key: &PrivateKeyDer<'_>) -> Option<Self> {
        let key = Self(SecretKey::from_der(key.secret_der()).ok()?.into());
        Some(key)
    }

    /// Returns the DER SubjectPublicKeyInfo.
    pub(crate) fn public_key_info(&self) -> Vec<u8> {
        let point = self.0.verifying_key().to_sec1_point(false);
        der::public_key_info(alg_id::ECDSA_P521.as_ref(), point.as_bytes())
    }
}

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let is_offered = offered.contains(&self.scheme());
        is_offered.then(|| Box::new(self.clone()) as _)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(self.public_key_info().into())
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: ecdsa::Signature = self
            .0
            .try_sign(message)
            .map_err(|_| Error::General("cannot sign with the P-521 key".into()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP521_SHA512
    }
}

/// Ephemeral Diffie-Hellman.
#[derive(Debug)]
pub(super) struct Group;

impl SupportedKxGroup for Group {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let mut bytes = [0; SCALAR_BYTES];
        let filled = SystemRandom::new().fill(&mut bytes);
        filled.map_err(|_| Error::FailedToGetRandomBytes)?;
        // Of the numbers with 521 bits, only one in 2^260 is no valid scalar.
        bytes[0] &= 1;
        let secret = SecretKey::from_slice(&bytes).map_err(|_| Error::FailedToGetRandomBytes)?;

        let point = ecdsa::VerifyingKey::from(secret.public_key()).to_sec1_point(false);
        let public = point.as_bytes().to_vec();
        Ok(Box::new(Exchange { secret, public }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

struct Exchange {
    secret: SecretKey,
    public: Vec<u8>,
}

impl ActiveKeyExchange for Exchange {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, Error> {
        let point = PublicKey::from_sec1_bytes(peer).ok();
        let point = point.filter(|_| peer.len() == POINT_BYTES);
        let point = point.ok_or(PeerMisbehaved::InvalidKeyShare)?;
        let shared = self.secret.diffie_hellman(&point);
        Ok(SharedSecret::from(&shared.raw_secret_bytes()[..]))
    }

    fn pub_key(&self) -> &[u8] {
        &self.public
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}
