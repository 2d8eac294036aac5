//! The details of each kind, masked Secrets, rollbacks and the health page.

use super::{Fixture, VIEWER, between, expect, field};
use http::Request;
use luthier_apiserver::{ApiServer, Identity};
use luthier_console::Console;
use luthier_store::MemoryStore;
use serde_json::{Value, json};
use std::sync::Arc;

const PODS: &str = "/api/v1/namespaces/default/pods";
const APPS: &str = "/apis/apps/v1/namespaces/default";

const OBJECTS: &str = "
apiVersion: v1
kind: Pod
metadata: { name: web }
spec:
  nodeName: one
  automountServiceAccountToken: false
  containers:
  - name: c
    image: x
    ports: [{ name: http, containerPort: 8080 }]
    resources: { requests: { cpu: 500m }, limits: { cpu: 1 } }
    readinessProbe: { httpGet: { port: http, path: /ready } }
    envFrom: [{ configMapRef: { name: extra, optional: true } }]
    env:
    - { name: PLAIN, value: <b>text }
    - { name: MODE, valueFrom: { configMapKeyRef: { name: settings, key: mode } } }
    volumeMounts: [{ name: data, mountPath: /var/data }]
  volumes: [{ name: data, persistentVolumeClaim: { claimName: disk } }]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: disk }
spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Gi } } }
---
{ apiVersion: v1, kind: ConfigMap, metadata: { name: page }, data: { index.html: <h1>Hello } }
---
apiVersion: v1
kind: Service
metadata: { name: web }
spec: { ports: [{ port: 80, targetPort: http }] }
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: { name: web-1, labels: { kubernetes.io/service-name: web } }
addressType: IPv4
endpoints: [{ addresses: [10.1.2.3], conditions: { ready: false } }]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: { name: web }
spec: { defaultBackend: { service: { name: web, port: { number: 80 } } } }
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: web }
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
  ingress: [{ from: [{ namespaceSelector: {}, podSelector: { matchLabels: { a: b } } }] }]
---
apiVersion: v1
kind: Event
metadata: { name: odd }
involvedObject: { kind: Pod, name: web, namespace: default }
message: something odd
";

/// A Secret whose values are `swordfish` and `admin`.
const SECRET: &str = r#"
apiVersion: v1
kind: Secret
metadata:
  name: login
  annotations:
    kubectl.kubernetes.io/last-applied-configuration: '{"stringData":{"password":"swordfish"}}'
    example.com/url: https://ann:swordfish@db
data: { password: c3dvcmRmaXNo, user: YWRtaW4= }
"#;

const CRON_JOB: &str = "
apiVersion: batch/v1
kind: CronJob
metadata: { name: nightly }
spec:
  schedule: '@daily'
  jobTemplate:
    spec: { template: { spec: { restartPolicy: Never, containers: [{ name: c, image: x }] } } }
";

impl Fixture {
    async fn read(&self, path: &str) -> Value {
        self.call("GET", path, json!({})).await
    }

    async fn with_objects() -> Self {
        let f = Self::new().await;
        let resources = json!({ "cpu": "2", "pods": "10" });
        let status = json!({ "capacity": resources, "allocatable": resources });
        let node = json!({ "metadata": { "name": "one" }, "status": status });
        f.call("POST", "/api/v1/nodes", node).await;
        f.apply(VIEWER).await;
        f.apply(OBJECTS).await;
        f
    }

    /// Logs in as a user who may only read these resources of the core group.
    async fn log_in_as_reader_of(&mut self, resources: &str) {
        let role = VIEWER.replace(
            "apiGroups: ['*'], resources: ['*']",
            &format!("apiGroups: [''], resources: [{resources}]"),
        );
        let role = role.split_once("---").unwrap().1.replace("reader", "few");
        let subject = "kind: ServiceAccount, name: default, namespace: default";
        self.apply(&role.replace(subject, "kind: User, name: ann"))
            .await;

        let ann = self
            .api
            .client(Identity::new("ann").group("system:authenticated"));
        let link = self.console.login_link(ann).await.unwrap();
        self.log_in(Request::get(link), &[]).await;
    }
}

