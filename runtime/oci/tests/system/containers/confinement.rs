//! Seccomp, the device filter, and what a container or an image must not reach on the node.

use super::{
    TestNode, image_with,
    pod::{Pod, idle, script, user},
    shims,
};
use luthier_runtime::{
    ContainerConfig, ContainerRuntime, ContainerUser, Device, IdRange, Mount, Propagation, Seccomp,
};
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sys::stat::{Mode, SFlag, makedev, mknod},
};
use std::{
    fs,
    os::unix::fs::{MetadataExt, symlink},
    path::{Path, PathBuf},
    process::Command,
};

const NONE: Option<&str> = None;

fn directory(node: &TestNode, name: &str) -> PathBuf {
    let path = node.dir.path().join(name);
    fs::create_dir_all(&path).unwrap();
    path
}

/// A shared tmpfs, unmounted on drop with all that is below.
struct Tmpfs(PathBuf);

impl Tmpfs {
    fn new(at: PathBuf) -> Self {
        fs::create_dir_all(&at).unwrap();
        mount(Some("tmpfs"), &at, Some("tmpfs"), MsFlags::empty(), NONE).unwrap();
        mount(NONE, &at, NONE, MsFlags::MS_SHARED, NONE).unwrap();
        Self(at)
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        umount2(&self.0, MntFlags::MNT_DETACH).unwrap();
    }
}

