//! Curve25519 keys, written in base64 as by wg(8).

use base64::{Engine, engine::general_purpose::STANDARD};
use boringtun::x25519;
use luthier_env::Env;
use luthier_net::{Error, ErrorKind};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use std::{fmt, str::FromStr};

pub(crate) const KEY_BYTES: usize = 32;
const KEY_FORM: &str = "a WireGuard key is 32 bytes in base64";

/// The public key of a node.
///
/// # Examples
///
/// ```
/// use luthier_net_wireguard::PublicKey;
///
/// let text = "HIgo9xNzJMWLKASShiTqIybxZ0U3wGLiUeJ1PKf8ykw=";
/// assert_eq!(text.parse::<PublicKey>().unwrap().to_string(), text);
/// ```
#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PublicKey(pub(crate) [u8; KEY_BYTES]);

impl PublicKey {
    /// Returns the key's bytes.
    pub fn to_bytes(self) -> [u8; KEY_BYTES] {
        self.0
    }
}

impl From<[u8; KEY_BYTES]> for PublicKey {
    fn from(bytes: [u8; KEY_BYTES]) -> Self {
        Self(bytes)
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&STANDARD.encode(self.0))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PublicKey({self})")
    }
}

impl FromStr for PublicKey {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let invalid = || Error::new(ErrorKind::Failed(KEY_FORM.into()), "parse", text);
        decode(text).map(Self).ok_or_else(invalid)
    }
}

impl Serialize for PublicKey {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for PublicKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserialize_bytes(deserializer).map(Self)
    }
}

/// A private key with its public one. `Debug` shows only the latter.
#[derive(Clone)]
pub(crate) struct KeyPair {
    pub(crate) private: x25519::StaticSecret,
    pub(crate) public: PublicKey,
}

impl KeyPair {
    pub(crate) fn generate(env: &Env) -> Self {
        let mut bytes = [0; KEY_BYTES];
        env.secret("wireguard-key", &mut bytes);
        Self::of(bytes)
    }

    fn of(mut bytes: [u8; KEY_BYTES]) -> Self {
        // The kernel stores the clamped form (RFC 7748, section 5). It would take any other for a
        // new key each time that it is set, and end all sessions.
        bytes[0] &= 248;
        bytes[31] = (bytes[31] & 127) | 64;

        let private = x25519::StaticSecret::from(bytes);
        let public = PublicKey(x25519::PublicKey::from(&private).to_bytes());
        Self { private, public }
    }
}

impl fmt::Debug for KeyPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyPair({})", self.public)
    }
}

impl Serialize for KeyPair {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(self.private.as_bytes()))
    }
}

impl<'de> Deserialize<'de> for KeyPair {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserialize_bytes(deserializer).map(Self::of)
    }
}

fn decode(text: &str) -> Option<[u8; KEY_BYTES]> {
    STANDARD.decode(text).ok()?.try_into().ok()
}

/// The error does not quote the text, which may be most of a private key.
fn deserialize_bytes<'de, D: Deserializer<'de>>(from: D) -> Result<[u8; KEY_BYTES], D::Error> {
    decode(&String::deserialize(from)?).ok_or_else(|| de::Error::custom(KEY_FORM))
}
