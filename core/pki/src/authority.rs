//! The certificate authority: creation, issuance and signing of requests.

mod key;

use crate::{
    CertificateTemplate, Credentials, Error, ErrorKind, Generation, Result, SigningRequest,
    Validity, check_clock_of, clock, der, verify::Certificate,
};
use key::{AuthorityKey, Draft};
use luthier_env::{Env, WallTime, hex};
use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SerialNumber,
};
use ring::hkdf;
use rustls_pki_types::{CertificateDer, pem::PemObject};
use std::time::Duration;

/// A short-lived certificate is backdated by this much, as in Kubernetes, to tolerate clock skew.
const BACKDATE: Duration = Duration::from_secs(5 * 60);
/// One that lasts for [`LONG_LIFETIME`] stays valid if the clock is set back by this much. A
/// hardware clock in local time is up to 14 hours ahead.
const LONG_BACKDATE: Duration = Duration::from_secs(24 * 3600);
const LONG_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);
const TEN_YEARS: Duration = Duration::from_secs(3652 * 24 * 3600);
/// The DER that precedes the 32-byte seed in an Ed25519 private key (RFC 8410, section 7).
const ED25519_PKCS8_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

/// A certificate authority (CA): a certificate and its signing key.
///
/// ```
/// use luthier_pki::{CertificateAuthority, CertificateTemplate};
///
/// # tokio::runtime::Builder::new_current_thread().enable_time()
/// #     .start_paused(true).build().unwrap().block_on(async {
/// let env = luthier_env::Env::simulated(1);
/// let ca = CertificateAuthority::create(&env, "example-ca").unwrap();
/// let credentials = ca.issue(&env, &CertificateTemplate::client("ann")).unwrap();
/// assert_eq!(credentials.subject().unwrap().user, "ann");
/// # });
/// ```
#[derive(Debug)]
pub struct CertificateAuthority {
    issuer: Issuer<'static, Draft>,
    key: AuthorityKey,
    raw_subject: Vec<u8>,
    certificate: CertificateDer<'static>,
    pem: String,
    until: WallTime,
}

impl CertificateAuthority {
    /// Creates a self-signed CA with an ECDSA P-256 key, valid for ten years. Its period starts at
    /// the earliest date that [`check_clock`](crate::check_clock) accepts, so it survives the
    /// correction of a clock that was ahead.
    ///
    /// # Errors
    /// `Clock` if the date is implausible, `Crypto` if key generation or signing fails.
    pub fn create(env: &Env, name: &str) -> Result<Self> {
        check_clock_of(env)?;
        let failed = |e: rcgen::Error| {
            Error::new(ErrorKind::Crypto, "create authority", name).with_source(e)
        };
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let mut params = authority_params(name);
        set_validity(&mut params, env, TEN_YEARS, WallTime(u64::MAX));
        let earliest = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_nanos(clock::EARLIEST.0);
        params.not_before = params.not_before.min(earliest);
        let certificate = params.self_signed(&key).map_err(failed)?;
        Self::from_pem(&certificate.pem(), &key.serialize_pem())
    }

