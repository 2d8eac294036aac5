//! The verifiers that rustls calls in a handshake.

use super::{Roots, certificate::Certificate};
use crate::{
    CertificateError,
    signature::{Hash, KeyKind, Scheme},
};
use luthier_env::WallTime;
use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, PeerMisbehaved, ProtocolVersion,
    SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::fmt::Debug;

/// The algorithms of handshakes in order of preference, each with the key that it needs in TLS 1.3.
/// TLS 1.2 allows any curve with any hash, and only it allows PKCS #1.
#[rustfmt::skip]
const SCHEMES: [(SignatureScheme, Scheme, Option<KeyKind>); 10] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, Scheme::Ecdsa(Hash::Sha256), Some(KeyKind::P256)),
    (SignatureScheme::ECDSA_NISTP384_SHA384, Scheme::Ecdsa(Hash::Sha384), Some(KeyKind::P384)),
    (SignatureScheme::ECDSA_NISTP521_SHA512, Scheme::Ecdsa(Hash::Sha512), Some(KeyKind::P521)),
    (SignatureScheme::ED25519, Scheme::Ed25519, Some(KeyKind::Ed25519)),
    (SignatureScheme::RSA_PSS_SHA256, Scheme::RsaPss(Hash::Sha256), Some(KeyKind::Rsa)),
    (SignatureScheme::RSA_PSS_SHA384, Scheme::RsaPss(Hash::Sha384), Some(KeyKind::Rsa)),
    (SignatureScheme::RSA_PSS_SHA512, Scheme::RsaPss(Hash::Sha512), Some(KeyKind::Rsa)),
    (SignatureScheme::RSA_PKCS1_SHA256, Scheme::RsaPkcs1(Hash::Sha256), None),
    (SignatureScheme::RSA_PKCS1_SHA384, Scheme::RsaPkcs1(Hash::Sha384), None),
    (SignatureScheme::RSA_PKCS1_SHA512, Scheme::RsaPkcs1(Hash::Sha512), None),
];

pub(crate) fn supported_schemes() -> Vec<SignatureScheme> {
    SCHEMES.iter().map(|(name, ..)| *name).collect()
}

/// The source of the CAs for one handshake.
pub(crate) trait RootSource: Debug + Send + Sync {
    fn roots(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<Roots, CertificateError>;

    /// Receives the intermediates of a chain that was verified.
    fn accepted(&self, _: &[CertificateDer<'_>]) {}
}

impl RootSource for Roots {
    fn roots(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
    ) -> Result<Roots, CertificateError> {
        Ok(self.clone())
    }
}

#[derive(Debug)]
pub(crate) struct ServerVerifier<S>(pub(crate) S);

impl<S: RootSource> ServerCertVerifier for ServerVerifier<S> {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let roots = self.0.roots(leaf, intermediates);
        roots
            .and_then(|roots| roots.verify_server(leaf, intermediates, name, wall(now)))
            .map_err(CertificateError::into_local_error)?;
        self.0.accepted(intermediates);
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_signature(ProtocolVersion::TLSv1_2, message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_signature(ProtocolVersion::TLSv1_3, message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        supported_schemes()
    }
}

/// A verifier that ignores the server's name. Without roots it checks only the handshake's signature.
#[derive(Debug)]
pub(crate) struct UnnamedServerVerifier(pub(crate) Option<Roots>);

impl ServerCertVerifier for UnnamedServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(roots) = &self.0 {
            let verified = roots.verify_server_chain(leaf, intermediates, wall(now));
            verified.map_err(CertificateError::into_local_error)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_signature(ProtocolVersion::TLSv1_2, message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_signature(ProtocolVersion::TLSv1_3, message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        supported_schemes()
    }
}

/// The demands of a handshake on a client's certificate. The client always proves that it has the
/// key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientPolicy {
    Required,
    /// It may be absent, but is verified if present.
    Optional,
    /// The server verifies it after the handshake.
    Deferred,
}

#[derive(Debug)]
pub(crate) struct ClientVerifier {
    roots: Roots,
    policy: ClientPolicy,
    /// The subjects of the roots, by which a client chooses among its certificates.
    hints: Vec<DistinguishedName>,
}

impl ClientVerifier {
    pub(crate) fn new(roots: Roots, policy: ClientPolicy) -> Self {
        let subjects = roots.0.iter().map(|root| root.subject.clone());
        Self {
            hints: subjects.map(DistinguishedName::from).collect(),
            roots,
            policy,
        }
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.policy == ClientPolicy::Required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if self.policy != ClientPolicy::Deferred {
            let chain = Vec::from_iter([leaf].into_iter().chain(intermediates).cloned());
            let verified = self.roots.verify_client(&chain, wall(now));
            verified.map_err(CertificateError::into_alert)?;
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_signature(ProtocolVersion::TLSv1_2, message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_signature(ProtocolVersion::TLSv1_3, message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        supported_schemes()
    }
}

/// Checks that the peer has the key of `leaf`.
fn verify_signature(
    version: ProtocolVersion,
    message: &[u8],
    leaf: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let rejected = |fault| CertificateError::other(format!("{fault}")).into_local_error();
    let leaf = Certificate::parse(leaf).map_err(CertificateError::into_local_error)?;
    let key = leaf.key.map_err(rejected)?;

    let found = SCHEMES.iter().find(|(name, _, kind)| {
        *name == signed.scheme && (version == ProtocolVersion::TLSv1_2 || *kind == Some(key.kind))
    });
    let (_, scheme, _) = found.ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
    let verified = key.verify(*scheme, message, signed.signature());
    verified.map_err(rejected)?;
    Ok(HandshakeSignatureValid::assertion())
}

fn wall(time: UnixTime) -> WallTime {
    WallTime(time.as_secs().saturating_mul(1_000_000_000))
}
