//! Network configuration files.

use crate::{state_file::check_name, version::Version};
use luthier_net::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

const MAX_FILE_BYTES: u64 = 1 << 20;
const MAX_PLUGINS: usize = 32;

/// A network configuration list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct ConfigList {
    pub(super) name: String,
    pub(super) versions: Vec<Version>,
    pub(super) disable_check: bool,
    pub(super) disable_gc: bool,
    pub(super) plugins: Vec<Plugin>,
}

/// The configuration of one plugin.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Plugin {
    /// The file name of the program.
    #[serde(rename = "type")]
    pub(super) program: String,
    #[serde(flatten)]
    pub(super) fields: Map<String, Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ListFile {
    name: String,
    cni_version: Option<String>,
    cni_versions: Option<Vec<String>>,
    #[serde(default)]
    disable_check: Value,
    #[serde(default, rename = "disableGC")]
    disable_gc: Value,
    #[serde(default)]
    load_only_inlined_plugins: Value,
    plugins: Option<Vec<Plugin>>,
}

impl ConfigList {
    /// Reads the first configuration of a directory. A damaged one is an error: the next file might
    /// describe a network without the intended restrictions.
    pub(super) fn read(directory: &Path) -> Result<Self> {
        let error = |path: &Path, why| {
            let subject = format!("CNI configuration {}", path.display());
            Error::new(ErrorKind::NotReady(why), "read", subject)
        };
        let files = files(directory, &["conflist", "conf", "json"]);
        let files = files.map_err(|e| error(directory, e.to_string()))?;
        let Some(path) = files.first() else {
            let why = "there is no CNI configuration; install a .conflist file";
            return Err(error(directory, why.into()));
        };
        Self::read_file(directory, path).map_err(|why| error(path, why))
    }

    pub(super) fn read_file(directory: &Path, path: &Path) -> std::result::Result<Self, String> {
        let json = read_json(path)?;
        let file = ListFile::deserialize(&json).map_err(|e| e.to_string())?;
        check_name("network name", &file.name)?;
        let is_set = |flag: &Value| *flag == true || *flag == "true";
        let mut plugins = file.plugins.unwrap_or_default();
        if plugins.is_empty() && json.get("type").is_some() {
            plugins.push(Plugin::deserialize(&json).map_err(|e| e.to_string())?);
        } else if !is_set(&file.load_only_inlined_plugins) {
            let further = files(&directory.join(&file.name), &["conf"]);
            for path in further.map_err(|e| e.to_string())? {
                let plugin = read_json(&path)
                    .and_then(|json| Plugin::deserialize(json).map_err(|e| e.to_string()));
                plugins.push(plugin.map_err(|why| format!("{}: {why}", path.display()))?);
            }
        }
        if !(1..=MAX_PLUGINS).contains(&plugins.len()) {
            return Err(format!("it must have 1 to {MAX_PLUGINS} plugins"));
        }
        for program in plugins.iter().flat_map(Plugin::programs) {
            check_name("plugin type", program)?;
        }
        let listed = file.cni_versions.into_iter().flatten();
        let mut versions = vec![];
        for text in listed.chain(file.cni_version).filter(|t| !t.is_empty()) {
            let malformed = || format!("the version {text:?} must have the form 1.0.0");
            versions.push(Version::parse(&text).ok_or_else(malformed)?);
        }
        if versions.is_empty() {
            versions.push(Version::OLDEST);
        }
        Ok(Self {
            name: file.name,
            versions,
            disable_check: is_set(&file.disable_check),
            disable_gc: is_set(&file.disable_gc),
            plugins,
        })
    }

    pub(super) fn declares(&self, capability: &str) -> bool {
        let mut declared = self.plugins.iter().flat_map(Plugin::capabilities);
        declared.any(|name| name == capability)
    }
}

impl Plugin {
    /// Returns the plugin's program, and that of the IPAM plugin to which it delegates.
    pub(super) fn programs(&self) -> impl Iterator<Item = &str> {
        let ipam = self.ipam("type").filter(|program| !program.is_empty());
        [self.program.as_str()].into_iter().chain(ipam)
    }

    pub(super) fn ipam(&self, field: &str) -> Option<&str> {
        self.fields.get("ipam")?.get(field)?.as_str()
    }

    pub(super) fn capabilities(&self) -> Vec<&str> {
        let declared = self.fields.get("capabilities").and_then(Value::as_object);
        let enabled = declared
            .into_iter()
            .flatten()
            .filter(|(_, on)| **on == true);
        enabled.map(|(name, _)| name.as_str()).collect()
    }
}

/// Lists the files with one of `extensions` by name. A missing directory has none.
fn files(directory: &Path, extensions: &[&str]) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(directory) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(vec![]),
        Err(e) if e.kind() == io::ErrorKind::NotADirectory => return Ok(vec![]),
        entries => entries?,
    };
    let mut paths = vec![];
    for entry in entries {
        let path = entry?.path();
        let extension = path.extension().and_then(|e| e.to_str());
        if extension.is_some_and(|e| extensions.contains(&e)) && path.is_file() {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

fn read_json(path: &Path) -> std::result::Result<Value, String> {
    let mut bytes = vec![];
    let read = File::open(path).and_then(|f| f.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
    if read.map_err(|e| e.to_string())? as u64 > MAX_FILE_BYTES {
        return Err(format!("it is larger than {MAX_FILE_BYTES} bytes"));
    }
    let text = luthier_env::decode_text(&bytes).map_err(|e| format!("it is not JSON: {e}"))?;
    serde_json::from_str(&text).map_err(|e| format!("it is not JSON: {e}"))
}
