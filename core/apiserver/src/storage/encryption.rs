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
use luthier_env::{Env, hex};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

const PREFIX: &[u8] = b"luthier:aesgcm:";

/// A source of AES-256 keys that change while the server runs.
///
/// Every server must be able to [`get`](Self::get) a key before any server encrypts with it.
pub trait KeySource: Send + Sync + 'static {
    /// Returns the ID, which has no colon, and the key that encrypt now. `None` selects the
    /// encryptor's own key.
    fn current(&self) -> Option<(String, [u8; 32])>;

    /// Returns the key with this ID.
    fn get(&self, id: &str) -> Option<[u8; 32]>;
}

/// A set of keys that encrypts and decrypts stored values. See the [module documentation](self).
#[derive(Clone)]
pub struct Encryptor {
    env: Env,
    /// The keys with their IDs. The first encrypts; all decrypt.
    keys: Vec<(String, LessSafeKey)>,
    source: Option<Arc<dyn KeySource>>,
    /// Shared by clones, which must not repeat a nonce.
    encrypted_count: Arc<AtomicU64>,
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
    (hex(&digest.as_ref()[..4]), cipher(secret))
}

fn cipher(secret: &[u8; 32]) -> LessSafeKey {
    let key = UnboundKey::new(&AES_256_GCM, secret).expect("an AES-256 key has 32 bytes");
    LessSafeKey::new(key)
}

impl Encryptor {
    /// Creates an encryptor that encrypts with the AES-256 key `secret`.
    pub fn new(env: Env, secret: &[u8; 32]) -> Self {
        Self {
            env,
            keys: vec![key(secret)],
            source: None,
            encrypted_count: Arc::default(),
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

    /// Adds keys that change while the server runs. The source's current key encrypts, if it has
    /// one; the encryptor's own keys still decrypt.
    #[must_use]
    pub fn with_key_source(mut self, source: Arc<dyn KeySource>) -> Self {
        self.source = Some(source);
        self
    }

    /// Returns the ID of the key that a stored value is encrypted with; `None` for plaintext.
    pub fn key_id_of(value: &[u8]) -> Option<&str> {
        let id = value.strip_prefix(PREFIX)?.split(|b| *b == b':').next()?;
        Some(std::str::from_utf8(id).unwrap_or_default())
    }

    /// Returns the ID of the key given to [`new`](Self::new), which is part of the prefix of each
    /// value that it encrypts.
    pub fn key_id(&self) -> &str {
        &self.keys[0].0
    }

    /// Encrypts `text` for storage under the store key `name`.
    pub fn seal(&self, name: &[u8], text: &[u8]) -> Bytes {
        let current = self.source.as_ref().and_then(|source| source.current());
        let current = current.map(|(id, secret)| (id, cipher(&secret)));
        let (id, key) = current.as_ref().unwrap_or(&self.keys[0]);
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
        let Some(id) = Self::key_id_of(value) else {
            return Ok(value.clone());
        };
        let key = match self.keys.iter().find(|(known, _)| known == id) {
            Some((_, key)) => key,
            None => {
                let secret = self.source.as_ref().and_then(|source| source.get(id));
                &cipher(&secret.ok_or_else(|| format!("encrypted with the unknown key {id}"))?)
            }
        };
        let changed = || "modified, or encrypted for another object".to_owned();
        let rest = value.get(PREFIX.len() + id.len() + 1..).unwrap_or_default();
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
    async fn key_source_encrypts_and_own_key_still_decrypts() {
        struct Rotated;
        impl KeySource for Rotated {
            fn current(&self) -> Option<(String, [u8; 32])> {
                Some(("r1".into(), [2; 32]))
            }
            fn get(&self, id: &str) -> Option<[u8; 32]> {
                (id == "r1").then_some([2; 32])
            }
        }
        let plain = || Encryptor::new(Env::simulated(1), &[1; 32]);
        let rotated = plain().with_key_source(Arc::new(Rotated));
        let old = plain().seal(b"k", b"old");
        let new = rotated.seal(b"k", b"new");
        assert_eq!(Encryptor::key_id_of(&new), Some("r1"));
        assert_eq!(rotated.unseal(b"k", &old).unwrap(), "old");
        assert_eq!(rotated.unseal(b"k", &new).unwrap(), "new");
        assert!(plain().unseal(b"k", &new).is_err());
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
