//! Static pods, and the volumes and limits of pods as seen from inside real containers.

use crate::containers::{IMAGE, sandbox};

/// Defines `mirror`, which waits until the mirror pod has logged a word, and sets `$pod`.
const MIRROR: &str = r#"
mirror() {
    until pod=$(kubectl get pods -l app=static -o name) && kubectl logs "$pod" | grep -x "$1"; do
        sleep 0.2
    done
}"#;

fn static_pod(word: &str) -> String {
    format!(
        "
apiVersion: v1
kind: Pod
metadata: {{ name: web, labels: {{ app: static }} }}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - {{ name: main, image: '{IMAGE}', command: [sh, -c, 'echo {word}; exec sleep 1000'] }}
"
    )
}

#[test]
fn static_pod_follows_its_file_and_serves_logs_and_exec_through_its_mirror() {
    let sandbox = sandbox();
    let sh = |script: &str| sandbox.sh(&format!("{MIRROR}\n{script}"));
    sandbox.file("static/web.yaml", static_pod("first"));
    let flags = ["--pod-manifest-path", "static"];
    let mut up = sandbox.up(&flags);
    sh("mirror first; kubectl exec $pod -- touch /marker; kubectl delete $pod --wait=false");

    up.signal("KILL");
    up.wait();
    sandbox.file("static/web.yaml", &static_pod("second")[..60]);
    let _up = sandbox.up(&flags);
    sh("until kubectl get events | grep 'InvalidStaticPod.*web.yaml'; do sleep 0.5; done");
    sh("mirror first; kubectl exec $pod -- test -e /marker");

    sandbox.file("static/web.yaml", static_pod("second"));
    sh("mirror second; rm static/web.yaml; kubectl wait --for=delete $pod --timeout 60s");
}

#[test]
fn volumes_limits_resize_and_debug_target_take_effect_in_containers() {
    let sandbox = sandbox();
    let _up = sandbox.up(&["--pod-max-pids", "40"]);
    let manifest = format!(
        "
apiVersion: v1
kind: Pod
metadata: {{ name: a }}
spec:
  terminationGracePeriodSeconds: 0
  resources: {{ requests: {{ cpu: 10m, memory: 8Mi }}, limits: {{ cpu: 500m, memory: 64Mi }} }}
  volumes:
  - {{ name: image, image: {{ reference: '{IMAGE}' }} }}
  - {{ name: shared, emptyDir: {{}} }}
  initContainers:
  - name: init
    image: {IMAGE}
    command: [sh, -c, 'mkdir /v/m && mount -t tmpfs m /v/m && touch /v/m/propagated']
    securityContext: {{ privileged: true }}
    volumeMounts: [{{ name: shared, mountPath: /v, mountPropagation: Bidirectional }}]
  containers:
  - name: main
    image: {IMAGE}
    command: [sleep, '1234']
    volumeMounts:
    - {{ name: image, mountPath: /whole }}
    - {{ name: image, mountPath: /part, subPath: bin }}
    - {{ name: shared, mountPath: /v, mountPropagation: HostToContainer }}
"
    );
    sandbox.file("pod.yaml", manifest);
    sandbox
        .sh("kubectl apply -f pod.yaml; kubectl wait --for=condition=Ready pod/a --timeout 120s");
    let inside = |script: &str| format!("kubectl exec a -c main -- sh -c '{script}'");
    assert_eq!(
        sandbox.sh(&inside("/part/busybox cat /whole/in-the-image")),
        "yes\n"
    );
    assert!(
        sandbox
            .fails(&inside("touch /part/new"))
            .contains("Read-only")
    );

    assert_eq!(sandbox.sh(&inside("ls /v/m")), "propagated\n");

    for (cpu, mebibytes) in [("900m", 128), ("400m", 48)] {
        sandbox.sh(&format!(
            "kubectl patch pod a --subresource resize \
                 -p 'spec: {{resources: {{limits: {{cpu: {cpu}, memory: {mebibytes}Mi}}}}}}'
             kubectl wait pod/a --for=jsonpath={{.status.resources.limits.cpu}}={cpu} --timeout 60s"
        ));
        let limit = inside("cd /sys/fs/cgroup; cat memory.max || cat memory/memory.limit_in_bytes");
        assert_eq!(sandbox.sh(&limit), format!("{}\n", mebibytes << 20));
    }

    sandbox.sh(&format!(
        "kubectl debug a --profile baseline --image {IMAGE} --target main -c debug -- ps
         until kubectl logs a -c debug | grep 'sleep 1234'; do sleep 0.5; done"
    ));
    let forks = inside("for i in $(seq 50); do sleep 100 >&- 2>&- & done");
    assert!(sandbox.fails(&forks).contains("can't fork"));
    sandbox.sh("kubectl delete pod a; while grep \"$PWD/.*/pods/\" /proc/self/mountinfo; do sleep 0.2; done");
}