    /// Loads a CA from its certificate and its key in PKCS #8 or SEC 1.
    ///
    /// # Errors
    /// `Malformed` if either cannot be parsed, `Mismatch` if the key does not match the
    /// certificate.
    pub fn from_pem(certificate_pem: &str, key_pem: &str) -> Result<Self> {
        let malformed = || Error::new(ErrorKind::Malformed, "read", "certificate authority");
        let key = crate::key_format::for_ring(key_pem);
        let key = key.map_err(|e| malformed().with_source(e))?;
        let key = AuthorityKey::from_der(&key).map_err(|e| malformed().with_source(e))?;
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|e| malformed().with_source(e))?;
        let parsed = Certificate::parse(&certificate).map_err(|e| malformed().with_source(e))?;
        if parsed.public_key_info != key.public_key_info() {
            let subject = "the CA certificate and key";
            return Err(Error::new(ErrorKind::Mismatch, "use", subject));
        }
        let issuer = Issuer::from_ca_cert_der(&certificate, key.draft());
        Ok(Self {
            issuer: issuer.map_err(|e| malformed().with_source(e))?,
            key,
            raw_subject: parsed.subject,
            pem: der::pem("CERTIFICATE", &certificate),
            certificate,
            until: parsed.validity.until,
        })
    }

    /// Derives the CA for the serving certificates of nodes.
    ///
    /// A node chooses the names in its serving certificate, so API clients must not trust the
    /// issuer. The result is self-signed and does not chain to `self`. Its Ed25519 key is derived
    /// from this CA's key with HKDF, so every server computes the same certificate and there is no
    /// file to share or back up.
    ///
    /// # Errors
    /// `Crypto` if the key cannot be derived.
    pub fn for_nodes(&self) -> Result<Self> {
        self.derive_authority("node", b"node serving authority")
    }

    /// Derives the CA of the client certificate that the API server shows to aggregated API servers.
    ///
    /// Its holder can act as any user there, so no signer of the cluster uses this CA. Like
    /// [`for_nodes`](Self::for_nodes), it is the same on every server.
    ///
    /// # Errors
    /// `Crypto` if the key cannot be derived.
    pub fn for_front_proxy(&self) -> Result<Self> {
        self.derive_authority("front-proxy", b"front proxy authority")
    }

    fn derive_authority(&self, role: &str, info: &[u8]) -> Result<Self> {
        let name = format!("luthier-{role}-ca-{}", &self.public_key_hash()[..16]);
        let failed = || Error::new(ErrorKind::Crypto, "derive authority", &name);
        let seed = self.derive(&[info])?;
        let key_pem = der::pem("PRIVATE KEY", &[&ED25519_PKCS8_PREFIX[..], &seed].concat());
        let key = KeyPair::from_pem(&key_pem).map_err(|e| failed().with_source(e))?;
        let (mut params, validity) = (authority_params(&name), self.validity()?);
        let epoch = rcgen::date_time_ymd(1970, 1, 1);
        params.not_before = epoch + Duration::from_nanos(validity.from.0);
        params.not_after = epoch + Duration::from_nanos(validity.until.0);
        let certificate = params
            .self_signed(&key)
            .map_err(|e| failed().with_source(e))?;
        Self::from_pem(&certificate.pem(), &key_pem)
    }

    /// Derives a secret from the CA's private key with HKDF-SHA256.
    pub(crate) fn derive(&self, info: &[&[u8]]) -> Result<[u8; 32]> {
        let mut secret = [0; 32];
        hkdf::Salt::new(hkdf::HKDF_SHA256, b"luthier")
            .extract(self.key.secret_der())
            .expand(info, hkdf::HKDF_SHA256)
            .and_then(|derived| derived.fill(&mut secret))
            .map_err(|_| Error::new(ErrorKind::Crypto, "derive", "a key"))?;
        Ok(secret)
    }

    /// Returns the CA certificate as PEM, the content of `ca.crt`.
    pub fn certificate_pem(&self) -> &str {
        &self.pem
    }

    /// Returns the CA certificate as DER.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    pub(crate) fn key_pem(&self) -> String {
        der::pem("PRIVATE KEY", self.key.secret_der())
    }

    /// Returns the hex SHA-256 hash of the DER SubjectPublicKeyInfo, which a
    /// [`JoinToken`](crate::JoinToken) pins.
    pub fn public_key_hash(&self) -> String {
        hash(&self.key.public_key_info())
    }

    /// Generates a key and issues a certificate for it. The chain includes the CA certificate, so
    /// that a joining client can check it against its token.
    ///
    /// # Errors
    /// `Clock` if the date is implausible, `Malformed` if a name is neither a DNS name nor an IP
    /// address.
    pub fn issue(&self, env: &Env, template: &CertificateTemplate) -> Result<Credentials> {
        check_clock_of(env)?;
        let failed = |e| {
            Error::new(
                ErrorKind::Crypto,
                "generate a key for",
                &template.subject.user,
            )
            .with_source(e)
        };
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let usages: Vec<&str> = [
            (template.server, "server auth"),
            (template.client, "client auth"),
        ]
        .into_iter()
        .filter_map(|(wanted, name)| wanted.then_some(name))
        .chain(["digital signature", "key encipherment"])
        .collect();
        let holder = Holder {
            subject: &der::name(&template.subject.user, &template.subject.groups),
            public_key_info: &key.subject_public_key_info(),
            names: &template.names,
            other_names: &[],
            generation: None,
        };
        let leaf = self.certify(env, &holder, &usages, template.lifetime)?;
        Credentials::new(leaf + &self.pem, key.serialize_pem())
    }

    /// Signs a request and returns the certificate as PEM, without the CA certificate.
    ///
    /// `usages` are the `spec.usages` of a `CertificateSigningRequest`. The subject, `names` and
    /// `other_names` are copied from the request, so the caller must authorize them first.
    ///
    /// # Errors
    /// `Clock` if the date is implausible, `Malformed` if a usage is unknown.
    pub fn sign(
        &self,
        env: &Env,
        request: &SigningRequest,
        usages: &[&str],
        lifetime: Duration,
    ) -> Result<String> {
        check_clock_of(env)?;
        let holder = Holder {
            subject: &request.raw_subject,
            public_key_info: &request.public_key_info,
            names: &request.names,
            other_names: &request.typed_other_names,
            generation: request.generation,
        };
        self.certify(env, &holder, usages, lifetime)
    }

    fn certify(
        &self,
        env: &Env,
        holder: &Holder<'_>,
        usages: &[&str],
        lifetime: Duration,
    ) -> Result<String> {
        let malformed = |e: rcgen::Error| {
            Error::new(ErrorKind::Malformed, "certify", holder.names.join(", ")).with_source(e)
        };
        let mut params = CertificateParams::new(holder.names).map_err(malformed)?;
        params
            .subject_alt_names
            .extend_from_slice(holder.other_names);
        set_validity(&mut params, env, lifetime, self.until);
        params.use_authority_key_identifier_extension = true;
        params.is_ca = IsCa::ExplicitNoCa;
        for usage in usages {
            match usage_of(usage) {
                Some(Usage::Key(u)) => params.key_usages.push(u),
                Some(Usage::Extended(u)) => params.extended_key_usages.push(u),
                None => return Err(Error::new(ErrorKind::Malformed, "certify usage", *usage)),
            }
        }
        let mut serial = [0; 16];
        let stream = format!(
            "serial of {} at {}",
            hash(holder.public_key_info),
            env.wall().0
        );
        env.secret(&stream, &mut serial);
        serial[0] &= 0x7f; // serial numbers must be positive
        let serial = match holder.generation {
            Some(generation) => generation.serial(&serial),
            None => serial.to_vec(),
        };
        params.serial_number = Some(SerialNumber::from_slice(&serial));

        let draft = params.signed_by(&Draft::of_holder(holder.public_key_info), &self.issuer);
        let fields = der::Fields {
            issuer: &self.raw_subject,
            subject: holder.subject,
            public_key_info: holder.public_key_info,
            algorithm: self.key.algorithm(),
        };
        let signed = der::complete(draft.map_err(malformed)?.der(), &fields, |tbs| {
            self.key.sign(tbs)
        })?;
        Ok(der::pem("CERTIFICATE", &signed))
    }

    /// Returns whether this CA signed the leaf certificate of `credentials`.
    pub(crate) fn signed(&self, credentials: &Credentials) -> bool {
        let leaf = credentials.leaf().ok();
        let leaf = leaf.and_then(|leaf| Certificate::parse(&leaf).ok());
        let own = Certificate::parse(&self.certificate).ok();
        leaf.zip(own)
            .is_some_and(|(leaf, own)| leaf.check_signature_by(&own).is_ok())
    }

    /// Returns the validity period of the CA certificate.
    ///
    /// # Errors
    /// Does not fail in practice: the certificate was parsed when the CA was loaded.
    pub fn validity(&self) -> Result<Validity> {
        Validity::of_pem(&self.pem)
    }
}

