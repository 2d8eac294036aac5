//! Loads the kubeconfig for client commands, and writes a server's admin kubeconfig.

use crate::{Outcome, data_dir::explain};
use clap::Args;
use kube::{Client, Config, config::Kubeconfig as File};
use luthier::{
    core::error_chain,
    env::Env,
    pki::{self, CertificateTemplate, PkiDir},
};
use std::{
    env, fs,
    io::{self, Write},
    net::SocketAddr,
    os::unix::fs::{MetadataExt, PermissionsExt, fchown},
    path::{Path, PathBuf},
};
use tempfile::NamedTempFile;

#[derive(Args, Clone, Debug)]
pub(crate) struct Kubeconfig {
    /// Path to the kubeconfig file [default: the files in KUBECONFIG, otherwise the kubeconfig in
    /// LUTHIER_DATA_DIR or ./luthier-data]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Use the admin kubeconfig in this data directory
    #[arg(short, long, value_name = "DIR", conflicts_with = "kubeconfig")]
    data_dir: Option<PathBuf>,
}

impl Kubeconfig {
    pub(crate) fn at(path: impl Into<PathBuf>) -> Self {
        Self {
            kubeconfig: Some(path.into()),
            data_dir: None,
        }
    }

    /// Returns the files that are merged, as kubectl does. The first to set a value wins.
    fn paths(&self) -> Vec<PathBuf> {
        let in_dir = |dir: &Path| dir.join("kubeconfig");
        if let Some(path) = self
            .kubeconfig
            .clone()
            .or(self.data_dir.as_deref().map(in_dir))
        {
            return vec![path];
        }
        let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
        let Some(list) = variable("KUBECONFIG") else {
            let dir = variable("LUTHIER_DATA_DIR").unwrap_or_else(|| "./luthier-data".into());
            return vec![in_dir(dir.as_ref())];
        };
        let existing: Vec<_> = env::split_paths(&list)
            .filter(|path| path.exists())
            .collect();
        if existing.is_empty() {
            vec![list.into()]
        } else {
            existing
        }
    }

    /// Prefixes the error message `why` with the kubeconfig paths.
    pub(crate) fn error_with_paths(&self, why: &str) -> String {
        let paths = self.paths();
        let paths: Vec<_> = paths.iter().map(|path| path.to_string_lossy()).collect();
        format!("{}: {why}", paths.join(":"))
    }

    pub(crate) fn read(&self) -> Outcome<File> {
        let merge = |all: File, path| all.merge(File::read_from(path)?);
        let merged = self.paths().into_iter().try_fold(File::default(), merge);
        merged.map_err(|e| self.error_with_paths(&e.to_string()))
    }

    pub(crate) fn client(&self, env: &Env) -> Outcome<Client> {
        let config =
            Config::try_from(self.read()?).map_err(|e| self.error_with_paths(&error_chain(&e)))?;
        luthier::connect(env, config).map_err(|e| self.error_with_paths(&error_chain(&e)))
    }
}

/// Writes the admin kubeconfig with mode 0600.
pub(crate) fn write_admin(pki: &PkiDir, server: SocketAddr, path: &Path) -> Outcome {
    let template = CertificateTemplate::client("luthier-admin").with_group("system:masters");
    let admin = pki
        .credentials("admin", &template)
        .map_err(|e| error_chain(&e))?;
    let authority = pki.authority().certificate_pem();
    let text = pki::kubeconfig("luthier", &format!("https://{server}"), authority, &admin);
    write_private(path, text.as_bytes()).map_err(|e| explain(path, &e))
}

/// Replaces the file instead of overwriting it, because another user may have the old one open.
fn write_private(path: &Path, content: &[u8]) -> io::Result<()> {
    let old = fs::metadata(path).ok();
    if old.as_ref().is_some_and(|old| !old.is_file()) {
        return fs::write(path, content); // a pipe or a terminal
    }
    let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
    let directory = path.parent().unwrap_or(&path);
    let replace = || {
        let mut new = NamedTempFile::new_in(directory)?;
        new.write_all(content)?;
        // Keep the owner when root writes a user's `~/.kube/config`, but not in a shared directory,
        // where any user could have created the file.
        let owner = fs::metadata(directory)?.uid();
        if let Some(old) = old.as_ref().filter(|old| old.uid() == owner) {
            fchown(new.as_file(), Some(old.uid()), Some(old.gid()))?;
        }
        new.persist(&path).map(drop).map_err(|e| e.error)
    };
    match replace() {
        // The file is a mount point, its directory is read-only, or the disk is full.
        Err(_) if old.is_some() => {
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
            fs::write(&path, content)
        }
        replaced => replaced,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubeconfig_written_over_a_world_readable_file_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("file"), dir.path().join("link"));
        fs::write(&file, "old").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let earlier_reader = fs::File::open(&file).unwrap();
        write_private(&link, b"key").unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "key");
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
        assert_eq!(io::read_to_string(earlier_reader).unwrap(), "old");
    }
}
