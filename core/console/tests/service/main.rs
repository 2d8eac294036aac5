//! The console over an API server in this process, in virtual time.
#![allow(clippy::unwrap_used, reason = "tests")]

mod describe;
mod states;

use futures::StreamExt;
use http::{Request, Response, request::Builder};
use luthier_apiserver::{ApiServer, ClientAddress, Identity};
use luthier_console::{Body, Caller, Console};
use luthier_env::Env;
use luthier_store::MemoryStore;
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const STREAM: &str = "application/x-ndjson";

struct Fixture {
    env: Env,
    api: ApiServer,
    console: Console,
    cookie: String,
    csrf: String,
}

impl Fixture {
    /// Starts a console, and logs in as the administrator.
    async fn new() -> Self {
        let env = Env::simulated(1);
        let api = ApiServer::builder(env.clone(), Arc::new(MemoryStore::new(&env)));
        let api = api.build().await.unwrap();
        let console = Console::new(env.clone(), api.authenticating_client(None));
        let mut fixture = Self {
            env,
            api,
            console,
            cookie: String::new(),
            csrf: String::new(),
        };
        fixture
            .log_in(Request::get(fixture.link().await), &[])
            .await;
        fixture
    }

    async fn link(&self) -> String {
        self.console
            .login_link(self.api.client(Identity::admin()))
            .await
            .unwrap()
    }

    async fn log_in(&mut self, request: Builder, form: &[(&str, &str)]) {
        let response = self.send(request, form).await;
        assert_eq!(response.headers()["location"], "/console");
        self.cookie = between(response.headers()["set-cookie"].to_str().unwrap(), "", ";");
        self.csrf = field(&self.get("/kinds").await.1, "csrf");
    }

    async fn send(&self, request: Builder, form: &[(&str, &str)]) -> Response<Body> {
        let body = form_urlencoded::Serializer::new(String::new())
            .append_pair("csrf", &self.csrf)
            .extend_pairs(form)
            .finish();
        let request = request
            .header("host", "server")
            .header("cookie", &self.cookie);
        self.console.handle(request.body(body).unwrap()).await
    }

    async fn fetch(&self, request: Builder, form: &[(&str, &str)]) -> (u16, String) {
        let response = self.send(request, form).await;
        (response.status().as_u16(), text(response.into_body()).await)
    }

    async fn get(&self, path: &str) -> (u16, String) {
        self.fetch(Request::get(format!("/console{path}")), &[])
            .await
    }

    async fn post(&self, path: &str, form: &[(&str, &str)]) -> (u16, String) {
        self.fetch(Request::post(format!("/console{path}")), form)
            .await
    }

    async fn live(&self, path: &str) -> Response<Body> {
        self.send(
            Request::get(format!("/console{path}")).header("accept", STREAM),
            &[],
        )
        .await
    }

    /// Previews and applies YAML.
    async fn apply(&self, yaml: &str) {
        let (_, preview) = self.post("/apply", &[("yaml", yaml)]).await;
        let form = [("yaml", yaml), ("reviewed", &field(&preview, "reviewed"))];
        expect(self.post("/apply", &form).await, 200, "Created");
    }

    async fn call(&self, method: &str, path: &str, body: Value) -> Value {
        let request = Request::builder().method(method).uri(path);
        let request = request.header("content-type", "application/json");
        let request = request.body(body.to_string().into_bytes()).unwrap();
        self.api
            .client(Identity::admin())
            .request(request)
            .await
            .unwrap()
    }

    /// Returns the token of a new service account that can read everything.
    async fn viewer(&self) -> String {
        self.apply(VIEWER).await;
        let token = self
            .call("POST", &format!("{ACCOUNTS}/default/token"), json!({}))
            .await;
        token["status"]["token"].as_str().unwrap().into()
    }
}

const VIEWER: &str = "
{ apiVersion: v1, kind: ServiceAccount, metadata: { name: default } }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: reader }
rules: [{ apiGroups: ['*'], resources: ['*'], verbs: [get, list, watch] }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: reader }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: reader }
subjects: [{ kind: ServiceAccount, name: default, namespace: default }]
";

