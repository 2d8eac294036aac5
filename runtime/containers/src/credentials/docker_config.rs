//! Docker's `config.json` and its predecessor `.dockercfg`.
//!
//! Sources: `pkg/credentialprovider/config.go`, and `cli/config/configfile` of docker/cli.

use super::{
    Fault, Keyring,
    keyring::{field, normalized},
};
use luthier_env::Env;
use luthier_runtime::ImageReference;
use serde_json::{Map, Value};
use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

const MAX_FILE_BYTES: u64 = 10 << 20;
const LEGACY_NAME: &str = ".dockercfg";

#[derive(Default)]
pub(super) struct DockerConfig {
    pub(super) auths: Keyring,
    /// `credsStore`: the helper for all registries that have none of their own.
    store: Option<String>,
    /// `credHelpers`, by host and port.
    helpers: BTreeMap<String, String>,
    /// The files and entries that were passed over.
    pub(super) faults: Vec<Fault>,
}

impl DockerConfig {
    /// Reads the first of `files` that has credentials or names a helper.
    pub(super) async fn find(env: &Env, files: &[PathBuf]) -> Self {
        if files.is_empty() {
            return Self::default();
        }
        let files = files.to_vec();
        let search = move || {
            let mut config = Self::default();
            for file in &files {
                if let Err(error) = config.add(file) {
                    let summary = format!("{} cannot be used", file.display());
                    config.faults.push(Fault::new(summary, error));
                }
                if !config.is_empty() {
                    break;
                }
            }
            config
        };
        // It fails only when the agent is being killed
        env.blocking(search).await.unwrap_or_default()
    }

    /// Returns the name of the helper for an image's registry.
    pub(super) fn helper(&self, image: &ImageReference) -> Option<&str> {
        // An empty name exempts a registry from the store
        let name = self.helpers.get(&host(&image.registry));
        let name = name.or(self.store.as_ref())?;
        Some(name.as_str()).filter(|name| !name.is_empty())
    }

    fn is_empty(&self) -> bool {
        self.auths.is_empty() && self.store.is_none() && self.helpers.is_empty()
    }

    fn add_auths(&mut self, auths: &Map<String, Value>) -> io::Result<()> {
        let added = self.auths.add_entries(auths);
        added.map_err(|e| io::Error::other(e.detail()))
    }

    fn add(&mut self, file: &Path) -> io::Result<()> {
        let Some(object) = read(file)? else {
            return Ok(());
        };
        if file.ends_with(LEGACY_NAME) {
            return self.add_auths(&object);
        }

        let store = field(&object, "credsStore").and_then(Value::as_str);
        self.store = store.filter(|name| !name.is_empty()).map(Into::into);
        let helpers = field(&object, "credHelpers").and_then(Value::as_object);
        for (server, name) in helpers.into_iter().flatten() {
            let name = name.as_str().unwrap_or_default();
            self.helpers.insert(host(server), name.into());
        }

        match field(&object, "auths") {
            None | Some(Value::Null) => Ok(()),
            Some(Value::Object(auths)) => self.add_auths(auths),
            Some(_) => Err(io::Error::other("auths must be an object")),
        }
    }
}

/// Returns the JSON object in a file, or `None` if the file is absent or empty.
fn read(file: &Path) -> io::Result<Option<Map<String, Value>>> {
    use io::ErrorKind::{NotADirectory, NotFound};
    let metadata = match fs::metadata(file) {
        Err(e) if matches!(e.kind(), NotFound | NotADirectory) => return Ok(None),
        other => other?,
    };
    if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
        let why = format!("expected a regular file of at most {MAX_FILE_BYTES} bytes");
        return Err(io::Error::other(why));
    }

    let text = luthier_env::decode_text(&fs::read(file)?)?;
    if text.trim().is_empty() {
        return Ok(None);
    }
    match serde_json::from_str(&text)? {
        Value::Object(object) => Ok(Some(object)),
        _ => Err(io::Error::other("expected a JSON object")),
    }
}

/// Returns the host and port of a server's address, with one spelling for Docker Hub.
fn host(server: &str) -> String {
    let location = normalized(server).to_ascii_lowercase();
    match location.split('/').next().unwrap_or_default() {
        "index.docker.io" | "registry-1.docker.io" => "docker.io".into(),
        other => other.into(),
    }
}