/// The one for whom a certificate is issued.
struct Holder<'a> {
    /// The distinguished name, in DER.
    subject: &'a [u8],
    public_key_info: &'a [u8],
    names: &'a [String],
    other_names: &'a [SanType],
    generation: Option<Generation>,
}

pub(crate) fn hash(bytes: &[u8]) -> String {
    hex(ring::digest::digest(&ring::digest::SHA256, bytes))
}

fn authority_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::CrlSign,
    ];
    params
}

fn set_validity(params: &mut CertificateParams, env: &Env, lifetime: Duration, end: WallTime) {
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let now = Duration::from_secs(env.wall().0 / 1_000_000_000);
    let end = Duration::from_secs(end.0 / 1_000_000_000);
    let until = (now + lifetime).min(end);
    let backdate = if until >= now + LONG_LIFETIME {
        LONG_BACKDATE
    } else {
        BACKDATE
    };
    params.not_before = epoch + now.saturating_sub(backdate);
    params.not_after = epoch + until;
}

enum Usage {
    Key(KeyUsagePurpose),
    Extended(ExtendedKeyUsagePurpose),
}

/// Maps a `KeyUsage` of certificates.k8s.io/v1 to its X.509 usage.
fn usage_of(name: &str) -> Option<Usage> {
    use {ExtendedKeyUsagePurpose as X, KeyUsagePurpose as K, Usage::*};
    Some(match name {
        "signing" | "digital signature" => Key(K::DigitalSignature),
        "content commitment" => Key(K::ContentCommitment),
        "key encipherment" => Key(K::KeyEncipherment),
        "key agreement" => Key(K::KeyAgreement),
        "data encipherment" => Key(K::DataEncipherment),
        "encipher only" => Key(K::EncipherOnly),
        "decipher only" => Key(K::DecipherOnly),
        "any" => Extended(X::Any),
        "server auth" => Extended(X::ServerAuth),
        "client auth" => Extended(X::ClientAuth),
        "code signing" => Extended(X::CodeSigning),
        "email protection" | "s/mime" => Extended(X::EmailProtection),
        "timestamping" => Extended(X::TimeStamping),
        "ocsp signing" => Extended(X::OcspSigning),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn issued_certificate_keeps_all_groups_and_expires_with_ca() {
        let env = Env::simulated(1);
        let ca = CertificateAuthority::create(&env, "test").unwrap();
        let template = CertificateTemplate::client("ann")
            .with_group("dev")
            .with_group("ops")
            .with_lifetime(TEN_YEARS * 2);
        let ann = ca.issue(&env, &template).unwrap();
        assert_eq!(ann.subject().unwrap(), template.subject);
        assert!(ca.signed(&ann));
        assert!(
            !CertificateAuthority::create(&env, "test")
                .unwrap()
                .signed(&ann)
        );
        let (own, ca_validity) = (ann.validity().unwrap(), ca.validity().unwrap());
        assert_eq!(own.until, ca_validity.until);
        assert!(own.from < env.wall());
    }

    #[tokio::test(start_paused = true)]
    async fn request_is_signed_only_with_known_usages() {
        let env = Env::simulated(1);
        let ca = CertificateAuthority::create(&env, "test").unwrap();
        let template = CertificateTemplate::kubelet_server("n1", ["n1", "10.0.0.1", "fd00::1"]);
        let (request, key) = Credentials::request(&template).unwrap();
        let request = SigningRequest::parse(&request).unwrap();
        assert_eq!(request.subject, template.subject);
        assert_eq!(request.names, ["n1", "10.0.0.1", "fd00::1"]);
        let day = Duration::from_secs(86400);
        let usages = ["digital signature", "server auth"];
        let signed = ca.sign(&env, &request, &usages, day).unwrap();
        let node = Credentials::new(signed, key).unwrap();
        assert!(node.is_valid_for(&template, &env) && ca.signed(&node));
        assert!(ca.sign(&env, &request, &["unknown usage"], day).is_err());
        let other = ca.issue(&env, &template).unwrap();
        let mixed = Credentials::new(other.chain_pem, node.key_pem);
        assert_eq!(mixed.unwrap_err().kind(), ErrorKind::Mismatch);
    }

    #[tokio::test(start_paused = true)]
    async fn certificates_made_by_a_clock_that_is_ahead_are_valid_after_its_correction() {
        let right = Env::simulated(1).wall();
        let ahead =
            |hours: u64| Env::simulated_at(1, WallTime(right.0 + hours * 3_600_000_000_000));
        let ca = CertificateAuthority::create(&ahead(20_000), "test").unwrap();
        assert!(ca.validity().unwrap().contains(right));
        assert!(ca.for_nodes().unwrap().validity().unwrap().contains(right));

        let admin = CertificateTemplate::client("admin");
        let lasting = ca.issue(&ahead(14), &admin).unwrap();
        assert!(!lasting.validity().unwrap().is_due(right));

        let hour = Duration::from_secs(3600);
        let brief = ca.issue(&ahead(0), &admin.with_lifetime(hour)).unwrap();
        let Validity { from, until } = brief.validity().unwrap();
        assert_eq!(Duration::from_nanos(until.0 - from.0), hour + BACKDATE);
    }

    /// rcgen's default, P-384, makes every handshake several times more expensive.
    #[tokio::test]
    async fn generated_keys_use_p256() {
        let (env, template) = (Env::real(), CertificateTemplate::kubelet_client("n1"));
        let issued = CertificateAuthority::create(&env, "ca")
            .unwrap()
            .issue(&env, &template);
        for pem in [
            issued.unwrap().key_pem,
            Credentials::request(&template).unwrap().1,
        ] {
            assert!(
                KeyPair::from_pem(&pem)
                    .unwrap()
                    .is_compatible(&PKCS_ECDSA_P256_SHA256)
            );
        }
    }

    #[test]
    fn tampered_request_is_rejected() {
        let (pem, _) = Credentials::request(&CertificateTemplate::kubelet_client("n1")).unwrap();
        let mut der = CertificateDer::from(
            rustls_pki_types::CertificateSigningRequestDer::from_pem_slice(pem.as_bytes())
                .unwrap()
                .to_vec(),
        )
        .to_vec();
        let at = der.windows(2).position(|w| w == b"n1").unwrap();
        der[at] = b'm';
        assert!(SigningRequest::parse(&der::pem("CERTIFICATE REQUEST", &der)).is_err());
    }
}
