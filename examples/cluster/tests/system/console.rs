//! The web console of `luthier up`, in headless Chromium.

mod diagnosis;

use crate::sandbox::Sandbox;
use luthier_lab::{Browser, require};

/// Text that would create an element if it were not escaped.
const MARKUP: &str = r#""><img id=injected src=x>"#;

const POD: &str = "
apiVersion: v1
kind: Pod
metadata: { name: hello, labels: { app: hello }, annotations: { note: 'note MARKUP' } }
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: host:/bin/sh
    command: [/bin/sh, -c, 'exec tail -f DIR/lines']
    env: [{ name: HOME, value: DIR }]
";

const OTHERS: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: { name: huge, labels: { stage: before } }
spec:
  selector: { matchLabels: { app: huge } }
  template:
    metadata: { labels: { app: huge } }
    spec: { containers: [{ name: main, image: x, resources: { requests: { cpu: 9999 } } }] }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: keep }
spec: { minAvailable: 1, selector: { matchLabels: { app: hello } } }
---
{ apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: { name: 'role MARKUP' } }
---
apiVersion: v1
kind: Event
metadata: { name: odd }
involvedObject: { kind: Pod, name: hello, namespace: default }
type: Warning
message: 'event MARKUP'
";

#[test]
fn browser_observes_and_operates_a_cluster_with_its_users_permissions() {
    let chromium = require::program("chromium");
    let sandbox = Sandbox::new();
    let up = sandbox.up(&["--node-name", "one"]);
    let mut tour = Tour {
        browser: Browser::start(&chromium, sandbox.path()),
        sandbox: &sandbox,
    };
    let link = sandbox.sh("until grep -o 'https://[^ ]*code=[0-9a-f]*' up.log; do sleep 0.1; done");
    tour.browser.open(link.trim());
    tour.browser.see("nodes ready");
    tour.browser
        .until("document.querySelector('.gauge progress')");
    tour.new_pod_appears_and_has_logs_and_a_shell();
    tour.deployment_is_applied_scaled_edited_and_explained();
    tour.markup_stays_text();
    tour.viewer_changes_nothing();
    tour.browser.open(link.trim());
    tour.browser.see("used already");
    tour.browser.open(sandbox.sh("luthier console").trim());
    tour.drain_waits_for_a_budget_as_previewed();

    tour.open("/r/deployments.apps/default/huge");
    tour.browser.follow("Delete");
    tour.browser.see("cannot be undone");
    tour.browser.follow("Delete");
    tour.browser.see("No Deployments");
    drop(up);
    tour.browser.see("Disconnected");
    assert!(
        tour.browser.problems.is_empty(),
        "{:?}",
        tour.browser.problems
    );

    let inline = "document.body.setAttribute('onclick', 'window.ran = 1'); document.body.click()";
    assert_eq!(
        tour.browser.evaluate(&format!("{inline}; 'ran' in window")),
        false
    );
}

struct Tour<'a> {
    browser: Browser,
    sandbox: &'a Sandbox,
}

