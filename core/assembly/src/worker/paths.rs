//! The paths at which add-ons expect a node's files: `/var/lib/kubelet`, `/var/log/pods` and
//! `/var/log/containers`.
//!
//! They are bind mounts of directories in the data directory. No file moves, so a node can take
//! them or give them back while its pods run, and disk usage and backups concern one place. One
//! node of a machine has all three, and a [`record`] names it.

mod claim;
mod mounts;
mod record;

use super::{BuiltInRuntime, KUBELET_DIR, RuntimeKind, runtime, settings::Settings};
use crate::{DataDir, Error, ErrorKind};
use claim::{Held, LINKS, LOGS, Obstacle, ROOT, release_in, take};
use luthier_env::{Env, Right, Rights};
use luthier_net_kube::NodeConditions;
use luthier_runtime::Facility;
use std::path::{Path, PathBuf};

/// The condition of a Node that wants the paths and does not have them.
const UNAVAILABLE: &str = "StandardPathsUnavailable";
const VAR: &str = "/var";

/// Returns the path under which the drivers of a stopped node see the kubelet's root directory.
pub(super) fn current_root(data: &DataDir) -> PathBuf {
    use std::os::unix::fs::MetadataExt;

    let own = data.join(KUBELET_DIR);
    let standard = Path::new(VAR).join(ROOT.path);
    match (own.metadata(), standard.metadata()) {
        (Ok(a), Ok(b)) if (a.dev(), a.ino()) == (b.dev(), b.ino()) => standard,
        _ => own,
    }
}

/// A node's claim to the paths.
#[derive(Debug)]
pub(super) enum StandardPaths {
    Unwanted,
    Held(Held),
    Unavailable(Obstacle),
}

impl StandardPaths {
    /// Takes the paths if the node wants them and they are free. A node that no longer wants them
    /// gives them back.
    pub(super) async fn settle(env: &Env, settings: &Settings, data: &DataDir) -> Self {
        if !is_wanted(settings) {
            if let Err(error) = release(env, data).await {
                warn!("{error}");
            }
            return Self::Unwanted;
        }

        let taken = match Rights::probe().require(Right::Mounts) {
            Ok(()) => take(env, Path::new(VAR), data).await,
            Err(missing) => Err(Obstacle::Denied(missing)),
        };
        match taken {
            Ok(held) => Self::Held(held),
            Err(obstacle) => {
                settings.note(obstacle.message());
                Self::Unavailable(obstacle)
            }
        }
    }

    /// Returns the path under which drivers see the kubelet's root directory.
    pub(super) fn visible_root(&self, data: &DataDir) -> PathBuf {
        match self {
            Self::Held(held) => held.var.join(ROOT.path),
            _ => data.join(KUBELET_DIR),
        }
    }

    pub(super) fn configure(&self, kubelet: luthier_kubelet::Builder) -> luthier_kubelet::Builder {
        match self {
            Self::Held(held) => {
                kubelet.link_logs(held.root.join(LINKS.source), held.var.join(LOGS.path))
            }
            _ => kubelet,
        }
    }

    /// Sets the Node's condition, or removes that of an earlier start.
    pub(super) fn report(&self, conditions: &NodeConditions) {
        match self {
            Self::Unavailable(obstacle) => {
                conditions.report(UNAVAILABLE, obstacle.reason(), Some(obstacle.message()))
            }
            _ => conditions.report(UNAVAILABLE, "", None),
        };
    }
}

/// Gives the paths back if this data directory has them. Its worker must have stopped.
pub(super) async fn release(env: &Env, data: &DataDir) -> Result<(), Error> {
    let released = release_in(env, Path::new(VAR), data).await;
    released.map_err(|why| {
        let message = format!("cannot give back /var/lib/kubelet and the log directories: {why}");
        Error::message(ErrorKind::Runtime, message)
    })
}

/// Only containers mount the paths, and they belong to the machine's root.
fn is_wanted(settings: &Settings) -> bool {
    let programs = BuiltInRuntime::from(RuntimeKind::Process);
    let has_containers = runtime::built_ins(settings).iter().any(|r| *r != programs)
        || settings
            .own_runtimes()
            .any(|r| r.capabilities().uses(Facility::Files));
    settings.wants_standard_paths && has_containers && crate::rootless::is_machine_root()
}
