//! The mounts of host programs, and the one from which shims are executed.

use crate::process::{MINUTE, TestNode, lines, run, shim};
use luthier_runtime::{ContainerConfig, ContainerRuntime, Mount};
use nix::mount::{MsFlags, mount, umount};
use std::{fs, io, path::PathBuf};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn as_root_mounts_are_at_their_own_paths_and_the_host_does_not_see_them() {
    luthier_lab::require::root();
    let node = TestNode::new();
    let runtime = node.open().await;
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("file"), "mounted\n").unwrap();
    fs::write(dir.path().join("hosts"), "other hosts\n").unwrap();
    let (at, hosts) = (dir.path().to_owned(), dir.path().join("hosts"));
    let with = |c: ContainerConfig| {
        c.with_working_dir("/no-such-root").with_mounts([
            Mount::new(&at, "/var/run/no/such/deeper"),
            Mount::new(&at, "/no-such-root").with_read_only(true),
            Mount::new(&at, "/var/run/no/such"),
            Mount::new(&hosts, "/etc/hosts"),
            Mount::new(&hosts, "/dev/no-such-log"),
        ])
    };
    let script = "pwd; cat file /var/run/no/such/file /etc/hosts; (echo x >y) 2>/dev/null || echo refused; \
        echo new >/dev/no-such-log; test -f /var/run/no/such/deeper/file && test -c /dev/null && test -x /bin/sh && ls /proc/self/ns >/dev/null && echo all there; sleep 1000";
    let (_, id) = run(&node, &runtime, script, with).await.unwrap();
    let output = lines(&node, 6).await;
    assert_eq!(
        output[..4],
        ["/no-such-root", "mounted", "mounted", "other hosts"]
    );
    for line in ["refused", "all there"] {
        assert!(
            output.iter().any(|l| l == line),
            "{line} is missing: {output:?}"
        );
    }
    assert_eq!(fs::read_to_string(&hosts).unwrap(), "new\n");
    for unseen in ["/no-such-root", "/run/no", "/dev/no-such-log"] {
        assert!(!fs::exists(unseen).unwrap(), "{unseen} is on the host");
    }
    // A probe sees what the container sees
    let probe = ["cat", "/var/run/no/such/file"].map(str::to_owned);
    let probe = runtime.exec_sync(&id, &probe, MINUTE).await.unwrap();
    assert_eq!(probe.stdout, b"mounted\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_only_view_cannot_be_written_remounted_or_bound() {
    luthier_lab::require::root();
    let node = TestNode::new();
    let runtime = node.open().await;
    run(&node, &runtime, "sleep 1000", |c| c).await.unwrap();
    let view = PathBuf::from(format!("/proc/{}/exe", shim(&node)));

    let written = fs::write(&view, "other").unwrap_err();
    assert_eq!(written.kind(), io::ErrorKind::ReadOnlyFilesystem);

    let none = None::<&str>;
    let flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND;
    assert!(mount(none, &view, none, flags, none).is_err());

    let target = tempfile::NamedTempFile::new().unwrap();
    let bound = mount(Some(&view), target.path(), none, MsFlags::MS_BIND, none);
    assert!(bound.inspect(|()| umount(target.path()).unwrap()).is_err());
}
