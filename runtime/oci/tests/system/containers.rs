//! Runs real containers from a busybox image that the tests build.

mod confinement;
mod devices;
mod images;
mod like_runc;
mod namespaces;
mod odd_images;
mod pod;
mod privilege;
mod process;
mod resources;
mod rootless;

use luthier_env::{Env, hex};
use luthier_lab::require;
use luthier_runtime::{
    ContainerConfig, ContainerId, ContainerRuntime, ContainerRuntimeExt, Dns, Exit, Mount,
    NO_GRACE, Output, ProcessOptions, ProcessRuntime, Resources, SandboxConfig, Shim,
    StreamRequest, User,
    cdi::SpecDirs,
    testing::{Fault, Fixture, ShellFixture, TestResult, inject_fault, strict_test_cases},
};
use luthier_runtime_oci::{Options, open, purge};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use ring::digest::{SHA256, digest};
use std::{fs, path::PathBuf, sync::Arc, time::Duration};
use tempfile::TempDir;

const MINUTE: Duration = Duration::from_secs(60);
const BUSYBOX: &str = "/bin/busybox";
/// The variable with the shim's path for tests that run in a user namespace.
const SHIM_VARIABLE: &str = "LUTHIER_TEST_SHIM";

/// Temporary directories for one runtime, which is purged on drop.
pub(crate) struct TestNode {
    env: Env,
    dir: TempDir,
}

impl TestNode {
    /// Creates a node that imports `busybox:test` when it is opened.
    fn new() -> Self {
        let node = Self::without_image();
        node.set_image(image());
        node
    }

    fn without_image() -> Self {
        require::root();
        require::program(BUSYBOX);

        let dir = TempDir::new().unwrap();
        let archives = dir.path().join("archives");
        fs::create_dir(&archives).unwrap();
        let env = Env::real();
        Self { env, dir }
    }

    fn options(&self) -> Options {
        let name = self.dir.path().file_name().unwrap().to_string_lossy();
        let run_dir = self.dir.path().join(name.trim_start_matches('.'));
        let shim = std::env::var_os(SHIM_VARIABLE);
        let shim = shim.unwrap_or_else(|| env!("CARGO_BIN_EXE_luthier-oci-shim").into());
        let shim = Shim::Path(shim.into());
        let process = ProcessOptions::new(run_dir).with_shim(shim);
        Options::new(self.dir.path().join("images"), process)
            .with_archives(self.dir.path().join("archives"))
            .with_cdi_spec_dirs(SpecDirs::new([self.dir.path().join("cdi")]))
    }

    /// Replaces the image `busybox:test`.
    fn set_image(&self, archive: Vec<u8>) {
        fs::write(self.options().archives.join("busybox.tar"), archive).unwrap();
    }

    /// Puts the images and the writable layers on overlayfs, as they are inside a container.
    fn store_on_overlayfs(&self) {
        let [lower, upper, work, store] = ["lower", "upper", "work", "images"].map(|name| {
            let path = self.dir.path().join(name);
            fs::create_dir(&path).unwrap();
            path.display().to_string()
        });
        let options = format!("lowerdir={lower},upperdir={upper},workdir={work}");
        let (kind, flags) = (Some("overlay"), MsFlags::empty());
        mount(kind, &*store, kind, flags, Some(&*options)).unwrap();
    }

    fn logs(&self) -> PathBuf {
        self.dir.path().join("logs")
    }

    async fn open(&self) -> ProcessRuntime {
        open(self.env.clone(), self.options()).await.unwrap()
    }

    /// Returns a new node that takes over the images, and so need not unpack them again.
    #[expect(clippy::disallowed_methods, reason = "moves directories")]
    fn successor(self) -> Self {
        self.purge();
        let next = Self::without_image();
        fs::rename(self.options().archives, next.options().archives).unwrap();
        fs::rename(self.options().data_dir, next.options().data_dir).unwrap();
        next
    }

    fn purge(&self) {
        let (env, options) = (self.env.clone(), self.options());
        let purge = async move {
            // `open` imports the archives in the background. That would go on writing to the
            // directory during its removal, which would then fail.
            while env.stragglers().iter().any(|task| task == "import images") {
                env.sleep(Duration::from_millis(5)).await;
            }
            purge(&env, &options).await.unwrap();
        };
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(purge));
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.purge();
        // Fails unless it is on overlayfs
        let _ = umount2(&self.options().data_dir, MntFlags::MNT_DETACH);
    }
}

