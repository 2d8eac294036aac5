//! A configuration list with its negotiated version, and the input of each of its plugins.
//!
//! Each program, IPAM plugins included, is asked for its versions. The chain uses the highest of
//! `cniVersion` and `cniVersions` that all of them support, or else the highest common one below,
//! so a 1.1.0 file works with 1.0.0 plugins. More than one plugin needs 0.3.0.

use super::{
    config::{ConfigList, Plugin},
    exec::{self, Executor, Variables},
};
use crate::version::Version;
use luthier_net::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::{collections::BTreeMap, os::unix::fs::MetadataExt, path::PathBuf};
use tokio::sync::Mutex;

/// Everything that is needed to run a list again after its file or the options have changed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Chain {
    pub(super) list: ConfigList,
    pub(super) version: Version,
    pub(super) bin_dirs: Vec<PathBuf>,
}

/// The responses to `VERSION` by program, with the inode and change time for which they hold.
#[derive(Debug, Default)]
pub(super) struct Versions(Mutex<BTreeMap<PathBuf, ((u64, i64, i64), Vec<Version>)>>);

impl Chain {
    pub(super) async fn negotiate(
        list: ConfigList,
        executor: Executor<'_>,
        versions: &Versions,
    ) -> Result<Self> {
        let mut common = Version::ALL.to_vec();
        common.retain(|version| list.plugins.len() == 1 || *version >= Version::CHAINS);
        let programs = list.plugins.iter().flat_map(Plugin::programs);
        let programs: Vec<String> = programs.map(String::from).collect();
        let mut offers = vec![];
        for program in programs {
            let supported = versions.of(executor, &program).await?;
            common.retain(|version| supported.contains(version));
            offers.push(format!("{program} supports [{}]", join(&supported)));
        }
        let Some(version) = Version::negotiate(&list.versions, &common) else {
            let (wanted, offers) = (join(&list.versions), offers.join(", "));
            let why = format!("no common version: it has cniVersion {wanted}, and {offers}");
            let subject = format!("CNI network {}", list.name);
            return Err(Error::new(ErrorKind::NotReady(why), "use", subject));
        };
        Ok(Self {
            list,
            version,
            bin_dirs: executor.bin_dirs.to_vec(),
        })
    }

    /// Returns the standard input of a plugin, with the `arguments` whose capability it declares.
    pub(super) fn input(
        &self,
        plugin: &Plugin,
        arguments: &Value,
        previous: Option<&Value>,
    ) -> Value {
        let mut input = plugin.fields.clone();
        input.insert("type".into(), json!(plugin.program));
        input.insert("name".into(), json!(self.list.name));
        input.insert("cniVersion".into(), json!(self.version.to_string()));
        let granted = granted(plugin, arguments);
        if !granted.is_empty() {
            input.insert("runtimeConfig".into(), granted.into());
        }
        if let Some(previous) = previous {
            input.insert("prevResult".into(), previous.clone());
        }
        input.into()
    }
}

/// Returns the arguments whose capability the plugin declares.
pub(super) fn granted(plugin: &Plugin, arguments: &Value) -> Map<String, Value> {
    let argument = |name: &str| Some((name.to_owned(), arguments.get(name)?.clone()));
    let declared = plugin.capabilities().into_iter();
    declared.filter_map(argument).collect()
}

impl Versions {
    async fn of(&self, executor: Executor<'_>, program: &str) -> Result<Vec<Version>> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Response {
            supported_versions: Vec<String>,
        }

        let path = executor.find(program)?;
        let file = path.metadata();
        let file = file.map_err(|e| Error::io("read", path.display().to_string(), e))?;
        let identity = (file.ino(), file.ctime(), file.ctime_nsec());
        let known = self.0.lock().await.get(&path).cloned();
        if let Some((_, versions)) = known.filter(|known| known.0 == identity) {
            return Ok(versions);
        }
        let input = json!({"cniVersion": Version::GC.to_string()});
        let variables = Variables::default();
        let output = executor.run(program, "VERSION", &variables, &input).await?;
        let response: Response = serde_json::from_slice(&output)
            .map_err(|e| exec::malformed(program, "VERSION", &e.to_string(), &output))?;
        let mut versions = Version::ALL.to_vec();
        versions.retain(|v| response.supported_versions.contains(&v.to_string()));
        let entry = (identity, versions.clone());
        self.0.lock().await.insert(path, entry);
        Ok(versions)
    }
}

fn join(versions: &[Version]) -> String {
    Vec::from_iter(versions.iter().map(Version::to_string)).join(" ")
}
