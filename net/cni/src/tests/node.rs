//! Test support: configuration directories and scripted plugins. `tests/system` includes it too.

use crate::{Cni, CniOptions};
use luthier_env::Env;
use luthier_net::{NetworkPlugin, NodeRanges};
use serde_json::{Value, json};
use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};
use tempfile::TempDir;

pub(super) fn ranges(pods: &[&str]) -> NodeRanges {
    NodeRanges::new(pods.iter().map(|range| range.parse().unwrap()).collect())
}

/// The directories of one runtime.
#[derive(Debug)]
pub(super) struct Node {
    directory: TempDir,
    plugins: PathBuf,
}

impl Node {
    pub(super) fn new(plugins: &Path) -> Self {
        // Scripts must be executable, which the system's temporary directory may forbid.
        let beside_tests = std::env::current_exe().unwrap();
        let directory = tempfile::tempdir_in(beside_tests.parent().unwrap()).unwrap();
        for name in ["bin", "conf"] {
            fs::create_dir(directory.path().join(name)).unwrap();
        }
        let plugins = plugins.into();
        Self { directory, plugins }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(super) fn options(&self) -> CniOptions {
        CniOptions::new(self.path("state"))
            .with_conf_dir(self.path("conf"))
            .with_bin_dirs([self.path("bin"), self.plugins.clone()])
    }

    pub(super) async fn open(&self) -> Cni {
        self.open_with(self.options()).await
    }

    pub(super) async fn open_with(&self, options: CniOptions) -> Cni {
        let cni = Cni::open(&Env::real(), options).await.unwrap();
        cni.configure(&ranges(&["10.42.0.0/24"])).await.unwrap();
        cni
    }

    pub(super) fn configure(&self, version: &str, plugins: &[Value]) {
        let list = json!({"cniVersion": version, "name": "pods", "plugins": plugins});
        fs::write(self.path("conf/10-pods.conflist"), list.to_string()).unwrap();
    }

    /// Installs a plugin that logs its calls and has the `case` branches `branches`. Other commands
    /// succeed; `ADD` prints the previous result.
    pub(super) fn script(&self, name: &str, branches: &str) -> Value {
        let log = self.path("calls");
        let script = format!(
            r#"#!/bin/sh
input=$(cat)
printf '%s\t%s\t%s\t%s\t%s\n' {name} $CNI_COMMAND "$CNI_NETNS" "$CNI_ARGS" "$input" >>{log:?}
case $CNI_COMMAND in
{branches}
VERSION) echo '{{"supportedVersions":["0.3.1","0.4.0","1.0.0","1.1.0"]}}';;
ADD) printf %s "$input" | sed 's/.*"prevResult"://; s/,"runtimeConfig".*/}}/; s/,"type".*/}}/; s/}}$//';;
esac
"#
        );
        let path = self.path("bin").join(name);
        fs::write(&path, script).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        json!({"type": name})
    }

    /// Returns the calls of scripts other than `VERSION` since the last call of this method.
    pub(super) fn calls(&self) -> Vec<Call> {
        let log = fs::read_to_string(self.path("calls")).unwrap_or_default();
        fs::write(self.path("calls"), "").unwrap();
        let call = |line: &str| {
            let fields = Vec::from_iter(line.split('\t'));
            Call {
                name: format!("{} {}", fields[0], fields[1]),
                netns: fields[2].into(),
                args: fields[3].into(),
                input: serde_json::from_str(fields[4]).unwrap(),
            }
        };
        let calls = log.lines().map(call);
        calls.filter(|c| !c.name.ends_with("VERSION")).collect()
    }
}

#[derive(Debug)]
#[allow(dead_code, reason = "only the system tests read every field")]
pub(super) struct Call {
    /// The plugin and the command.
    pub(super) name: String,
    pub(super) netns: String,
    pub(super) args: String,
    pub(super) input: Value,
}

pub(super) fn names(calls: &[Call]) -> Vec<&str> {
    calls.iter().map(|call| call.name.as_str()).collect()
}