const WORKLOADS: &str = "
{ apiVersion: v1, kind: Node, metadata: { name: one } }
---
apiVersion: v1
kind: Pod
metadata: { name: bare }
spec: { nodeName: one, terminationGracePeriodSeconds: 0, containers: [{ name: c, image: x }] }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  selector: { matchLabels: { a: b } }
  template: { metadata: { labels: { a: b } }, spec: { containers: [{ name: c, image: x }] } }
";

const CUSTOM: &str = "
{ apiVersion: v1, kind: Namespace, metadata: { name: shop } }
---
{ apiVersion: v1, kind: ConfigMap, metadata: { generateName: a-, namespace: shop } }
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: violins.example.com }
spec:
  group: example.com
  scope: Namespaced
  names: { kind: Violin, plural: violins }
  versions:
  - name: v1
    served: true
    storage: true
    schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } }
    additionalPrinterColumns: [{ name: Wood, type: string, jsonPath: .wood }]
---
{ apiVersion: example.com/v1, kind: Violin, metadata: { name: v, namespace: shop }, wood: <b>maple }
";

async fn text(body: Body) -> String {
    String::from_utf8(body.collect::<Vec<_>>().await.concat()).unwrap()
}

fn between(text: &str, start: &str, end: &str) -> String {
    text.split_once(start)
        .expect(text)
        .1
        .split_once(end)
        .unwrap()
        .0
        .into()
}

fn field(page: &str, name: &str) -> String {
    between(page, &format!("name=\"{name}\" value=\""), "\"")
}

#[track_caller]
fn expect((code, page): (u16, String), expected_code: u16, part: &str) {
    assert!(
        code == expected_code && page.contains(part),
        "{code} {page}"
    );
}

async fn until(body: &mut Body, part: &str) {
    while !String::from_utf8_lossy(&body.next().await.expect(part)).contains(part) {}
}

#[tokio::test(start_paused = true)]
async fn link_works_once_and_expires() {
    let f = Fixture::new().await;
    let (used, late) = (f.link().await, f.link().await);
    expect(f.fetch(Request::get(&used), &[]).await, 303, "");
    expect(f.fetch(Request::get(&used), &[]).await, 401, "used already");
    f.env.sleep(Duration::from_secs(601)).await;
    expect(f.fetch(Request::get(&late), &[]).await, 401, "expired");
}

#[tokio::test(start_paused = true)]
async fn link_has_the_identity_of_its_maker_and_needs_more_than_a_cookie() {
    let mut f = Fixture::new().await;
    expect(f.post("/links", &[]).await, 401, "");
    let request = Request::post("/console/links").header("impersonate-user", "ann");
    let (_, link) = f
        .fetch(
            request.extension(Caller(f.api.client(Identity::admin()))),
            &[],
        )
        .await;
    f.log_in(Request::get(between(&link, "https://server", "\"")), &[])
        .await;
    expect(
        f.get("/r/secrets").await,
        403,
        "User &quot;ann&quot; cannot list",
    );
    expect(f.get("").await, 200, "Forbidden");
}

#[tokio::test(start_paused = true)]
async fn token_is_rejected_if_unknown_or_if_the_console_has_credentials() {
    let mut f = Fixture::new().await;
    for token in ["", "wrong", "a\nb"] {
        expect(f.post("/login", &[("token", token)]).await, 401, "alert");
    }
    expect(
        f.post("/login", &[("token", &"a".repeat(1 << 16))]).await,
        413,
        "exceeds",
    );
    f.console = Console::new(f.env.clone(), f.api.client(Identity::admin()));
    expect(
        f.post("/login", &[("token", "any")]).await,
        500,
        "without credentials",
    );
}

