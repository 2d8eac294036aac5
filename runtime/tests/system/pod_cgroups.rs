//! The cgroups of pods in the machine's hierarchies.

use luthier_runtime::{
    Resources,
    cgroup::{CgroupDriver, PodCgroups},
};
use std::{fs, io};

fn limits() -> Resources {
    let mut limits = Resources::default();
    limits.cpu_shares = Some(1024);
    limits.cpu_quota = Some(50_000);
    limits.memory_limit = Some(64 << 20);
    limits.pids_limit = Some(10);
    limits
}

#[test]
fn pod_group_is_limited_updated_listed_and_removed_only_when_empty() {
    luthier_lab::require::root();
    let root = format!("luthier-test-{}", std::process::id());
    let groups = PodCgroups::open(CgroupDriver::Cgroupfs, &root).unwrap();
    let pod = "burstable/pod1-2";
    assert_eq!(groups.cri_parent(pod), format!("/{root}/{pod}"));
    groups.apply(pod, &limits()).unwrap();
    let mut update = Resources::default();
    update.pids_limit = Some(-1);
    groups.apply(pod, &update).unwrap();
    let group = groups.cgroup(pod);
    let read = |controller: &str, file: &str| {
        let hierarchy = group.mount_point_of(controller).unwrap();
        fs::read_to_string(hierarchy.join(group.name()).join(file))
    };
    let memory = read("memory", "memory.limit_in_bytes").or_else(|_| read("memory", "memory.max"));
    assert_eq!(memory.unwrap(), "67108864\n");
    assert_eq!(read("pids", "pids.max").unwrap(), "max\n");
    let mut child = std::process::Command::new("sleep")
        .arg("60")
        .spawn()
        .unwrap();
    group.join(child.id() as i32).unwrap();
    let busy = groups.remove(pod);
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!(busy.unwrap_err().kind(), io::ErrorKind::ResourceBusy);
    assert_eq!(groups.pods(), [pod]);
    groups.remove("").unwrap();
    for mount in luthier_fstree::MountTable::read().unwrap().mounts() {
        if mount.file_system.starts_with("cgroup") {
            let left = mount.point.join(&root);
            assert!(!left.exists(), "{}", left.display());
        }
    }
}
