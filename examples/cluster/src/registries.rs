//! The settings of image pulls, which a node and `luthier image pull` share.

use crate::{Context, Outcome, args::Node};
use clap::Args;
use luthier::{DataDir, kubelet::KubeletOptions, runtime_oci::Registries};
use std::{
    env, fs, io,
    path::{self, Path, PathBuf},
};

/// The file in the data directory with the node's [`PullFlags`], as `NAME=VALUE` lines. It exists
/// only if one of them is set.
const RECORD: &str = "pull-flags";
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

    /// Saves the flags with which a node starts.
    pub(crate) fn record(mut self, data_dir: &Path) -> Outcome {
        let mut text = String::new();
        if self.disable_default_registry_endpoint {
            text += &format!("{NO_DEFAULT_ENDPOINT}=true\n");
        }
        for (name, path) in self.paths() {
            if let Some(path) = path {
                text += &format!("{name}={}\n", path::absolute(path)?.display());
            }
        }

        let file = data_dir.join(RECORD);
        let written = if read_record(&file).is_ok_and(|old| old == text) {
            Ok(())
        } else if text.is_empty() {
            fs::remove_file(&file)
        } else {
            luthier::env::replace_file(&file, text.as_bytes())
        };
        written.context(file.display())
    }

    /// Takes the flags that are not given from the node's last start.
    pub(crate) fn or_recorded(mut self, data_dir: &Path) -> Outcome<Self> {
        if !DataDir::has_own(data_dir, RECORD) {
            return Ok(self);
        }
        let file = data_dir.join(RECORD);
        let text = read_record(&file).context(file.display())?;
        let recorded = |name: &str| {
            let mut lines = text.lines();
            lines.find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
        };
        self.disable_default_registry_endpoint |= recorded(NO_DEFAULT_ENDPOINT).is_some();
        for (name, path) in self.paths() {
            *path = path.take().or_else(|| recorded(name).map(PathBuf::from));
        }
        Ok(self)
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

    fn paths(&mut self) -> [(&'static str, &mut Option<PathBuf>); 3] {
        [
            (PRIVATE_REGISTRY, &mut self.private_registry),
            (PROVIDER_CONFIG, &mut self.image_credential_provider_config),
            (
                PROVIDER_BIN_DIR,
                &mut self.image_credential_provider_bin_dir,
            ),
        ]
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

fn read_record(file: &Path) -> io::Result<String> {
    match fs::read_to_string(file) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        other => other,
    }
}