#[tokio::test(start_paused = true)]
async fn session_and_its_streams_end_with_logout_or_its_credentials() {
    let mut f = Fixture::new().await;
    let token = f.viewer().await;
    let live = f.live("/r/pods").await.into_body();
    f.post("/logout", &[]).await;
    assert!(text(live).await.contains(r#""code":401"#));
    expect(f.get("").await, 401, "ended");

    let by_header = || Request::get("/console").header("authorization", format!("Bearer {token}"));
    expect(
        f.fetch(by_header(), &[]).await,
        200,
        "system:serviceaccount",
    );
    let form = [("token", &*token), ("next", "//elsewhere.invalid")];
    f.log_in(Request::post("/console/login"), &form).await;
    let mut live = f.live("/r/pods").await.into_body();
    until(&mut live, "No Pods").await;
    f.call("DELETE", &format!("{ACCOUNTS}/default"), json!({}))
        .await;
    assert!(text(live).await.contains(r#""code":401"#));
    expect(f.get("").await, 401, "");
    expect(f.fetch(by_header(), &[]).await, 401, "");
}

#[tokio::test(start_paused = true)]
async fn sessions_are_bounded_in_time_number_and_streams() {
    let mut f = Fixture::new().await;
    for hour in 1..=13 {
        f.env.sleep(Duration::from_secs(3599)).await;
        assert_eq!(f.get("/kinds").await.0 == 200, hour <= 12);
    }
    let mut cookies = Vec::new();
    for _ in 0..17 {
        f.env.sleep(Duration::from_secs(1)).await;
        f.log_in(Request::get(f.link().await), &[]).await;
        cookies.push(std::mem::take(&mut f.cookie));
    }
    for (cookie, code) in cookies.into_iter().zip([401, 200]) {
        f.cookie = cookie;
        expect(f.get("/kinds").await, code, "");
    }
    let open = futures::future::join_all((0..32).map(|_| f.live(""))).await;
    assert_eq!(f.live("").await.status(), 429);
    drop(open);
    assert_eq!(f.live("").await.status(), 200);
    f.env.sleep(Duration::from_secs(3601)).await;
    expect(f.get("/kinds").await, 401, "ended");
}

#[tokio::test(start_paused = true)]
async fn post_needs_the_sessions_token_and_origin() {
    let f = Fixture::new().await;
    expect(
        f.post("/logout", &[("csrf", "")]).await,
        403,
        "not from this session",
    );
    for (name, value, code) in [
        ("sec-fetch-site", "same-site", 403),
        ("origin", "https://server:30000", 403),
        ("origin", "null", 403),
        ("origin", "https://server", 303),
    ] {
        expect(
            f.fetch(Request::post("/console/logout").header(name, value), &[])
                .await,
            code,
            "",
        );
    }
}

#[tokio::test(start_paused = true)]
async fn actions_are_forbidden_for_a_viewer_and_take_effect_for_an_administrator() {
    const WEB: &str = "/r/deployments.apps/default/web";
    let mut f = Fixture::new().await;
    let token = f.viewer().await;
    f.apply(WORKLOADS).await;
    f.log_in(Request::post("/console/login"), &[("token", &token)])
        .await;
    let uid = field(&f.get(&format!("{WEB}/delete")).await.1, "uid");
    let yaml = WORKLOADS.rsplit("---").next().unwrap();
    let form = [
        ("replicas", "7"),
        ("uid", &uid),
        ("yaml", yaml),
        ("force", "on"),
    ];
    let [scale, restart, edit, delete] =
        ["scale", "restart", "edit", "delete"].map(|a| format!("{WEB}/{a}"));
    for path in [
        &scale,
        &restart,
        &edit,
        &delete,
        "/apply",
        "/r/nodes/-/one/cordon",
    ] {
        expect(f.post(path, &form).await, 403, "is forbidden");
    }
    let drain = || Request::post("/console/r/nodes/-/one/drain").header("accept", STREAM);
    expect(f.fetch(drain(), &form).await, 200, "cannot patch");

    f.log_in(Request::get(f.link().await), &[]).await;
    for (path, effect) in [(&scale, "replicas</span>: 7"), (&restart, "restartedAt")] {
        expect(f.post(path, &form).await, 303, "");
        expect(f.get(&format!("{WEB}/yaml")).await, 200, effect);
    }
    expect(f.post(&delete, &[("uid", "predecessor")]).await, 409, "");
    expect(f.post(&delete, &form).await, 303, "");
    expect(f.get(WEB).await, 404, "not found");
    expect(f.fetch(drain(), &[]).await, 200, "default/bare needs");
    expect(f.get("/r/nodes/-/one").await, 200, ">Cordon<");
    expect(f.fetch(drain(), &form).await, 200, "one is drained");
    expect(f.get("/r/nodes/-/one").await, 200, ">Uncordon<");
    expect(f.get("/r/pods").await, 200, "No Pods");
}

#[tokio::test(start_paused = true)]
async fn apply_writes_only_the_previewed_text_and_every_kind_is_listed() {
    let f = Fixture::new().await;
    let (_, other) = f.post("/apply", &[("yaml", VIEWER)]).await;
    let form = [("yaml", CUSTOM), ("reviewed", &field(&other, "reviewed"))];
    expect(f.post("/apply", &form).await, 200, "Would be created");
    expect(f.get("/r/namespaces/-/shop").await, 404, "");
    expect(
        f.post("/apply", &[("yaml", "a: [")]).await,
        400,
        "a: [</textarea>",
    );
    f.apply(CUSTOM).await;
    expect(f.get("/r/violins.example.com").await, 200, "&lt;b&gt;maple");
    let (_, index) = f.get("/kinds").await;
    for link in index.split("href=\"/console/r/").skip(1) {
        expect(
            f.get(&format!("/r/{}", between(link, "", "\""))).await,
            200,
            "",
        );
    }
}

#[tokio::test(start_paused = true)]
async fn edit_of_an_object_that_changed_meanwhile_needs_a_new_preview() {
    const EDIT: &str = "/r/configmaps/default/m/edit";
    let f = Fixture::new().await;
    let path = format!("{MAPS}/m");
    let map = |data| json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "m" }, "data": data });
    f.call("POST", MAPS, map(json!({ "old": "a" }))).await;
    let yaml = map(json!({ "mine": "b" })).to_string();
    let submit = async |page: &str, reviewed: &str| {
        let form = [
            ("yaml", &*yaml),
            ("base", &field(page, "base")),
            ("reviewed", reviewed),
        ];
        f.post(EDIT, &form).await.1
    };
    let first = submit(&f.get(EDIT).await.1, "").await;
    f.call("PUT", &path, map(json!({ "theirs": "c" }))).await;
    let second = submit(&first, &field(&first, "reviewed")).await;
    assert!(second.contains("has changed since") && second.contains("-   theirs: c"));
    submit(&second, &field(&second, "reviewed")).await;
    assert_eq!(
        f.call("GET", &path, json!({})).await["data"],
        json!({ "mine": "b" })
    );
}

#[tokio::test(start_paused = true)]
async fn list_is_paged_searched_sorted_and_watched_across_chunks() {
    let f = Fixture::new().await;
    let map = |n: u32| json!({ "metadata": { "name": format!("m{n:03}"), "labels": { "rest": (n % 2).to_string() } } });
    for n in 0..600 {
        f.call("POST", MAPS, map(n)).await;
    }
    for (query, part) in [
        ("", "1–50 of 600"),
        ("page=12", ">m599<"),
        ("page=13", "past the last"),
        ("sort=-Name&page=12", ">m000<"),
        ("q=rest%3D1", "1–50 of 300"),
        ("q=M59+rest%3D1", "1–5 of 5"),
        ("q=absent", "match the search"),
    ] {
        expect(
            f.get(&format!("/r/configmaps?namespace=default&{query}"))
                .await,
            200,
            part,
        );
    }
    let mut live = f
        .live("/r/configmaps?namespace=default&page=2")
        .await
        .into_body();
    until(&mut live, "of 600").await;
    let before = f.env.now();
    f.call("POST", MAPS, map(600)).await;
    until(&mut live, "of 601").await;
    assert!(
        f.env.now() - before < Duration::from_secs(1),
        "polled, not watched"
    );
}

#[tokio::test(start_paused = true)]
async fn logins_of_other_tenants_end_their_own_sessions_first() {
    let f = Fixture::new().await;
    let link_of = async |namespace: usize, name: usize| {
        f.env.sleep(Duration::from_millis(1)).await;
        let user = Identity::new(format!("system:serviceaccount:n{namespace}:a{name}"));
        f.console.login_link(f.api.client(user)).await.unwrap()
    };
    let oldest = f.link().await;
    let mut links = Vec::new();
    for name in 0..65 {
        links.push(link_of(0, name).await);
    }
    expect(f.fetch(Request::get(&links[0]), &[]).await, 401, "");

    for name in 0..960 {
        link_of(1 + name % 30, name).await;
    }
    for (link, code) in [(&links[1], 401), (&links[2], 303), (&oldest, 303)] {
        expect(f.fetch(Request::get(link), &[]).await, code, "");
    }
}

#[tokio::test(start_paused = true)]
async fn form_that_would_multiply_in_memory_is_rejected() {
    let f = Fixture::new().await;
    let maps = format!("[{}0]", r#"{"":{"":{"":{"":0}}}},"#.repeat(55_000));
    let aliases = format!("---\n[&a {}{}]\n", "x".repeat(10_000), ", *a".repeat(300));
    for (yaml, code, part) in [
        (maps, 413, "limit is 128 MiB"),
        (aliases.repeat(4), 400, "limit is 8388608"),
        ("0 ".repeat(70_000), 400, "limit is 8388608"),
    ] {
        expect(f.post("/apply", &[("yaml", &yaml)]).await, code, part);
    }
    expect(f.post("/apply", &[("a", ""); 64]).await, 413, "64 fields");
    expect(
        f.post("/input", &[("text", &"x".repeat(256 << 10))]).await,
        413,
        "form exceeds",
    );
}

#[tokio::test(start_paused = true)]
async fn object_is_shown_unless_its_markup_exceeds_the_budget() {
    let f = Fixture::new().await;
    for (name, line, code) in [
        ("file", "some \"ordinary\" text\n", 200),
        ("lines", "\n", 413),
    ] {
        let text = line.repeat(1_000_000 / line.len());
        f.call(
            "POST",
            MAPS,
            json!({ "metadata": { "name": name }, "data": { "a": text } }),
        )
        .await;
        assert_eq!(
            f.get(&format!("/r/configmaps/default/{name}/yaml")).await.0,
            code
        );
    }
}

#[tokio::test(start_paused = true)]
async fn list_with_large_metadata_is_read_in_smaller_chunks() {
    let f = Fixture::new().await;
    let metadata = json!({ "generateName": "m", "annotations": { "a": "x".repeat(250_000) } });
    for _ in 0..70 {
        f.call("POST", MAPS, json!({ "metadata": metadata })).await;
    }
    expect(
        f.get("/r/configmaps?namespace=default&page=2").await,
        200,
        "51–70 of 70",
    );
}

#[tokio::test(start_paused = true)]
async fn api_requests_have_the_address_of_their_page_and_not_of_the_login() {
    let mut f = Fixture::new().await;
    let token = f.viewer().await;
    let (sender, seen) = std::sync::mpsc::channel();
    let client = f.api.authenticating_client(None);
    let recording = tower::service_fn(move |request: Request<kube::client::Body>| {
        sender
            .send(request.extensions().get::<ClientAddress>().copied())
            .unwrap();
        let client = client.clone();
        async move { client.send(request).await }
    });
    f.console = Console::new(f.env.clone(), kube::Client::new(recording, "default"))
        .with_forwarded_extension::<ClientAddress>();

    for (host, request) in [
        (1, Request::post("/console/login")),
        (2, Request::get("/console")),
        (3, Request::get("/console/r/secrets")),
    ] {
        let address = ClientAddress([192, 0, 2, host].into());
        let response = f
            .send(request.extension(address), &[("token", &token)])
            .await;
        if let Some(cookie) = response.headers().get("set-cookie") {
            f.cookie = between(cookie.to_str().unwrap(), "", ";");
        }
        let mut addresses = Vec::from_iter(seen.try_iter());
        addresses.dedup();
        assert_eq!(addresses, [Some(address)]);
    }
}

#[tokio::test(start_paused = true)]
async fn drain_preview_is_rejected_if_the_cluster_exceeds_the_budget() {
    let f = Fixture::new().await;
    f.apply(VIEWER).await;
    f.apply(WORKLOADS).await;
    expect(f.get("/r/nodes/-/one/drain").await, 200, "Preview: ");

    let spec = json!({ "providerID": "x".repeat(1 << 20) });
    let node = json!({ "metadata": { "generateName": "n" }, "spec": spec });
    for _ in 0..33 {
        f.call("POST", "/api/v1/nodes", node.clone()).await;
    }
    expect(f.get("/r/nodes/-/one/drain").await, 413, "too much memory");
}
