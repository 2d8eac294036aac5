//! The cgroups of pods and shims, and image volumes.

use super::{
    TestNode, pod,
    pod::{Pod, idle},
};
use luthier_runtime::{ContainerRuntime, ErrorKind, Resources};
use std::{
    fs,
    path::{Path, PathBuf},
};

/// Returns the node's processes whose first argument is `name`, as directories of `/proc`.
fn processes(node: &TestNode, name: &str) -> Vec<PathBuf> {
    let wanted = format!("{name}\0{}", node.options().process.run_dir.display());
    let all = fs::read_dir("/proc").unwrap().flatten().map(|e| e.path());
    all.filter(|dir| {
        fs::read_to_string(dir.join("cmdline")).is_ok_and(|line| line.starts_with(&wanted))
    })
    .collect()
}

/// Returns the name of a process's cgroup with the pids controller.
fn cgroup_of(process: &Path) -> String {
    let all = fs::read_to_string(process.join("cgroup")).unwrap();
    let find = |key| all.lines().find_map(|line| line.split_once(key));
    find(":pids:/").or(find("0::/")).unwrap().1.to_owned()
}

fn pids_limit(group: &str) -> Option<String> {
    let read = |root| fs::read_to_string(format!("{root}/{group}/pids.max")).ok();
    read("/sys/fs/cgroup/pids").or(read("/sys/fs/cgroup"))
}

fn pids(limit: i64) -> Resources {
    let mut resources = Resources::default();
    resources.pids_limit = Some(limit);
    resources
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_of_a_pod_and_its_class_are_on_their_own_cgroups_and_the_class_outlasts_it() {
    let node = TestNode::new();
    let runtime = node.open().await;
    runtime.update_parent("burstable", &pids(90)).await.unwrap();
    let config = pod(&node)
        .with_cgroup_parent("burstable/podp")
        .with_resources(pids(50));
    let id = runtime.create_sandbox(&config).await.unwrap().id;
    let shims = cgroup_of(&processes(&node, "luthier-shim")[0]);
    assert_ne!(shims, cgroup_of("/proc/self".as_ref()));
    let class = shims.replace("-shims", "").replace("/shims", "/pods") + "/burstable";
    let own = format!("{class}/podp");
    assert_eq!(pids_limit(&own).unwrap(), "50\n");

    drop(runtime);
    let runtime = node.open().await;
    runtime
        .update_parent("burstable", &Resources::default())
        .await
        .unwrap();
    runtime.update_sandbox(&id, &pids(60)).await.unwrap();
    assert_eq!(pids_limit(&own).unwrap(), "60\n");
    runtime.stop_sandbox(&id).await.unwrap();
    let late = runtime.update_sandbox(&id, &pids(70)).await.unwrap_err();
    assert!(matches!(late.kind, ErrorKind::WrongState(_)), "{late}");
    assert_eq!(pids_limit(&own), None);
    assert_eq!(pids_limit(&class).unwrap(), "90\n");
    luthier_runtime_oci::purge(&node.env, &node.options())
        .await
        .unwrap();
    assert_eq!([pids_limit(&class), pids_limit(&shims)], [None, None]);
    assert!(processes(&node, "luthier-fork").is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_spawner_is_replaced_and_its_pods_keep_running() {
    let node = TestNode::new();
    let first = Pod::new(&node, |c| c).await;
    let container = first.start(idle()).await.unwrap();
    let spawner = processes(&node, "luthier-fork").remove(0);
    let group = cgroup_of(&spawner);
    let pid = spawner
        .file_name()
        .unwrap()
        .to_str()
        .unwrap()
        .parse()
        .unwrap();
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL).unwrap();
    while !fs::read_to_string(spawner.join("stat"))
        .unwrap()
        .contains(") Z ")
    {
        tokio::task::yield_now().await;
    }
    let second = luthier_runtime::SandboxConfig::new("second", 0u32);
    first.runtime.create_sandbox(&second).await.unwrap();
    let shims = processes(&node, "luthier-shim");
    assert_eq!(
        Vec::from_iter(shims.iter().map(|shim| cgroup_of(shim))),
        [&*group; 2]
    );
    assert_eq!(first.exec(&container, "echo on", false).await.trim(), "on");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mounted_image_is_read_only_and_keeps_its_layers_until_the_mount_point_is_removed() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let (images, target) = (runtime.images().unwrap(), node.dir.path().join("volume"));
    let image = images.status("busybox:test").await.unwrap().unwrap();
    assert!(image.pinned);
    fs::remove_file(node.options().archives.join("busybox.tar")).unwrap();
    fs::create_dir(&target).unwrap();
    images.mount(&image.id, &target).await.unwrap();
    images.remove(&image.id).await.unwrap();
    let again = images.mount(&image.id, &target).await;
    let present = ["etc/passwd", "new", "old"].map(|name| target.join(name).exists());
    let written = fs::write(target.join("new"), "other");
    nix::mount::umount2(&target, nix::mount::MntFlags::MNT_DETACH).unwrap();
    again.unwrap();
    assert_eq!(present, [true, true, false]);
    assert_eq!(
        written.unwrap_err().kind(),
        std::io::ErrorKind::ReadOnlyFilesystem
    );
    fs::remove_dir(target).unwrap();
    drop((runtime, node.open().await));
    for name in ["layers", "volumes"] {
        assert_eq!(
            fs::read_dir(node.options().data_dir.join(name))
                .unwrap()
                .count(),
            0,
            "{name}"
        );
    }
}
