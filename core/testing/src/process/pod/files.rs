//! The files of one start of a program, and the variables that name them.
//!
//! They are in a temporary directory of the test. In a mount namespace the program sees them at
//! fixed paths. Without one, hooks redirect those paths, and the variables hold the real ones,
//! which also serve code that bypasses the C library.

#[cfg(feature = "nodes")]
use super::volumes::Volumes;
use super::{
    HandedPaths, Pod,
    account::SERVICE_VARIABLES,
    janitor::Janitor,
    options::Content,
    tmp::{self, TMP},
};
use crate::process::Instance;
use luthier_sim::interposition::{Main, Mounts};
use std::{
    ffi::OsString,
    fs::{self, Permissions},
    io::{self, ErrorKind},
    os::unix::fs::PermissionsExt,
    path::{Component, Path, PathBuf},
    sync::atomic::{AtomicU32, Ordering::Relaxed},
};
use tempfile::TempDir;

const ACCOUNT_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// The place of the files that have none in a pod.
const OWN_DIRECTORY: &str = "/run/luthier-pod";
/// Debian's bundle of roots, which most images have.
const BUNDLE: &str = "/etc/ssl/certs/ca-certificates.crt";
/// Those of other distributions, which are replaced if the machine has them.
const OTHER_BUNDLES: [&str; 4] = [
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
const BUNDLE_VARIABLES: [&str; 8] = [
    "AWS_CA_BUNDLE",
    "CURL_CA_BUNDLE",
    "GIT_SSL_CAINFO",
    "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH",
    "HTTPLIB2_CA_CERTS",
    "NODE_EXTRA_CA_CERTS",
    "REQUESTS_CA_BUNDLE",
    "SSL_CERT_FILE",
];
/// The places in the user's home where tools find what is installed for them, by the variable that
/// keeps them from looking in the program's empty one.
const TOOL_DIRECTORIES: [(&str, &str); 5] = [
    ("ASDF_DATA_DIR", ".asdf"),
    ("HELM_PLUGINS", ".local/share/helm/plugins"),
    ("MISE_DATA_DIR", ".local/share/mise"),
    ("PYTHONUSERBASE", ".local"),
    ("RUSTUP_HOME", ".rustup"),
];

/// The files of one instance. Dropping it removes them.
pub(crate) struct Files {
    /// The program, with its mounts and variables.
    pub(crate) main: Main,
    pub(crate) handed_paths: Option<HandedPaths>,
    #[cfg(feature = "nodes")]
    volumes: Volumes,
    _folder: Folder,
}

/// A temporary directory whose name takes no entropy from the run, and always has one length.
pub(super) struct Folder(TempDir, Option<Janitor>);

impl Files {
    /// Writes the files, and waits for the objects that the volumes need.
    pub(crate) async fn create(pod: &Pod, instance: &Instance) -> io::Result<Self> {
        let lasting = pod.lasting_directory(instance)?;
        let folder = Folder::create(lasting)?;
        let root = folder.0.path();
        let authority = instance.supervisor.shared.authority.certificate_pem();
        let mut mounts = write_standard_files(pod, root, authority)?;
        let mut temporary = root.join("tmp");
        fs::create_dir(&temporary)?;
        let mut is_tmp_read_only = false;

        #[cfg(feature = "nodes")]
        let mut volumes = Volumes::default();
        for (index, (seen, content)) in pod.options.mounts.iter().enumerate() {
            check_mount_path(seen)?;
            let name = format!("mount-{index}");
            let real = match content {
                Content::File(bytes) => write(root.join(name), bytes)?,
                Content::EmptyDir => create_directory(lasting.join(name))?,
                #[cfg(feature = "nodes")]
                Content::Volume(volume, mount) => {
                    volumes
                        .add(pod, instance, volume, mount, root.join(name))
                        .await?
                }
            };
            if seen == Path::new(TMP) {
                temporary = real;
                is_tmp_read_only = content.is_read_only();
            } else if content.is_read_only() {
                mounts.add_read_only(seen, real);
            } else {
                mounts.add(seen, real);
            }
        }

        let mut own = root.to_owned();
        let mut handed_paths = None;
        if pod.main.has_sandbox() || Mounts::are_supported() {
            own = OWN_DIRECTORY.into();
            mounts.add(&own, root);
            if tmp::must_be_shared(pod) {
                temporary = own.join("tmp");
            } else {
                handed_paths = tmp::make_private(&pod.main, &temporary, &own, &mut mounts);
                if is_tmp_read_only {
                    mounts.add_read_only(TMP, &temporary);
                }
                temporary = TMP.into();
            }
        } else if is_tmp_read_only {
            return Err(io::Error::other(
                "cannot mount a read-only volume at /tmp without a mount namespace: allow user \
                 namespaces, or mount it elsewhere",
            ));
        } else {
            link_mounts_below_tmp(&mounts, &temporary)?;
        }
        create_mount_points(&mounts, lasting)?;

        Ok(Self {
            main: with_variables(pod.main.clone(), &own, &temporary).with_mounts(mounts),
            handed_paths,
            #[cfg(feature = "nodes")]
            volumes,
            _folder: folder,
        })
    }

    /// Keeps the volumes up to date. Returns only if a file cannot be written.
    #[cfg_attr(
        not(feature = "nodes"),
        allow(unused_variables, reason = "there are no volumes")
    )]
    pub(crate) async fn maintain(&self, pod: &Pod, instance: &Instance) -> io::Error {
        #[cfg(feature = "nodes")]
        if let Err(error) = self.volumes.maintain(pod, instance).await {
            return error;
        }
        std::future::pending().await
    }
}

