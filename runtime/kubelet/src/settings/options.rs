//! [`KubeletOptions`]: the node's resource policy, set by the flags of Kubernetes' kubelet.

mod flags;
pub(crate) mod policies;
mod report;

#[cfg(test)]
mod tests;

pub use flags::KubeletFlag;

use crate::{
    error::{Error, ErrorKind, Result},
    settings::thresholds::{Amount, EvictionPolicy, Signal},
};
use luthier_containers::logs::Rotation;
use policies::{CrashLoopPolicy, ImageGcPolicy, ShutdownPolicy, SwapBehavior};
use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

pub(crate) const PROVIDER_CONFIG_FLAG: &str = "image-credential-provider-config";
pub(crate) const PROVIDER_BIN_DIR_FLAG: &str = "image-credential-provider-bin-dir";

/// The settings for eviction, reservations, images, node shutdown and pods, by the names
/// and in the syntax of the kubelet's [flags](Self::FLAGS).
///
/// # Examples
/// ```
/// let options = luthier_kubelet::KubeletOptions::default()
///     .with_flag("eviction-hard", "memory.available<500Mi,nodefs.available<10%")?
///     .with_flag("system-reserved", "cpu=500m,memory=1Gi")?;
/// options.validate()?;
/// # Ok::<(), luthier_kubelet::Error>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct KubeletOptions {
    pub(crate) eviction: EvictionPolicy,
    pub(crate) image_gc: ImageGcPolicy,
    pub(crate) shutdown: ShutdownPolicy,
    pub(crate) logs: Rotation,
    pub(crate) crash_loop: CrashLoopPolicy,
    system_reserved: BTreeMap<String, u64>,
    kube_reserved: BTreeMap<String, u64>,
    pub(crate) static_pod_path: Option<PathBuf>,
    pub(crate) pod_max_pids: Option<u64>,
    pub(crate) swap_behavior: SwapBehavior,
    provider_config: Option<PathBuf>,
    provider_bin_dir: Option<PathBuf>,
    pub(crate) docker_config: Vec<PathBuf>,
}

impl KubeletOptions {
    /// The flags that [`with_flag`](Self::with_flag) accepts.
    pub const FLAGS: &[KubeletFlag] = flags::ALL;

    /// Sets a flag, replacing its earlier value. `name` has no leading dashes.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidConfig`] if the flag is unknown or the value is malformed.
    pub fn with_flag(mut self, name: &str, value: &str) -> Result<Self> {
        let Some(flag) = Self::FLAGS.iter().find(|flag| flag.name == name) else {
            let known: Vec<_> = Self::FLAGS.iter().map(|flag| flag.name).collect();
            let why = format!("unknown flag; expected one of {}", known.join(", "));
            return Err(invalid(name, why));
        };
        (flag.set)(&mut self, value).map_err(|why| invalid(name, why))?;
        Ok(self)
    }

    /// Sets the files in which to look for Docker's `config.json`, or `.dockercfg` by that name. The
    /// default is none.
    ///
    /// Each pull reads the first that has credentials or names a credential helper. Helpers are
    /// found in `PATH`. Every pod of the node can pull what these credentials give access to.
    #[must_use]
    pub fn with_docker_config(
        mut self,
        files: impl IntoIterator<Item = impl Into<PathBuf>>,
    ) -> Self {
        self.docker_config = files.into_iter().map(Into::into).collect();
        self
    }

    /// Checks the flags against each other, as [`Builder::start`](crate::Builder::start) does.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidConfig`].
    pub fn validate(&self) -> Result<()> {
        let (eviction, images, shutdown) = (&self.eviction, &self.image_gc, &self.shutdown);
        let mut soft = eviction.soft.keys();
        if let Some(signal) = soft.find(|signal| !eviction.soft_grace.contains_key(signal)) {
            let why = format!("{} needs an eviction-soft-grace-period", signal.name());
            return Err(invalid("eviction-soft", why));
        }
        if images.low_percent >= images.high_percent {
            let why = format!(
                "{} must be less than image-gc-high-threshold, {}",
                images.low_percent, images.high_percent
            );
            return Err(invalid("image-gc-low-threshold", why));
        }
        if !images.max_age.is_zero() && images.max_age <= images.min_age {
            let why = "must be 0 or longer than minimum-image-ttl-duration";
            return Err(invalid("image-maximum-gc-age", why));
        }
        if shutdown.critical > shutdown.total {
            let why = "must not exceed shutdown-grace-period, which includes it";
            return Err(invalid("shutdown-grace-period-critical-pods", why));
        }
        if !shutdown.by_priority.is_empty() && !shutdown.total.is_zero() {
            let why = "cannot be combined with shutdown-grace-period";
            return Err(invalid("shutdown-grace-period-by-pod-priority", why));
        }
        self.credential_providers().map(drop)
    }

    /// Returns the configuration of the credential providers, and the directory of their programs.
    pub(crate) fn credential_providers(&self) -> Result<Option<(&Path, &Path)>> {
        let needs = |flag, other: &str| Err(invalid(flag, format!("it needs {other} too")));
        match (
            self.provider_config.as_deref(),
            self.provider_bin_dir.as_deref(),
        ) {
            (Some(_), None) => needs(PROVIDER_CONFIG_FLAG, PROVIDER_BIN_DIR_FLAG),
            (None, Some(_)) => needs(PROVIDER_BIN_DIR_FLAG, PROVIDER_CONFIG_FLAG),
            (config, bin_dir) => Ok(config.zip(bin_dir)),
        }
    }

    /// Returns the free bytes below which pods are evicted at once, on a disk of `capacity` bytes.
    pub fn min_free_disk_bytes(&self, capacity: u64) -> u64 {
        let of_node = self.hard_threshold(Signal::NodeFs, capacity);
        of_node.max(self.hard_threshold(Signal::ImageFs, capacity))
    }

    /// Returns the free inodes below which pods are evicted at once, on a disk that has `capacity`.
    pub fn min_free_inodes(&self, capacity: u64) -> u64 {
        let of_node = self.hard_threshold(Signal::NodeFsInodes, capacity);
        of_node.max(self.hard_threshold(Signal::ImageFsInodes, capacity))
    }

    /// Returns the sum of both reservations: millicores of `cpu`, and units of other resources.
    pub(crate) fn reserved(&self, resource: &str) -> u64 {
        let both = [&self.system_reserved, &self.kube_reserved];
        both.iter().filter_map(|list| list.get(resource)).sum()
    }

    /// Returns the signal's hard eviction threshold, or 0 if it has none.
    pub(crate) fn hard_threshold(&self, signal: Signal, capacity: u64) -> u64 {
        let amount = self.eviction.hard.get(&signal);
        amount.map_or(0, |amount: &Amount| amount.of(capacity))
    }
}

pub(crate) fn invalid(flag: &str, why: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidConfig, "set", flag).with_source(io::Error::other(why.into()))
}
