//! A daemonless runtime for OCI images and containers.
//!
//! [`open`] returns a [`ProcessRuntime`] that runs both OCI containers and host programs
//! (`host:/bin/sh`). They share the shim, logs, streams and limits, and differ only in how the
//! process is created. libcontainer creates an OCI container inside the shim. It gets a root file
//! system from the image's layers and its own mount and PID namespaces, and joins the pod's
//! network, IPC, UTS and user namespaces.
//!
//! In a user namespace the image and the volumes are idmapped mounts, so files keep their owners
//! on disk. That needs Linux 6.3 and file systems that support it; otherwise the start fails and
//! names the path.
//!
//! # Confinement
//! Every [`Feature`](luthier_runtime::Feature) is enforced but AppArmor and SELinux, which are
//! rejected. An unprivileged container also has a cgroup namespace, read-only cgroups and a device
//! filter, and does not start where the filter cannot be set.
//!
//! [CDI devices](luthier_runtime::cdi) get all their edits. A hook without a `timeout` has 20 s,
//! and none has more than 60 s.
//!
//! Nothing that an image or a container can write is trusted. These are rejected: an image whose
//! `/dev`, `/proc` or `/sys` is not a directory, or whose `/etc/passwd` or `/etc/group` is over
//! 1 MiB; a user or group ID over 2147483647; a volume at `/` or in `/proc`, or at `/dev` unless it
//! is the node's `/dev`, also by way of a link. A link in a volume leads a mount to a place in that
//! volume.
//!
//! ```no_run
//! use luthier_env::Env;
//! use luthier_runtime::{ContainerConfig, ContainerRuntime, ProcessOptions, SandboxConfig};
//! use luthier_runtime_oci::{Options, open, run_if_asked};
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     run_if_asked(); // must come first: this program is its own shim
//!     tokio::runtime::Builder::new_multi_thread().enable_all().build()?.block_on(async {
//!         let process = ProcessOptions::new("/run/example");
//!         let options = Options::new("/var/lib/example/images", process);
//!         let runtime = open(Env::real(), options).await?;
//!         let pod = runtime.create_sandbox(&SandboxConfig::new("pod-1", 0u32)).await?;
//!         let main = runtime.create(&pod.id, &ContainerConfig::new("main", "busybox")).await?;
//!         runtime.start(&main).await?;
//!         Ok(())
//!     })
//! }
//! ```
//!
//! # In a user namespace
//! The root of a user namespace with its own mount namespace can run containers too. They have at
//! most the rights of the user who created it, and that user's subordinate IDs. The differences:
//!
//! | subject | in a user namespace |
//! |---|---|
//! | users and groups | only [those that are mapped](luthier_runtime::MappedIds); any other is rejected |
//! | an image's files of other owners | belong to root, until the node has other IDs and unpacks them again |
//! | limits | enforced for the delegated controllers of cgroup v2; else [waived](luthier_runtime::Capabilities::waived) |
//! | devices | bind mounts with the node's owner and mode, and no filter; one without both `r` and `w` is rejected |
//! | a user namespace for a pod | rejected |
//!
//! # Images
//! Images come from archives (`docker save`, or an OCI layout) in [`Options::archives`] or passed
//! to [`Images::import`], and from registries if [`Options::with_registries`] was called. A pull
//! prefers archives. [`ImageStore`] accesses a runtime's images from another process.
//!
//! JSON and tar are read as Go reads them, and layers are applied as containerd applies them. Each
//! `VOLUME` path gets a directory of the container's own. Where overlayfs cannot be mounted, as on
//! another overlayfs, each container gets a copy of its image.
//!
//! ## Guarantees
//! - Indexes, manifests, configurations, blobs and unpacked layers are verified by their digests.
//! - After a crash or power cut an image is complete or absent. A damaged record affects no other
//!   image.
//! - Credentials go only to the endpoint that asks for them and to its token service, never to the
//!   target of a redirect. A pull shares layers only after its own credentials were accepted.
//! - Concurrent pulls of one image fetch each manifest and layer once. A broken download resumes
//!   where it stopped.
//! - No process-wide crypto provider and no system CA certificates are needed.
//!
//! ## Bounds
//! A pull or import that exceeds one of these fails and reports the reason.
//!
//! | resource | bound |
//! |---|---|
//! | connection, response headers, 32 KiB of a body | 30 s: [`Registries::with_idle_timeout`] |
//! | manifest, index, configuration | 8 MiB |
//! | token response; tar header | 1 MiB |
//! | blob | the size in the manifest |
//! | attempts at a request that add less than 1 KiB; while a registry is unreachable | 5; 8 |
//! | `Retry-After` within a pull; across pulls | 2 min; 1 h |
//! | manifests kept in memory; the oldest are dropped | 1,024 in 16 MiB |
//! | redirects; nested indexes; layers; nested directories | 10; 4; 256; 256 |
//! | `VOLUME` paths, checked when a container is created | 256 |
//! | items of one JSON list or object | 65,536 |
//! | zstd window | 128 MiB |
//! | free disk space, checked every 32 MiB written | at least 128 MiB |

