//! The certificate authority of a run.
//!
//! A program may copy a certificate into an object, so the seed must determine each of its bytes.
//! Hence the keys are Ed25519, whose signatures need no random numbers, and the dates are fixed.

use crate::Result;
use luthier_env::Env;
use luthier_pki::Credentials;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use tokio_rustls::rustls::pki_types::ServerName;

const NAME: &str = "luthier-test-ca";
/// The DER that precedes the seed in an Ed25519 private key (RFC 8410, section 7).
const KEY_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
/// The limit of RFC 5280, appendix A.1.
const MAX_COMMON_NAME_BYTES: usize = 64;

pub(crate) struct Authority {
    env: Env,
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl Authority {
    pub(crate) fn new(env: &Env) -> Result<Self> {
        let key = key_of(env, "the authority")?;
        let mut params = params(NAME, &[])?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages.push(KeyUsagePurpose::KeyCertSign);
        Ok(Self {
            env: env.clone(),
            pem: params.self_signed(&key)?.pem(),
            issuer: Issuer::new(params, key),
        })
    }

    pub(crate) fn certificate_pem(&self) -> &str {
        &self.pem
    }

    pub(crate) fn issue(&self, names: &[String]) -> Result<Credentials> {
        let is_valid =
            |name: &String| ServerName::try_from(name.strip_prefix("*.").unwrap_or(name)).is_ok();
        let Some(first) = names.first().filter(|_| names.iter().all(is_valid)) else {
            let expected = "expected one or more DNS names or IP addresses";
            return Err(format!("cannot issue a certificate for {names:?}: {expected}").into());
        };

        let key = key_of(&self.env, &names.join(","))?;
        let mut params = params(first.get(..MAX_COMMON_NAME_BYTES).unwrap_or(first), names)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let certificate = params.signed_by(&key, &self.issuer)?;
        Ok(Credentials::new(certificate.pem(), key.serialize_pem())?)
    }
}

fn key_of(env: &Env, holder: &str) -> Result<KeyPair> {
    let mut seed = [0; 32];
    env.secret(&format!("key of {holder}"), &mut seed);
    Ok(KeyPair::try_from([KEY_PREFIX, &seed].concat())?)
}

fn params(common_name: &str, names: &[String]) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(names)?;
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    // Valid by the run's clock, and by the real one that a subprocess reads.
    params.not_before = date_time_ymd(1970, 1, 1);
    params.not_after = date_time_ymd(2200, 1, 1);
    Ok(params)
}
