//! The settings of image pulls, which a node and `luthier image pull` share.

use crate::{
    Outcome,
    args::{Node, record::Record},
};
use clap::Args;
use luthier_kubelet::KubeletOptions;
use luthier_runtime_oci::Registries;
use std::{
    env,
    path::{Path, PathBuf},
};

const PRIVATE_REGISTRY: &str = "private-registry";
const NO_DEFAULT_ENDPOINT: &str = "disable-default-registry-endpoint";
const PROVIDER_CONFIG: &str = "image-credential-provider-config";
const PROVIDER_BIN_DIR: &str = "image-credential-provider-bin-dir";
/// The root directory of Kubernetes' kubelet, where guides put the node's `config.json`.
const KUBELET_DIR: &str = "/var/lib/kubelet";

#[derive(Args, Debug, Default)]
pub(crate) struct PullFlags {
    /// Registry configuration file in k3s format [default: the node's]
    #[arg(long, value_name = "FILE")]
    private_registry: Option<PathBuf>,
    /// Do not fall back to a registry's default endpoint if it has mirrors [default: the node's]
    #[arg(long)]
    disable_default_registry_endpoint: bool,
    /// CredentialProviderConfig, or a directory of such files [default: the node's]
    #[arg(long, value_name = "FILE")]
    image_credential_provider_config: Option<PathBuf>,
    /// Directory with the programs of the credential providers [default: the node's]
    #[arg(long, value_name = "DIR")]
    image_credential_provider_bin_dir: Option<PathBuf>,
}

impl PullFlags {
    pub(crate) fn of(node: &Node) -> Self {
        let path = |name| {
            node.kubelet
                .value(name)
                .filter(|v| !v.is_empty())
                .map(PathBuf::from)
        };
        Self {
            private_registry: node.registry.private_registry.clone(),
            disable_default_registry_endpoint: node.registry.disable_default_registry_endpoint,
            image_credential_provider_config: path(PROVIDER_CONFIG),
            image_credential_provider_bin_dir: path(PROVIDER_BIN_DIR),
        }
    }

    /// Takes the flags that are not given from the node's last start.
    pub(crate) fn or_recorded(self, data_dir: &Path) -> Outcome<Self> {
        let record = Record::read(data_dir)?;
        let path = |given: Option<PathBuf>, name| {
            let recorded = record.value(name).filter(|path| !path.is_empty());
            given.or(recorded.map(PathBuf::from))
        };
        Ok(Self {
            private_registry: path(self.private_registry, PRIVATE_REGISTRY),
            disable_default_registry_endpoint: self.disable_default_registry_endpoint
                || record.flags.contains_key(NO_DEFAULT_ENDPOINT),
            image_credential_provider_config: path(
                self.image_credential_provider_config,
                PROVIDER_CONFIG,
            ),
            image_credential_provider_bin_dir: path(
                self.image_credential_provider_bin_dir,
                PROVIDER_BIN_DIR,
            ),
        })
    }

    pub(crate) fn registries(&self, data_dir: &Path) -> Outcome<Registries> {
        let registries = match &self.private_registry {
            Some(file) => Registries::load(file)?,
            None => Registries::load_if_exists(data_dir.join("registries.yaml"))?,
        };
        let registries = registries.with_default_endpoint(!self.disable_default_registry_endpoint);
        Ok(registries.with_environment())
    }

    /// Returns the options of a kubelet that has only these flags.
    pub(crate) fn kubelet_options(&self, data_dir: &Path) -> Outcome<KubeletOptions> {
        let mut options = KubeletOptions::default();
        for (name, path) in [
            (PROVIDER_CONFIG, &self.image_credential_provider_config),
            (PROVIDER_BIN_DIR, &self.image_credential_provider_bin_dir),
        ] {
            if let Some(path) = path {
                options = options.with_flag(name, &path.to_string_lossy())?;
            }
        }
        Ok(options.with_docker_config(docker_config_files(data_dir)))
    }
}

/// Returns the places of Docker's configuration, in the kubelet's order (Kubernetes:
/// pkg/credentialprovider/config.go).
pub(crate) fn docker_config_files(data_dir: &Path) -> Vec<PathBuf> {
    let chosen = env::var_os("DOCKER_CONFIG").filter(|dir| !dir.is_empty());
    // As for Docker, the variable takes the place of the home directory
    let homes = match chosen {
        Some(_) => Vec::new(),
        None => Vec::from_iter(env::home_dir().into_iter().chain(["/".into()])),
    };
    let kubelet_dirs = [data_dir.join("agent"), KUBELET_DIR.into(), ".".into()];

    let current = (chosen.map(PathBuf::from).into_iter())
        .chain(kubelet_dirs.clone())
        .chain(homes.iter().map(|home| home.join(".docker")))
        .map(|dir| dir.join("config.json"));
    let legacy = kubelet_dirs.iter().chain(&homes);
    current
        .chain(legacy.map(|dir| dir.join(".dockercfg")))
        .collect()
}
