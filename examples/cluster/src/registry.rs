//! Flags that configure image registries.

use crate::{Outcome, data_dir::DataDir};
use clap::Args;
use luthier_runtime_oci::Registries;
use std::path::PathBuf;

#[derive(Args, Clone, Debug)]
pub(crate) struct RegistryArgs {
    /// Registry configuration file in k3s format: mirrors, credentials and TLS [default:
    /// registries.yaml in the data directory]
    #[arg(long, value_name = "FILE")]
    private_registry: Option<PathBuf>,
    /// Do not fall back to a registry's default endpoint if it has mirrors
    #[arg(long)]
    disable_default_registry_endpoint: bool,
}

impl RegistryArgs {
    pub(crate) fn load(&self, data: &DataDir) -> Outcome<Registries> {
        let registries = match &self.private_registry {
            Some(file) => Registries::load(file),
            None => Registries::load_if_exists(data.join("registries.yaml")),
        };
        Ok(registries
            .map_err(|e| e.to_string())?
            .with_default_endpoint(!self.disable_default_registry_endpoint)
            .with_environment())
    }
}