mod anonymous_volumes;
mod archive;
mod archive_dir;
mod attributes;
mod compression;
mod config;
mod content;
mod devices;
mod digest;
mod download;
mod error;
mod flatten;
mod flight;
mod go_json;
mod hooks;
mod identity;
mod images;
mod import;
mod in_root;
mod kernel;
mod launcher;
mod layer;
mod links;
mod manifest;
mod marks;
mod merged;
mod overlay;
mod owners;
mod paths;
mod platform;
mod prepare;
mod pull;
mod registry;
mod section;
mod space;
mod spec;
mod staged;
mod store;
mod tar_reader;

pub use content::ImportedFiles;
pub use images::{Images, reference};
pub use kernel::{KernelTooOld, MIN_KERNEL, check_kernel};
pub use registry::Registries;
pub use store::ImageStore;

use luthier_env::{Env, Right, Rights};
use luthier_macros::compiled_once;
use luthier_runtime::{
    ContainerRuntime, Error, LimitationCause, ProcessOptions, ProcessRuntime, Result, Shim,
    cdi::SpecDirs, shim,
};
use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// Whether the first shim entry point that this program called was [`run_if_asked`].
static SHIM_RUNS_IMAGES: AtomicBool = AtomicBool::new(false);

/// The options of an OCI runtime.
///
/// ```
/// use luthier_runtime::ProcessOptions;
/// use luthier_runtime_oci::Options;
///
/// let options = Options::new("/var/lib/example", ProcessOptions::new("/run/example"));
/// assert_eq!(options.archives, std::path::Path::new("/var/lib/example/archives"));
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The directory for images and writable layers, for this runtime's exclusive use.
    pub data_dir: PathBuf,
    /// The directory that is scanned for image archives. Defaults to `archives` in `data_dir`.
    pub archives: PathBuf,
    /// The options of the underlying process runtime. Its shim must call [`run_if_asked`].
    pub process: ProcessOptions,
    /// The settings for pulls. Without them no registry is ever contacted.
    pub registries: Option<Registries>,
    /// The directories that define CDI devices.
    pub cdi_spec_dirs: SpecDirs,
}

impl Options {
    /// Creates options with the default archive directory and no registries.
    pub fn new(data_dir: impl Into<PathBuf>, process: ProcessOptions) -> Self {
        let data_dir = data_dir.into();
        Self {
            archives: data_dir.join("archives"),
            data_dir,
            process,
            registries: None,
            cdi_spec_dirs: SpecDirs::default(),
        }
    }

    /// Pulls from registries the images that no archive has.
    #[must_use]
    pub fn with_registries(mut self, registries: Registries) -> Self {
        self.registries = Some(registries);
        self
    }

    /// Sets the directories that define CDI devices.
    #[must_use]
    pub fn with_cdi_spec_dirs(mut self, directories: SpecDirs) -> Self {
        self.cdi_spec_dirs = directories;
        self
    }

    /// Sets the directory that is scanned for image archives.
    #[must_use]
    pub fn with_archives(mut self, archives: impl Into<PathBuf>) -> Self {
        self.archives = archives.into();
        self
    }
}

