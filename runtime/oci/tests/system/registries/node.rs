//! A node's image service in namespaces of its own.

use luthier_env::Env;
use luthier_lab::{require, wait};
use luthier_runtime::{Auth, ErrorKind, ImageFailure, ImageService, PullRequest, Result};
use luthier_runtime_oci::{Images, Registries};
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};
use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};
use tempfile::TempDir;

pub(crate) struct Node {
    pub(crate) env: Env,
    dir: TempDir,
}

impl Node {
    /// Moves this thread, and so the threads and processes it starts, into new namespaces.
    /// Requires root and `programs`.
    pub(crate) fn new(programs: &[&str]) -> Self {
        require::root();
        require::programs(programs);

        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).unwrap();
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        for certificates in ["/etc/ssl", "/etc/pki"].map(Path::new) {
            if certificates.exists() {
                tmpfs(certificates, "1m");
            }
        }
        let mut ip = Command::new(require::program("ip"));
        let up = ip.args(["link", "set", "lo", "up"]);
        assert!(up.status().unwrap().success());
        let dir = TempDir::new().unwrap();
        fs::create_dir(dir.path().join("archives")).unwrap();
        let env = Env::real();
        Self { env, dir }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn write(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        path
    }

    pub(crate) fn registries(&self, yaml: &str) -> Registries {
        let registries = Registries::load(self.write("registries.yaml", yaml)).unwrap();
        registries.with_retry_delay(Duration::from_millis(1))
    }

    pub(crate) fn offline(&self) -> Images {
        Images::open(self.env.clone(), self.path("store"), self.path("archives")).unwrap()
    }

    pub(crate) fn images(&self, yaml: &str) -> Images {
        self.offline().with_registries(self.registries(yaml))
    }

    /// Returns the content of a file in each unpacked layer that has it, sorted.
    pub(crate) fn unpacked(&self, file: &str) -> Vec<String> {
        let layers = fs::read_dir(self.path("store/layers")).unwrap();
        let read = |layer: fs::DirEntry| fs::read_to_string(layer.path().join(file)).ok();
        let mut found: Vec<_> = layers.flatten().filter_map(read).collect();
        found.sort();
        found
    }

    pub(crate) fn count(&self, directory: &str) -> usize {
        fs::read_dir(self.path(directory)).unwrap().count()
    }

    pub(crate) async fn until(&self, what: &str, mut holds: impl FnMut() -> bool) {
        let limit = Duration::from_secs(60);
        let interval = Duration::from_millis(5);
        let sleep = |duration| self.env.sleep(duration);
        wait::until(what, limit, interval, sleep, async || holds()).await;
    }

    /// Returns a command that runs the current test again as [`pull_if_child`].
    pub(crate) fn child(&self, image: &str) -> tokio::process::Command {
        let mut command = tokio::process::Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", std::thread::current().name().unwrap()]);
        (command.env_clear().env("TEST_IMAGE", image)).env("TEST_NODE", self.dir.path());
        command.stdout(Stdio::null()).kill_on_drop(true);
        command
    }
}

/// In a process started by [`Node::child`], pulls the image and returns `true`.
pub(crate) async fn pull_if_child() -> bool {
    let (Ok(image), Ok(dir)) = (std::env::var("TEST_IMAGE"), std::env::var("TEST_NODE")) else {
        return false;
    };
    let dir = Path::new(&dir);
    let registries = Registries::load_if_exists(dir.join("registries.yaml")).unwrap();
    let images = Images::open(Env::real(), dir.join("store"), dir.join("archives")).unwrap();
    let images = images.with_registries(registries.with_environment());
    pull(&images, &image).await.unwrap();
    true
}

pub(crate) fn tmpfs(at: &Path, size: &str) {
    let (tmpfs, options) = (Some("tmpfs"), format!("size={size}"));
    mount(tmpfs, at, tmpfs, MsFlags::empty(), Some(&*options)).unwrap();
}

pub(crate) async fn pull(images: &Images, image: &str) -> Result<String> {
    images.pull(&PullRequest::new(image)).await
}

pub(crate) fn login(image: &str, user: &str, password: &str) -> PullRequest {
    PullRequest::new(image).with_auth(Auth::Basic(user.into(), password.into()))
}

#[track_caller]
pub(crate) fn assert_fails(result: Result<String>, failure: ImageFailure, reason: &str) {
    let fits = matches!(
        result.as_ref().map_err(|e| &e.kind),
        Err(ErrorKind::Image(f, why)) if *f == failure && why.contains(reason)
    );
    assert!(fits, "wanted {failure:?} with {reason:?}, got {result:?}");
}
