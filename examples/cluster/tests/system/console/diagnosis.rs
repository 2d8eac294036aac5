//! The way from a failure on the overview to its cause and its remedy.

use super::{Browser, Tour};
use crate::sandbox::Sandbox;
use luthier_lab::require;

const OBJECTS: &str = r#"
apiVersion: v1
kind: Pod
metadata: { name: worker }
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: host:/bin/sh
    command: [/bin/sh, -c, 'printf "\033[32mmode $MODE\033[0m\nother line\n"; exec sleep 600']
    resources: { requests: { cpu: 10m } }
    env:
    - { name: MODE, valueFrom: { configMapKeyRef: { name: settings, key: mode } } }
    - { name: PASSWORD, valueFrom: { secretKeyRef: { name: login, key: password } } }
---
{ apiVersion: v1, kind: Secret, metadata: { name: login }, stringData: { password: swordfish } }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  strategy: { type: Recreate }
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: host:/bin/sh
        command: [/bin/sh, -c, 'echo serving; exec sleep 600']
---
apiVersion: v1
kind: Service
metadata: { name: web }
spec: { selector: { app: web }, ports: [{ port: 80, targetPort: 8080 }] }
"#;

const BAD_RELEASE: &str = "
kubectl patch deployment web --patch '
spec:
  template:
    spec: { containers: [{ name: main, envFrom: [{ secretRef: { name: typo } }] }] }'
kubectl wait deployment/web --for=condition=Available=false --timeout=90s
";

#[test]
fn browser_finds_a_missing_config_map_and_rolls_a_bad_deployment_back() {
    let chromium = require::program("chromium");
    let sandbox = Sandbox::new();
    let _up = sandbox.up(&["--node-name", "one"]);
    sandbox.file("objects.yaml", OBJECTS);
    sandbox.sh("kubectl apply -f objects.yaml && kubectl rollout status deployment/web");
    let mut tour = Tour {
        browser: Browser::start(&chromium, sandbox.path()),
        sandbox: &sandbox,
    };
    tour.browser.open(sandbox.sh("luthier console").trim());

    tour.failing_pod_leads_to_its_missing_config_map();
    tour.secret_is_masked_until_it_is_shown();
    tour.bad_deployment_is_rolled_back();
    tour.log_is_coloured_searched_and_downloaded();
    tour.cluster_is_described();
    let problems = &tour.browser.problems;
    assert!(problems.is_empty(), "{problems:?}");
}

impl Tour<'_> {
    fn failing_pod_leads_to_its_missing_config_map(&mut self) {
        self.browser
            .until("document.querySelector('.pods .pod.bad[href$=worker]')");
        self.browser.screenshot("overview");
        self.browser.follow("1pod failing");
        self.browser.see("CreateContainerConfigError");
        self.browser.see("1–1 of 1");
        self.browser.screenshot("failing-pods");

        self.browser.follow("worker");
        self.browser.see("The ConfigMap settings does not exist");
        self.browser.screenshot("pod");
        self.browser.follow("settings");
        self.browser.see("This ConfigMap is missing");
        self.browser.screenshot("missing");

        self.browser.follow("Create this ConfigMap");
        let yaml = self
            .browser
            .evaluate("document.querySelector('textarea').value");
        let yaml = yaml.as_str().unwrap().replace("# KEY: value", "mode: fast");
        self.browser.fill("yaml", &yaml);
        self.browser.follow("Preview changes");
        self.browser.follow("Apply");
        self.browser.follow("Open settings");
        self.browser.see("fast");
        self.browser.screenshot("config-map");
    }

    fn secret_is_masked_until_it_is_shown(&mut self) {
        self.open("/r/pods/default/worker");
        self.browser.follow("login");
        self.browser.see("(hidden)");
        self.browser.screenshot("secret");
        let is_sent = "document.documentElement.outerHTML.includes('swordfish')";
        assert_eq!(self.browser.evaluate(is_sent), false);
        self.browser.follow("Show");
        self.browser.see("swordfish");

        // kubectl has repeated the value in an annotation.
        self.browser.follow("YAML");
        self.browser.see("last-applied-configuration");
        assert_eq!(self.browser.evaluate(is_sent), false);
    }

    fn bad_deployment_is_rolled_back(&mut self) {
        self.sandbox.sh(BAD_RELEASE);
        self.open("/r/deployments.apps?state=failing");
        self.browser.follow("web");
        self.browser.see("The Secret typo does not exist");
        self.browser.screenshot("deployment");
        self.browser.follow("History");
        self.browser.follow("Roll back to 1…");
        self.browser.see("name: typo");
        self.browser.screenshot("history");

        self.browser.follow("Roll back");
        self.sandbox.sh("kubectl rollout status deployment/web");
        let sources = "kubectl get deployment web -o jsonpath={..envFrom}";
        assert_eq!(self.sandbox.sh(sources), "");
        self.browser.follow("Logs");
        self.browser.see("] serving");
    }

    fn log_is_coloured_searched_and_downloaded(&mut self) {
        self.open("/r/pods/default/worker/logs");
        self.browser.see("other line");
        self.browser
            .until("document.querySelector('#log [style*=ansi-2]')?.textContent == 'mode fast'");
        self.browser.screenshot("log");

        self.browser.fill("q", "OTHER");
        self.browser
            .until("document.getElementById('log').textContent == 'other line\\n'");

        let download = self.browser.evaluate(
            "fetch(document.querySelector('[formaction]').formAction)
                .then(async (r) => r.headers.get('content-disposition') + await r.text())",
        );
        let file = "\x1b[32mmode fast\x1b[0m\nother line\n";
        let expected = format!("attachment; filename=\"worker-main.log\"{file}");
        assert_eq!(download, expected);
    }

    fn cluster_is_described(&mut self) {
        let snapshots = self.sandbox.data().join("snapshots");
        let snapshots = snapshots.display();
        self.sandbox.sh(&format!(
            "mkdir -p {snapshots} && touch {snapshots}/etcd-snapshot-one-1"
        ));

        for (path, name, text) in [
            ("/r/services/default/web", "service", "8080"),
            ("/r/namespaces/-/default", "namespace", "Contents"),
            ("/r/nodes/-/one", "node", " %)"),
            (
                "/r/clusterroles.rbac.authorization.k8s.io/-/view",
                "role",
                "Verbs",
            ),
            ("/health", "health", "etcd-snapshot-one-1"),
        ] {
            self.open(path);
            self.browser.see(text);
            self.browser.screenshot(name);
        }
        self.browser.see("These are on one");
    }
}
