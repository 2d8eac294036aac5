//! The keys that all masters must share, and the Secrets that depend on them.

use crate::Outcome;
use luthier::{
    apiserver::sealing::Sealer,
    env::Env,
    pki::Directory,
    store::{self, Compare, Delete, KeyValue, Keys, Put, Revision, Store, StoreExt, Txn},
};
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

pub(crate) const AUTHORITY: &str = "authority.pem";
const TOKEN_KEY: &str = "token-key.pem";
const SEALING_KEY: &str = "sealing-key.pem";

const SECRETS: &str = "/registry/core/secrets/";
/// Holds Secrets whose sealing key was replaced, under their old key in the store.
const SET_ASIDE: &str = "/luthier/unreadable";

/// Returns a fingerprint for each shared key, by the name of its file.
pub(crate) fn fingerprints(env: &Env, pki: &Directory) -> [(&'static str, String); 3] {
    let sealer = Sealer::new(env.clone(), pki.sealing_key());
    [
        (AUTHORITY, pki.authority().public_key_hash()),
        (TOKEN_KEY, pki.token_key().id().to_owned()),
        (SEALING_KEY, sealer.key_id().to_owned()),
    ]
}

/// Returns the shared keys that `folder` lacks.
pub(crate) fn missing(folder: &Path) -> Vec<&'static str> {
    let mut files = vec![AUTHORITY, TOKEN_KEY, SEALING_KEY];
    files.retain(|file| !folder.join(file).exists());
    files
}

/// Returns the error for a master whose `files` are not the cluster's.
pub(crate) fn refusal(folder: &Path, files: &[&str]) -> String {
    format!(
        "the store belongs to a cluster whose keys are not in {} ({}). Copy that folder from \
         another master or from a backup; if the keys are lost for good, pass --change-setting keys",
        folder.display(),
        files.join(", ")
    )
}

/// Removes the files that a start added to the `pki` folder, unless they are kept. Keys that were
/// generated for a start that fails would be in the way of the right ones.
pub(crate) struct Generated {
    folder: PathBuf,
    /// The earlier files, or `None` if no key was missing or the new ones are kept.
    before: Option<BTreeSet<PathBuf>>,
}

impl Generated {
    pub(crate) fn in_folder(folder: &Path) -> Self {
        let before = (!missing(folder).is_empty()).then(|| files(folder));
        Self {
            folder: folder.to_owned(),
            before,
        }
    }

    pub(crate) fn keep(mut self) {
        self.before = None;
    }
}

impl Drop for Generated {
    fn drop(&mut self) {
        let Some(before) = &self.before else { return };
        for file in files(&self.folder).difference(before) {
            if let Err(error) = fs::remove_file(file) {
                tracing::warn!("cannot remove the unused key {}: {error}", file.display());
            }
        }
        let _ = fs::remove_dir(&self.folder); // fails unless it is empty
    }
}

fn files(folder: &Path) -> BTreeSet<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

/// Refuses keys that open none of the Secrets, for a cluster that has recorded no fingerprints.
pub(crate) async fn check_secrets(store: &dyn Store, sealer: &Sealer, folder: &Path) -> Outcome {
    let (_, secrets) = store.list(SECRETS).await.map_err(|e| e.to_string())?;
    let opens = |kv: &KeyValue| sealer.unseal(&kv.key, &kv.value).is_ok();
    if secrets.is_empty() || secrets.iter().any(opens) {
        return Ok(());
    }
    Err(refusal(folder, &[SEALING_KEY]))
}

/// After a change of keys, moves the Secrets that `sealer` cannot open out of the API's way, so
/// that their names can be used again. Moves back those set aside earlier that it can open.
pub(crate) async fn sort_secrets(store: &dyn Store, sealer: &Sealer) -> store::Result<()> {
    let mut unreadable = 0;
    for kv in store.list(SECRETS).await?.1 {
        if sealer.unseal(&kv.key, &kv.value).is_err() {
            let to = [SET_ASIDE.as_bytes(), &kv.key].concat();
            store.txn(moving(kv, to)).await?;
            unreadable += 1;
        }
    }
    for kv in store.list(format!("{SET_ASIDE}{SECRETS}")).await?.1 {
        let to = kv.key[SET_ASIDE.len()..].to_vec();
        if sealer.unseal(&to, &kv.value).is_ok() {
            let is_free = Compare::modified(to.clone(), Revision(0));
            store.txn(moving(kv, to).when(is_free)).await?;
        }
    }
    if unreadable > 0 {
        tracing::warn!("{unreadable} Secrets were sealed with another key, and are set aside");
    }
    Ok(())
}

fn moving(kv: KeyValue, to: Vec<u8>) -> Txn {
    Txn::new()
        .when(Compare::modified(kv.key.clone(), kv.modified))
        .then(Put::new(to, kv.value))
        .then(Delete::new(Keys::one(kv.key)))
}
