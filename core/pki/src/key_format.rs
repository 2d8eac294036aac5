//! The two encodings of an elliptic curve key: SEC 1 (RFC 5915), and PKCS #8 (RFC 5208) around it.
//!
//! ring reads and writes only PKCS #8. OpenSSL, k3s and kubeadm write SEC 1, and the Java client
//! fabric8 takes a key under any other label than `EC PRIVATE KEY` for RSA.

use crate::der::{self, SEQUENCE, children, content, element};
use rustls_pki_types::{
    PrivateKeyDer,
    pem::{self, PemObject},
};

const OCTET_STRING: u8 = 0x04;
/// The tag of the field of SEC 1 that names the curve.
const PARAMETERS: u8 = 0xa0;
const PKCS8_VERSION: &[u8] = &[2, 1, 0];
/// The object identifier 1.2.840.10045.2.1, with its header.
const EC_PUBLIC_KEY: &[u8] = &[6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1];

/// Returns an elliptic curve key as SEC 1, and any other text as it is.
pub(crate) fn for_clients(key_pem: &str) -> String {
    if let Ok(PrivateKeyDer::Pkcs8(key)) = PrivateKeyDer::from_pem_slice(key_pem.as_bytes())
        && let Some(sec1) = to_sec1(key.secret_pkcs8_der())
    {
        return der::pem("EC PRIVATE KEY", &sec1);
    }
    key_pem.to_owned()
}

/// Reads the first key in `key_pem`, and converts SEC 1 to PKCS #8.
pub(crate) fn for_ring(key_pem: &str) -> Result<PrivateKeyDer<'static>, pem::Error> {
    let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes())?;
    if let PrivateKeyDer::Sec1(sec1) = &key
        && let Some(pkcs8) = to_pkcs8(sec1.secret_sec1_der())
    {
        return Ok(PrivateKeyDer::Pkcs8(pkcs8.into()));
    }
    Ok(key)
}

fn to_sec1(pkcs8: &[u8]) -> Option<Vec<u8>> {
    let [_, algorithm, wrapped, ..] = children(pkcs8).ok()?[..] else {
        return None;
    };
    let [EC_PUBLIC_KEY, curve] = children(algorithm).ok()?[..] else {
        return None;
    };

    // Inside PKCS #8 the key need not name its curve, but alone it must.
    let parameters = element(PARAMETERS, curve);
    let mut fields = children(content(wrapped)?).ok()?;
    fields.retain(|field| !is_parameters(field));
    fields.insert(fields.len().min(2), &parameters);
    Some(element(SEQUENCE, &fields.concat()))
}

fn to_pkcs8(sec1: &[u8]) -> Option<Vec<u8>> {
    let mut fields = children(sec1).ok()?;
    let position = fields.iter().position(|field| is_parameters(field))?;
    let curve = content(fields.remove(position))?;

    let parts = [
        PKCS8_VERSION.to_vec(),
        element(SEQUENCE, &[EC_PUBLIC_KEY, curve].concat()),
        element(OCTET_STRING, &element(SEQUENCE, &fields.concat())),
    ];
    Some(element(SEQUENCE, &parts.concat()))
}

fn is_parameters(field: &[u8]) -> bool {
    field.starts_with(&[PARAMETERS])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{TokenKey, provider::load_key};
    use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519};

    #[test]
    fn elliptic_curve_key_becomes_sec1_and_converts_back() {
        for algorithm in [&PKCS_ECDSA_P256_SHA256, &PKCS_ECDSA_P384_SHA384] {
            let key = KeyPair::generate_for(algorithm).unwrap();

            let sec1 = for_clients(&key.serialize_pem());

            assert!(sec1.starts_with("-----BEGIN EC PRIVATE KEY-----\n"));
            assert!(load_key(&PrivateKeyDer::from_pem_slice(sec1.as_bytes()).unwrap()).is_some());
            assert_eq!(for_clients(&sec1), sec1);
            assert_eq!(for_ring(&sec1).unwrap().secret_der(), key.serialized_der());
        }
    }

    #[test]
    fn key_without_a_sec1_form_is_unchanged() {
        let pem = KeyPair::generate_for(&PKCS_ED25519)
            .unwrap()
            .serialize_pem();
        assert_eq!(for_clients(&pem), pem);
    }

    #[test]
    fn token_key_has_the_same_id_in_both_encodings() {
        let key = TokenKey::generate().unwrap();
        let converted = TokenKey::from_pem(&for_clients(key.pem())).unwrap();
        assert_eq!(converted.id(), key.id());
    }
}