/// Runs the shim and exits if this process was started as a shim. Otherwise returns immediately.
///
/// Call it at the start of `main`, instead of [`luthier_runtime::shim::run_if_asked`].
pub fn run_if_asked() {
    // In a shim, an entry point that was called earlier would not have returned
    if Shim::Reexec.check().is_err() {
        SHIM_RUNS_IMAGES.store(true, Ordering::Relaxed);
    }
    luthier_env::restart_if_threaded!(shim::ROLE, run_if_asked);
    shim::enter(
        || vec![Box::new(launcher::Oci::default())],
        luthier_env::forking::CAN_RESTART,
    );
}

/// Opens a runtime for OCI containers and host programs, and adopts the pods that a previous agent
/// left.
///
/// If this process lacks the privileges for OCI containers, the runtime runs only host programs,
/// and its status reports the reason. It also reports a kernel older than [`MIN_KERNEL`].
///
/// # Errors
/// A directory cannot be used. If the program is its own shim and `main` has not called
/// [`run_if_asked`], each `create_sandbox` fails.
#[compiled_once]
pub async fn open(env: Env, options: Options) -> Result<ProcessRuntime> {
    let mut process = options.process;
    if let Err(why) = may_run() {
        let text = format!("only host programs (host:/bin/sh) can run, no images: {why}");
        let limitation = (LimitationCause::NoPrivileges, text);
        process.limitations_with_causes.push(limitation);
        return ProcessRuntime::open(env, process).await;
    }
    let system = nix::sys::utsname::uname();
    let release = system.map(|system| system.release().to_string_lossy().into_owned());
    if let Err(too_old) = check_kernel(&release.unwrap_or_default()) {
        let limitation = (LimitationCause::OldKernel, too_old.to_string());
        process.limitations_with_causes.push(limitation);
        if !too_old.runs_some_images() {
            return ProcessRuntime::open(env, process).await;
        }
    }
    let is_own_shim = process.shim == Shim::Reexec && process.shim.check().is_ok();
    if is_own_shim && !SHIM_RUNS_IMAGES.load(Ordering::Relaxed) {
        let text = "only host programs (host:/bin/sh) can run, no images: `main` calls the \
                    `run_if_asked` of luthier-runtime; call that of luthier-runtime-oci instead, \
                    or `luthier::run_if_asked()` with the feature `oci`";
        process.limitations.push(text.to_owned());
        return ProcessRuntime::open(env, process).await;
    }
    let mut images = Images::open(env.clone(), options.data_dir, options.archives)?
        .with_cdi_spec_dirs(options.cdi_spec_dirs);
    if let Some(registries) = options.registries {
        images = images.with_registries(registries);
    }
    let kinds: Vec<Arc<dyn luthier_runtime::ContainerBackend>> = vec![Arc::new(images.clone())];
    let runtime = ProcessRuntime::open_with(env.clone(), process, kinds).await?;
    let pods = runtime.views().await?;
    let containers = pods.iter().flat_map(|pod| &pod.containers);
    images.keep_only(&containers.map(|c| c.id.0.clone()).collect::<Vec<_>>());
    images.remove_outdated_layers().await;
    // Imports in the background, so that the first pod need not wait for it
    env.spawn("import images", async move { images.scan().await })
        .detach();
    Ok(runtime)
}

/// Checks that this process can run OCI containers, and returns the reason if not.
fn may_run() -> std::result::Result<(), String> {
    let right = Rights::probe().require(Right::Namespaces);
    right.map_err(|missing| format!("they need {missing}"))?;

    // A seccomp filter or a security module may forbid what the capability allows
    shim::may_isolate().map_err(|e| format!("namespaces are not allowed here ({e})"))
}

/// Kills all pods of these directories, and removes their state and writable layers. Images are
/// kept.
///
/// # Errors
/// A process cannot be killed, or a cgroup or file cannot be removed.
#[compiled_once]
pub async fn purge(env: &Env, options: &Options) -> Result<()> {
    ProcessRuntime::purge(env, &options.process).await?;
    let written = options.data_dir.join("containers");
    luthier_fstree::remove_matching(&written, |name| luthier_fstree::is_generated_name(name))
        .map_err(|e| Error::failed("remove", written.display().to_string(), e))
}