#[track_caller]
fn assert_masked((code, page): (u16, String)) {
    assert!(code == 200 && page.contains("(hidden"), "{code} {page}");
    for value in ["swordfish", "c3dvcmRmaXNo", "YWRtaW4="] {
        assert!(!page.contains(value), "{page}");
    }
}

/// Returns the text of an editor, as a browser submits it.
fn editor_text(page: &str) -> String {
    between(page, "required>\n", "</textarea>").replace("&quot;", "\"")
}

#[tokio::test(start_paused = true)]
async fn summaries_show_the_details_of_their_kind() {
    let f = Fixture::with_objects().await;

    let pod = "pods/default/web";
    let policy = "networkpolicies.networking.k8s.io/default/web";
    for (page, part) in [
        (pod, "&lt;b&gt;text"),
        (pod, "8080/TCP (http)"),
        (pod, "GET http://:http/ready"),
        (pod, "cpu: 500m"),
        (pod, "/var/data"),
        (pod, "/console/r/persistentvolumeclaims/default/disk"),
        ("configmaps/default/page", "&lt;h1&gt;Hello"),
        ("persistentvolumeclaims/default/disk", "r/pods/default/web"),
        ("services/default/web", "<td>http</td>"),
        ("services/default/web", "10.1.2.3"),
        ("services/default/web", "Not ready"),
        ("ingresses.networking.k8s.io/default/web", "web</a>:80"),
        (policy, "pods with a=b in all namespaces"),
        (policy, "This policy allows nothing"),
        (
            "clusterrolebindings.rbac.authorization.k8s.io/-/reader",
            "get, list, watch",
        ),
        ("nodes/-/one", "500m <span class=\"muted\">(25 %)"),
        ("namespaces/-/default", "<b>1</b>Pods"),
        ("namespaces/-/default", "something odd"),
        ("events", "r/pods/default/web\">pod/web<"),
    ] {
        expect(f.get(&format!("/r/{page}")).await, 200, part);
    }
}

#[tokio::test(start_paused = true)]
async fn missing_config_map_is_reported_and_offered_for_creation() {
    const NOTICE: &str = "settings</a> does not exist";
    let mut f = Fixture::with_objects().await;
    let (_, pod) = f.get("/r/pods/default/web").await;
    assert!(pod.contains(NOTICE), "{pod}");
    assert_eq!(pod.matches("does not exist.").count(), 1, "{pod}");

    let (code, missing) = f.get("/r/configmaps/default/settings").await;
    assert_eq!(code, 404);
    let link = between(&missing, "class=\"button\" href=\"/console", "\"");
    let (_, editor) = f.get(&link.replace("&amp;", "&")).await;
    f.apply(&editor_text(&editor).replace("# KEY: value", "mode: fast"))
        .await;
    expect(f.get("/r/configmaps/default/settings").await, 200, "fast");
    assert!(!f.get("/r/pods/default/web").await.1.contains(NOTICE));

    f.log_in_as_reader_of("configmaps").await;
    let (code, missing) = f.get("/r/configmaps/default/extra").await;
    assert!(code == 404 && !missing.contains("Create this"), "{missing}");
}

#[tokio::test(start_paused = true)]
async fn forbidden_part_leaves_the_rest_of_a_summary() {
    let mut f = Fixture::with_objects().await;
    f.log_in_as_reader_of("services, nodes, namespaces").await;

    for (page, shown, refused) in [
        ("services/default/web", "80/TCP", "endpointslices"),
        ("nodes/-/one", "Allocatable", "pods"),
        ("namespaces/-/default", "</b>Services", "secrets"),
    ] {
        let response = f.get(&format!("/r/{page}")).await;
        expect(response.clone(), 200, shown);
        let refusal = format!("cannot list resource &quot;{refused}&quot;");
        expect(response, 200, &refusal);
    }
}

