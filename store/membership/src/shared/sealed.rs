//! The cluster's keys, encrypted with a token, as k3s keeps its bootstrap data in an external
//! datastore (`pkg/cluster/storage.go`).
//!
//! The value is the format's version in one byte, a nonce, and JSON under AES-256-GCM.

use crate::Keys;
use luthier_env::Env;
use luthier_pki::JoinToken;
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce},
    hkdf::{HKDF_SHA256, Salt},
};
use serde_json::json;

const VERSION: u8 = 1;

pub(super) fn seal(env: &Env, keys: &Keys, token: &JoinToken) -> Vec<u8> {
    let mut nonce = [0; NONCE_LEN];
    env.secret("sealed keys", &mut nonce);
    let mut text = json!(keys).to_string().into_bytes();
    cipher(token)
        .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut text)
        .expect("the keys should be shorter than the limit of AES-GCM");
    [&[VERSION], &nonce[..], &text].concat()
}

/// Returns `None` unless `sealed` is intact, and was made with `token`.
pub(super) fn open(sealed: &[u8], token: &JoinToken) -> Option<Keys> {
    let (nonce, text) = sealed.strip_prefix(&[VERSION])?.split_first_chunk()?;
    let nonce = Nonce::assume_unique_for_key(*nonce);
    let mut text = text.to_vec();
    let json = cipher(token).open_in_place(nonce, Aad::empty(), &mut text);
    serde_json::from_slice(json.ok()?).ok()
}

/// A token is random, so it needs no stretching.
fn cipher(token: &JoinToken) -> LessSafeKey {
    let secret = Salt::new(HKDF_SHA256, b"luthier keys").extract(token.to_string().as_bytes());
    let key = secret.expand(&[], &AES_256_GCM);
    LessSafeKey::new(key.expect("HKDF should yield 32 bytes").into())
}
