//! A node inside a container, whose data directory is on overlayfs.

use super::{Machines, PAGE};
use crate::applications::nginx;
use luthier_lab::Topology;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use std::fs;
use tempfile::TempDir;

/// One machine with overlayfs at its data directory.
struct InContainer {
    machines: Machines,
    _layers: TempDir,
}

impl InContainer {
    fn new() -> Self {
        let machines = Machines::new(1, Topology::Link, &[]);
        let layers = TempDir::new().unwrap();
        let options = ["lowerdir", "upperdir", "workdir"].map(|name| {
            let path = layers.path().join(name);
            fs::create_dir(&path).unwrap();
            format!("{name}={}", path.display())
        });

        let data_dir = machines.cluster.data_dir(0);
        fs::create_dir_all(&data_dir).unwrap();
        let kind = Some("overlay");
        mount(
            kind,
            &data_dir,
            kind,
            MsFlags::empty(),
            Some(&*options.join(",")),
        )
        .unwrap();
        Self {
            machines,
            _layers: layers,
        }
    }
}

impl Drop for InContainer {
    fn drop(&mut self) {
        // `down` needs the data directory
        if let Err(why) = self.machines.cluster.down(0) {
            eprintln!("{why}");
        }
        umount2(&self.machines.cluster.data_dir(0), MntFlags::MNT_DETACH).unwrap();
    }
}

#[test]
fn application_works_and_an_images_volume_is_limited_on_overlayfs() {
    let mut container = InContainer::new();
    let machines = &mut container.machines;
    let image = nginx(PAGE)
        .with_file("/cache/package", "")
        .with_file("/data/seed", "");
    let image = image.with_deletion("/cache/package").with_volume("/data");
    machines.push("nginx:latest", &image);

    machines.start_all();
    machines.file(
        "filler.yaml",
        "apiVersion: v1
kind: Pod
metadata: {name: filler}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: nginx
    command: [sh, -c, 'head -c 3000000 /dev/zero >/data/fill; sleep 1000']
    securityContext: {readOnlyRootFilesystem: true}
    resources: {limits: {ephemeral-storage: 2Mi}}
",
    );
    machines.kubectl("wait --for=create serviceaccount/default --timeout=2m");
    machines.kubectl("apply -f filler.yaml");
    machines.kubectl("wait pod/filler --for=jsonpath={.status.reason}=Evicted --timeout=2m");
    machines.kubectl("delete pod filler");
    machines.deploy();

    machines.assert_application_works();
    let files = machines.kubectl("exec deployment/web -- find /cache /data -type f");
    assert_eq!(files.trim(), "/data/seed");
}