#[tokio::test(start_paused = true)]
async fn secret_is_masked_on_every_page_until_it_is_asked_for() {
    const PAGE: &str = "/r/secrets/default/login";
    let f = Fixture::new().await;
    f.apply(SECRET).await;
    for tab in ["", "/yaml", "/edit"] {
        assert_masked(f.get(&format!("{PAGE}{tab}")).await);
    }

    let other = "{ apiVersion: v1, kind: Secret, metadata: { name: login }, data: { user: eA== } }";
    let preview = f.post("/apply", &[("yaml", other)]).await;
    expect(preview.clone(), 200, "(hidden, changed)");
    assert_masked(preview);

    let one_key = f.get(&format!("{PAGE}?reveal=user")).await;
    expect(one_key.clone(), 200, "admin</pre>");
    assert_masked(one_key);
    for tab in ["yaml", "edit"] {
        let revealed = f.get(&format!("{PAGE}/{tab}?reveal=on")).await;
        expect(revealed, 200, "c3dvcmRmaXNo");
    }
}

#[tokio::test(start_paused = true)]
async fn edit_of_a_secret_keeps_masked_values_and_never_writes_a_mask() {
    const EDIT: &str = "/r/secrets/default/login/edit";
    const PATH: &str = "/api/v1/namespaces/default/secrets/login";
    let f = Fixture::new().await;
    f.apply(SECRET).await;
    let before = f.read(PATH).await;
    let (_, editor) = f.get(EDIT).await;
    let masked = editor_text(&editor);
    let base = field(&editor, "base");

    for (path, yaml) in [
        (EDIT, masked.replace("user:", "renamed:")),
        (EDIT, masked.replace("\ndata:", "\nstringData:")),
        ("/apply", masked.replace("\ndata:", "\nstringData:")),
    ] {
        let form = [("yaml", &*yaml), ("base", &*base)];
        expect(f.post(path, &form).await, 400, "is the mask of a value");
    }

    let yaml = format!("{masked}stringData: {{ user: root }}\n");
    let preview = f.post(EDIT, &[("yaml", &*yaml), ("base", &*base)]).await;
    let reviewed = field(&preview.1, "reviewed");
    assert_masked(preview);
    let form = [("yaml", &*yaml), ("base", &base), ("reviewed", &reviewed)];
    assert_masked(f.post(EDIT, &form).await);

    let after = f.read(PATH).await;
    let data = json!({ "password": "c3dvcmRmaXNo", "user": "cm9vdA==" });
    assert_eq!(after["data"], data);
    assert_eq!(
        after["metadata"]["annotations"],
        before["metadata"]["annotations"]
    );

    // The masked text is the same as before, but a value behind it has changed.
    let stale = f.post(EDIT, &[("yaml", &*masked), ("base", &*base)]).await;
    expect(stale, 200, "has changed since");
}

#[tokio::test(start_paused = true)]
async fn overview_links_to_the_pods_that_it_counts_as_failing() {
    let f = Fixture::new().await;
    f.apply(VIEWER).await;
    let crashing = json!({ "waiting": { "reason": "CrashLoopBackOff" } });
    for (name, state, is_ready) in [
        ("crashing", crashing, false),
        ("starting", json!({ "running": {} }), false),
        ("serving", json!({ "running": {} }), true),
    ] {
        let spec = json!({ "nodeName": "one", "containers": [{ "name": "c", "image": "x" }] });
        let pod = json!({ "metadata": { "name": name }, "spec": spec });
        let mut pod = f.call("POST", PODS, pod).await;
        pod["status"]["phase"] = "Running".into();
        let ready = if is_ready { "True" } else { "False" };
        pod["status"]["conditions"] = json!([{ "type": "Ready", "status": ready }]);
        pod["status"]["containerStatuses"] = json!([{
            "name": "c", "image": "x", "imageID": "", "restartCount": 0,
            "ready": is_ready, "state": state,
        }]);
        f.call("PUT", &format!("{PODS}/{name}/status"), pod).await;
    }

    expect(f.get("").await, 200, "r/pods?state=failing\"><b>1</b>");
    for (state, count, part) in [
        ("failing", 1, ">crashing<"),
        ("waiting", 1, "badge warn\">Running"),
        ("ready", 1, "badge good\">Running"),
        ("unhealthy", 2, ">starting<"),
    ] {
        let list = f.get(&format!("/r/pods?state={state}")).await;
        expect(list.clone(), 200, &format!("1–{count} of {count}"));
        expect(list, 200, part);
    }
    expect(f.get("/r/pods?state=odd").await, 400, "unknown state");
}

