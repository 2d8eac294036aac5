//! A project with kubebuilder's layout, whose manager has a webhook.

use super::{Checkout, UNPRIVILEGED, assert_has};
use luthier_lab::manual::block;
use std::{fs, os::unix::fs::PermissionsExt};

const INSTALLATION: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: sites.example.com }
spec:
  group: example.com
  scope: Namespaced
  names: { kind: Site, plural: sites }
  versions:
  - name: v1
    served: true
    storage: true
    schema: { openAPIV3Schema: { type: object, properties: { spec: { type: object, properties: { title: { type: string } } } } } }
---
{ apiVersion: v1, kind: ServiceAccount, metadata: { name: manager, namespace: system } }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: manager }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin }
subjects: [{ kind: ServiceAccount, name: manager, namespace: system }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: manager, namespace: system }
spec:
  selector: { matchLabels: { app: manager } }
  template:
    metadata: { labels: { app: manager } }
    spec:
      serviceAccountName: manager
      containers:
      - name: manager
        image: manager
        volumeMounts: [{ name: tls, mountPath: /tmp/k8s-webhook-server/serving-certs }]
      volumes: [{ name: tls, secret: { secretName: webhook } }]
---
apiVersion: v1
kind: Service
metadata: { name: hooks, namespace: system }
spec: { selector: { app: manager }, ports: [{ port: 443, targetPort: 9443 }] }
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: { name: sites }
webhooks:
- name: sites.example.com
  admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig: { caBundle: Cg==, service: { name: hooks, namespace: system } }
  rules: [{ apiGroups: [example.com], apiVersions: [v1], operations: [CREATE], resources: [sites] }]
---
{ apiVersion: monitoring.coreos.com/v1, kind: ServiceMonitor, metadata: { name: manager, namespace: system } }";

/// It finds its files where controller-runtime does. Its bug is that it never updates a page.
const MANAGER: &str = r#"#!/usr/bin/python3
import http.client, http.server, json, os, ssl, threading, time

class Webhook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["content-length"])))
        request = review.pop("request")
        allowed = request["name"] != "refused"
        review["response"] = {"uid": request["uid"], "allowed": allowed, "status": {"message": "from " + namespace}}
        body = json.dumps(review).encode()
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", len(body))
        self.end_headers()
        self.wfile.write(body)

account = "/var/run/secrets/kubernetes.io/serviceaccount/"
namespace = open(account + "namespace").read()
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(os.environ["TMPDIR"] + "/k8s-webhook-server/serving-certs/tls.crt", "/tmp/k8s-webhook-server/serving-certs/tls.key")
http.server.socketserver.TCPServer(("", 9443), Webhook).server_close()
server = http.server.socketserver.TCPServer(("", 9443), Webhook)
server.socket = tls.wrap_socket(server.socket, server_side=True)
threading.Thread(target=server.serve_forever).start()
trust = ssl.create_default_context(cafile=account + "ca.crt")

def call(method, path, body=None):
    api = http.client.HTTPSConnection(os.environ["KUBERNETES_SERVICE_HOST"], context=trust)
    headers = {"authorization": "Bearer " + open(account + "token").read(), "content-type": "application/json"}
    api.request(method, path, body and json.dumps(body), headers)
    return json.load(api.getresponse())

if os.environ["HOSTNAME"].startswith("hooks"):
    time.sleep(99999)
call("GET", "/apis/apps/v1/deployments")
while True:
    for site in call("GET", "/apis/example.com/v1/sites")["items"]:
        page = {"metadata": {"name": site["metadata"]["name"]}, "data": site["spec"]}
        call("POST", "/api/v1/namespaces/default/configmaps", page)
    time.sleep(float(os.environ.get("PAUSE", 60)))
"#;

fn project(sample: &str) -> Checkout {
    let checkout = Checkout::new();
    checkout.file(
        "PROJECT",
        "resources: [{ api: { crdVersion: v1 }, kind: Site }]",
    );
    checkout.file("config/default/all.yaml", INSTALLATION);
    let site = format!(
        "{{ apiVersion: example.com/v1, kind: Site, metadata: {{ name: {sample} }}, spec: {{ title: a }} }}"
    );
    checkout.file("config/samples/site.yaml", &site);
    checkout.file("bin/manager", MANAGER);
    let executable = fs::Permissions::from_mode(0o755);
    fs::set_permissions(checkout.0.path().join("bin/manager"), executable).unwrap();
    checkout
}

#[test]
fn bug_is_found_without_a_scenario_and_in_the_scenarios_that_are_written_out() {
    let checkout = project("shop");
    let limits = " --nodes 0 --test create --disturbances spec-change -- ";

    let output = checkout.run(1, &block("explore-project").text.replace(" -- ", limits));
    assert_has(&output, "luthier explore . --test create");
    assert!(!output.contains("system/manager: start with"), "{output}");

    let commands = block("explore-export").text;
    let (export, search) = commands.split_once('\n').unwrap();
    checkout.run(0, export);
    assert_has(&checkout.run(1, &search.replace(" -- ", limits)), "title");

    let unbuilt = checkout.run(2, "luthier explore . -- bin/other");
    assert_has(&unbuilt, "`make build`");
}

#[test]
fn manager_in_real_time_without_namespaces_has_its_files_and_serves_its_webhook() {
    let flags = "--nodes 0 --no-sandbox --time real --patience 2s --max-runs 0 --env PAUSE=1";
    let line = format!("{UNPRIVILEGED} luthier explore . --test create {flags} -- bin/manager");

    let output = project("refused").run(2, &line);

    assert_has(&output, "denied the request: from system");
}

#[test]
fn manager_that_writes_nothing_is_not_searched_if_it_logs_an_error() {
    let checkout = project("shop");
    let (start, _) = MANAGER.split_once("while True:").unwrap();
    let line = "luthier explore . --nodes 0 --test create --max-runs 0 -- bin/manager";

    checkout.file("bin/manager", start);
    checkout.run(0, line);

    let stuck = format!("{start}print('ERROR no matches for kind Route', flush=True)");
    checkout.file("bin/manager", &stuck);
    assert_has(&checkout.run(2, line), "written nothing for the samples");
}

#[test]
fn webhook_in_a_second_deployment_runs_and_the_sample_that_it_refuses_is_left_out() {
    let checkout = project("shop");
    let refused = "{ apiVersion: example.com/v1, kind: Site, metadata: { name: refused } }";
    checkout.file("config/samples/refused.yaml", refused);
    let mut documents = INSTALLATION.split("---");
    let hooks = documents
        .find(|it| it.contains("kind: Deployment"))
        .unwrap();
    let hooks = hooks.replace("{ name: manager, namespace", "{ name: hooks, namespace");
    checkout.file(
        "config/default/hooks.yaml",
        &hooks.replace("app: manager", "app: hooks"),
    );
    let selects_hooks =
        INSTALLATION.replace("selector: { app: manager }", "selector: { app: hooks }");
    checkout.file("config/default/all.yaml", &selects_hooks);

    let output = checkout.run(
        0,
        "luthier explore . --nodes 0 --test create --max-runs 0 --deployment manager -- bin/manager",
    );

    assert_has(
        &output,
        "replaces: container manager of Deployment system/hooks",
    );
    assert_has(
        &output,
        "a refused sample is not tested: ./config/samples: Site refused",
    );
}
