//! CSI volumes on a real node, with a driver that makes real mounts and checks the order of calls.

mod attacher;
mod driver;
mod files;
mod lab;

use crate::wait::{check, eventually, within};
use lab::Lab;
use luthier::env::Rng;
use luthier_lab::{output, require};
use serde_json::json;
use std::{
    fs::{self, File},
    os::unix::fs::symlink,
    path::Path,
    process::Command,
    time::Duration,
};

/// The driver's delay before an operation and after it, while a test kills.
const CALL_DELAY_MILLIS: u64 = 40;

#[test]
fn pods_share_a_volume_that_is_attached_and_staged_once() {
    let lab = Lab::start(1);
    lab.add_volume("disk", "Filesystem");
    lab.add_pod("writer", "disk", "echo hello > /data/file");
    lab.await_output("writer", "cat /data/file", "hello\n");
    lab.add_pod("reader", "disk", "true");
    lab.await_output("reader", "cat /data/file", "hello\n");
    let drivers = "kubectl get csinode node-0 -o 'jsonpath={..nodeID} {..allocatable.count}'";
    assert_eq!(lab.sh(drivers), "machine 16");

    lab.sh("kubectl delete pod writer");
    lab.await_output("reader", "cat /data/file", "hello\n");
    lab.assert_clean_removal();

    let calls = lab.files.read("done").replace(" disk\n", " ");
    let expected = "attach stage publish publish unpublish unpublish unstage detach ";
    assert_eq!(calls, expected);
    let file = lab.files.volume("disk").join("file");
    assert_eq!(fs::read_to_string(file).unwrap(), "hello\n");
}

#[test]
fn inherited_volume_is_neither_attached_nor_mounted_until_its_label_is_removed() {
    let lab = Lab::start(1);
    lab.add_volume("disk", "Filesystem");
    lab.sh("kubectl label pv disk luthier.dev/inherited=true");

    lab.add_pod("user", "disk", "echo hello > /data/file");

    let remedy = "kubectl label persistentvolumes disk luthier.dev/inherited-";
    eventually("the pod's event has the remedy", || {
        check(lab.mount_failures("user"), |text| text.contains(remedy))
    });
    assert_eq!(lab.files.read("begun"), "");
    lab.sh(remedy);
    lab.await_output("user", "cat /data/file", "hello\n");
    lab.assert_clean_removal();
}

#[test]
fn inline_volume_is_published_with_its_attributes_and_without_an_attachment() {
    let lab = Lab::start(1);
    let source =
        json!({ "csi": { "driver": driver::NAME, "volumeAttributes": { "greeting": "hi" } } });
    let usage = json!({ "volumeMounts": [{ "name": "data", "mountPath": "/data" }] });
    lab.add_pod_with("inline", source, usage, "true");
    lab.await_output("inline", "cat /data/greeting", "hi");
    lab.assert_clean_removal();

    let calls = lab.files.read("done");
    let methods = Vec::from_iter(calls.lines().filter_map(|call| call.split(' ').next()));
    assert_eq!(methods, ["publish", "unpublish"]);
}

/// Links `link` to a new loop device on `image`. The kernel frees the device when the result is
/// closed, also if the test is killed.
fn loop_device(image: &Path, link: &Path) -> File {
    let losetup = require::program("losetup");
    let attached = output(Command::new(&losetup).args(["--find", "--show"]).arg(image));
    let device = attached.unwrap().trim().to_owned();
    let open = File::open(&device);
    output(Command::new(losetup).args(["--detach", &device])).unwrap();
    symlink(device, link).unwrap();
    open.unwrap()
}

#[test]
fn block_volume_is_a_device_in_the_container() {
    let lab = Lab::start(1);
    lab.add_volume("raw", "Block");
    let image = lab.files.volume("raw").join("image");
    fs::write(&image, vec![0; 1 << 20]).unwrap();
    let _device = loop_device(&image, &image.with_file_name("device"));

    let source = json!({ "persistentVolumeClaim": { "claimName": "raw" } });
    let usage = json!({ "volumeDevices": [{ "name": "data", "devicePath": "/dev/xvda" }] });
    let script = "test -b /dev/xvda; echo sector | dd of=/dev/xvda conv=fsync; echo ok > /tmp/done";
    lab.add_pod_with("raw", source, usage, script);
    lab.await_output("raw", "cat /tmp/done", "ok\n");
    lab.assert_clean_removal();
    assert!(fs::read(image).unwrap().starts_with(b"sector\n"));
}

