//! The surroundings that a program would have in a pod: its files, its account and its listeners.

mod account;
mod files;
mod inbound;
mod janitor;
mod options;
mod tmp;
#[cfg(feature = "nodes")]
mod volumes;

pub(super) use account::{KUBECONFIG_HOSTS, is_api};
pub(super) use files::Files;
pub use options::PodOptions;
pub(super) use tmp::HandedPaths;

use super::{Instance, Ledger, Supervisor};
use crate::shared::Shared;
use files::Folder;
use luthier_sim::interposition::{Dialer, Main};
use serde::de::DeserializeOwned;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, OnceLock, Weak},
};

/// The part of a program's surroundings that outlives a restart.
pub(crate) struct Pod {
    name: String,
    namespace: String,
    /// The name of the user as whom it is authorized.
    user: String,
    main: Main,
    options: PodOptions,
    /// The ports of `Process::expose`, by the namespace and name of their Service.
    exposed: Mutex<BTreeMap<(String, String), u16>>,
    /// The latest instance, and the way to its listeners.
    listeners: Mutex<Option<(Weak<Instance>, Dialer)>>,
    ledger: Arc<Mutex<Ledger>>,
    folder: OnceLock<Folder>,
}

impl Pod {
    pub(super) fn new(process: &Supervisor, user: String, main: Main, options: PodOptions) -> Self {
        Self {
            name: process.name.clone(),
            namespace: process.client.default_namespace().to_owned(),
            user,
            main,
            options,
            exposed: Mutex::default(),
            listeners: Mutex::default(),
            ledger: process.ledger.clone(),
            folder: OnceLock::new(),
        }
    }

    /// Replaces the program for the next start.
    pub(super) fn set_main(&mut self, main: Main) {
        self.main = main;
    }
}

impl Shared {
    /// Returns an object of the core group from a master's cache. A request would change the run.
    fn cached<K: DeserializeOwned>(&self, plural: &str, namespace: &str, name: &str) -> Option<K> {
        let api = self.current_api()?;
        serde_json::from_slice(&api.cached_json(plural, namespace, name)?).ok()
    }

    /// Returns the API server of a master that reaches the store.
    fn current_api(&self) -> Option<luthier_apiserver::ApiServer> {
        let mut masters = self
            .plan
            .masters
            .iter()
            .filter(|name| !self.is_isolated(name));
        masters.find_map(|name| self.state().boots.get(name)?.api.clone())
    }
}
