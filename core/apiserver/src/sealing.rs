//! Secrets as the store keeps them: encrypted, so that a copied backup or disk tells nothing without the key.
//!
//! ```
//! use luthier_apiserver::sealing::Sealer;
//! use luthier_env::Env;
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
//! let sealer = Sealer::new(Env::simulated(1), &[7; 32]);
//! let sealed = sealer.seal(b"/secrets/a/b", br#"{"data":{}}"#);
//! assert!(!sealed.windows(4).any(|w| w == b"data"));
//! assert_eq!(sealer.unseal(b"/secrets/a/b", &sealed).unwrap(), br#"{"data":{}}"#.as_slice());
//! assert!(sealer.unseal(b"/secrets/a/other", &sealed).is_err());
//! # });
//! ```
//!
//! # Guarantees
//! - AES-256-GCM, with the object's key in the store bound in: a value moved to another object cannot be read.
//! - A value begins with `luthier:aesgcm:KEYID:`, so another key or algorithm can take over while old values stay readable.
//!   What is not sealed (it begins with `{`) is read as it is.
//!
//! # Caveats
//! It helps against a copied store, not against who can read the key's file, such as root on a master. Objects are in clear
//! in the server's memory.

use bytes::Bytes;
use luthier_env::Env;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

const PREFIX: &[u8] = b"luthier:aesgcm:";

/// Seals and opens values. See the [module's page](self).
pub struct Sealer {
    env: Env,
    /// The first seals; all open.
    keys: Vec<(String, LessSafeKey)>,
    sealed: AtomicU64,
}

impl fmt::Debug for Sealer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids: Vec<&str> = self.keys.iter().map(|(id, _)| id.as_str()).collect();
        f.debug_struct("Sealer")
            .field("keys", &ids)
            .finish_non_exhaustive()
    }
}

fn key(secret: &[u8; 32]) -> (String, LessSafeKey) {
    let digest = ring::digest::digest(&ring::digest::SHA256, secret);
    let id = digest.as_ref()[..4].iter().map(|b| format!("{b:02x}"));
    let key = UnboundKey::new(&AES_256_GCM, secret).expect("32 bytes are a key of AES-256");
    (id.collect(), LessSafeKey::new(key))
}

impl Sealer {
    /// Seals with this key.
    pub fn new(env: Env, secret: &[u8; 32]) -> Self {
        Self {
            env,
            keys: vec![key(secret)],
            sealed: AtomicU64::new(0),
        }
    }

    /// Opens also what an earlier key sealed.
    #[must_use]
    pub fn with_earlier_key(mut self, secret: &[u8; 32]) -> Self {
        self.keys.push(key(secret));
        self
    }

    /// Returns the id of the key that seals, which every sealed value shows.
    pub fn key_id(&self) -> &str {
        &self.keys[0].0
    }

    /// What the store is given for `text` under `name`, the object's key there.
    pub fn seal(&self, name: &[u8], text: &[u8]) -> Bytes {
        let (id, key) = &self.keys[0];
        let mut nonce = [0; NONCE_LEN];
        // random in production; in a simulation each draw needs a name of its own
        let count = self.sealed.fetch_add(1, Relaxed);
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

    /// The text of a value of the store.
    ///
    /// # Errors
    /// If the key is not known, or the value was changed or moved.
    pub fn unseal(&self, name: &[u8], value: &Bytes) -> Result<Bytes, String> {
        let Some(rest) = value.strip_prefix(PREFIX) else {
            return Ok(value.clone());
        };
        let end = rest.iter().position(|b| *b == b':').unwrap_or(rest.len());
        let id = String::from_utf8_lossy(&rest[..end]);
        let found = self.keys.iter().find(|(known, _)| *known == id);
        let (_, key) = found.ok_or_else(|| format!("sealed with the unknown key {id}"))?;
        let changed = || "sealed for another object, or changed".to_owned();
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
    async fn values_of_an_earlier_key_and_unsealed_ones_stay_readable() {
        let env = Env::simulated(1);
        let old = Sealer::new(env.clone(), &[1; 32]);
        let value = old.seal(b"k", b"text");
        assert_ne!(value, old.seal(b"k", b"text"), "no nonce comes twice");
        let new = Sealer::new(env, &[2; 32]);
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
    async fn a_damaged_value_is_refused_at_any_length() {
        let sealer = Sealer::new(Env::simulated(1), &[1; 32]);
        let value = sealer.seal(b"k", b"text");
        for end in PREFIX.len()..value.len() {
            assert!(sealer.unseal(b"k", &value.slice(..end)).is_err(), "{end}");
        }
        let mut changed = value.to_vec();
        *changed.last_mut().unwrap() ^= 1;
        assert!(sealer.unseal(b"k", &changed.into()).is_err());
    }
}