#[test]
fn node_expands_a_mounted_volume_after_the_resizer() {
    let lab = Lab::start(1);
    lab.add_volume("disk", "Filesystem");
    lab.add_pod("user", "disk", "echo hello > /data/file");
    lab.await_output("user", "cat /data/file", "hello\n");

    // The user's request, then the writes of `external-resizer`.
    let size = json!({ "storage": "2Gi" });
    let request = json!({ "spec": { "resources": { "requests": size } } });
    let capacity = json!({ "spec": { "capacity": size } });
    let pending = json!({ "status": {
        "allocatedResources": size,
        "allocatedResourceStatuses": { "storage": "NodeResizePending" },
        "conditions": [{ "type": "FileSystemResizePending", "status": "True" }],
    } });
    // A change of the pod makes the node look at its claims before the next periodic sync.
    lab.sh(&format!(
        "kubectl patch pvc disk --type merge -p '{request}'
         kubectl patch pv disk --type merge -p '{capacity}'
         kubectl patch pvc disk --subresource status --type merge -p '{pending}'
         kubectl annotate pod user resized=yes
         kubectl wait pvc/disk --for=jsonpath={{.status.capacity.storage}}=2Gi --timeout 150s"
    ));

    assert_eq!(lab.files.read("size-disk"), format!("{}\n", 2_u64 << 30));
    let unfinished = "{.status.conditions}{.status.allocatedResourceStatuses}";
    assert_eq!(
        lab.sh(&format!("kubectl get pvc disk -o jsonpath={unfinished}")),
        ""
    );
    lab.assert_clean_removal();
}

#[test]
fn down_unpublishes_and_unstages_after_the_exit_of_the_pod_on_a_running_or_killed_node() {
    let mut lab = Lab::start(1);
    lab.add_volume("disk", "Filesystem");
    let script = "trap 'echo end >> /data/file; exit' TERM; echo start >> /data/file";
    lab.add_pod("user", "disk", script);
    let down = format!("luthier down -d {}", lab.cluster.data_dir(0).display());

    lab.await_output("user", "cat /data/file", "start\n");
    lab.on_host(0, &down);
    lab.testbed.cluster.kill(0);
    lab.testbed.cluster.start_all(&[]).unwrap();

    lab.await_output("user", "cat /data/file", "start\nend\nstart\n");
    lab.testbed.cluster.kill(0);
    lab.on_host(0, &down);

    let calls = lab.files.read("done").replace(" disk\n", " ");
    let run = "stage publish unpublish unstage ";
    assert_eq!(calls, format!("attach {run}{run}"));
    assert_eq!(
        lab.files.read("volumes/disk/file"),
        "start\nend\n".repeat(2)
    );
    assert_eq!(lab.files.read("violations"), "");
}

#[test]
fn volume_is_staged_and_published_again_after_a_reboot() {
    let mut lab = Lab::start(1);
    lab.add_volume("disk", "Filesystem");
    lab.add_pod("user", "disk", "echo start >> /data/file");
    lab.await_output("user", "cat /data/file", "start\n");

    // The node comes up before its driver, and must not give the pod an empty directory.
    lab.kill_driver();
    lab.testbed.cluster.power_cycle(0).unwrap();
    lab.testbed.cluster.start_all(&[]).unwrap();
    eventually("the pod names the missing driver", || {
        check(lab.mount_failures("user"), |text| {
            text.contains(driver::NAME)
        })
    });
    lab.start_driver();

    lab.await_output("user", "cat /data/file", "start\nstart\n");
    assert_eq!(lab.files.count("done", "attach", "disk"), 1);
    lab.assert_clean_removal();
}

