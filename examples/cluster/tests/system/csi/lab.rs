//! A cluster whose last node runs the test driver.

use super::{driver, files::Files};
use crate::{
    testbed::Testbed,
    wait::{check, eventually},
};
use luthier_lab::Daemon;
use serde_json::{Value, json};
use std::{env, fs, ops::Deref, os::unix::fs::symlink, thread};

/// The variable that makes a test's process the driver, with the directory of its files.
const DRIVER_FILES: &str = "LUTHIER_TEST_CSI_DRIVER";

#[derive(Debug)]
pub(super) struct Lab {
    driver: Option<Daemon>,
    pub(super) testbed: Testbed,
    pub(super) files: Files,
    /// The host of the driver and of all pods.
    pub(super) host: usize,
}

impl Lab {
    /// Starts the cluster and the driver. The driver is the same test in another process, where
    /// this call never returns.
    pub(super) fn start(hosts: usize) -> Self {
        if let Some(directory) = env::var_os(DRIVER_FILES) {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_all().build().unwrap();
            runtime.block_on(driver::run(Files(directory.into())));
            unreachable!("the driver runs until it is killed");
        }

        let mut testbed = Testbed::new(hosts, &[]);
        testbed.cluster.use_standard_paths().unwrap();
        testbed.cluster.start_all(&[]).unwrap();
        let files = Files(testbed.path().join("driver"));
        fs::create_dir(&files.0).unwrap();
        symlink(testbed.cluster.kubeconfig(), files.path("kubeconfig")).unwrap();

        let mut lab = Self {
            driver: None,
            testbed,
            files,
            host: hosts - 1,
        };
        let spec =
            json!({ "podInfoOnMount": true, "volumeLifecycleModes": ["Persistent", "Ephemeral"] });
        lab.create("storage.k8s.io/v1", "CSIDriver", driver::NAME, spec);
        lab.sh("kubectl wait --for=create serviceaccount/default --timeout 1m");
        lab.start_driver();
        lab
    }

    pub(super) fn start_driver(&mut self) {
        let mut command = self.testbed.cluster.network.command(self.host);
        command.arg(env::current_exe().unwrap());
        command.args(["--nocapture", "--exact", thread::current().name().unwrap()]);
        command.env(DRIVER_FILES, &self.files.0);
        let daemon = Daemon::start(command, &self.files.path("log"), driver::READY);
        self.driver = Some(daemon.unwrap());
    }

    /// Kills the driver with SIGKILL, which leaves its socket and its mounts.
    pub(super) fn kill_driver(&mut self) {
        self.driver = None;
    }

    fn create(&self, version: &str, kind: &str, name: &str, spec: Value) {
        self.apply(&object(version, kind, name, spec).to_string());
    }

    /// Creates a volume of 1 GiB and a claim for it. The handle and both names are `name`.
    pub(super) fn add_volume(&self, name: &str, mode: &str) {
        fs::create_dir_all(self.files.volume(name)).unwrap();
        let size = json!({ "storage": "1Gi" });
        let common = json!({ "accessModes": ["ReadWriteOnce"], "volumeMode": mode, "storageClassName": "test" });

        let mut volume = common.clone();
        volume["capacity"] = size.clone();
        volume["csi"] = json!({ "driver": driver::NAME, "volumeHandle": name });
        let mut claim = common;
        claim["resources"] = json!({ "requests": size });
        claim["volumeName"] = name.into();
        let class = json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": { "name": "test" },
            "provisioner": driver::NAME, "allowVolumeExpansion": true,
        });
        let volume = object("v1", "PersistentVolume", name, volume);
        let claim = object("v1", "PersistentVolumeClaim", name, claim);
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": [class, volume, claim] });
        self.apply(&list.to_string());
    }

    /// Creates a pod that runs `script` with a claim at `/data`, and then waits to be stopped.
    pub(super) fn add_pod(&self, name: &str, claim: &str, script: &str) {
        let source = json!({ "persistentVolumeClaim": { "claimName": claim } });
        let usage = json!({ "volumeMounts": [{ "name": "data", "mountPath": "/data" }] });
        self.add_pod_with(name, source, usage, script);
    }

    /// Completes the volume `data` and a container, and creates a pod with them.
    pub(super) fn add_pod_with(
        &self,
        name: &str,
        mut volume: Value,
        mut container: Value,
        script: &str,
    ) {
        volume["name"] = "data".into();
        container["name"] = "main".into();
        container["image"] = "busybox".into();
        let script = format!("trap exit TERM; {script}; sleep 10000 & wait");
        container["command"] = json!(["sh", "-ec", script]);
        let spec = json!({
            "nodeName": format!("node-{}", self.host), "terminationGracePeriodSeconds": 1,
            "volumes": [volume], "containers": [container],
        });
        self.create("v1", "Pod", name, spec);
    }

    /// Waits until a command in a pod prints `expected`.
    #[track_caller]
    pub(super) fn await_output(&self, pod: &str, command: &str, expected: &str) {
        let script = format!("kubectl exec {pod} -- {command} 2>&1 || kubectl describe pod {pod}");
        eventually(&format!("{pod} prints {expected:?}"), || {
            check(self.sh(&script), |output| output == expected)
        });
    }

    /// Returns the messages of a pod's events with the reason `FailedMount`.
    pub(super) fn mount_failures(&self, pod: &str) -> String {
        let selector = format!("involvedObject.name={pod},reason=FailedMount");
        self.sh(&format!(
            "kubectl get events --field-selector {selector} -o jsonpath={{..message}}"
        ))
    }

    /// Deletes all pods, and checks that no attachment, mount or directory of a CSI volume remains
    /// and that all calls came in order.
    #[track_caller]
    pub(super) fn assert_clean_removal(&self) {
        self.sh("kubectl delete pods --all --timeout 2m");
        let on_node = "grep kubernetes.io.csi /proc/self/mountinfo || true
            find /var/lib/kubelet/ -path '*kubernetes.io?csi/*' \\
                \\( -name mount -o -name globalmount -o -name vol_data.json \\) 2>/dev/null || true";
        let in_api = "kubectl get volumeattachments -o name
            kubectl get nodes -o jsonpath={..volumesInUse}{..volumesAttached}";
        eventually("nothing of the volumes remains", || {
            let remains = self.on_host(self.host, on_node) + &self.sh(in_api);
            check(remains, str::is_empty)
        });
        assert_eq!(self.files.read("violations"), "");
    }
}

fn object(version: &str, kind: &str, name: &str, spec: Value) -> Value {
    json!({ "apiVersion": version, "kind": kind, "metadata": { "name": name }, "spec": spec })
}

impl Deref for Lab {
    type Target = Testbed;

    fn deref(&self) -> &Testbed {
        &self.testbed
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if thread::panicking() {
            for log in ["begun", "done", "violations"] {
                eprintln!("{log}:\n{}", self.files.read(log));
            }
        }
    }
}
