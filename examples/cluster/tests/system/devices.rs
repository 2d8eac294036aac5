//! A device plugin, a DRA driver and a client of the pod resources API, against a real node.

use crate::{
    containers::{IMAGE, sandbox},
    testbed::Testbed,
    wait::{WAIT_TIMEOUT, check, eventually},
};
use futures::{StreamExt, stream};
use luthier::env::{Cancel, Env};
use luthier_lab::Daemon;
use luthier_plugins::{Client, DRA_PLUGIN, Plugin, Server, bind, messages};
use std::{
    collections::BTreeMap,
    fs,
    future::ready,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};
use tokio::runtime::Runtime;

const RESOURCE: &str = "example.com/widget";
const DRIVER: &str = "gpu.example.com";

// One message stands for all of its shape.
messages! {
    Strings {
        1 first: String [string],
        2 second: String [string],
        3 third: String [string],
    }
    PluginOptions {
        1 needs_pre_start: bool [bool],
    }
    Items {
        1 items: Vec<Strings> [message, repeated],
    }
    Allocated {
        1 containers: Vec<Edits> [message, repeated],
    }
    Edits {
        1 env: BTreeMap<String, String> [btree_map = "string, string"],
        3 devices: Vec<Strings> [message, repeated],
    }
    ClaimResults {
        1 by_uid: BTreeMap<String, Items> [btree_map = "string, message"],
    }
    PodList {
        1 pods: Vec<PodEntry> [message, repeated],
    }
    PodEntry {
        1 name: String [string],
        3 containers: Vec<ContainerEntry> [message, repeated],
    }
    ContainerEntry {
        2 devices: Vec<ResourceDevices> [message, repeated],
    }
    ResourceDevices {
        2 ids: Vec<String> [string, repeated],
    }
}

fn strings(first: &str, second: &str, third: &str) -> Strings {
    Strings {
        first: first.into(),
        second: second.into(),
        third: third.into(),
    }
}

/// The plugins of a node, which outlive its agent.
struct Plugins {
    runtime: Runtime,
    root: PathBuf,
    /// The calls to the DRA driver, and those of `PreStartContainer`.
    calls: Arc<Mutex<Vec<&'static str>>>,
}

impl Plugins {
    fn serve(&self, server: Server, socket: &Path) {
        let _entered = self.runtime.enter();
        let listener = eventually("the directory exists", || bind(socket));
        Env::real()
            .spawn("plugin", server.serve(listener, Cancel::new()))
            .detach();
    }

    /// Starts a plugin with two devices, each of which is `/dev/zero` under another name.
    fn start_device_plugin(&self, needs_pre_start: bool) {
        let directory = self.root.join("device-plugins");
        let kubelet = Client::new(Env::real(), directory.join("kubelet.sock"));
        eventually("the kubelet listens", || {
            self.runtime.block_on(kubelet.connect())
        });

        let calls = self.calls.clone();
        let server = Server::new(Env::real())
            .with_unary(
                "/v1beta1.DevicePlugin/GetDevicePluginOptions",
                move |(): ()| ready(Ok(PluginOptions { needs_pre_start })),
            )
            .with_unary(
                "/v1beta1.DevicePlugin/PreStartContainer",
                move |_: Strings| {
                    calls.lock().unwrap().push("PreStartContainer");
                    ready(Ok(()))
                },
            )
            .with_stream("/v1beta1.DevicePlugin/ListAndWatch", |(): ()| {
                let items = vec![strings("w0", "Healthy", ""), strings("w1", "Healthy", "")];
                stream::iter([Ok(Items { items })]).chain(stream::pending())
            })
            .with_unary("/v1beta1.DevicePlugin/Allocate", |request: Items| {
                let containers = vec![Edits {
                    env: [("WIDGET".to_owned(), request.items[0].first.clone())].into(),
                    devices: vec![strings("/dev/widget", "/dev/zero", "rw")],
                }];
                ready(Ok(Allocated { containers }))
            });
        self.serve(server, &directory.join("widget.sock"));

        let request = strings("v1beta1", "widget.sock", RESOURCE);
        let call = kubelet.call::<()>("/v1beta1.Registration/Register", &request, WAIT_TIMEOUT);
        self.runtime.block_on(call).unwrap();
    }

    fn start_dra_driver(&self) {
        let socket = self.root.join("plugins_registry/gpu.sock");
        let plugin = Plugin::new(DRIVER, &socket, &["v1.DRAPlugin"]);
        let mut server = Server::new(Env::real()).with_registration(DRA_PLUGIN, &plugin, drop);
        for method in [
            "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodePrepareResources",
            "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodeUnprepareResources",
        ] {
            let calls = self.calls.clone();
            server = server.with_unary(method, move |claims: Items| {
                calls
                    .lock()
                    .unwrap()
                    .push(method.rsplit('/').next().unwrap());
                let results = claims
                    .items
                    .into_iter()
                    .map(|claim| (claim.second, Items::default()));
                let by_uid = results.collect();
                ready(Ok(ClaimResults { by_uid }))
            });
        }
        self.serve(server, &socket);
    }

    /// Returns the first device of a pod, according to the pod resources API.
    fn device_of(&self, pod: &str) -> String {
        let client = Client::new(Env::real(), self.root.join("pod-resources/kubelet.sock"));
        let call = client.call::<PodList>("/v1.PodResourcesLister/List", &(), WAIT_TIMEOUT);
        let pods = self.runtime.block_on(call).unwrap().pods;
        let entry = pods.iter().find(|entry| entry.name == pod).unwrap();
        entry.containers[0].devices[0].ids[0].clone()
    }
}

