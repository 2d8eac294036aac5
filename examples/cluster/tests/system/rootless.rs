//! Containers for a user who is not root, on a machine that the test has made.

mod isolation;
mod lifecycle;
mod named;
mod network;
mod prerequisites;

use crate::{
    testbed::Testbed,
    wait::{check, eventually},
};
use luthier_lab::{Topology, output};
use std::ops::{Deref, DerefMut};

/// The node's data directory as its user sees it.
const DATA: &str = "/var/lib/lab/node-0";

/// One host with an ordinary user, who runs its server. Scripts of the sandbox run on another.
#[derive(Debug)]
struct Workstation(Testbed);

impl Workstation {
    /// Starts no node. Requires root and `programs`.
    fn new(programs: &[&str]) -> Self {
        let programs = [&["newuidmap", "pasta", "slirp4netns"], programs].concat();
        let mut testbed = Testbed::with(1, Topology::Link, &programs);
        testbed.cluster.run_without_root().unwrap();
        Self(testbed)
    }

    /// Starts the server, and waits until its node is Ready.
    fn start(&mut self, flags: &[&str]) {
        self.cluster.start_all(flags).unwrap();
        self.sh("kubectl wait --for=create serviceaccount/default");
    }

    /// Makes the host lack installed programs.
    fn hide(&self, programs: &str) {
        self.on_host(
            0,
            &format!("for at in $(type -P {programs}); do mount --bind /dev/null $at; done"),
        );
    }

    /// Runs a script as the user, and returns its standard output. Panics if it fails.
    fn as_user(&self, script: &str) -> String {
        let mut command = self.cluster.user_command();
        output(command.args(["bash", "-euo", "pipefail", "-c", script])).unwrap()
    }

    /// Starts a busybox that only waits. `spec` and `container` are further fields in YAML's flow
    /// style, each with a comma at its end.
    fn run_pod(&self, name: &str, spec: &str, container: &str) {
        self.apply(&format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{{spec}
              terminationGracePeriodSeconds: 0,
              containers: [{{{container} name: main, image: busybox, command: [sleep, '1000']}}]}}}}"
        ));
        self.await_ready(name);
    }

    /// Starts a pod whose `host:` program runs a script. `kubectl run` refuses such an image.
    fn run_program(&self, name: &str, script: &str) {
        self.apply(&format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{
              containers: [{{name: main, image: 'host:/bin/sh', args: [-c, '{script}']}}]}}}}"
        ));
        self.await_ready(name);
    }

    fn await_ready(&self, pod: &str) {
        self.sh(&format!(
            "kubectl wait --for=condition=Ready pod/{pod} --timeout=1m"
        ));
    }

    /// Runs a script in a pod. Returns its output and errors, whether or not it fails.
    fn in_pod(&self, pod: &str, script: &str) -> String {
        self.file("pod.sh", script);
        self.sh(&format!(
            r#"kubectl exec {pod} -- sh -c "$(cat pod.sh)" 2>&1 || true"#
        ))
    }

    /// Waits until the output of a script in a pod contains `expected`.
    #[track_caller]
    fn await_in_pod(&self, pod: &str, script: &str, expected: &str) {
        eventually(script, || {
            check(self.in_pod(pod, script), |text| text.contains(expected))
        });
    }

    fn field(&self, object: &str, path: &str) -> String {
        self.sh(&format!("kubectl get {object} -o jsonpath='{path}'"))
    }

    /// Waits until the Node has a condition, and returns its message.
    fn condition(&self, kind: &str) -> String {
        let path = format!(r#"{{.status.conditions[?(@.type=="{kind}")].message}}"#);
        eventually(kind, || {
            check(self.field("node/node-0", &path), |text| !text.is_empty())
        })
    }
}

impl Drop for Workstation {
    /// Removes the clusters in the user's home, which a test that has failed leaves behind.
    fn drop(&mut self) {
        let down = "for dir in luthier-data .local/share/luthier; do
            [ ! -e $dir/namespaces ] || luthier down --max-grace-period 0 --data-dir $dir
        done
        luthier cluster list --quiet | xargs -r luthier cluster delete --max-grace-period 0";
        if let Err(why) = output(self.cluster.user_command().args(["sh", "-c", down])) {
            eprintln!("{why}");
        }
    }
}

impl Deref for Workstation {
    type Target = Testbed;

    fn deref(&self) -> &Testbed {
        &self.0
    }
}

impl DerefMut for Workstation {
    fn deref_mut(&mut self) -> &mut Testbed {
        &mut self.0
    }
}