impl Tour<'_> {
    fn open(&mut self, path: &str) {
        self.browser.open(&format!(
            "https://{}:6443/console{path}",
            self.sandbox.address
        ));
    }

    fn see_as_text(&mut self, prefix: &str) {
        self.browser.see(&format!("{prefix} {MARKUP}"));
        assert_eq!(self.browser.evaluate("'injected' in window"), false);
    }

    fn deployment(&self, field: &str) -> String {
        self.sandbox.sh(&format!(
            "kubectl get deployment huge -o jsonpath={{{field}}}"
        ))
    }

    fn new_pod_appears_and_has_logs_and_a_shell(&mut self) {
        self.browser.follow("Pods");
        self.browser.evaluate("window.isSamePage = true");
        self.browser.press("/hel");
        self.browser.see("No Pods match the search");
        let dir = self.sandbox.path().to_str().unwrap();
        self.sandbox.file("lines", "first line\n");
        self.sandbox.file(
            "pod.yaml",
            POD.replace("MARKUP", MARKUP).replace("DIR", dir),
        );
        self.sandbox.sh("kubectl apply -f pod.yaml");
        self.browser.see("Running");
        self.browser
            .until("window.isSamePage && document.activeElement.value == 'hel'");

        self.browser.follow("hello");
        self.see_as_text("note");
        self.browser.follow("Logs");
        self.browser.see("first line");
        self.sandbox.sh(&format!("echo 'log {MARKUP}' >> lines"));
        self.see_as_text("log");

        self.browser.follow("Shell");
        self.browser
            .until("document.getElementById('terminal').innerText.trim()");
        self.browser
            .press(&format!("echo $((6*9\x087)) '{MARKUP}'\r"));
        self.see_as_text("42");
        self.browser.press("exit\r");
        self.browser.see("The shell has ended");
    }

    fn deployment_is_applied_scaled_edited_and_explained(&mut self) {
        self.browser.follow("Apply YAML");
        self.browser.fill("yaml", &OTHERS.replace("MARKUP", MARKUP));
        self.browser.follow("Preview changes");
        self.see_as_text("role");
        self.sandbox.fails("kubectl get deployment huge");
        self.browser.follow("Apply");
        self.browser.follow("Open huge");
        self.browser.fill("replicas", "2");
        self.browser.follow("Scale");
        self.browser
            .until("document.querySelectorAll('td a[href*=\"pods/default/huge\"]')[1]");
        assert_eq!(self.deployment(".spec.replicas"), "2");

        self.browser.see("deployment.kubernetes.io/revision");
        self.browser.follow("Edit");
        let yaml = self
            .browser
            .evaluate("document.querySelector('textarea').value");
        self.browser
            .fill("yaml", &yaml.as_str().unwrap().replace("before", "after"));
        self.browser.follow("Preview changes");
        self.browser.see("+     stage: after");
        assert_eq!(self.deployment(".metadata.labels.stage"), "before");
        self.browser.follow("Apply");
        assert_eq!(self.deployment(".metadata.labels.stage"), "after");

        self.browser.follow("Owned objects");
        let pod = self
            .browser
            .evaluate("document.querySelector('.tree li li a').text");
        self.browser.follow(pod.as_str().unwrap());
        for text in ["fits on 0 of 1 nodes", "NodeResourcesFit", "9999"] {
            self.browser.see(text);
        }
    }

    fn markup_stays_text(&mut self) {
        self.open("");
        self.see_as_text("event");
        self.open("/r/roles.rbac.authorization.k8s.io");
        for link in [&format!("role {MARKUP}"), "YAML"] {
            self.browser.follow(link);
            self.see_as_text("role");
        }
    }

    fn viewer_changes_nothing(&mut self) {
        let token = self.sandbox.sh(
            "kubectl create rolebinding view --clusterrole=view --serviceaccount=default:default >&2
             kubectl create token default",
        );
        self.browser.follow("Log out");
        self.open("/r/deployments.apps/default/huge");
        self.browser.fill("token", token.trim());
        self.browser.follow("Log in");
        self.browser.see("Read-only");
        for (page, button, refusal) in [
            ("edit", "Preview changes", "cannot update"),
            ("delete", "Delete", "cannot delete"),
        ] {
            self.open(&format!("/r/deployments.apps/default/huge/{page}"));
            self.browser.follow(button);
            self.browser.see(refusal);
        }
        for page in [
            "/r/pods/default/hello/shell",
            "/r/secrets?namespace=default",
        ] {
            self.open(page);
            self.browser.see("is forbidden");
        }
    }

    fn drain_waits_for_a_budget_as_previewed(&mut self) {
        self.sandbox
            .sh("kubectl wait pdb/keep --for=jsonpath={.status.currentHealthy}=1");
        let blocked = "cannot be evicted: the disruption budget keep allows no disruption";
        let simulated = self.sandbox.sh("luthier simulate drain one");
        assert!(
            simulated.contains(blocked) && simulated.contains("--force"),
            "{simulated}"
        );
        let refusal = self.sandbox.fails("kubectl drain one --dry-run=server");
        assert!(refusal.contains("--force"), "{refusal}");

        self.open("/r/nodes/-/one/drain");
        self.browser.see(blocked);
        self.browser.click("Delete pods without a controller");
        self.browser.click("Cordon and drain");
        self.browser
            .see("would violate the pod's disruption budget");
        self.sandbox.sh("kubectl delete pdb keep");
        self.browser.see("one is drained");
        self.sandbox.fails("kubectl get pod hello");
    }
}
