//! The CAs of the operating system, found as by Go's `root_unix.go`.

use super::{Roots, pem_blocks};
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

/// The bundles of Debian, Fedora, SUSE, OpenELEC, RHEL and Alpine. The first that exists is used.
const BUNDLES: [&str; 6] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

const DIRECTORIES: [&str; 2] = ["/etc/ssl/certs", "/etc/pki/tls/certs"];

impl Roots {
    /// Reads the system's CAs, as [`system_at`](Self::system_at) does with `SSL_CERT_FILE` and
    /// `SSL_CERT_DIR`. Those variables are how a system states its trust to all TLS libraries.
    pub fn system() -> Self {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let bundle = variable("SSL_CERT_FILE").map(PathBuf::from);
        let list = variable("SSL_CERT_DIR");
        let directories = Vec::from_iter(list.iter().flat_map(std::env::split_paths));
        Self::system_at(bundle.as_deref(), &directories)
    }

    /// Reads `bundle`, or else the distribution's, and every file in `directories`, or else in
    /// `/etc/ssl/certs` and `/etc/pki/tls/certs`. The result may be empty. A given path that does
    /// not exist is logged.
    pub fn system_at(bundle: Option<&Path>, directories: &[PathBuf]) -> Self {
        let given = bundle
            .into_iter()
            .chain(directories.iter().map(AsRef::as_ref));
        for missing in given.filter(|path| !path.exists()) {
            tracing::warn!(
                "no CA certificates at {}: it does not exist",
                missing.display()
            );
        }

        let usual_bundle = || BUNDLES.iter().map(Path::new).find(|path| path.exists());
        let usual_directories = DIRECTORIES.map(PathBuf::from);
        let directories = if directories.is_empty() {
            &usual_directories[..]
        } else {
            directories
        };
        let entries = directories
            .iter()
            .flat_map(fs::read_dir)
            .flatten()
            .flatten();
        let listed = entries
            .map(|entry| entry.path())
            .filter(|path| path.is_file());
        let files = bundle.or_else(usual_bundle).map(Path::to_owned);

        // A directory repeats the bundle, and each of its files under the name of a hash.
        let files = BTreeSet::from_iter(listed.chain(files).flat_map(fs::canonicalize));
        let contents = files.iter().flat_map(fs::read);
        let blocks = contents.flat_map(|pem| pem_blocks(&pem));
        let distinct = BTreeSet::from_iter(blocks.map(|der| der.to_vec()));
        Self::from_der(distinct).unwrap_or_default()
    }
}
