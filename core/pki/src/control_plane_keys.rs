//! Encrypted transfer of the cluster's keys to an additional server.

use crate::{
    Error, ErrorKind, Result,
    file::{io_error, read, write},
    sealing::{seal_keys, unseal_keys},
};
use luthier_env::Env;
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
    /// None at present.
    pub fn seal(&self, env: &Env, key: &[u8; 32]) -> Result<Vec<u8>> {
        Ok(seal_keys(env, self.0.join(SEPARATOR).into_bytes(), key))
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
        let opened = unseal_keys(sealed, key).ok_or_else(mismatch)?;
        let text = String::from_utf8(opened).map_err(|_| mismatch())?;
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
