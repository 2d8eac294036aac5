//! The keys that encrypt Secrets after a rotation.
//!
//! A rotated key is derived from a random salt and the keys in `pki`, and its ID is
//! `FINGERPRINT.SALT`. Each stored value names that ID, so a server can decrypt it without having
//! seen the rotation, and an older backup of `pki` opens every snapshot.

use crate::{Error, ErrorKind, data_dir::explain, https::certificate_error};
use luthier_apiserver::encryption::{Encryptor, KeySource};
use luthier_env::{Env, lock};
use luthier_pki::PkiDir;
use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
};

/// The file in `pki` that holds the keys this server has used. They cannot be derived again once
/// the CA has been replaced.
const FILE: &str = "rotated-keys.json";

pub(super) struct Keyring {
    env: Env,
    pki: PkiDir,
    file: PathBuf,
    /// Identifies the keys from which this server derives.
    fingerprint: String,
    state: Mutex<State>,
}

struct State {
    current: Option<(String, [u8; 32])>,
    saved: BTreeMap<String, [u8; 32]>,
    /// Whether `saved` has a key that the file lacks.
    is_dirty: bool,
}

impl Keyring {
    pub(crate) fn open(env: &Env, pki: &PkiDir, dir: &Path) -> Result<Arc<Self>, Error> {
        let file = dir.join(FILE);
        let saved = match std::fs::read(&file) {
            Ok(json) => serde_json::from_slice(&json).map_err(|_| {
                let text = format!("{} is corrupt: restore it, or move it away", file.display());
                Error::message(ErrorKind::Certificate, text)
            })?,
            Err(e) if e.kind() == io::ErrorKind::NotFound => BTreeMap::new(),
            Err(e) => return Err(explain(&file, &e)),
        };
        let unsalted = pki.derive_sealing_key(b"").map_err(certificate_error)?;
        Ok(Arc::new(Self {
            env: env.clone(),
            pki: pki.clone(),
            file,
            fingerprint: Encryptor::new(env.clone(), &unsalted).key_id().to_owned(),
            state: Mutex::new(State {
                current: None,
                saved,
                is_dirty: false,
            }),
        }))
    }

    /// Returns an encryptor that follows this keyring.
    pub(crate) fn encryptor(self: &Arc<Self>) -> Encryptor {
        Encryptor::new(self.env.clone(), self.pki.sealing_key()).with_key_source(self.clone())
    }

    /// Encrypts with the key of `salt` from now on, or with the original key for `None`.
    pub(super) fn activate(&self, salt: Option<&str>) -> Result<(), Error> {
        let mut state = self.lock();
        let Some(salt) = salt else {
            state.current = None;
            return Ok(());
        };
        let key = self
            .pki
            .derive_sealing_key(salt.as_bytes())
            .map_err(certificate_error)?;
        let id = format!("{}.{salt}", self.fingerprint);
        state.current = Some((id.clone(), key));
        if state.saved.insert(id, key).is_none() {
            state.is_dirty = true;
            drop(state);
            // Not fatal: the key can be derived, and the rotation task retries.
            if let Err(error) = self.save() {
                warn!("cannot save the new key for Secrets: {error}");
            }
        }
        Ok(())
    }

    /// Writes the file if it lacks a key.
    pub(super) fn save(&self) -> Result<(), Error> {
        let mut state = self.lock();
        if state.is_dirty {
            let json = serde_json::json!(state.saved).to_string();
            crate::data_dir::check_replaceable(&self.file)?;
            let written = luthier_env::replace_file(&self.file, json.as_bytes());
            written.map_err(|e| explain(&self.file, &e))?;
            state.is_dirty = false;
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl KeySource for Keyring {
    fn current(&self) -> Option<(String, [u8; 32])> {
        self.lock().current.clone()
    }

    fn get(&self, id: &str) -> Option<[u8; 32]> {
        let saved = self.lock().saved.get(id).copied();
        saved.or_else(|| {
            let salt = id.strip_prefix(&self.fingerprint)?.strip_prefix('.')?;
            self.pki.derive_sealing_key(salt.as_bytes()).ok()
        })
    }
}