/// Builds a layer from paths and contents. A content of `->TARGET` creates a symbolic link.
/// Files in `home/web` belong to that user, and have the set-user-ID bit.
fn layer(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o755);
        header.set_uid(0);
        header.set_gid(0);
        if path.starts_with("home/web/") {
            header.set_mode(0o4755);
            header.set_uid(33);
            header.set_gid(34);
        }
        header.set_mtime(1);
        if let Some(target) = content.strip_prefix(b"->") {
            header.set_entry_type(tar::EntryType::Symlink);
            header.set_size(0);
            let target = std::str::from_utf8(target).unwrap();
            tar.append_link(&mut header, path, target).unwrap();
        } else {
            header.set_size(content.len() as u64);
            tar.append_data(&mut header, path, *content).unwrap();
        }
    }
    tar.into_inner().unwrap()
}

/// Builds a `docker save` archive of busybox with a shell, a user and an entrypoint.
fn image() -> Vec<u8> {
    image_with(&[])
}

/// Returns the image with more files in its top layer.
fn image_with(more: &[(&str, &[u8])]) -> Vec<u8> {
    image_of(&[more], &[])
}

/// Returns the image with these files in its second and further layers, and with `VOLUME` paths.
fn image_of(layers: &[&[(&str, &[u8])]], volumes: &[&str]) -> Vec<u8> {
    let busybox = fs::read(BUSYBOX).unwrap();
    let tools = [
        "sh", "cat", "echo", "sleep", "ls", "id", "hostname", "env", "stty", "mount", "ps", "head",
        "tr", "mknod", "true", "wc", "test", "touch", "df", "grep",
    ];
    let mut files: Vec<(String, &[u8])> = vec![("bin/busybox".into(), &busybox)];
    files.extend(tools.map(|t| (format!("bin/{t}"), &b"->busybox"[..])));
    files.push((
        "etc/passwd".into(),
        b"root:x:0:0::/root:/bin/sh\nweb:x:33:34::/srv:/bin/sh\n",
    ));
    files.push(("etc/group".into(), b"root:x:0:\nlogs:x:50:web\n"));
    files.push(("old".into(), b"old"));
    files.push(("tmp/".into(), b""));
    let files: Vec<_> = files.iter().map(|(p, c)| (p.as_str(), *c)).collect();
    let second = [&[(".wh.old", &b""[..]), ("new", b"new")], layers[0]].concat();
    let mut tars = vec![layer(&files), layer(&second)];
    tars.extend(layers[1..].iter().map(|files| layer(files)));
    let sums: Vec<_> = tars.iter().map(|tar| hex(digest(&SHA256, tar))).collect();
    let diff_ids: Vec<_> = sums.iter().map(|sum| format!("sha256:{sum}")).collect();
    let volumes = volumes
        .iter()
        .map(|path| ((*path).to_owned(), serde_json::json!({})));
    let volumes = serde_json::Map::from_iter(volumes);
    let config = serde_json::json!({
        "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
        "os": "linux",
        "config": { "Env": ["FROM=image"], "Entrypoint": ["/bin/sh", "-c"], "Cmd": ["echo by default"], "WorkingDir": "/srv/work", "Volumes": volumes },
        "rootfs": { "type": "layers", "diff_ids": diff_ids },
    })
    .to_string();
    let manifest = serde_json::json!([
        { "Config": "config.json", "RepoTags": ["busybox:test"], "Layers": sums }
    ])
    .to_string();
    let mut files = vec![
        ("manifest.json", manifest.as_bytes()),
        ("config.json", config.as_bytes()),
    ];
    files.extend(sums.iter().zip(&tars).map(|(sum, tar)| (&**sum, &**tar)));
    layer(&files)
}

fn pod(node: &TestNode) -> SandboxConfig {
    SandboxConfig::new("p", 0u32)
        .with_hostname("pod-host")
        .with_log_directory(node.logs())
}

async fn run(
    node: &TestNode,
    runtime: &ProcessRuntime,
    script: &str,
    with: impl FnOnce(ContainerConfig) -> ContainerConfig,
) -> ContainerId {
    let sandbox = runtime.create_sandbox(&pod(node)).await.unwrap().id;
    let config = ContainerConfig::new("main", "busybox:test")
        .with_args([script.to_owned()])
        .with_log_path("main.log");
    let id = runtime.create(&sandbox, &with(config)).await.unwrap();
    runtime.start(&id).await.unwrap();
    id
}

async fn ended(runtime: &ProcessRuntime, id: &ContainerId) -> Exit {
    let exit = runtime.until("p", |pod| pod.by_id(id)?.state.exit().cloned());
    exit.await.unwrap()
}

/// Lists this node's shims and their init processes.
fn shims(node: &TestNode) -> Vec<nix::unistd::Pid> {
    shims_in(&node.options().process.run_dir)
}

fn shims_in(run_dir: &std::path::Path) -> Vec<nix::unistd::Pid> {
    let shims = fs::read_dir("/proc").unwrap().flatten().filter(|entry| {
        let line = fs::read_to_string(entry.path().join("cmdline")).unwrap_or_default();
        line.starts_with("luthier-shim") && line.contains(run_dir.to_str().unwrap())
    });
    let pids = shims.map(|shim| shim.file_name().to_str().unwrap().parse().unwrap());
    pids.map(nix::unistd::Pid::from_raw).collect()
}