/// Checks a script's output as the container's program, and under exec with and without a terminal.
pub(crate) async fn assert_output(
    pod: &Pod<'_>,
    config: ContainerConfig,
    text: &str,
    wanted: &str,
) {
    let with = |text: &str| {
        if config.image.starts_with("host:") {
            config.clone().with_args(["-c".to_owned(), text.to_owned()])
        } else {
            config.clone().with_args([text.to_owned()])
        }
    };
    assert_eq!(pod.output(with(text)).await, wanted, "{config:?}");
    let id = pod.start(with("exec sleep 1000")).await.unwrap();
    for tty in [false, true] {
        assert_eq!(pod.exec(&id, text, tty).await, wanted, "exec {config:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_seccomp_holds_for_every_user_and_grants_nothing() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let text = "echo $(grep -E '^(CapPrm|CapBnd|NoNewPrivs|Seccomp):' /proc/self/status | tr -dc '0-9\\n'); \
        busybox unshare -U true 2>/dev/null || echo denied";
    for base in [idle(), ContainerConfig::new("main", "host:/bin/sh")] {
        for (uid, no_new_privileges) in [(0, false), (0, true), (1000, false), (1000, true)] {
            let config = base
                .clone()
                .with_user(user(uid))
                .with_no_new_privileges(no_new_privileges)
                .with_drop_capabilities(["ALL".to_owned()])
                .with_add_capabilities(["CHOWN".to_owned()])
                .with_seccomp(Seccomp::RuntimeDefault);
            let (permitted, flag) = (u8::from(uid == 0), u8::from(no_new_privileges));
            let wanted = format!("{permitted:016} {:016} {flag} 2\ndenied", 1);
            assert_output(&pod, config, text, &wanted).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seccomp_holds_in_a_user_namespace_and_not_with_privilege() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| {
        c.with_user_namespace(IdRange::new(1 << 20, 65536))
    })
    .await;
    let config = idle().with_seccomp(Seccomp::RuntimeDefault);
    let text = "grep Seccomp: /proc/self/status | tr -dc 0-9";
    assert_output(&pod, config.clone().with_user(user(33)), text, "2").await;
    let own = fs::read_to_string("/proc/self/status").unwrap();
    let own = own.lines().find_map(|l| l.strip_prefix("Seccomp:\t"));
    assert_output(&pod, config.with_privileged(true), text, own.unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_given_devices_can_be_opened() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    // No driver has these numbers, so an open that the filter allows fails with another error
    let device_node = node.dir.path().join("node");
    mknod(&device_node, SFlag::S_IFCHR, Mode::S_IRWXU, makedev(120, 7)).unwrap();
    let text = "cd /dev; try() { \"$@\" 2>&1 | grep -q 'not permitted' && echo no || echo yes; }; \
        { mknod same c 120 7; mknod other c 120 8; mknod block b 120 7; } 2>/dev/null; \
        echo $(try cat same; try sh -c ': >same'; try cat other; try cat block; try cat null)";
    assert_output(&pod, idle(), text, "no no no no yes").await;
    let device = Device {
        host_path: device_node,
        container_path: "/dev/given".into(),
        permissions: "r".into(),
    };
    let given = idle().with_devices([device]);
    assert_output(&pod, given, text, "yes no no no yes").await;
    let privileged = idle().with_privileged(true);
    assert_output(&pod, privileged, text, "yes yes yes yes yes").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn container_sees_its_own_cgroup_as_the_root() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let text = "grep -E ':(memory|devices):' /proc/self/cgroup || cat /proc/self/cgroup";
    let lines = pod.output(script(text)).await;
    assert!(lines.contains(':'), "{lines}");
    assert!(lines.lines().all(|line| line.ends_with(":/")), "{lines}");
}

/// Runs the tests of cgroups again in a mount namespace that has cgroup v2 alone.
#[test]
fn devices_and_cgroups_are_confined_on_cgroup_v2() {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
    let unified = mounts.lines().find(|line| line.contains(" cgroup2 "));
    let unified = unified.and_then(|line| line.split(' ').nth(1));
    luthier_lab::require::root();
    let Some(unified) = unified else {
        return eprintln!("SKIPPED on this kernel: cgroup v2, which is not mounted");
    };
    // A bind mount, because a new mount would set the options of the whole machine
    let text = r#"mount --bind "$0" "$1" && umount -R /sys/fs/cgroup &&
        mount --move "$1" /sys/fs/cgroup && shift && exec "$@""#;
    let staging = tempfile::tempdir().unwrap();
    let output = Command::new(luthier_lab::require::program("unshare"))
        .args(["-m", "sh", "-c", text, unified])
        .args([staging.path(), &std::env::current_exe().unwrap()])
        .args([
            "only_given_devices",
            "own_cgroup_as",
            "cgroups_are_read_only",
        ])
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("ok. 3 passed"), "{report} {output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_of_the_shim_and_of_the_pods_init_is_read_only() {
    let node = TestNode::new();
    let _pod = Pod::new(&node, |c| c.with_share_pids(true)).await;
    let pids = shims(&node);
    assert_eq!(pids.len(), 2);
    for pid in pids {
        let file = format!("/proc/{pid}/exe");
        let same = fs::metadata(&file).unwrap().permissions();
        let error = fs::set_permissions(&file, same).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_of_a_shared_pid_namespace_waits_under_a_seccomp_filter() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c.with_share_pids(true)).await;
    let text = "grep -E '^(State|Seccomp):' /proc/1/status";
    let status = pod.output(script(text)).await;
    assert_eq!(status, "State:\tS (sleeping)\nSeccomp:\t2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_descriptor_of_the_shim_reaches_a_container() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    // 3 is the directory that ls reads
    assert_output(&pod, idle(), "echo $(ls /proc/self/fd)", "0 1 2 3").await;
    for fd in 3..24 {
        let config = idle().with_working_dir(format!("/proc/self/fd/{fd}"));
        assert!(pod.start(config).await.is_err(), "{fd}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_does_not_open_what_the_container_put_at_dev_null() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let id = pod.start(idle()).await.unwrap();
    pod.exec(&id, "busybox ln -sf /new /dev/null", false).await;
    assert_eq!(pod.exec(&id, "cat; echo end", false).await, "end");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_home_is_taken_from_the_image_before_the_start() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let config = idle().with_env([("HOME".to_owned(), String::new())]);
    assert_output(&pod, config.with_user(user(33)), "echo $HOME", "/srv").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_home_follows_the_other_variables_in_an_exec() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let config = idle().with_env([("own".to_owned(), "1".to_owned())]);
    let id = pod.start(config.with_user(user(33))).await.unwrap();

    // The shell reorders what it passes on, so this reads what it was given.
    let environment = pod.exec(&id, "cat /proc/$$/environ; true", false).await;
    assert!(
        environment.ends_with("\0own=1\0HOME=/srv\0"),
        "{environment:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strict_groups_leave_out_those_of_the_image() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let mut config = idle().with_user(user(33));
    config.user.supplemental_groups = vec![7];
    assert_output(&pod, config.clone(), "id -G", "34 7 50").await;
    assert_output(&pod, config.with_strict_groups(true), "id -G", "34 7").await;

    let view = pod.runtime.view("p").await.unwrap();
    let reported = |at: usize| view.containers[at].user.clone().unwrap();
    assert_eq!(reported(0), ContainerUser::new(33, 34, [7, 34, 50]));
    let last = view.containers.len() - 1;
    assert_eq!(reported(last), ContainerUser::new(33, 34, [7, 34]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proc_is_masked_unless_asked_otherwise() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let text = "grep -cE ' /proc/(interrupts|sys) ' /proc/self/mounts";
    assert_eq!(pod.output(script(text)).await, "2");
    assert_eq!(pod.output(script(text).with_unmasked_proc(true)).await, "0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn image_whose_dev_is_a_link_writes_nothing_on_the_node() {
    let node = TestNode::new();
    let canary = directory(&node, "canary");
    let link = format!("->{}", canary.display());
    let archive = node.options().archives.join("busybox.tar");
    fs::write(archive, image_with(&[("dev", link.as_bytes())])).unwrap();
    let pod = Pod::new(&node, |c| c).await;
    let error = pod.start(idle()).await.unwrap_err().to_string();
    assert!(error.contains("/dev is not a directory"), "{error}");
    assert_eq!(fs::read_dir(canary).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_in_a_volume_does_not_lead_a_mount_out_of_it() {
    let node = TestNode::new();
    let (outer, inner) = (directory(&node, "outer"), directory(&node, "inner"));
    fs::create_dir(outer.join("dev")).unwrap();
    symlink("/dev", outer.join("link")).unwrap();
    fs::write(inner.join("file"), "").unwrap();
    let mounts = [Mount::new(outer, "/v"), Mount::new(&inner, "/v/link")];
    let config = script("ls /v/dev /dev/file 2>&1 | grep -c '^file\\|No such'").with_mounts(mounts);
    let pod = Pod::new(&node, |c| {
        c.with_user_namespace(IdRange::new(1 << 20, 65536))
    })
    .await;
    assert_eq!(pod.output(config).await, "2");
    assert_eq!(fs::read_dir(inner).unwrap().count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recursively_read_only_volume_gets_no_later_mount_and_spares_inner_volumes() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let volume = Tmpfs::new(node.dir.path().join("volume"));
    let _earlier = Tmpfs::new(volume.0.join("earlier"));
    fs::create_dir(volume.0.join("inner")).unwrap();
    let mounts = [
        Mount::new(&volume.0, "/v").with_recursive_read_only(true),
        Mount::new(directory(&node, "inner"), "/v/inner"),
    ];
    let id = pod.start(idle().with_mounts(mounts)).await.unwrap();
    let _later = Tmpfs::new(volume.0.join("later"));
    let text = "for d in . earlier later inner; do touch /v/$d/f 2>/dev/null && echo $d; done";
    assert_eq!(pod.exec(&id, text, false).await, "inner");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn later_mount_of_the_node_reaches_only_a_volume_that_asks_for_it() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let volume = Tmpfs::new(node.dir.path().join("volume"));
    let mounts = [
        Mount::new(&volume.0, "/v-none"),
        Mount::new(&volume.0, "/v-host").with_propagation(Propagation::HostToContainer),
    ];
    let id = pod.start(idle().with_mounts(mounts)).await.unwrap();
    let later = Tmpfs::new(volume.0.join("later"));
    fs::write(later.0.join("file"), "").unwrap();
    assert_eq!(
        pod.exec(&id, "echo /v-*/later/*", false).await,
        "/v-host/later/file"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_inside_a_private_volume_receives_later_mounts_of_the_node() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let outer = Tmpfs::new(node.dir.path().join("outer"));
    let inner = Tmpfs::new(node.dir.path().join("inner"));
    let mounts = [
        Mount::new(&outer.0, "/v"),
        Mount::new(&inner.0, "/v/inner").with_propagation(Propagation::HostToContainer),
    ];
    let id = pod.start(idle().with_mounts(mounts)).await.unwrap();

    let later = [&outer, &inner].map(|volume| Tmpfs::new(volume.0.join("later")));
    for mounted in &later {
        fs::write(mounted.0.join("file"), "").unwrap();
    }
    let found = pod.exec(&id, "busybox find /v -name file", false).await;
    assert_eq!(found, "/v/inner/later/file");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bidirectional_mount_reaches_the_node_or_is_rejected() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let volume = Tmpfs::new(node.dir.path().join("volume"));
    let shared = Mount::new(&volume.0, "/v").with_propagation(Propagation::Bidirectional);
    let text = "busybox mkdir /v/new && mount -t tmpfs new /v/new && touch /v/new/file";
    let config = script(text).with_mounts([shared]);
    let error = pod.start(config.clone()).await.unwrap_err().to_string();
    assert!(error.contains("privileged"), "{error}");
    let config = config.with_privileged(true);
    assert_eq!(pod.output(config.clone()).await, "");
    assert!(volume.0.join("new/file").exists());
    mount(NONE, &volume.0, NONE, MsFlags::MS_PRIVATE, NONE).unwrap();
    let error = pod.start(config).await.unwrap_err().to_string();
    assert!(error.contains("not on a shared mount"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mounts_of_a_driver_are_listed_once_outlive_it_and_are_removed_by_its_successor() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let root = Tmpfs::new(node.dir.path().join("kubelet"));
    let [stage, target] = ["plugins/stage", "pods/target"].map(|path| root.0.join(path));
    fs::create_dir_all(&stage).unwrap();
    fs::create_dir_all(&target).unwrap();
    let volume = |path: &str| {
        let mount = Mount::new(root.0.join(path), Path::new("/k").join(path));
        mount.with_propagation(Propagation::Bidirectional)
    };

    let text = "mount -t tmpfs new /k/plugins/stage && mount -o bind /k/plugins/stage target && \
        touch target/file; grep -c ' /k/pods/target ' /proc/self/mountinfo";
    let first = script(text)
        .with_privileged(true)
        .with_working_dir("/k/pods");
    let first = first.with_mounts([volume("pods"), volume("plugins")]);
    assert_eq!(pod.output(first).await, "1");
    assert!(stage.join("file").exists() && target.join("file").exists());

    // This one has the whole directory, and a part of it again
    let second = script("busybox umount /k/pods/target /k/plugins/stage").with_privileged(true);
    let second = second.with_mounts([volume(""), volume("pods")]);
    assert_eq!(pod.output(second).await, "");
    fs::remove_dir(stage).unwrap();
    fs::remove_dir(target).unwrap();
}

/// Gives the calling thread a mount namespace with a small `/dev` that is shared, as systemd's is.
fn replace_dev() {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE).unwrap();
    mount(Some("tmpfs"), "/dev", Some("tmpfs"), MsFlags::empty(), NONE).unwrap();
    mount(NONE, "/dev", NONE, MsFlags::MS_SHARED, NONE).unwrap();

    for (name, major, minor) in [("null", 1, 3), ("urandom", 1, 9), ("ptmx", 5, 2)] {
        let (path, mode) = (Path::new("/dev").join(name), Mode::S_IRWXU);
        mknod(&path, SFlag::S_IFCHR, mode, makedev(major, minor)).unwrap();
    }
    fs::write("/dev/console", "").unwrap();
    fs::create_dir("/dev/pts").unwrap();
    fs::create_dir("/dev/shm").unwrap();
}

#[test]
fn dev_of_the_node_can_be_mounted_at_dev_and_keeps_its_devices() {
    luthier_lab::require::root();
    replace_dev();
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(mount_dev_at_dev());
}

async fn mount_dev_at_dev() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let inner = directory(&node, "inner").join("file");
    fs::write(&inner, "inner").unwrap();
    let dev = Mount::new("/dev", "/dev").with_propagation(Propagation::HostToContainer);

    for (read_only, privileged) in [(true, false), (false, true)] {
        let log = Mount::new(&inner, "/dev/termination-log");
        let config = idle().with_mounts([dev.clone().with_read_only(read_only), log]);
        let id = pod.start(config.with_privileged(privileged)).await.unwrap();
        fs::write("/dev/plugged", read_only.to_string()).unwrap();

        let text = "cat /dev/plugged /dev/termination-log; touch /dev/shm/x; ls /dev/shm";
        let output = pod.exec(&id, text, false).await;
        assert_eq!(output, format!("{read_only}innerx"));
        assert_eq!(pod.exec(&id, "busybox tty", true).await, "/dev/pts/0");
        let written = pod.exec(&id, "touch /dev/plugged", false).await;
        assert_eq!(written.contains("Read-only"), read_only, "{written}");
    }

    let greeting = script("echo hello >/dev/console").with_mounts([dev.clone()]);
    let output = pod.output(greeting.with_tty(true)).await;
    assert_eq!(output.trim_end(), "hello");
    assert_eq!(fs::read("/dev/console").unwrap(), b"");

    let hidden = idle().with_mounts([dev.clone()]).with_devices([Device {
        host_path: "/dev/null".into(),
        container_path: "/dev/xvda".into(),
        permissions: "rwm".into(),
    }]);
    let error = pod.start(hidden).await.unwrap_err().to_string();
    assert!(error.contains("use a path outside /dev"), "{error}");

    assert_eq!(
        fs::symlink_metadata("/dev/ptmx").unwrap().rdev(),
        makedev(5, 2)
    );
    assert_eq!(fs::read("/dev/termination-log").unwrap(), b"");
    for own in ["/dev/pts", "/dev/shm"] {
        assert_eq!(fs::read_dir(own).unwrap().count(), 0, "{own}");
    }

    let other = Mount::new(directory(&node, "other"), "/dev");
    let both_ways = dev.with_propagation(Propagation::Bidirectional);
    for (volume, cause) in [
        (other, "cannot replace /dev"),
        (both_ways, "use HostToContainer"),
    ] {
        let config = idle().with_privileged(true).with_mounts([volume]);
        let error = pod.start(config).await.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_reports_the_writable_layer() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    assert_eq!(pod.output(script("touch /written")).await, "");
    let view = pod.runtime.view("p").await.unwrap();
    let layer: &Path = view.containers[0].writable_layer.as_ref().unwrap();
    assert!(layer.join("written").exists());
}