#[tokio::test(start_paused = true)]
async fn rollback_restores_the_whole_template_of_an_own_revision() {
    let f = Fixture::new().await;
    let labels = json!({ "a": "b" });
    let selector = json!({ "matchLabels": labels });
    let template = |container: Value| {
        let spec = json!({ "containers": [container] });
        json!({ "metadata": { "labels": labels }, "spec": spec })
    };
    let bad = template(json!({ "name": "c", "image": "bad", "args": ["added"] }));
    let good = template(json!({ "name": "c", "image": "good" }));

    for plural in ["deployments", "statefulsets", "daemonsets"] {
        let spec = json!({ "selector": selector, "template": bad });
        let workload = json!({ "metadata": { "name": "web" }, "spec": spec });
        let workload = f.call("POST", &format!("{APPS}/{plural}"), workload).await;
        let uid = workload["metadata"]["uid"].as_str().unwrap();

        for (number, owner) in [(1, uid), (2, "another")] {
            let mut record = json!({ "metadata": {
                "generateName": "web-",
                "labels": labels,
                "annotations": {
                    "deployment.kubernetes.io/revision": number.to_string(),
                    "kubernetes.io/change-cause": "first release",
                },
                "ownerReferences": [{
                    "apiVersion": "apps/v1", "kind": workload["kind"], "name": "web",
                    "uid": owner, "controller": true,
                }],
            } });
            let mut old = good.clone();
            let records = if plural == "deployments" {
                old["metadata"]["labels"]["pod-template-hash"] = "abc".into();
                record["spec"] = json!({ "selector": selector, "template": old });
                "replicasets"
            } else {
                old["$patch"] = "replace".into();
                record["data"] = json!({ "spec": { "template": old } });
                record["revision"] = number.into();
                "controllerrevisions"
            };
            f.call("POST", &format!("{APPS}/{records}"), record).await;
        }

        let page = format!("/r/{plural}.apps/default/web");
        let history = f.get(&format!("{page}/history?revision=1")).await;
        expect(history.clone(), 200, "first release");
        expect(history, 200, "image: good\n</ins>");
        for (revision, uid, code) in [("2", uid, 404), ("1", "other", 409), ("1", uid, 303)] {
            let form = [("revision", revision), ("uid", uid)];
            expect(f.post(&format!("{page}/rollback"), &form).await, code, "");
        }

        let restored = f.read(&format!("{APPS}/{plural}/web")).await;
        let restored = &restored["spec"]["template"];
        assert_eq!(restored["metadata"]["labels"], labels);
        assert_eq!(restored["spec"]["containers"][0]["image"], "good");
        assert_eq!(restored["spec"]["containers"][0].get("args"), None);
    }

    let page = "/r/deployments.apps/default/web";
    expect(f.get(&format!("{page}/history")).await, 200, ">Current<");
    expect(f.post(&format!("{page}/pause"), &[]).await, 303, "");
    expect(
        f.post(&format!("{page}/rollback"), &[]).await,
        409,
        "paused",
    );
}

#[tokio::test(start_paused = true)]
async fn cron_job_is_run_suspended_and_resumed() {
    const PAGE: &str = "/r/cronjobs.batch/default/nightly";
    const PATH: &str = "/apis/batch/v1/namespaces/default/cronjobs/nightly";
    let f = Fixture::new().await;
    f.apply(CRON_JOB).await;
    expect(f.get(PAGE).await, 200, "No Jobs");

    expect(f.post(&format!("{PAGE}/run"), &[]).await, 303, "");
    expect(f.get(PAGE).await, 200, ">nightly-manual-");

    for (action, is_suspended, next) in
        [("pause", true, ">Resume<"), ("resume", false, ">Suspend<")]
    {
        expect(f.post(&format!("{PAGE}/{action}"), &[]).await, 303, "");
        assert_eq!(f.read(PATH).await["spec"]["suspend"], is_suspended);
        expect(f.get(PAGE).await, 200, next);
    }
}

