//! Applications that were not written for Luthier: Helm's starter chart, nginx and Redis.

use crate::testbed::Testbed;
use luthier_lab::{Image, require};
use std::fs;

/// The programs that [`run_web_and_redis`] needs.
pub(crate) const PROGRAMS: &[&str] = &["nginx", "redis-cli", "redis-check-rdb"];

pub(crate) fn nginx(page: &str) -> Image {
    let config = "
        daemon off; user nobody nogroup; pid /tmp/nginx.pid; error_log /dev/stderr;
        events {}
        http { access_log /dev/stdout; server { listen 80; root /usr/share/nginx/html; } }";
    let image = Image::busybox().unwrap().with_program("nginx").unwrap();
    image
        .with_file("/etc/nginx/nginx.conf", config)
        .with_file("/var/lib/nginx/.keep", "")
        .with_file("/usr/share/nginx/html/index.html", page)
        .with_command(&["nginx"])
}

#[test]
fn helm_starter_chart_installs_tests_upgrades_and_rolls_back() {
    let mut testbed = Testbed::new(1, &["nginx"]);
    testbed.push("nginx:one", &nginx("one"));
    testbed.push("nginx:two", &nginx("two"));
    testbed.cluster.start_all(&[]).unwrap();
    let page = || {
        // `--wait` returns while the pods of the previous revision are still terminating.
        testbed.sh("until [ $(kubectl get pods -l pod-template-hash -o name | wc -l) = 1 ]; do sleep 0.5; done");
        testbed.sh("kubectl exec deployment/web-chart -- wget -qO- http://web-chart")
    };

    testbed
        .sh("helm create chart && helm install web chart --set image.tag=one --wait --timeout 2m");
    assert!(testbed.sh("helm test web").contains("Succeeded"));
    assert_eq!(page(), "one");
    testbed.sh("helm upgrade web chart --set image.tag=two --wait --timeout 2m");
    assert_eq!(page(), "two");
    testbed.sh("helm rollback web 1 --wait --timeout 2m");
    assert_eq!(page(), "one");
}

const WEB_AND_REDIS: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      nodeSelector: { kubernetes.io/hostname: node-0 }
      containers:
      - { name: nginx, image: 'nginx:1', readinessProbe: { httpGet: { port: 80 }, periodSeconds: 1 } }
---
apiVersion: v1
kind: Service
metadata: { name: web }
spec: { selector: { app: web }, ports: [{ port: 80 }] }
---
apiVersion: v1
kind: Service
metadata: { name: redis }
spec: { clusterIP: None, selector: { app: redis }, ports: [{ port: 6379 }] }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: redis }
spec:
  serviceName: redis
  selector: { matchLabels: { app: redis } }
  template:
    metadata: { labels: { app: redis } }
    spec:
      nodeSelector: { kubernetes.io/hostname: node-1 }
      securityContext: { runAsUser: 999, runAsGroup: 999 }
      containers:
      - name: redis
        image: redis:7
        command: [redis-server, --dir, /data, --appendonly, 'yes', --protected-mode, 'no']
        readinessProbe: { tcpSocket: { port: 6379 }, periodSeconds: 1 }
        volumeMounts: [{ name: data, mountPath: /data }]
  volumeClaimTemplates:
  - metadata: { name: data }
    spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Gi } } }
";

#[test]
fn nginx_and_redis_find_each_other_by_name_and_redis_keeps_its_data() {
    let mut testbed = Testbed::new(2, PROGRAMS);
    run_web_and_redis(&mut testbed);
}

/// Starts the two nodes of `testbed`, and runs and checks the application on them.
pub(crate) fn run_web_and_redis(testbed: &mut Testbed) {
    // Debian's redis-server is this program under another name.
    let server = fs::read(require::program("redis-check-rdb")).unwrap();
    let redis = Image::busybox().unwrap().with_program("redis-check-rdb");
    let redis = redis.unwrap().with_file("/bin/redis-server", server);
    testbed.push("redis:7", &redis);
    testbed.push(
        "nginx:1",
        &nginx("hello").with_program("redis-cli").unwrap(),
    );
    testbed.cluster.start_all(&[]).unwrap();
    let redis = |command: &str| {
        testbed.sh("kubectl wait --for=create pod/redis-0 && kubectl wait --for=condition=Ready pod/redis-0 --timeout 2m");
        let cli = "kubectl exec deployment/web -- redis-cli -h redis-0.redis";
        // The name appears once the endpoint has reached the node.
        testbed.sh(&format!("until {cli} ping; do sleep 0.5; done"));
        testbed.sh(&format!("{cli} {command}"))
    };

    testbed.apply(WEB_AND_REDIS);
    testbed.sh("kubectl rollout status deployment/web --timeout 2m");
    assert_eq!(redis("set greeting kept"), "OK\n");
    let fetch = "kubectl exec redis-0 -- wget -qO- http://web.default.svc.cluster.local";
    assert_eq!(testbed.sh(fetch), "hello");
    testbed.sh("kubectl delete pod redis-0");
    assert_eq!(redis("get greeting"), "kept\n");
}