fn pod(name: &str, claims: &str) -> String {
    format!(
        "
apiVersion: v1
kind: Pod
metadata: {{ name: {name} }}
spec:
  terminationGracePeriodSeconds: 0
  resourceClaims: [{claims}]
  containers:
  - name: main
    image: '{IMAGE}'
    command: [sh, -c, 'exec sleep 1000']
    resources: {{ limits: {{ {RESOURCE}: 1 }} }}
"
    )
}

const CLAIM: &str = "
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: { name: gpu }
spec: {}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: { name: gpus }
spec:
  driver: gpu.example.com
  allNodes: true
  pool: { name: all, generation: 1, resourceSliceCount: 1 }
  devices: [{ name: gpu-0 }]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: { name: gpu }
spec: { devices: { requests: [{ name: gpu, exactly: { deviceClassName: gpu } }] } }
";

#[test]
fn pods_get_devices_of_a_plugin_and_a_dra_driver_and_keep_them_across_a_restart() {
    let sandbox = sandbox();
    let mut up = sandbox.up(&[]);
    let plugins = Plugins {
        runtime: Runtime::new().unwrap(),
        root: sandbox.data().join("agent"),
        calls: Arc::default(),
    };
    let allocatable = r"kubectl get nodes -o jsonpath='{..allocatable.example\.com/widget}'";
    let until_allocatable = |count: &str| {
        eventually("the Node shows the devices", || {
            check(sandbox.sh(allocatable), |shown| shown == count)
        });
    };
    let run = |name: &str, claims: &str| {
        sandbox.file("pod.yaml", pod(name, claims));
        sandbox.sh(&format!(
            "kubectl apply -f pod.yaml >&2; kubectl wait --for=condition=Ready pod/{name} >&2
             kubectl exec {name} -- sh -c 'test -c /dev/widget && printf %s $WIDGET'"
        ))
    };

    plugins.start_device_plugin(false);
    plugins.start_dra_driver();
    until_allocatable("2");
    sandbox.file("claim.yaml", CLAIM);
    sandbox.sh("kubectl apply -f claim.yaml");
    assert_eq!(run("first", "{ name: gpu, resourceClaimName: gpu }"), "w0");
    assert_eq!(*plugins.calls.lock().unwrap(), ["NodePrepareResources"]);

    up.signal("KILL");
    up.wait();
    let _up = sandbox.up(&[]);
    until_allocatable("0");
    plugins.start_device_plugin(false);
    until_allocatable("2");
    assert_eq!(run("second", ""), "w1");
    assert_eq!(plugins.device_of("first"), "w0");
    let health = "kubectl get pod first -o jsonpath='{..allocatedResourcesStatus..health}'";
    eventually("the pod's status has the health", || {
        check(sandbox.sh(health), |shown| shown == "Healthy")
    });

    sandbox.sh("kubectl delete pod first");
    assert_eq!(run("third", ""), "w0");
    eventually("the claim is unprepared", || {
        let calls = plugins.calls.lock().unwrap().join(" ");
        check(calls, |calls| {
            calls == "NodePrepareResources NodeUnprepareResources"
        })
    });
}

/// A pod whose container notes each of its starts, and exits once when the file `exit` appears.
const EXITING_POD: &str = "
apiVersion: v1
kind: Pod
metadata: { name: user }
spec:
  terminationGracePeriodSeconds: 0
  volumes: [{ name: notes, hostPath: { path: 'NOTES' } }]
  containers:
  - name: main
    image: busybox
    imagePullPolicy: IfNotPresent
    command:
    - sh
    - -c
    - |
      [ -e /notes/exit ] && echo again >>/notes/starts && exec sleep 1000
      echo first >>/notes/starts
      until [ -e /notes/exit ]; do usleep 100000; done
    volumeMounts: [{ name: notes, mountPath: /notes }]
    resources: { limits: { example.com/widget: 1 } }
";

#[test]
fn agent_without_a_server_registers_a_plugin_and_restarts_the_container_that_needs_it() {
    let mut testbed = Testbed::new(2, &[]);
    testbed.cluster.start_all(&[]).unwrap();
    let plugins = Plugins {
        runtime: Runtime::new().unwrap(),
        root: testbed.cluster.data_dir(1).join("agent"),
        calls: Arc::default(),
    };
    let notes = testbed.path().join("notes");
    fs::create_dir(&notes).unwrap();
    let until_starts = |expected: &str| {
        eventually("the container starts", || {
            let starts = fs::read_to_string(notes.join("starts")).unwrap_or_default();
            check(starts, |starts| starts == expected)
        });
    };

    plugins.start_device_plugin(true);
    testbed.sh("kubectl wait --for=create serviceaccount/default --timeout 1m");
    testbed.apply(&EXITING_POD.replace("NOTES", notes.to_str().unwrap()));
    testbed.sh("kubectl wait --for=condition=Ready pod/user --timeout 2m");
    until_starts("first\n");

    let pid = testbed.cluster.pid(1).unwrap();
    let words = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap();
    let mut same_agent = testbed.cluster.network.command(1);
    same_agent.args(words.split_terminator('\0'));
    for host in [0, 1] {
        testbed.cluster.kill(host);
    }
    plugins.calls.lock().unwrap().clear();

    let agent = Daemon::start(same_agent, &testbed.path().join("offline.log"), "").unwrap();
    plugins.start_device_plugin(true);
    fs::write(notes.join("exit"), "").unwrap();
    until_starts("first\nagain\n");
    assert_eq!(*plugins.calls.lock().unwrap(), ["PreStartContainer"]);

    drop(agent);
    for host in [0, 1] {
        testbed.cluster.down(host).unwrap();
    }
}
