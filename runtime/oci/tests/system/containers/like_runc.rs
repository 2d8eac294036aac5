//! The steps that runc takes for a container or an exec, and libcontainer leaves to us.

use super::{
    TestNode,
    confinement::assert_output,
    image_with,
    pod::{Pod, idle, user},
    shims,
};
use libcontainer::syscall::{
    linux::{AT_EMPTY_PATH, MountAttr},
    syscall::create_syscall,
};
use luthier_runtime::{ContainerConfig, ContainerRuntime, Mount, NO_GRACE, StreamRequest};
use nix::{
    fcntl::AT_FDCWD,
    libc,
    mount::{MntFlags, umount2},
    sched::{CpuSet, sched_getaffinity, sched_getcpu, sched_setaffinity},
    unistd::Pid,
};
use std::{
    collections::BTreeSet,
    fs,
    io::Read,
    os::{
        fd::{AsFd, AsRawFd},
        unix::fs::{DirBuilderExt, chown},
    },
    path::Path,
    process::{Command, Stdio},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_container_and_exec_has_an_empty_session_keyring_of_its_own() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    // A user who owns no key sees only those that the process possesses
    let text = "cat /proc/keys";
    let host = ContainerConfig::new("main", "host:/bin/sh").with_args(["-c".to_owned()]);
    let image = ContainerConfig::new("main", "busybox:test").with_unmasked_proc(true);

    let mut listings = Vec::new();
    for base in [host, image] {
        let running = |text: &str| {
            let mut config = base.clone().with_user(user(54321));
            config.args.push(text.to_owned());
            config
        };
        listings.push(pod.output(running(text)).await);
        let id = pod.start(running("exec sleep 1000")).await.unwrap();
        for tty in [false, true] {
            listings.push(pod.exec(&id, text, tty).await);
        }
    }

    let mut serials = BTreeSet::new();
    for listing in &listings {
        let sessions: Vec<_> = listing.lines().filter(|l| l.contains(" _ses")).collect();
        assert!(
            matches!(sessions[..], [only] if only.ends_with(": empty")),
            "{listing}"
        );
        assert!(
            serials.insert(sessions[0].split(' ').next()),
            "{listings:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn script_without_an_interpreter_line_runs_in_the_shell() {
    let node = TestNode::without_image();
    node.set_image(image_with(&[("script", b"echo $0 $# $1")]));
    let pod = Pod::new(&node, |c| c).await;

    let config = idle().with_command(["/script".to_owned()]);
    let log = pod.output(config.with_args(["a b".to_owned()])).await;
    assert_eq!(log.trim(), "/script 1 a b");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn binary_that_the_kernel_cannot_execute_is_not_passed_to_the_shell() {
    let node = TestNode::without_image();
    node.set_image(image_with(&[(
        "foreign",
        b"\x7fELF\x02\x01\x01\0\necho interpreted",
    )]));
    let pod = Pod::new(&node, |c| c).await;
    let log = pod
        .output(idle().with_command(["/foreign".to_owned()]))
        .await;
    assert!(log.starts_with("exec /foreign: Exec format error"), "{log}");

    let request = StreamRequest::Exec {
        container: pod.start(idle()).await.unwrap(),
        command: vec!["/foreign".to_owned()],
        stdin: false,
        tty: false,
    };
    let error = pod.runtime.open(request).await.map(drop).unwrap_err();
    assert!(
        format!("{error:?}").contains("Exec format error"),
        "{error:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn variables_keep_their_order() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let env = ["V3", "V1", "V5", "V2", "V4"].map(|name| (name.to_owned(), String::new()));
    let text = r"echo $(tr '\0' '\n' </proc/$$/environ | grep ^V)";
    assert_output(&pod, idle().with_env(env), text, "V3= V1= V5= V2= V4=").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_follows_a_program_into_its_new_namespaces() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let text = "exec busybox unshare -u sh -c 'hostname inner; touch /moved; exec sleep 1000'";
    let config = idle().with_args([text.to_owned()]).with_privileged(true);
    let id = pod.start(config).await.unwrap();
    pod.exec(&id, "until test -e /moved; do sleep 0.01; done", false)
        .await;
    assert_eq!(pod.exec(&id, "hostname", false).await, "inner");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn container_with_cgroups_of_its_own_can_be_entered_and_stopped() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let id = pod.start(idle().with_privileged(true)).await.unwrap();
    let text = "grep ^0:: /proc/self/cgroup";
    let outer = pod.exec(&id, text, false).await;

    let roots = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];
    let found = roots.into_iter().find_map(|root| {
        let group = Path::new(root).join(outer.strip_prefix("0::/")?);
        let offered = fs::read_to_string(group.join("cgroup.controllers")).ok()?;
        let controller = ["memory", "hugetlb"]
            .into_iter()
            .find(|name| offered.contains(name))?;
        Some((group, controller))
    });
    let Some((group, controller)) = found else {
        return eprintln!("SKIPPED on this kernel: cgroup v2 with a controller");
    };

    // As systemd does when it starts
    let inner = "/d".repeat(50);
    let leaf = group.join(&inner[1..]);
    fs::create_dir_all(&leaf).unwrap();
    let main = fs::read(group.join("cgroup.procs")).unwrap();
    fs::write(leaf.join("cgroup.procs"), main).unwrap();
    fs::write(
        group.join("cgroup.subtree_control"),
        format!("+{controller}"),
    )
    .unwrap();

    assert_eq!(pod.exec(&id, text, false).await, outer + &inner);
    pod.runtime.stop(&id, NO_GRACE).await.unwrap();
    super::ended(&pod.runtime, &id).await;
    assert!(!group.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cpu_affinity_of_the_agent_does_not_reach_containers() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let own = sched_getaffinity(Pid::from_raw(0)).unwrap();
    let allowed = (0..CpuSet::count()).filter(|cpu| own.is_set(*cpu).unwrap());
    let text = format!("test $(busybox nproc) -ge {} && echo all", allowed.count());

    let mut one = CpuSet::new();
    one.set(sched_getcpu().unwrap()).unwrap();
    sched_setaffinity(shims(&node)[0], &one).unwrap();
    assert_output(&pod, idle(), &text, "all").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn working_directory_that_is_closed_to_root_is_entered_as_the_user() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let volume = node.dir.path().join("home");
    fs::DirBuilder::new().mode(0o700).create(&volume).unwrap();
    chown(&volume, Some(33), Some(0)).unwrap();
    let _mount = RootSquashed::mount(&volume);
    assert!(fs::read_dir(&volume).is_err());

    let config = idle()
        .with_user(user(33))
        .with_mounts([Mount::new(&volume, "/home")])
        .with_working_dir("/home");
    assert_output(&pod, config, "pwd", "/home").await;
}

/// A mount that maps the ID 33 alone. As on NFS, root has no privilege over files with other IDs.
struct RootSquashed<'a>(&'a Path);

impl<'a> RootSquashed<'a> {
    fn mount(at: &'a Path) -> Self {
        let mut holder = Command::new(luthier_lab::require::program("unshare"))
            .args(["-U", "sh", "-c", "echo; cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        holder
            .stdout
            .as_mut()
            .unwrap()
            .read_exact(&mut [0])
            .unwrap();
        for map in ["uid_map", "gid_map"] {
            fs::write(format!("/proc/{}/{map}", holder.id()), "33 33 1").unwrap();
        }
        let namespace = fs::File::open(format!("/proc/{}/ns/user", holder.id())).unwrap();
        holder.wait().unwrap();

        let calls = create_syscall();
        let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
        let tree = calls.open_tree(libc::AT_FDCWD, at.to_str(), flags).unwrap();
        let idmap = MountAttr {
            attr_set: libc::MOUNT_ATTR_IDMAP,
            attr_clr: 0,
            propagation: 0,
            userns_fd: namespace.as_raw_fd() as u64,
        };
        let size = size_of::<MountAttr>();
        let mapped = calls.mount_setattr(tree.as_fd(), Path::new(""), AT_EMPTY_PATH, &idmap, size);
        mapped.unwrap();

        let flags = libc::MOVE_MOUNT_F_EMPTY_PATH;
        let attached = calls.move_mount(tree.as_fd(), None, AT_FDCWD, at.to_str(), flags);
        attached.unwrap();
        Self(at)
    }
}

impl Drop for RootSquashed<'_> {
    fn drop(&mut self) {
        umount2(self.0, MntFlags::MNT_DETACH).unwrap();
    }
}
