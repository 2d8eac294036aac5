//! The settings of a node with real containers.

use std::{env, io, path::PathBuf};

const CACHE_VARIABLE: &str = "LUTHIER_TEST_CACHE";
const DEFAULT_MAX_CACHE_BYTES: u64 = 8 << 30;

/// The settings for [`Builder::with_container_options`](crate::Builder::with_container_options).
///
/// ```
/// use luthier::testing::{ContainerOptions, TestCluster};
///
/// let options = ContainerOptions::default().with_max_cache_bytes(2 << 30);
/// let builder = TestCluster::builder().with_container_options(options);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct ContainerOptions {
    cache_dir: Option<PathBuf>,
    pub(super) max_cache_bytes: u64,
    pub(super) registries_file: Option<PathBuf>,
}

impl Default for ContainerOptions {
    fn default() -> Self {
        Self {
            cache_dir: None,
            max_cache_bytes: DEFAULT_MAX_CACHE_BYTES,
            registries_file: None,
        }
    }
}

impl ContainerOptions {
    /// Sets the directory for cached images, and for the files of nodes while they run. Its path
    /// has at most 70 bytes, because sockets are in it.
    ///
    /// The default is `$LUTHIER_TEST_CACHE`, or else `luthier-test` in `$XDG_CACHE_HOME` or
    /// `~/.cache`.
    pub fn with_cache_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.cache_dir = Some(dir.into());
        self
    }

    /// Sets the size beyond which the least recently used images are removed from the cache. Those
    /// of running clusters stay. The default is 8 GiB.
    pub fn with_max_cache_bytes(mut self, bytes: u64) -> Self {
        self.max_cache_bytes = bytes;
        self
    }

    /// Reads mirrors, credentials and CAs for pulls from a file like a node's `registries.yaml`.
    /// Proxies come from `HTTPS_PROXY` and its relatives in any case.
    pub fn with_registries_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.registries_file = Some(file.into());
        self
    }

    pub(super) fn cache_dir(&self) -> io::Result<PathBuf> {
        let variable = |name| {
            let value = env::var_os(name).filter(|value| !value.is_empty());
            value.map(PathBuf::from)
        };
        let caches = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
        let dir = self.cache_dir.clone().or_else(|| variable(CACHE_VARIABLE));
        let dir = dir.or_else(|| Some(caches?.join("luthier-test")));

        let unusable = |kind, why: &str| io::Error::new(kind, format!("{why}; {}", remedy()));
        let dir = dir.ok_or_else(|| unusable(io::ErrorKind::NotFound, "HOME is not set"))?;
        std::path::absolute(&dir).map_err(|e| unusable(e.kind(), &format!("{dir:?}: {e}")))
    }
}

/// Returns the advice for a cache directory that cannot be used.
pub(super) fn remedy() -> String {
    format!("choose a directory for the cache with {CACHE_VARIABLE} or `with_cache_dir`")
}
