//! Encrypted transfer of the cluster's keys to an additional server.

use crate::{
    Error, ErrorKind, Result,
    file::{io_error, read, write},
};
use luthier_env::Env;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use std::{fmt, fs::DirBuilder, os::unix::fs::DirBuilderExt, path::Path};

/// The keys that all servers of a cluster share: the CA, the service account signing key and the
/// Secret encryption key.
///
/// # Expected flow
/// An existing server [loads](Self::load) them from its [`PkiDir`](crate::PkiDir) and
/// [encrypts](Self::seal) them. The ciphertext can be sent over any channel; its key is part of a
/// [`JoinToken`](crate::JoinToken::for_master). The new server [decrypts](Self::open) and
/// [saves](Self::save) them before it opens its own `PkiDir`.
pub struct ControlPlaneKeys([String; FILES.len()]);

/// The CA is written last, so its presence implies that of the others.
const FILES: [&str; 3] = ["sealing-key.pem", "token-key.pem", "authority.pem"];
/// Separates the files in the plaintext. PEM never contains it.
const SEPARATOR: &str = "\0";

impl fmt::Debug for ControlPlaneKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ControlPlaneKeys").finish_non_exhaustive()
    }
}

fn cipher(key: &[u8; 32]) -> Result<LessSafeKey> {
    let key = UnboundKey::new(&AES_256_GCM, key);
    key.map(LessSafeKey::new)
        .map_err(|_| Error::new(ErrorKind::Crypto, "use", "the server token's key"))
}

impl ControlPlaneKeys {
    /// Loads the keys from the directory of a [`PkiDir`](crate::PkiDir).
    ///
    /// # Errors
    /// `Io` if a file cannot be read, `Malformed` if one is missing.
    pub fn load(folder: &Path) -> Result<Self> {
        let mut keys = FILES.map(str::to_owned);
        for key in &mut keys {
            let file = folder.join(&*key);
            let missing = || Error::new(ErrorKind::Malformed, "find", file.display().to_string());
            *key = read(&file)?.ok_or_else(missing)?;
        }
        Ok(Self(keys))
    }

    /// Encrypts the keys with AES-256-GCM under `key`.
    ///
    /// # Errors
    /// `Crypto` if encryption fails.
    pub fn seal(&self, env: &Env, key: &[u8; 32]) -> Result<Vec<u8>> {
        let mut nonce = [0; NONCE_LEN];
        env.secret("master keys", &mut nonce);
        let mut text = self.0.join(SEPARATOR).into_bytes();
        let unique = Nonce::assume_unique_for_key(nonce);
        cipher(key)?
            .seal_in_place_append_tag(unique, Aad::empty(), &mut text)
            .map_err(|_| Error::new(ErrorKind::Crypto, "encrypt", "the control plane keys"))?;
        Ok([&nonce[..], &text].concat())
    }

    /// Decrypts the output of [`seal`](Self::seal).
    ///
    /// # Errors
    /// `Mismatch` if `key` is wrong or the ciphertext was modified.
    pub fn open(sealed: &[u8], key: &[u8; 32]) -> Result<Self> {
        let mismatch = || {
            Error::new(
                ErrorKind::Mismatch,
                "decrypt",
                "the control plane keys with the join token",
            )
        };
        let (nonce, text) = sealed.split_first_chunk().ok_or_else(mismatch)?;
        let (nonce, mut text) = (Nonce::assume_unique_for_key(*nonce), text.to_vec());
        let opened = cipher(key)?.open_in_place(nonce, Aad::empty(), &mut text);
        let text = std::str::from_utf8(opened.map_err(|_| mismatch())?).map_err(|_| mismatch())?;
        let keys: Vec<_> = text.split(SEPARATOR).map(str::to_owned).collect();
        keys.try_into().map(Self).map_err(|_| mismatch())
    }

    /// Writes the keys to the directory of a [`PkiDir`](crate::PkiDir).
    ///
    /// # Errors
    /// `Io` if a file cannot be written.
    pub fn save(&self, folder: &Path) -> Result<()> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(folder)
            .map_err(|e| io_error("create", folder, e))?;
        let mut files = FILES.iter().zip(&self.0);
        files.try_for_each(|(name, text)| write(&folder.join(name), text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PkiDir;

    #[tokio::test(start_paused = true)]
    async fn sealed_keys_open_only_with_correct_key() {
        let (env, dir) = (Env::simulated(1), tempfile::tempdir().unwrap());
        let (source, target) = (dir.path().join("here"), dir.path().join("there"));
        assert!(ControlPlaneKeys::load(&source).is_err());
        let pki = PkiDir::open_with(env.clone(), &source, crate::TokenKey::generate_rsa).unwrap();
        let sealed = ControlPlaneKeys::load(&source)
            .unwrap()
            .seal(&env, &[7; 32])
            .unwrap();
        assert!(ControlPlaneKeys::open(&sealed, &[8; 32]).is_err());
        assert!(ControlPlaneKeys::open(&sealed[..20], &[7; 32]).is_err());
        let keys = ControlPlaneKeys::open(&sealed, &[7; 32]).unwrap();
        keys.save(&target).unwrap();
        let other = PkiDir::open(env, &target).unwrap();
        assert_eq!(
            other.authority().certificate_pem(),
            pki.authority().certificate_pem()
        );
        assert_eq!(other.token_key().id(), pki.token_key().id());
        assert_eq!(other.sealing_key(), pki.sealing_key());
    }
}
