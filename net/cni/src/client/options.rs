//! The settings of the CNI runtime.

use std::{path::PathBuf, time::Duration};

const DEFAULT_CONF_DIR: &str = "/etc/cni/net.d";
const DEFAULT_BIN_DIRS: [&str; 3] = ["/opt/cni/bin", "/usr/lib/cni", "/usr/libexec/cni"];
/// An `ADD` and the `DEL` that undoes it both fit into the minute that the kubelet waits.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(25);

/// The settings of a [`Cni`](crate::Cni).
#[derive(Clone, Debug)]
pub struct CniOptions {
    pub(super) state_dir: PathBuf,
    pub(super) conf_dir: PathBuf,
    pub(super) bin_dirs: Vec<PathBuf>,
    pub(super) timeout: Duration,
}

impl CniOptions {
    /// Creates settings that keep the result cache in `state_dir`, which must survive a reboot.
    pub fn new(state_dir: impl Into<PathBuf>) -> Self {
        Self {
            state_dir: state_dir.into(),
            conf_dir: DEFAULT_CONF_DIR.into(),
            bin_dirs: DEFAULT_BIN_DIRS.map(PathBuf::from).into(),
            timeout: DEFAULT_TIMEOUT,
        }
    }

    /// Sets the directory whose first `.conflist`, `.conf` or `.json` file, by name, configures the
    /// network. Default `/etc/cni/net.d`.
    pub fn with_conf_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.conf_dir = directory.into();
        self
    }

    /// Sets the directories that are searched for plugins, in order. Default `/opt/cni/bin`,
    /// `/usr/lib/cni` and `/usr/libexec/cni`.
    pub fn with_bin_dirs(
        mut self,
        directories: impl IntoIterator<Item = impl Into<PathBuf>>,
    ) -> Self {
        self.bin_dirs = directories.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the time after which one run of a plugin is killed. Default 25 seconds.
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }
}