#[test]
fn driver_that_hangs_or_fails_affects_only_the_pods_of_that_volume() {
    let lab = Lab::start(1);
    lab.files.set_fault("stage", "hung", "hang");
    lab.files.set_fault("publish", "broken", "fail");
    for name in ["hung", "broken"] {
        lab.add_volume(name, "Filesystem");
        lab.add_pod(name, name, "echo ok > /data/file");
    }
    await_call(&lab, "stage", "hung", 0);
    eventually("the pod has the driver's error", || {
        check(lab.mount_failures("broken"), |text| {
            text.contains("the disk is on fire")
        })
    });

    lab.add_volume("sound", "Filesystem");
    lab.add_pod("sound", "sound", "echo ok > /data/file");
    lab.await_output("sound", "cat /data/file", "ok\n");
    lab.sh("kubectl delete pod sound --timeout 1m");
    let phases = lab.sh("kubectl get pods -o jsonpath={..phase}");
    assert_eq!(phases, "Pending Pending");
    eventually("the pod names the slow driver", || {
        check(lab.mount_failures("hung"), |text| {
            text.contains(driver::NAME)
        })
    });

    lab.files.set_fault("stage", "hung", "");
    lab.files.set_fault("publish", "broken", "");
    for name in ["hung", "broken"] {
        lab.await_output(name, "cat /data/file", "ok\n");
    }
    lab.assert_clean_removal();
}

#[test]
fn agent_or_driver_killed_at_4_moments_loses_no_data_and_leaves_no_mount() {
    kill_during_calls(4);
}

mod large {
    use super::*;

    #[test]
    fn agent_or_driver_killed_at_50_moments_loses_no_data_and_leaves_no_mount() {
        kill_during_calls(50);
    }

    #[test]
    fn pod_reports_a_call_that_hangs_beyond_its_timeout() {
        let lab = Lab::start(1);
        lab.files.set_fault("stage", "hung", "hang");
        lab.add_volume("hung", "Filesystem");
        lab.add_pod("hung", "hung", "true");
        within(
            Duration::from_secs(180),
            "the pod reports the timeout",
            || {
                check(lab.mount_failures("hung"), |text| {
                    text.contains("DeadlineExceeded")
                })
            },
        );

        // The call may have had an effect, so it is undone.
        lab.files.set_fault("stage", "hung", "");
        lab.assert_clean_removal();
        assert_ne!(lab.files.count("done", "unstage", "hung"), 0);
    }
}

/// Waits until the driver has received more than `earlier` calls of a method for a volume. It polls
/// often, so that the call is still running when it returns.
fn await_call(lab: &Lab, method: &str, volume: &str, earlier: usize) {
    crate::wait::promptly(&format!("a call to {method} {volume}"), || {
        let calls = lab.files.count("begun", method, volume);
        if calls == earlier { Err(calls) } else { Ok(()) }
    });
}

/// In each round, a pod writes a file and is deleted, and the agent or the driver is killed at a
/// random moment of one call, or just after it.
#[expect(clippy::disallowed_methods, reason = "kills come at random real times")]
fn kill_during_calls(rounds: usize) {
    let mut lab = Lab::start(2);
    lab.add_volume("disk", "Filesystem");
    lab.files.set_delay(CALL_DELAY_MILLIS);
    let seed = u64::from(std::process::id());
    println!("seed {seed}");
    let mut rng = Rng::new(seed);

    for round in 0..rounds {
        let method = ["stage", "publish", "unpublish", "unstage"][round % 4];
        let is_agent = rng.below(2) == 0;
        let pause = Duration::from_millis(rng.below(3 * CALL_DELAY_MILLIS));
        println!("round {round}: {pause:?} into {method}, agent: {is_agent}");
        let earlier = lab.files.count("begun", method, "disk");
        let kill = |lab: &mut Lab| {
            await_call(lab, method, "disk", earlier);
            std::thread::sleep(pause);
            if is_agent {
                let host = lab.host;
                lab.testbed.cluster.kill(host);
                lab.testbed.cluster.start(host, &[]).unwrap();
            } else {
                lab.kill_driver();
                lab.start_driver();
            }
        };

        let pod = format!("round-{round}");
        let is_removal = method.starts_with("un");
        lab.add_pod(&pod, "disk", &format!("echo {round} >> /data/log"));
        if !is_removal {
            kill(&mut lab);
        }
        let written = String::from_iter((0..=round).map(|n| format!("{n}\n")));
        // A container whose start was cut short runs again.
        lab.await_output(&pod, "uniq /data/log", &written);

        lab.sh(&format!("kubectl delete pod {pod} --wait=false"));
        if is_removal {
            kill(&mut lab);
        }
        lab.assert_clean_removal();
    }

    let log = fs::read_to_string(lab.files.volume("disk").join("log")).unwrap();
    let mut lines = Vec::from_iter(log.lines());
    lines.dedup();
    assert_eq!(lines.len(), rounds);
}