/// Kills this node's shims and their init processes, and returns their number.
fn kill_shims(node: &TestNode) -> usize {
    kill_all(&shims(node))
}

fn kill_all(pids: &[nix::unistd::Pid]) -> usize {
    for pid in pids {
        // The runtime may have been faster
        let _ = nix::sys::signal::kill(*pid, nix::sys::signal::Signal::SIGKILL);
    }
    pids.len()
}

/// Returns the container's log lines, without timestamps and stream names.
fn output(node: &TestNode) -> Vec<String> {
    let text = fs::read_to_string(node.logs().join("main.log")).unwrap_or_default();
    let text = text.lines().map(|l| l.splitn(4, ' ').last().unwrap());
    text.map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn containers_of_images_keep_the_contract() {
    let mut failed = Vec::new();
    let mut node = TestNode::new();
    for case in strict_test_cases() {
        if case.lie == Fault::NoCredentials {
            continue; // `registries` runs it
        }
        let result = case.check(fixture(&node).await).await;
        let word = match &result {
            TestResult::Passed => "yes",
            TestResult::Failed(_) => "NO",
            TestResult::NotClaimed => "-",
        };
        eprintln!("CLAUSE ContainerRuntime | oci | {word} | {}", case.name);
        let is_skipped = case.level == "machine" && result == TestResult::NotClaimed;
        if result != TestResult::Passed && !is_skipped {
            failed.push((case.name, result));
        }
        node = node.successor();
    }
    assert_eq!(failed, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contract_catches_a_runtime_that_drops_dns_or_the_reason_of_an_exit() {
    for case in strict_test_cases() {
        if matches!(case.lie, Fault::NoDns | Fault::HidesOom | Fault::HidesLoss) {
            let node = TestNode::new();
            let result = case
                .check(inject_fault(fixture(&node).await, case.lie))
                .await;
            assert!(matches!(result, TestResult::Failed(_)), "{}", case.name);
            eprintln!("CLAUSE ContainerRuntime | liar | caught | {}", case.name);
        }
    }
}

async fn fixture(node: &TestNode) -> Arc<dyn Fixture> {
    let (env, options) = (node.env.clone(), node.options());
    let open = move || -> futures::future::BoxFuture<'static, _> {
        let (env, options) = (env.clone(), options.clone());
        Box::pin(async move {
            let runtime = open(env, options).await?;
            Ok(Arc::new(runtime) as Arc<dyn ContainerRuntime>)
        })
    };
    let fixture = ShellFixture::new(node.env.clone(), "busybox:test", node.logs(), open);
    let run_dir = node.options().process.run_dir;
    let end_all = move || assert!(kill_all(&shims_in(&run_dir)) > 0);
    Arc::new(fixture.await.unwrap().with_reboot(end_all))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn container_has_its_own_root_pid_namespace_and_hostname() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let script = "ls /; hostname; cat /etc/hostname; cat /new; echo; pwd; echo $FROM $HOME; ls /proc | grep -c '^[0-9]'; ls /dev/shm | wc -l; grep -c pod-host /etc/hosts; echo $$";
    let id = run(&node, &runtime, script, |c| c).await;
    assert_eq!(ended(&runtime, &id).await.code, 0);
    let output = output(&node);
    let root = ["bin", "dev", "etc", "new", "proc", "srv", "sys", "tmp"];
    assert_eq!(output[..root.len()], root);
    let rest = ["pod-host", "pod-host", "new", "/srv/work", "image /root"];
    assert_eq!(output[root.len()..][..5], rest);
    // The shell, ls and grep
    assert!(
        output[root.len() + 5].parse::<u32>().unwrap() <= 3,
        "{output:?}"
    );
    assert_eq!(output[root.len() + 6..], ["0", "1", "1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn container_without_args_runs_the_images_default_command() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let plain = |mut c: ContainerConfig| {
        c.args.clear();
        c
    };
    let id = run(&node, &runtime, "", plain).await;
    assert_eq!(ended(&runtime, &id).await.code, 0);
    assert_eq!(output(&node), ["by default"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn container_gets_its_configured_user_mounts_and_capabilities() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("file"), "mounted\n").unwrap();
    let user = User {
        uid: Some(33),
        ..User::default()
    };
    let source = dir.path().to_owned();
    let with = |c: ContainerConfig| {
        c.with_user(user)
            .with_mounts([Mount::new(source, "/config").with_read_only(true)])
            .with_read_only_root(true)
            .with_no_new_privileges(true)
            .with_drop_capabilities(["ALL".to_owned()])
    };
    let script = "id; cat /config/file; touch /config/x; touch /x; grep -E 'CapEff|CapBnd|NoNewPrivs' /proc/self/status";
    let id = run(&node, &runtime, script, with).await;
    ended(&runtime, &id).await;
    let output = output(&node).join("\n");
    for part in [
        "uid=33(web) gid=34 groups=34,50(logs)",
        "mounted",
        "/config/x: Read-only file system",
        "/x: Read-only file system",
        "CapBnd:\t0000000000000000",
        "CapEff:\t0000000000000000",
        "NoNewPrivs:\t1",
    ] {
        assert!(output.contains(part), "{part} is missing in:\n{output}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn container_over_its_memory_limit_is_oom_killed() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let mut limits = Resources::default();
    limits.memory_limit = Some(32 << 20);
    limits.pids_limit = Some(20);
    limits.cpu_quota = Some(50_000);
    limits.oom_score_adj = Some(-998);
    let limited = |c: ContainerConfig| c.with_resources(limits);
    let script = "cat /sys/fs/cgroup/memory/memory.limit_in_bytes /sys/fs/cgroup/memory.max 2>/dev/null; x=$(head -c 200000000 /dev/zero | tr '\\0' x)";
    let id = run(&node, &runtime, script, limited).await;
    let exit = ended(&runtime, &id).await;
    assert_eq!(
        (exit.code, exit.oom, &*exit.reason),
        (137, true, "OOMKilled")
    );
    assert_eq!(output(&node), ["33554432"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_with_tty_gets_a_resizable_terminal_in_the_container() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let container = run(&node, &runtime, "sleep 1000", |c| c).await;
    let script = "read go; stty size; ls /dev/pts; echo done >/dev/tty; exit 4";
    let exec = StreamRequest::Exec {
        container,
        command: vec!["sh".into(), "-c".into(), script.into()],
        stdin: true,
        tty: true,
    };
    let mut session = runtime.open(exec).await.unwrap();
    session.input.resize(100, 30).await;
    session.input.send("go\n").await;
    let mut text = String::new();
    let code = loop {
        match session.output.next().await.unwrap() {
            Output::Stdout(piece) => text += std::str::from_utf8(&piece).unwrap(),
            Output::End(code) => break code.unwrap(),
            other => panic!("{other:?}"),
        }
    };
    assert!(
        text.contains("30 100\r\n") && text.ends_with("done\r\n"),
        "{text:?}"
    );
    assert_eq!(code, 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_program_and_oci_container_run_in_one_pod() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let id = run(&node, &runtime, "sleep 1000", |c| c).await;
    let sandbox = runtime.create_sandbox(&pod(&node)).await.unwrap().id;
    let host = ContainerConfig::new("host", "host:/bin/sh")
        .with_args(["-c", "test -d /proc/1 && exit 6"].map(str::to_owned));
    let host = runtime.create(&sandbox, &host).await.unwrap();
    runtime.start(&host).await.unwrap();
    assert_eq!(ended(&runtime, &host).await.code, 6);
    runtime.stop(&id, NO_GRACE).await.unwrap();
    assert_eq!(ended(&runtime, &id).await.code, 137);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn image_from_an_archive_is_listed_until_it_is_removed() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let images = runtime.images().unwrap();
    assert!(images.status("absent").await.unwrap().is_none());
    let image = images.status("busybox:test").await.unwrap().unwrap();
    assert_eq!(image.tags, ["docker.io/library/busybox:test"]);
    images.remove("busybox:test").await.unwrap();
    assert!(images.list().await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_shim_and_agent_leaves_no_mount_or_cgroup() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let dns = Dns {
        servers: vec!["10.43.0.10".into()],
        ..Dns::default()
    };
    let sandbox = runtime.create_sandbox(&pod(&node).with_dns(dns)).await;
    let id = run(
        &node,
        &runtime,
        "sleep 1000 & cat /etc/resolv.conf; wait",
        |c| c,
    )
    .await;
    drop(runtime);
    let run_dir = node.options().process.run_dir;
    assert!(kill_shims(&node) > 0);
    let runtime = node.open().await;
    let exit = node
        .env
        .timeout(MINUTE, ended(&runtime, &id))
        .await
        .unwrap();
    assert_eq!(&*exit.reason, "ContainerStatusUnknown");
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    assert!(!mounts.contains(node.dir.path().to_str().unwrap()));
    runtime.remove_sandbox(&sandbox.unwrap().id).await.unwrap();
    let name = run_dir.file_name().unwrap().to_string_lossy().into_owned();
    let groups = fs::read_dir("/sys/fs/cgroup").unwrap().flatten();
    let mut left = groups.filter(|g| g.path().join(format!("luthier-{name}")).exists());
    assert!(left.next().is_none());
}
