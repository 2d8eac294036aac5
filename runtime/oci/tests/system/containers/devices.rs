//! CDI devices, and device nodes at any path.

use super::{
    TestNode,
    confinement::assert_output,
    image_with,
    pod::{Pod, idle, script, user},
};
use luthier_runtime::{ContainerConfig, Device, IdRange, Mount, Seccomp};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use serde_json::{Value, json};
use std::{fs, os::unix::fs::symlink};

/// Defines a CDI device with these edits, and requests it.
fn with_device(node: &TestNode, config: ContainerConfig, edits: Value) -> ContainerConfig {
    let devices = json!([{"name": "a", "containerEdits": edits}]);
    let spec = json!({"cdiVersion": "0.7.0", "kind": "v.io/gpu", "devices": devices});
    let directory = node.dir.path().join("cdi");
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("gpu.json"), spec.to_string()).unwrap();
    config.with_cdi_devices(["v.io/gpu=a".to_owned()])
}

fn hook(stage: &str, text: &str) -> Value {
    json!({"hookName": stage, "path": "/bin/sh", "args": ["sh", "-c", text]})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cdi_device_brings_its_variables_groups_nodes_and_mounts() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let library = node.dir.path().join("library");
    fs::write(&library, "driver").unwrap();
    let edits = json!({
        "env": ["GPU=a"],
        "additionalGids": [44],
        "deviceNodes": [
            {"path": "/dev/gpu", "hostPath": "/dev/zero", "fileMode": 0o600},
            {"path": "/opt/disk", "type": "b", "major": 120, "minor": 1, "uid": 5, "gid": 44},
        ],
        "mounts": [
            {"hostPath": library, "containerPath": "/lib/gpu", "options": ["ro", "nosuid", "bind"]},
            {"hostPath": "tmpfs", "containerPath": "/cache", "type": "tmpfs", "options": ["size=1m"]},
        ],
    });
    let config = idle().with_user(user(33));
    let config = config.with_env([("GPU".to_owned(), "none".to_owned())]);

    let text = "echo $GPU $(id -G) $(cat /lib/gpu) $(head -c 3 /dev/gpu | wc -c) \
        $(busybox stat -c '%t:%T,%a,%u:%g' /dev/gpu /opt/disk) \
        $(grep -cE ' /lib/gpu .* ro,nosuid| /cache tmpfs .*size=1024k' /proc/self/mounts)";
    let wanted = "a 34 44 50 driver 3 1:5,600,33:34 78:1,666,5:44 2";
    assert_output(&pod, with_device(&node, config, edits), text, wanted).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hooks_run_in_order_and_the_one_in_the_container_is_confined() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let record = node.dir.path().join("record");
    let note = |stage| hook(stage, &format!("echo {stage} >>{}", record.display()));
    // As NVIDIA's hook does, it finds the root file system through the state and `config.json`
    let link = r#"bundle=$(/bin/busybox sed 's/.*"bundle":"\([^"]*\)".*/\1/')
        root=$(/bin/busybox sed 's/.*"root":{[^}]*"path":"\([^"]*\)".*/\1/;t;d' $bundle/config.json)
        echo linked >"${root:?}/made""#;
    let edits = json!({"hooks": [
        note("poststop"),
        note("poststart"),
        hook("startContainer", "grep Seccomp: /proc/self/status | tr -dc 0-9 >/confined"),
        hook("createContainer", link),
        note("createContainer"),
        note("createRuntime"),
        note("prestart"),
    ]});

    let config = script("cat /made /confined").with_seccomp(Seccomp::RuntimeDefault);
    assert_eq!(
        pod.output(with_device(&node, config, edits)).await,
        "linked\n2"
    );
    let stages = fs::read_to_string(&record).unwrap().replace('\n', " ");
    assert_eq!(
        stages,
        "prestart createRuntime createContainer poststart poststop "
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hook_that_fails_or_hangs_keeps_only_its_container_from_running() {
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let with_hook = |hook: Value| with_device(&node, script("echo ran"), json!({"hooks": [hook]}));

    let mut hanging = hook("createRuntime", "exec /bin/busybox sleep 1000");
    hanging["timeout"] = 1.into();
    for faulty in [hook("createContainer", "exit 3"), hanging] {
        let error = pod.start(with_hook(faulty)).await.unwrap_err().to_string();
        assert!(error.contains("hook"), "{error}");
    }

    let output = pod
        .output(with_hook(hook("startContainer", "exit 3")))
        .await;
    assert_eq!(output, "startContainer hook /bin/sh: exit code 3");
    assert_eq!(pod.output(script("echo ran")).await, "ran");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn block_device_behind_a_link_can_be_opened_at_any_path() {
    for ids in [None, Some(IdRange::new(1 << 20, 65536))] {
        let node = TestNode::new();
        let pod = Pod::new(&node, |c| c.with_user_namespace(ids)).await;
        // No driver has these numbers, so an open that is allowed fails with ENXIO
        let [disk, link, volume] = ["disk", "link", "volume"].map(|n| node.dir.path().join(n));
        mknod(&disk, SFlag::S_IFBLK, Mode::S_IRWXU, makedev(120, 7)).unwrap();
        symlink(disk, &link).unwrap();
        fs::create_dir(&volume).unwrap();

        let devices = ["/dev/xvda", "/mnt/volume1", "/v/disk"].map(|path| Device {
            host_path: link.clone(),
            container_path: path.into(),
            permissions: "mrw".into(),
        });
        let text = "for d in /dev/xvda /mnt/volume1 /v/disk; do test -b $d && cat $d; done 2>&1 | \
            grep -c 'No such device or address'";
        let config = script(text).with_devices(devices).with_read_only_root(true);
        let config = config.with_mounts([Mount::new(&volume, "/v")]);
        assert_eq!(pod.output(config).await, "3", "{ids:?}");

        // The volume keeps a mount point, and no way to the device
        assert!(fs::metadata(volume.join("disk")).unwrap().is_file());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn device_in_dev_leaves_no_node_in_a_volume() {
    let node = TestNode::without_image();
    node.set_image(image_with(&[("link", b"->/dev/v")]));
    let pod = Pod::new(&node, |c| c).await;
    let volume = node.dir.path().join("volume");
    fs::create_dir(&volume).unwrap();

    let devices = ["/dev/v/disk", "/dev/shm/disk"].map(|path| Device {
        host_path: "/dev/zero".into(),
        container_path: path.into(),
        permissions: "rwm".into(),
    });
    let config = script("test -c /dev/v/disk && test -c /dev/shm/disk && echo devices");
    let config = config.with_mounts([Mount::new(&volume, "/link")]);
    assert_eq!(pod.output(config.with_devices(devices)).await, "devices");

    assert!(fs::metadata(volume.join("disk")).unwrap().is_file());
    let other = script("test -f /dev/shm/disk && echo file");
    assert_eq!(pod.output(other).await, "file");
}
