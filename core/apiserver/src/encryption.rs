//! Encryption of Secrets at rest, so that a copied disk or backup does not reveal them.
//!
//! ```
//! use luthier_apiserver::encryption::Encryptor;
//! use luthier_env::Env;
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
//! let encryptor = Encryptor::new(Env::simulated(1), &[7; 32]);
//! let sealed = encryptor.seal(b"/secrets/a/b", br#"{"data":{}}"#);
//! assert!(!sealed.windows(4).any(|w| w == b"data"));
//! assert_eq!(encryptor.unseal(b"/secrets/a/b", &sealed).unwrap(), br#"{"data":{}}"#.as_slice());
//! assert!(encryptor.unseal(b"/secrets/a/other", &sealed).is_err());
//! # });
//! ```
//!
//! # Guarantees
//! - Values are encrypted with AES-256-GCM. The object's store key is the associated data, so a
//!   value that is moved to another object cannot be decrypted.
//! - A value begins with `luthier:aesgcm:KEYID:`, so the key or algorithm can be rotated while old
//!   values stay readable. An unencrypted value, which begins with `{`, is read as it is.
//!
//! # Caveats
//! Encryption protects a copied store. It does not protect against a user who can read the key
//! file, such as root on a server. Objects are in plaintext in the server's memory.

use bytes::Bytes;
use luthier_env::Env;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

const PREFIX: &[u8] = b"luthier:aesgcm:";

/// A set of keys that encrypts and decrypts stored values. See the [module documentation](self).
pub struct Encryptor {
    env: Env,
    /// The keys with their IDs. The first encrypts; all decrypt.
    keys: Vec<(String, LessSafeKey)>,
    encrypted_count: AtomicU64,
}

impl fmt::Debug for Encryptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids: Vec<&str> = self.keys.iter().map(|(id, _)| id.as_str()).collect();
        f.debug_struct("Encryptor")
            .field("keys", &ids)
            .finish_non_exhaustive()
    }
}

fn key(secret: &[u8; 32]) -> (String, LessSafeKey) {
    let digest = ring::digest::digest(&ring::digest::SHA256, secret);
    let id = digest.as_ref()[..4].iter().map(|b| format!("{b:02x}"));
    let key = UnboundKey::new(&AES_256_GCM, secret).expect("an AES-256 key has 32 bytes");
    (id.collect(), LessSafeKey::new(key))
}

impl Encryptor {
    /// Creates an encryptor that encrypts with the AES-256 key `secret`.
    pub fn new(env: Env, secret: &[u8; 32]) -> Self {
        Self {
            env,
            keys: vec![key(secret)],
            encrypted_count: AtomicU64::new(0),
        }
    }

    /// Adds a key that is used only to decrypt, for key rotation.
    ///
    /// ```
    /// use luthier_apiserver::encryption::Encryptor;
    /// use luthier_env::Env;
    ///
    /// # let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    /// # runtime.unwrap().block_on(async {
    /// let env = Env::real();
    /// let stored = Encryptor::new(env.clone(), &[1; 32]).seal(b"key", b"text");
    /// let rotated = Encryptor::new(env, &[2; 32]).with_earlier_key(&[1; 32]);
    /// assert_eq!(rotated.unseal(b"key", &stored)?, "text");
    /// # Ok::<_, Box<dyn std::error::Error>>(()) }).unwrap();
    /// ```
    #[must_use]
    pub fn with_earlier_key(mut self, secret: &[u8; 32]) -> Self {
        self.keys.push(key(secret));
        self
    }

    /// Returns the ID of the encrypting key, which is part of each value's prefix.
    pub fn key_id(&self) -> &str {
        &self.keys[0].0
    }

    /// Encrypts `text` for storage under the store key `name`.
    pub fn seal(&self, name: &[u8], text: &[u8]) -> Bytes {
        let (id, key) = &self.keys[0];
        let mut nonce = [0; NONCE_LEN];
        // The nonce is random in production. In a simulation each draw needs a unique name.
        let count = self.encrypted_count.fetch_add(1, Relaxed);
        self.env.secret(&format!("nonce {count}"), &mut nonce);
        let mut body = text.to_vec();
        let tag = key
            .seal_in_place_separate_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(name),
                &mut body,
            )
            .expect("an object is far below the 64 GiB that AES-GCM takes");
        [PREFIX, id.as_bytes(), b":", &nonce, &body, tag.as_ref()]
            .concat()
            .into()
    }

    /// Decrypts the value stored under `name`. An unencrypted value is returned unchanged.
    ///
    /// # Errors
    /// If the key is unknown, or the value was modified or moved to another object.
    pub fn unseal(&self, name: &[u8], value: &Bytes) -> Result<Bytes, String> {
        let Some(rest) = value.strip_prefix(PREFIX) else {
            return Ok(value.clone());
        };
        let end = rest.iter().position(|b| *b == b':').unwrap_or(rest.len());
        let id = String::from_utf8_lossy(&rest[..end]);
        let found = self.keys.iter().find(|(known, _)| *known == id);
        let (_, key) = found.ok_or_else(|| format!("encrypted with the unknown key {id}"))?;
        let changed = || "modified, or encrypted for another object".to_owned();
        let rest = rest.get(end + 1..).unwrap_or_default();
        let (nonce, body) = rest.split_at_checked(NONCE_LEN).ok_or_else(changed)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| changed())?;
        let mut body = body.to_vec();
        let text = key.open_in_place(nonce, Aad::from(name), &mut body);
        Ok(Bytes::copy_from_slice(text.map_err(|_| changed())?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn values_of_earlier_key_and_plaintext_values_stay_readable() {
        let env = Env::simulated(1);
        let old = Encryptor::new(env.clone(), &[1; 32]);
        let value = old.seal(b"k", b"text");
        assert_ne!(value, old.seal(b"k", b"text"), "a nonce was reused");
        let new = Encryptor::new(env, &[2; 32]);
        assert!(
            new.unseal(b"k", &value)
                .unwrap_err()
                .contains("unknown key")
        );
        let new = new.with_earlier_key(&[1; 32]);
        assert_eq!(new.unseal(b"k", &value).unwrap(), "text");
        assert_eq!(new.unseal(b"k", &Bytes::from("{}")).unwrap(), "{}");
    }

    #[tokio::test(start_paused = true)]
    async fn truncated_or_modified_value_is_rejected() {
        let encryptor = Encryptor::new(Env::simulated(1), &[1; 32]);
        let value = encryptor.seal(b"k", b"text");
        for end in PREFIX.len()..value.len() {
            assert!(
                encryptor.unseal(b"k", &value.slice(..end)).is_err(),
                "{end}"
            );
        }
        let mut changed = value.to_vec();
        *changed.last_mut().unwrap() ^= 1;
        assert!(encryptor.unseal(b"k", &changed.into()).is_err());
    }
}
