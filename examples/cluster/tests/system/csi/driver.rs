//! A CSI driver whose volumes are directories, staged and published by bind mounts.
//!
//! It runs in a process of its own, so that a test can kill it, and keeps all state in files and in
//! the mount table. It rejects and records calls that break the order in the section "Volume
//! Lifecycle" of the CSI specification. Field numbers are those of `csi.proto`.

use super::{attacher, files::Files};
use futures::future::BoxFuture;
use luthier::env::{Cancel, Env};
use luthier_fstree::MountTable;
use luthier_plugins::{CSI_PLUGIN, Code, Plugin, RpcError, Server, bind, messages};
use nix::mount::{MsFlags, mount, umount};
use std::{
    collections::BTreeMap,
    fs,
    future::ready,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

pub(super) const NAME: &str = "test.csi.example.com";
/// The line that the driver prints once it listens.
pub(super) const READY: &str = "the driver listens";
/// The key that the attacher puts into the publish context.
pub(super) const ATTACHED_TO: &str = "attachedTo";

const KUBELET_ROOT: &str = "/var/lib/kubelet";
const STAGE_UNSTAGE_VOLUME: i32 = 1;
const EXPAND_VOLUME: i32 = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

messages! {
    NodeInfo {
        1 node_id: String [string],
        2 max_volumes: i64 [int64],
    }
    Capabilities {
        1 all: Vec<Capability> [message, repeated],
    }
    Capability {
        1 rpc: Option<Rpc> [message, optional],
    }
    Rpc {
        1 kind: i32 [int32],
    }
    VolumeCapability {
        1 block: Option<()> [message, optional],
    }
    Stage {
        1 volume: String [string],
        2 publish_context: BTreeMap<String, String> [btree_map = "string, string"],
        3 staging: String [string],
        4 capability: Option<VolumeCapability> [message, optional],
    }
    Publish {
        1 volume: String [string],
        3 staging: String [string],
        4 target: String [string],
        5 capability: Option<VolumeCapability> [message, optional],
        8 context: BTreeMap<String, String> [btree_map = "string, string"],
    }
    /// The request to unstage or to unpublish.
    Removal {
        1 volume: String [string],
        2 path: String [string],
    }
    Expand {
        1 volume: String [string],
        2 path: String [string],
        3 range: Option<Capacity> [message, optional],
    }
    Capacity {
        1 bytes: i64 [int64],
    }
}

/// The reason why an operation failed.
enum Failure {
    /// The caller broke the specification.
    Violation(&'static str),
    Io(io::Error),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

struct Driver {
    env: Env,
    files: Files,
}

/// Serves the node's calls and attaches volumes, until the process is killed.
pub(super) async fn run(files: Files) {
    let env = Env::real();
    let driver = Arc::new(Driver {
        env: env.clone(),
        files: files.clone(),
    });
    let capability = |kind| Capability {
        rpc: Some(Rpc { kind }),
    };
    let capabilities = Capabilities {
        all: vec![capability(STAGE_UNSTAGE_VOLUME), capability(EXPAND_VOLUME)],
    };
    let info = NodeInfo {
        node_id: "machine".into(),
        max_volumes: 16,
    };

    let registry = Path::new(KUBELET_ROOT).join("plugins_registry");
    let socket = registry.join("test.sock");
    let plugin = Plugin::new(NAME, &socket, &["1.0.0"]);
    let server = Server::new(env.clone())
        .with_registration(CSI_PLUGIN, &plugin, |status| {
            println!("registration: {status:?}");
        })
        .with_unary("/csi.v1.Node/NodeGetInfo", move |(): ()| {
            ready(Ok(info.clone()))
        })
        .with_unary("/csi.v1.Node/NodeGetCapabilities", move |(): ()| {
            ready(Ok(capabilities.clone()))
        })
        .with_unary(
            "/csi.v1.Node/NodeStageVolume",
            handler(&driver, "stage", |r: &Stage| &r.volume, stage),
        )
        .with_unary(
            "/csi.v1.Node/NodeUnstageVolume",
            handler(&driver, "unstage", |r: &Removal| &r.volume, unstage),
        )
        .with_unary(
            "/csi.v1.Node/NodePublishVolume",
            handler(&driver, "publish", |r: &Publish| &r.volume, publish),
        )
        .with_unary(
            "/csi.v1.Node/NodeUnpublishVolume",
            handler(&driver, "unpublish", |r: &Removal| &r.volume, unpublish),
        )
        .with_unary(
            "/csi.v1.Node/NodeExpandVolume",
            handler(&driver, "expand", |r: &Expand| &r.volume, expand),
        );

    fs::create_dir_all(registry).unwrap();
    let listener = bind(&socket).unwrap();
    println!("{READY}");
    let serving = server.serve(listener, Cancel::new());
    futures::future::join(serving, attacher::run(env, files)).await;
}

type Operation<Q, R> = fn(&Files, &Q) -> Result<R, Failure>;

fn handler<Q: Send + 'static, R: Send + 'static>(
    driver: &Arc<Driver>,
    method: &'static str,
    volume_of: fn(&Q) -> &str,
    operation: Operation<Q, R>,
) -> impl Fn(Q) -> BoxFuture<'static, Result<R, RpcError>> + Send + Sync + use<Q, R> {
    let driver = driver.clone();
    move |request| {
        let volume = volume_of(&request).to_owned();
        let run = move |files: &Files| operation(files, &request);
        Box::pin(driver.clone().call(method, volume, run))
    }
}

impl Driver {
    /// Logs a call, applies its faults, and runs `operation`.
    async fn call<R>(
        self: Arc<Self>,
        method: &'static str,
        volume: String,
        operation: impl FnOnce(&Files) -> Result<R, Failure>,
    ) -> Result<R, RpcError> {
        let files = &self.files;
        files.append("begun", &format!("{method} {volume}"));
        while files.fault(method, &volume) == "hang" {
            self.env.sleep(POLL_INTERVAL).await;
        }
        if files.fault(method, &volume) == "fail" {
            return Err(RpcError::new(Code::Internal, "the disk is on fire"));
        }

        // The second delay leaves time to kill a caller that does not know the result yet.
        self.env.sleep(files.delay()).await;
        let result = operation(files);
        if result.is_ok() {
            files.append("done", &format!("{method} {volume}"));
        }
        if let Err(Failure::Violation(rule)) = &result {
            files.append("violations", &format!("{method} {volume}: {rule}"));
        }
        self.env.sleep(files.delay()).await;

        result.map_err(|failure| match failure {
            Failure::Violation(rule) => RpcError::new(Code::FailedPrecondition, rule),
            Failure::Io(error) => RpcError::new(Code::Internal, error.to_string()),
        })
    }
}

fn require(holds: bool, violation: &'static str) -> Result<(), Failure> {
    holds.then_some(()).ok_or(Failure::Violation(violation))
}

fn is_block(capability: Option<&VolumeCapability>) -> bool {
    capability.is_some_and(|capability| capability.block.is_some())
}

fn stage(files: &Files, request: &Stage) -> Result<(), Failure> {
    let volume = &request.volume;
    require(files.is_attached(volume), "the volume is not attached")?;
    let has_context = request.publish_context.contains_key(ATTACHED_TO);
    require(has_context, "the attacher's publish context is missing")?;
    let exists = Path::new(&request.staging).is_dir();
    require(exists, "the staging directory does not exist")?;

    // A block volume is staged too, so that the same checks hold for it.
    files.append(&format!("staged-{volume}"), &request.staging);
    let is_block = is_block(request.capability.as_ref());
    let source = if is_block {
        files.path("empty")
    } else {
        files.volume(volume)
    };
    fs::create_dir_all(&source)?;
    Ok(bind_mount(&source, &request.staging)?)
}

fn unstage(files: &Files, request: &Removal) -> Result<(), Failure> {
    let is_published = is_any_mounted(files, &format!("published-{}", request.volume));
    require(!is_published, "the volume is still published")?;
    Ok(unmount(&request.path)?)
}

fn publish(files: &Files, request: &Publish) -> Result<(), Failure> {
    let volume = &request.volume;
    let target = Path::new(&request.target);
    let has_parent = target.parent().is_some_and(Path::is_dir);
    require(has_parent, "the target's parent does not exist")?;
    let ephemeral = request.context.get("csi.storage.k8s.io/ephemeral");
    let is_inline = ephemeral.is_some_and(|value| value == "true");
    require(
        is_inline || is_mounted(&request.staging),
        "the volume is not staged",
    )?;

    files.append(&format!("published-{volume}"), &request.target);
    if is_mounted(&request.target) {
        return Ok(());
    }
    let source = if is_inline {
        let directory = files.volume(volume);
        fs::create_dir_all(&directory)?;
        let greeting = request.context.get("greeting").map_or("", String::as_str);
        fs::write(directory.join("greeting"), greeting)?;
        directory
    } else if is_block(request.capability.as_ref()) {
        files.volume(volume).join("device")
    } else {
        PathBuf::from(&request.staging)
    };
    if source.is_dir() {
        fs::create_dir_all(target)?;
    } else {
        fs::write(target, "")?;
    }
    Ok(bind_mount(&source, &request.target)?)
}

fn unpublish(_: &Files, request: &Removal) -> Result<(), Failure> {
    unmount(&request.path)?;
    let target = Path::new(&request.path);
    if target.is_dir() {
        fs::remove_dir(target)?;
    } else if target.exists() {
        fs::remove_file(target)?;
    }
    Ok(())
}

fn expand(files: &Files, request: &Expand) -> Result<Capacity, Failure> {
    require(is_mounted(&request.path), "the volume is not at that path")?;
    let capacity = request.range.clone().unwrap_or_default();
    files.append(
        &format!("size-{}", request.volume),
        &capacity.bytes.to_string(),
    );
    Ok(capacity)
}

/// Returns whether one of the paths that a file lists is a mount point.
pub(super) fn is_any_mounted(files: &Files, list: &str) -> bool {
    files.read(list).lines().any(is_mounted)
}

fn is_mounted(path: &str) -> bool {
    let table = MountTable::read().unwrap();
    let mut points = table.mounts().iter().map(|mount| &mount.point);
    points.any(|point| point == Path::new(path))
}

fn bind_mount(source: &Path, target: &str) -> io::Result<()> {
    if !is_mounted(target) {
        let none = None::<&str>;
        mount(Some(source), target, none, MsFlags::MS_BIND, none)?;
    }
    Ok(())
}

fn unmount(path: &str) -> io::Result<()> {
    if is_mounted(path) {
        umount(path)?;
    }
    Ok(())
}
