//! The files that make a CRI daemon run the forwarding CNI plugin.

use crate::cni::FORWARDER;
use luthier_env::replace_file;
use serde_json::{Value, json};
use std::{
    fs, io,
    os::unix::{
        fs::{PermissionsExt, symlink},
        net::UnixStream,
    },
    path::{Path, PathBuf},
};

/// A daemon uses the first configuration by name.
const CONFIG_FILE: &str = "00-luthier.conflist";
/// The network in the kubelet's attachment keys.
const NETWORK_NAME: &str = "pods";
/// The stand-in for a missing `loopback` plugin, which containerd runs for every pod.
const LOOPBACK: &str = r#"#!/bin/sh
# Installed by Luthier, whose own plugin brings the loopback interface up.
echo '{"cniVersion": "0.3.1", "supportedVersions": ["0.3.1"]}'
"#;

#[derive(PartialEq)]
pub(super) struct Plugin {
    pub(super) conf_dir: PathBuf,
    /// The directories that the daemon searches. Files are installed in the first.
    pub(super) bin_dirs: Vec<PathBuf>,
    pub(super) socket: PathBuf,
}

impl Plugin {
    /// Installs `program` as the plugin, and returns the configuration that it overrides, if any.
    pub(super) fn install(&self, program: &Path) -> io::Result<Option<PathBuf>> {
        let config = self.conf_dir.join(CONFIG_FILE);
        if let Some(other) = self
            .other_socket()
            .filter(|path| UnixStream::connect(path).is_ok())
        {
            let why = format!(
                "another node uses this daemon, and listens at {}",
                other.display()
            );
            return Err(at(&config)(io::Error::other(why)));
        }
        let overridden = self.first_other_config().map_err(at(&self.conf_dir))?;
        if let Some(first) = overridden.as_ref().filter(|first| **first < config) {
            let why = "it would take precedence; remove it, or choose the network cni";
            return Err(at(first)(io::Error::other(why)));
        }
        if let Some(directory) = self.bin_dirs.first() {
            self.install_programs(directory, program)
                .map_err(at(directory))?;
        }
        let plugin = json!({
            "type": FORWARDER,
            "socket": self.socket.to_string_lossy(),
            "capabilities": {"portMappings": true, "bandwidth": true},
        });
        let list = json!({"cniVersion": "0.3.1", "name": NETWORK_NAME, "plugins": [plugin]});
        let text = format!("{list:#}\n");
        if !has_content(&config, &text) {
            replace_file(&config, text.as_bytes()).map_err(at(&config))?;
        }
        Ok(overridden)
    }

    /// Removes the files, unless they belong to another node.
    pub(super) fn remove(&self) -> io::Result<()> {
        if self.other_socket().is_some() {
            return Ok(());
        }
        let mut files = vec![self.conf_dir.join(CONFIG_FILE)];
        if let Some(directory) = self.bin_dirs.first() {
            files.push(directory.join(FORWARDER));
            files.extend(
                Some(directory.join("loopback")).filter(|path| has_content(path, LOOPBACK)),
            );
        }
        files
            .iter()
            .try_for_each(|file| remove_file(file).map_err(at(file)))
    }

    fn install_programs(&self, directory: &Path, program: &Path) -> io::Result<()> {
        fs::create_dir_all(directory)?;
        let (link, loopback) = (directory.join(FORWARDER), directory.join("loopback"));
        if !fs::read_link(&link).is_ok_and(|target| target == program) {
            remove_file(&link)?;
            symlink(program, link)?;
        }
        if !self
            .bin_dirs
            .iter()
            .any(|any| any.join("loopback").exists())
        {
            replace_file(&loopback, LOOPBACK.as_bytes())?;
        }
        if has_content(&loopback, LOOPBACK) {
            fs::set_permissions(loopback, fs::Permissions::from_mode(0o755))?;
        }
        Ok(())
    }

    /// Returns the socket in the installed configuration, if it is not this node's.
    fn other_socket(&self) -> Option<PathBuf> {
        let text = fs::read(self.conf_dir.join(CONFIG_FILE)).ok()?;
        let list: Value = serde_json::from_slice(&text).ok()?;
        let socket = PathBuf::from(list["plugins"][0]["socket"].as_str()?);
        (socket != self.socket).then_some(socket)
    }

    fn first_other_config(&self) -> io::Result<Option<PathBuf>> {
        fs::create_dir_all(&self.conf_dir)?;
        let is_config = |path: &PathBuf| {
            let extension = path.extension().and_then(|text| text.to_str());
            matches!(extension, Some("conf" | "conflist" | "json")) && !path.ends_with(CONFIG_FILE)
        };
        let paths = fs::read_dir(&self.conf_dir)?
            .flatten()
            .map(|entry| entry.path());
        Ok(paths.filter(is_config).min())
    }
}

/// Removes a file if it exists. On a read-only file system, `unlink` fails for a missing one too.
pub(super) fn remove_file(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        _ => fs::remove_file(path),
    }
}

fn has_content(path: &Path, text: &str) -> bool {
    fs::read(path).is_ok_and(|content| content == text.as_bytes())
}

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |e| io::Error::new(e.kind(), format!("{}: {e}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixListener;

    #[test]
    fn plugin_leaves_the_files_of_others_alone() {
        let root = tempfile::tempdir().unwrap();
        let (path, program) = (|name: &str| root.path().join(name), Path::new("/bin/true"));
        let [first, second] = ["first", "second"].map(|name| Plugin {
            conf_dir: path(""),
            bin_dirs: vec![path("")],
            socket: path(name),
        });
        for name in ["loopback", "10-other.conf"] {
            fs::write(path(name), "theirs").unwrap();
        }
        assert_eq!(first.install(program).unwrap(), Some(path("10-other.conf")));
        let _listener = UnixListener::bind(&first.socket).unwrap();
        let refusal = |plugin: &Plugin| plugin.install(program).unwrap_err().to_string();
        assert!(refusal(&second).contains("another node"));
        second.remove().unwrap();
        assert!(path(CONFIG_FILE).exists());
        first.remove().unwrap();
        assert!(!path(CONFIG_FILE).exists() && !path(FORWARDER).exists());
        assert!(has_content(&path("loopback"), "theirs"));
        fs::write(path("00-earlier.json"), "").unwrap();
        assert!(refusal(&first).contains("00-earlier.json: it would take precedence"));
    }
}
