//! The cluster's keys, encrypted with a token, as k3s keeps its bootstrap data in an external
//! datastore (`pkg/cluster/storage.go`).
//!
//! The value is the format's version in one byte, a nonce, and JSON under AES-256-GCM.

use crate::Keys;
use luthier_env::Env;
use luthier_pki::{JoinToken, seal_keys, unseal_keys};
use ring::hkdf::{HKDF_SHA256, Salt};
use serde_json::json;

const VERSION: u8 = 1;

pub(super) fn seal(env: &Env, keys: &Keys, token: &JoinToken) -> Vec<u8> {
    let json = json!(keys).to_string().into_bytes();
    [vec![VERSION], seal_keys(env, json, &secret(token))].concat()
}

/// Returns `None` unless `sealed` is intact, and was made with `token`.
pub(super) fn open(sealed: &[u8], token: &JoinToken) -> Option<Keys> {
    let json = unseal_keys(sealed.strip_prefix(&[VERSION])?, &secret(token))?;
    serde_json::from_slice(&json).ok()
}

/// A token is random, so it needs no stretching.
fn secret(token: &JoinToken) -> [u8; 32] {
    let mut secret = [0; 32];
    Salt::new(HKDF_SHA256, b"luthier keys")
        .extract(token.to_string().as_bytes())
        .expand(&[], HKDF_SHA256)
        .and_then(|key| key.fill(&mut secret))
        .expect("HKDF should yield 32 bytes");
    secret
}
