//! The configuration that a runtime passes to a plugin.

use super::invocation::{Code, Failure};
use crate::{runtime_config::RuntimeConfig, state_file::check_name, version::Version};
use ipnet::IpNet;
use luthier_net::{AttachKey, Error, ErrorKind, NodeRanges, NodeRoute, Result};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use std::path::{Path, PathBuf};

const DEFAULT_DATA_DIR: &str = "/var/lib/cni/luthier";

/// The configuration of the network that [`serve`](crate::serve()) is about to open.
///
/// `serve` itself reads `dataDir`, `subnets` (the pod ranges, unless the runtime passes
/// `ipRanges`), `clusterSubnets` (the pod ranges of other nodes) and `serviceSubnets`.
#[derive(Debug)]
pub struct NetworkConfig {
    json: Value,
    directory: PathBuf,
    pub(super) version: Version,
    pub(super) fields: Fields,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Fields {
    name: String,
    data_dir: Option<PathBuf>,
    #[serde(default)]
    subnets: Vec<IpNet>,
    #[serde(default)]
    cluster_subnets: Vec<IpNet>,
    #[serde(default)]
    service_subnets: Vec<IpNet>,
    #[serde(default)]
    pub(super) runtime_config: RuntimeConfig,
    pub(super) prev_result: Option<Value>,
}

#[derive(Deserialize)]
struct ValidAttachment {
    #[serde(rename = "containerID")]
    container: String,
    ifname: String,
}

impl NetworkConfig {
    /// Returns the name of the network.
    pub fn name(&self) -> &str {
        &self.fields.name
    }

    /// Returns a directory for the plugin's state, which no other invocation uses meanwhile.
    pub fn state_dir(&self) -> PathBuf {
        self.directory.join("plugin")
    }

    /// Decodes a top-level field. Returns `None` if it is absent or `null`.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`] if it is not a `T`.
    pub fn field<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        Option::deserialize(&self.json[name]).map_err(|e| {
            let kind = ErrorKind::Unsupported(e.to_string());
            Error::new(kind, "read", format!("the field {name}"))
        })
    }

    pub(super) fn new(json: Value, version: Version) -> std::result::Result<Self, Failure> {
        let invalid = |why: String| Code::InvalidConfig.because(why);
        let fields = Fields::deserialize(&json);
        let fields = fields.map_err(|e| invalid(format!("the configuration is invalid: {e}")))?;
        check_name("network name", &fields.name).map_err(invalid)?;
        let root = fields.data_dir.as_deref();
        let root = root.unwrap_or(Path::new(DEFAULT_DATA_DIR));
        if !root.is_absolute() {
            return Err(invalid(format!("dataDir {root:?} must be absolute")));
        }
        Ok(Self {
            directory: root.join(&fields.name),
            json,
            version,
            fields,
        })
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the ranges, or `None` if the configuration has no pod range.
    pub(super) fn ranges(&self) -> std::result::Result<Option<NodeRanges>, Failure> {
        let fields = &self.fields;
        let passed = fields.runtime_config.pod_ranges();
        let mut pods = passed.map_err(|why| Code::UnsupportedField.because(why))?;
        if pods.is_empty() {
            pods.clone_from(&fields.subnets);
        }
        let peer = |range: &IpNet| NodeRoute::new(range.to_string(), vec![*range], vec![]);
        let ranges = NodeRanges::new(pods)
            .with_services(fields.service_subnets.clone())
            .with_peers(fields.cluster_subnets.iter().map(peer).collect());
        Ok(Some(ranges).filter(|ranges| !ranges.pods.is_empty()))
    }

    /// Returns whether the pod ranges arrive only with `ADD`.
    pub(super) fn awaits_ranges(&self) -> bool {
        self.fields.subnets.is_empty() && self.json["capabilities"]["ipRanges"] == true
    }

    /// Returns the attachments that `GC` must keep. Go encodes an empty list as `null`.
    pub(super) fn valid_attachments(&self) -> std::result::Result<Vec<AttachKey>, Failure> {
        let names = ["cni.dev/valid-attachments", "cni.dev/attachments"];
        let Some(name) = names.iter().find(|name| self.json.get(**name).is_some()) else {
            return Err(Code::InvalidConfig.because(format!("GC needs {}", names[0])));
        };
        let valid: Vec<ValidAttachment> = self.field(name)?.unwrap_or_default();
        let key =
            |valid: ValidAttachment| AttachKey::new(self.name(), valid.container, valid.ifname);
        Ok(valid.into_iter().map(key).collect())
    }
}
