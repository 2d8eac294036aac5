//! The user, capabilities, devices, signals and mounts with which a container's process starts.

use super::{
    BUSYBOX, MINUTE, TestNode, ended,
    pod::{Pod, idle, script, user},
    shims,
};
use luthier_runtime::{
    ContainerConfig, ContainerRuntime, ContainerRuntimeExt, Dns, IdRange, Mount, User,
};
use nix::{
    mount::{MsFlags, mount, umount},
    sys::{
        signal::{Signal, kill},
        stat::{Mode, umask},
    },
};
use std::{
    ffi::CString,
    fs,
    os::unix::fs::{FileTypeExt, PermissionsExt},
    path::{Path, PathBuf},
};

fn names(all: &[&str]) -> Vec<String> {
    all.iter().map(|name| (*name).to_owned()).collect()
}

fn host_script(text: &str) -> ContainerConfig {
    ContainerConfig::new("main", "host:/bin/sh").with_args(names(&["-c", text]))
}

fn directory(node: &TestNode, name: &str) -> PathBuf {
    let path = node.dir.path().join(name);
    fs::create_dir_all(&path).unwrap();
    path
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[allow(unsafe_code, reason = "the agent ignores a signal")]
async fn process_starts_with_the_usual_defaults_also_under_exec() {
    use nix::sys::signal::{SigHandler, Signal, signal};
    let node = TestNode::new();
    // SAFETY: it installs no handler.
    unsafe { signal(Signal::SIGHUP, SigHandler::SigIgn) }.unwrap();
    let pod = Pod::new(&node, |c| c).await;
    let identity = User {
        uid: Some(1000),
        gid: Some(3000),
        supplemental_groups: vec![4000],
    };
    let probe = "echo $(grep -e Groups -e Umask -e CapEff -e CapBnd /proc/self/status) $HOME
        wc -c </proc/interrupts; ls /proc/self/fd | wc -l";
    let expected = "Umask: 0022 Groups: 3000 4000 CapEff: 0000000000000000 \
        CapBnd: 00000000a80425fb /\n0\n4";
    assert_eq!(
        pod.output(script(probe).with_user(identity.clone())).await,
        expected
    );
    let running = pod.start(idle().with_user(identity)).await.unwrap();
    assert_eq!(pod.exec(&running, probe, false).await, expected);

    // Without a shell, which changes dispositions itself
    let signals = names(&["grep", "-e", "SigIgn", "-e", "SigBlk", "/proc/self/status"]);
    let none = "SigBlk:\t0000000000000000\nSigIgn:\t0000000000000000";
    let direct = idle().with_command(signals.clone()).with_args([]);
    assert_eq!(pod.output(direct).await, none);
    let exec = pod
        .runtime
        .exec_sync(&running, &signals, super::MINUTE)
        .await;
    assert_eq!(exec.unwrap().stdout.trim_ascii(), none.as_bytes());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_root_user_can_open_dev_stdout_and_stderr() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let write = "echo line >/dev/stdout; echo line >/dev/stderr";
    let running = pod.start(idle().with_user(user(1000))).await.unwrap();
    for tty in [false, true] {
        let config = script(write).with_user(user(1000)).with_tty(tty);
        assert_eq!(pod.output(config).await, "line\nline");
        assert_eq!(pod.exec(&running, write, tty).await, "line\nline");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[allow(unsafe_code, reason = "setxattr has no safe wrapper")]
async fn file_capability_is_granted_without_privilege_escalation() {
    let node = TestNode::new();
    let program = directory(&node, "capable").join("busybox");
    fs::copy(BUSYBOX, &program).unwrap();
    // Revision 2 and effective, then NET_BIND_SERVICE permitted (capability.h)
    let value = [0x0200_0001u32, 1 << 10, 0, 0, 0].map(u32::to_le);
    let path = CString::new(program.to_str().unwrap()).unwrap();
    let (name, size) = (c"security.capability".as_ptr(), size_of_val(&value));
    // SAFETY: it reads two strings and `size` bytes, which live until it returns.
    let set = unsafe { nix::libc::setxattr(path.as_ptr(), name, value.as_ptr().cast(), size, 0) };
    assert_eq!(set, 0);
    let pod = Pod::new(&node, |c| c).await;
    let config = idle()
        .with_command(names(&["/c/busybox", "grep", "CapEff"]))
        .with_args(names(&["/proc/self/status"]))
        .with_mounts([Mount::new(program, "/c/busybox")])
        .with_user(user(1000))
        .with_no_new_privileges(true)
        .with_drop_capabilities(names(&["ALL"]))
        .with_add_capabilities(names(&["NET_BIND_SERVICE"]));
    assert_eq!(pod.output(config).await, "CapEff:\t0000000000000400");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_capability_is_dropped_from_all_also_under_exec() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let config = idle()
        .with_add_capabilities(names(&["ALL"]))
        .with_drop_capabilities(names(&["SYS_ADMIN"]))
        .with_no_new_privileges(true);
    let id = pod.start(config).await.unwrap();
    // NET_ADMIN is bit 12, SYS_ADMIN bit 21
    let probe = "for p in 1 self; do set -- $(grep -e CapEff -e NoNewPrivs /proc/$p/status)
        echo $((0x$2 >> 12 & 1)) $((0x$2 >> 21 & 1)) $4; done";
    assert_eq!(pod.exec(&id, probe, false).await, "1 0 1\n1 0 1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn privileged_container_has_the_nodes_devices_in_subdirectories_too() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c.with_privileged(true)).await;
    let is_device =
        |path: &&str| fs::symlink_metadata(path).is_ok_and(|m| m.file_type().is_char_device());
    let devices = ["/dev/null", "/dev/kmsg", "/dev/net/tun"].into_iter();
    let devices = devices.filter(is_device).collect::<Vec<_>>().join(" ");
    let probe = format!(
        "for d in {devices}; do test -c $d || echo no $d; done; test -L /dev/stdin && echo link"
    );
    assert_eq!(
        pod.output(script(&probe).with_privileged(true)).await,
        "link"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cgroups_are_read_only_in_an_unprivileged_container() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let modes = "grep ' /sys/fs/cgroup[^ ]* [^ ]* .*- cgroup' /proc/self/mountinfo \
        | busybox cut -d' ' -f6 | busybox cut -c1-2 | busybox sort -u";
    assert_eq!(pod.output(script(modes)).await, "ro");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nested_mounts_work_in_any_order_inside_a_read_only_parent() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let (outer, inner) = (directory(&node, "outer"), directory(&node, "inner"));
    fs::create_dir(outer.join("b")).unwrap();
    for (path, text) in [(outer.join("key"), "outer"), (inner.join("key"), "inner")] {
        fs::write(path, text).unwrap();
    }
    fs::write(outer.join("file"), "").unwrap();
    let config = script("echo $(cat /a/key) $(cat /a/b/key) $(cat /a/file) $PWD")
        .with_working_dir("/a/b/new")
        .with_mounts([
            Mount::new(inner.join("key"), "/a/file"),
            Mount::new(inner, "/a/b/"),
            Mount::new(outer, "/a").with_read_only(true),
        ]);
    assert_eq!(pod.output(config).await, "outer inner inner /a/b/new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn later_container_sees_new_mounts_of_the_node_and_the_pods_dev_shm() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    assert_eq!(pod.output(script("echo first >/dev/shm/f")).await, "");
    let (volume, tmpfs) = (directory(&node, "volume"), Some("tmpfs"));
    mount(tmpfs, &volume, tmpfs, MsFlags::empty(), None::<&str>).unwrap();
    fs::write(volume.join("f"), "later\n").unwrap();
    let config = script("cat /dev/shm/f /v/f").with_mounts([Mount::new(&volume, "/v")]);
    let seen = pod.output(config).await;
    umount(&volume).unwrap();
    assert_eq!(seen, "first\nlater");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_mount_names_its_path_and_cause() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let dir = directory(&node, "dir");
    let file = dir.join("file");
    fs::write(&file, "").unwrap();
    let read_only = Mount::new(&dir, "/a").with_read_only(true);
    for (mounts, fault) in [
        (
            vec![Mount::new(dir.join("absent"), "/a")],
            "absent at /a: No such file",
        ),
        (
            vec![Mount::new(&file, "/bin")],
            "file at /bin: a file cannot be mounted on a directory",
        ),
        (
            vec![Mount::new(&dir, "/new")],
            "dir at /new: a directory cannot be mounted on a file",
        ),
        (
            vec![read_only, Mount::new(&dir, "/a/b")],
            "at /a/b: the mount point is missing",
        ),
        (vec![Mount::new(&dir, "/proc/absent")], "/proc/absent"),
    ] {
        let error = pod.start(idle().with_mounts(mounts)).await.unwrap_err();
        assert!(error.to_string().contains(fault), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn program_that_only_its_owner_may_execute_runs_for_its_owner_alone() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let program = directory(&node, "dir").join("run");
    fs::write(&program, "#!/bin/sh\necho ran").unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o700)).unwrap();
    let config = idle()
        .with_command(names(&["run"]))
        .with_mounts([Mount::new(program, "/bin/run")]);
    assert_eq!(pod.output(config.clone()).await, "ran");
    let other = config
        .with_command(names(&["/bin/run"]))
        .with_user(user(33));
    let error = pod.start(other).await.unwrap_err().to_string();
    assert!(error.contains("/bin/run: Permission denied"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_joins_the_containers_cgroups_and_leaves_no_files() {
    fn files(dir: &Path) -> usize {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries.map(|entry| 1 + files(&entry.path())).sum()
    }
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let id = pod.start(idle()).await.unwrap();
    let before = files(&node.options().process.run_dir);
    for tty in [false, true] {
        let same = "busybox cmp /proc/1/cgroup /proc/self/cgroup && echo same";
        assert_eq!(pod.exec(&id, same, tty).await, "same");
    }
    assert_eq!(files(&node.options().process.run_dir), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn real_time_stop_signal_is_sent_and_its_death_reported() {
    let node = TestNode::new();
    // Process 1 of a PID namespace would ignore the signal
    let pod = Pod::new(&node, |c| c.with_share_pids(true)).await;
    let id = pod
        .start(idle().with_stop_signal("SIGRTMIN+3"))
        .await
        .unwrap();
    let self_kill = names(&["sh", "-c", "kill -34 $$"]);
    let exec = pod.runtime.exec_sync(&id, &self_kill, super::MINUTE).await;
    assert_eq!(exec.unwrap().code, 128 + 34);
    pod.runtime.stop(&id, super::MINUTE).await.unwrap();
    let exit = ended(&pod.runtime, &id).await;
    assert_eq!((exit.code, exit.signal), (128 + 37, Some(37)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_root_host_program_can_open_dev_stdout_and_stderr() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c.with_host_network(true)).await;
    let write = host_script("echo line >/dev/stdout; echo line >/dev/stderr");
    for tty in [false, true] {
        let config = write.clone().with_user(user(1000)).with_tty(tty);
        assert_eq!(pod.output(config).await, "line\nline");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_program_gets_the_resolv_conf_of_its_sandbox_and_the_agents_user() {
    let node = TestNode::new();
    let dns = Dns {
        servers: names(&["192.0.2.53"]),
        ..Dns::default()
    };
    let pod = Pod::new(&node, |c| c.with_host_network(true).with_dns(dns)).await;
    let probe = host_script("cat /etc/resolv.conf").with_user(user(1000));
    assert_eq!(pod.output(probe).await, "nameserver 192.0.2.53");
    let image = pod.runtime.images().unwrap().status("host:/bin/sh").await;
    assert_eq!(image.unwrap().unwrap().user, "0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strict_umask_of_the_agent_does_not_reach_containers() {
    for own_users in [false, true] {
        let node = TestNode::new();
        let volume = directory(&node, "volume");
        fs::write(volume.join("file"), "read").unwrap();
        let before = umask(Mode::from_bits_truncate(0o077));
        let ids = own_users.then(|| IdRange::new(196_608, 65536));
        let pod = Pod::new(&node, |c| {
            c.with_user_namespace(ids).with_host_network(!own_users)
        })
        .await;
        let probe = if own_users { script } else { host_script };
        let config = probe("umask; cat /deep/er/file");
        let config = config.with_mounts([Mount::new(&volume, "/deep/er")]);
        let seen = pod.output(config.with_user(user(1000))).await;
        umask(before);
        assert_eq!(seen, "0022\nread");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_only_root_covers_the_files_that_the_pod_shares_but_not_dev_shm() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let write = "for f in /etc/hostname /etc/resolv.conf /dev/shm/x
        do touch $f 2>/dev/null && echo $f; done";
    let seen = pod.output(script(write).with_read_only_root(true)).await;
    assert_eq!(seen, "/dev/shm/x");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn image_id_selects_the_image_whatever_the_tag_names() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let image = pod.runtime.images().unwrap().status("busybox:test").await;
    let mut moved = script("cat /new").with_image_id(image.unwrap().unwrap().id);
    moved.image = "busybox:moved".into();
    assert_eq!(pod.output(moved).await, "new");
    let gone = idle().with_image_id(format!("sha256:{}", "0".repeat(64)));
    let error = pod.start(gone).await.unwrap_err().to_string();
    assert!(error.contains("not on this node"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shim_that_is_killed_during_a_start_is_noticed_and_leaves_no_process() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |config| config).await;
    let shim = shims(&node)[0];
    let children = format!("/proc/{shim}/task/{shim}/children");
    let killed = node.env.blocking(move || {
        while fs::read(&children).is_ok_and(|list| list.is_empty()) {}
        kill(shim, Signal::SIGKILL).unwrap();
    });
    // The start succeeds if it wins the race, which must end in the same way
    let (_, killed) = tokio::join!(pod.start(idle()), killed);
    killed.unwrap();
    let stopped = pod.runtime.until("p", |view| {
        let has_exited = view.containers.iter().all(|c| c.state.exit().is_some());
        (has_exited && !view.sandbox()?.ready).then_some(())
    });
    node.env.timeout(MINUTE, stopped).await.unwrap().unwrap();
    assert_eq!(shims(&node), []);
}
