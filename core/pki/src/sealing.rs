//! Encryption of a cluster's keys for a server that joins: a nonce, and the text under AES-256-GCM.

use luthier_env::Env;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

/// Encrypts and authenticates `keys`, in any encoding, so that they can pass through a store.
///
/// # Panics
/// If `keys` exceeds the 64 GiB that AES-GCM allows.
pub fn seal_keys(env: &Env, mut keys: Vec<u8>, secret: &[u8; 32]) -> Vec<u8> {
    let mut nonce = [0; NONCE_LEN];
    env.secret("master keys", &mut nonce);
    cipher(secret)
        .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut keys)
        .expect("the keys should be shorter than the limit of AES-GCM");
    [&nonce[..], &keys].concat()
}

/// Decrypts the output of [`seal_keys`]. Returns `None` if it was modified, or `secret` is another.
pub fn unseal_keys(sealed: &[u8], secret: &[u8; 32]) -> Option<Vec<u8>> {
    let (nonce, text) = sealed.split_first_chunk()?;
    let nonce = Nonce::assume_unique_for_key(*nonce);
    let mut text = text.to_vec();
    let opened = cipher(secret).open_in_place(nonce, Aad::empty(), &mut text);
    Some(opened.ok()?.to_vec())
}

fn cipher(secret: &[u8; 32]) -> LessSafeKey {
    let key = UnboundKey::new(&AES_256_GCM, secret);
    LessSafeKey::new(key.expect("AES-256 should take a key of 32 bytes"))
}