#[tokio::test(start_paused = true)]
async fn health_page_has_reports_and_causes_only_for_a_user_with_the_rights() {
    let mut f = Fixture::new().await;
    let certificate = json!({ "file": "serving.pem", "state": "expired", "usable": false });
    let api = ApiServer::builder(f.env.clone(), Arc::new(MemoryStore::new(&f.env)))
        .with_report("certificates", move || {
            Ok(json!({ "items": [certificate] }))
        })
        .with_report("snapshots", || Err("the disk is gone".into()));
    f.api = api.build().await.unwrap();
    f.console = Console::new(f.env.clone(), f.api.authenticating_client(None));
    f.log_in(Request::get(f.link().await), &[]).await;

    let check = f
        .env
        .check("fan", "the fan", luthier_env::Impact::Unhealthy);
    let check = check.with_grace(std::time::Duration::ZERO);
    check.failed("it is stuck");
    let confidential = ["serving.pem", "the disk is gone", "it is stuck"];
    for part in confidential {
        expect(f.get("/health").await, 200, part);
    }

    f.log_in_as_reader_of("pods").await;
    let (_, page) = f.get("/health").await;
    assert!(
        page.contains("fan fails") && page.contains("Forbidden"),
        "{page}"
    );
    assert!(
        !confidential.iter().any(|part| page.contains(part)),
        "{page}"
    );
}

#[tokio::test(start_paused = true)]
async fn fault_of_a_pod_is_no_failing_check_of_the_server() {
    let f = Fixture::new().await;
    let check = f
        .env
        .check("pod-setup", "web", luthier_env::Impact::Advisory);
    let check = check.with_grace(std::time::Duration::ZERO);
    check.failed("no such ConfigMap");

    let (_, page) = f.get("/health").await;

    let (of_server, of_objects) = page.split_once("Faults of pods").expect(&page);
    assert!(!of_server.contains("pod-setup"), "{page}");
    assert!(of_objects.contains("web: no such ConfigMap"), "{page}");
}

#[tokio::test(start_paused = true)]
async fn many_faults_of_objects_do_not_hide_a_failing_loop_of_the_server() {
    let f = Fixture::new().await;
    let fail = |index: usize| {
        let name = if index == 200 {
            "routes"
        } else {
            "job-controller"
        };
        let subject = format!("{name} {index}");
        let check = f
            .env
            .check("reconcile", subject, luthier_env::Impact::Advisory);
        let check = check.with_grace(std::time::Duration::ZERO);
        check.failed("reconcile failed: denied");
        check
    };
    let _checks = Vec::from_iter((0..400).map(fail));

    expect(f.get("/health").await, 200, "fails: </b>routes 200");
}

const TROUBLED: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: { name: web }
spec: { defaultBackend: { service: { name: web, port: { number: 80 } } } }
---
apiVersion: v1
kind: Service
metadata: { name: web }
spec: { type: LoadBalancer, loadBalancerClass: example.com/absent, ports: [{ port: 80 }] }
";

#[tokio::test(start_paused = true)]
async fn warnings_of_nodes_and_unserved_objects_show_on_the_overview_and_their_pages() {
    let f = Fixture::new().await;
    f.apply(TROUBLED).await;
    assert!(!f.get("").await.1.contains("Problems"));

    let conditions = json!([
        { "type": "Ready", "status": "True" },
        { "type": "RuntimeLimited", "status": "True", "message": "no cgroups" },
    ]);
    let node = json!({ "metadata": { "name": "one" }, "status": { "conditions": conditions } });
    f.call("POST", "/api/v1/nodes", node).await;
    f.env.sleep(std::time::Duration::from_secs(30)).await;

    let (_, overview) = f.get("").await;
    assert!(overview.contains(r#"badge warn">Ready<"#), "{overview}");
    for (title, part) in [
        ("Node one", "no cgroups"),
        (
            "Service default/web",
            "loadBalancerClass example.com/absent",
        ),
        ("Ingress default/web", "install an Ingress controller"),
    ] {
        let (before, row) = overview
            .split_once(&format!("\">{title}<"))
            .expect(&overview);
        assert!(super::between(row, "", "</tr>").contains(part), "{row}");
        let (_, link) = before.rsplit_once("\"/console").unwrap();
        expect(f.get(link).await, 200, part);
    }
}