impl Pod {
    /// Returns the directory that outlives a restart.
    pub(super) fn lasting_directory(&self, instance: &Instance) -> io::Result<&Path> {
        if let Some(folder) = self.folder.get() {
            return Ok(folder.0.path());
        }
        let mut folder = Folder::create(&std::env::temp_dir())?;
        match Janitor::start(folder.0.path()) {
            Ok(janitor) => folder.1 = Some(janitor),
            // The run itself needs no shell.
            Err(error) => instance.note(&format!(
                "cannot start /bin/sh, so {} stays behind if the test is killed: {error}",
                folder.0.path().display()
            )),
        }
        Ok(self.folder.get_or_init(|| folder).0.path())
    }
}

impl Folder {
    fn create(parent: &Path) -> io::Result<Self> {
        static FOLDERS: AtomicU32 = AtomicU32::new(0);
        loop {
            let number = FOLDERS.fetch_add(1, Relaxed);
            let created = tempfile::Builder::new()
                .prefix(&format!("luthier-{:06x}-{number:06x}", std::process::id()))
                .rand_bytes(0)
                .permissions(Permissions::from_mode(0o700))
                .tempdir_in(parent);
            match created {
                // Another process has had the same ID.
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                created => return created.map(|directory| Self(directory, None)),
            }
        }
    }
}

fn write_standard_files(pod: &Pod, root: &Path, authority: &str) -> io::Result<Mounts> {
    let kubeconfig = write(root.join("kubeconfig"), pod.kubeconfig(authority))?;
    // helm warns of one that others can read.
    fs::set_permissions(kubeconfig, Permissions::from_mode(0o600))?;
    fs::create_dir(root.join("home"))?;

    let mut mounts = Mounts::default();
    let account = create_directory(root.join("account"))?;
    fs::write(account.join("ca.crt"), authority)?;
    fs::write(account.join("namespace"), &pod.namespace)?;
    fs::write(account.join("token"), pod.token(None))?;
    mounts.add_read_only(ACCOUNT_DIRECTORY, account);

    let bundle = write(
        create_directory(root.join("roots"))?.join("ca.crt"),
        authority,
    )?;
    let others = OTHER_BUNDLES
        .into_iter()
        .filter(|path| Path::new(path).exists());
    for path in others.chain([BUNDLE]) {
        // A volume at a directory above it would hide an image's bundle too.
        if !pod
            .options
            .mounts
            .keys()
            .any(|seen| Path::new(path).starts_with(seen))
        {
            mounts.add(path, &bundle);
        }
    }
    Ok(mounts)
}

/// Adds the variables that the test has not set, and `KUBECONFIG` in any case.
fn with_variables(mut main: Main, own: &Path, temporary: &Path) -> Main {
    let mut defaults: Vec<(&str, OsString)> = vec![
        ("HOME", own.join("home").into()),
        ("SSL_CERT_DIR", own.join("roots").into()),
        ("TMPDIR", temporary.into()),
    ];
    defaults.extend(BUNDLE_VARIABLES.map(|name| (name, own.join("roots/ca.crt").into())));
    defaults.extend(SERVICE_VARIABLES.map(|(name, value)| (name, value.into())));
    for (name, usual) in TOOL_DIRECTORIES {
        let at_home = || Some(std::env::home_dir()?.join(usual).into());
        let path = std::env::var_os(name).or_else(at_home);
        defaults.extend(
            path.filter(|path| Path::new(path).is_dir())
                .map(|path| (name, path)),
        );
    }

    for (name, value) in defaults {
        if !main.variables().iter().any(|(given, _)| given == name) {
            main = main.with_env(name, value);
        }
    }
    main.with_env("KUBECONFIG", own.join("kubeconfig"))
}

fn check_mount_path(path: &Path) -> io::Result<()> {
    let goes_up = path.components().any(|part| part == Component::ParentDir);
    if path.is_absolute() && path.parent().is_some() && !goes_up {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "cannot mount files at {path:?}: expected an absolute path below /, without '..'"
    )))
}

/// Shows the mounts below /tmp in `temporary` too. A program may build their path from `TMPDIR`,
/// as controller-runtime does for its certificates.
fn link_mounts_below_tmp(mounts: &Mounts, temporary: &Path) -> io::Result<()> {
    for (seen, real) in mounts.iter() {
        let Ok(link) = seen.strip_prefix(TMP).map(|rest| temporary.join(rest)) else {
            continue;
        };
        // An emptyDir at /tmp still has the links of the previous start.
        if link.is_symlink() {
            fs::remove_file(&link)?;
        }
        if !link.exists() {
            fs::create_dir_all(link.parent().unwrap_or(temporary))?;
            std::os::unix::fs::symlink(real, link)?;
        }
    }
    Ok(())
}

/// Creates the mount points that lie in directories under `ours`. The namespace would otherwise
/// replace such a directory by a copy in memory, which neither lasts nor gets updates.
fn create_mount_points(mounts: &Mounts, ours: &Path) -> io::Result<()> {
    for (seen, real) in mounts.iter() {
        let mut others = mounts.iter().rev().filter(|(other, _)| *other != seen);
        let point = others.find_map(|(outer, at)| Some(at.join(seen.strip_prefix(outer).ok()?)));
        let Some(point) = point.filter(|point| point.starts_with(ours) && !point.exists()) else {
            continue;
        };
        if real.is_dir() {
            fs::create_dir_all(point)?;
        } else {
            fs::create_dir_all(point.parent().unwrap_or(ours))?;
            fs::write(point, "")?;
        }
    }
    Ok(())
}

pub(super) fn create_directory(path: PathBuf) -> io::Result<PathBuf> {
    fs::create_dir_all(&path).map(|()| path)
}

fn write(path: PathBuf, content: impl AsRef<[u8]>) -> io::Result<PathBuf> {
    fs::write(&path, content).map(|()| path)
}
