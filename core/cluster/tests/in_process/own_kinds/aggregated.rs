//! An aggregated server, called as the front proxy of its host calls it.

use super::{Site, code, get, get_json, site, until, with_sites};
use crate::builder::{named, object};
use k8s_openapi::api::{
    core::v1::{ConfigMap, Namespace},
    rbac::v1::{ClusterRole, ClusterRoleBinding, RoleBinding},
};
use kube::{
    Api, Client, Config,
    api::{Patch, PatchParams},
};
use luthier::{
    cluster::{
        ControlPlane, ControllerOptions, Env, admin, connect, error_chain, parse_kubeconfig,
    },
    pki::{self, CertificateAuthority, CertificateTemplate},
};
use serde_json::json;

const PROXY_NAME: &str = "front-proxy-client";

/// A host, the CA of its front proxy, and an aggregated server.
struct Fixture {
    env: Env,
    host: ControlPlane,
    proxies: CertificateAuthority,
    server: ControlPlane,
}

impl Fixture {
    /// Starts both servers. The user `ann` may use the Sites of the namespace `acme`.
    async fn start() -> Self {
        let env = Env::real();
        let host = start_host().await;
        let proxies = CertificateAuthority::create(&env, "front proxy").unwrap();
        publish(&host, &proxies).await;

        let params = Default::default();
        let namespaces = Api::<Namespace>::all(host.admin());
        namespaces.create(&params, &named("acme")).await.unwrap();
        let rules = json!([{ "apiGroups": ["example.com"], "resources": ["*"], "verbs": ["*"] }]);
        let role = object(json!({ "metadata": { "name": "sites" }, "rules": rules }));
        let roles = Api::<ClusterRole>::all(host.admin());
        roles.create(&params, &role).await.unwrap();
        let binding = object(json!({
            "metadata": { "name": "sites" },
            "roleRef": { "apiGroup": "", "kind": "ClusterRole", "name": "sites" },
            "subjects": [{ "kind": "User", "name": "ann" }],
        }));
        let bindings = Api::<RoleBinding>::namespaced(host.admin(), "acme");
        bindings.create(&params, &binding).await.unwrap();

        let builder = with_sites(&env).aggregated_by(host.admin());
        let server = builder.listen("127.0.0.1:0").start().await.unwrap();
        Self {
            env,
            host,
            proxies,
            server,
        }
    }

    /// Returns a client with a certificate for `name` from `issuer`, which sends `headers`.
    fn client(
        &self,
        issuer: &CertificateAuthority,
        name: &str,
        headers: &[(&'static str, &str)],
    ) -> Client {
        let credentials = issuer.issue(&self.env, &CertificateTemplate::client(name));
        let own = parse_kubeconfig(self.server.kubeconfig().unwrap()).unwrap();
        let authority = admin::authority_pem(&own).unwrap();
        let url = self.server.url().unwrap();
        let kubeconfig = pki::kubeconfig("test", &url, &authority, &credentials.unwrap());

        let mut config = Config::try_from(parse_kubeconfig(&kubeconfig).unwrap()).unwrap();
        config.proxy_url = None;
        for (name, value) in headers {
            let header = (name.parse().unwrap(), value.parse().unwrap());
            config.headers.push(header);
        }
        connect(&self.env, config).unwrap()
    }

    fn proxied(&self, user: &str) -> Client {
        self.client(&self.proxies, PROXY_NAME, &[("x-remote-user", user)])
    }

    async fn stop(self) {
        self.server.stop().await;
        self.host.stop().await;
    }
}

async fn start_host() -> ControlPlane {
    let builder = ControlPlane::builder(Env::real()).without_workloads();
    builder.without_controllers().start().await.unwrap()
}

async fn publish(host: &ControlPlane, proxies: &CertificateAuthority) {
    let data = json!({
        "requestheader-client-ca-file": proxies.certificate_pem(),
        "requestheader-allowed-names": json!([PROXY_NAME]).to_string(),
        "requestheader-username-headers": r#"["X-Remote-User"]"#,
        "requestheader-group-headers": r#"["X-Remote-Group"]"#,
    });
    let name = "extension-apiserver-authentication";
    let map = Patch::Apply(json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": name }, "data": data,
    }));
    let maps = Api::<ConfigMap>::namespaced(host.admin(), "kube-system");
    let params = PatchParams::apply("test");
    maps.patch(name, &params, &map).await.unwrap();
}

async fn list_code(client: Client, namespace: &str) -> u16 {
    let sites = Api::<Site>::namespaced(client, namespace);
    code(sites.list(&Default::default()).await)
}

#[tokio::test]
async fn only_the_front_proxy_names_users_and_only_the_host_authorizes_them() {
    let fixture = Fixture::start().await;

    assert_eq!(list_code(fixture.proxied("ann"), "acme").await, 200);
    assert_eq!(list_code(fixture.proxied("ann"), "default").await, 403);
    assert_eq!(list_code(fixture.proxied("bob"), "acme").await, 403);

    // The default roles of the aggregated server would let this user list everything.
    let bindings = Api::<ClusterRoleBinding>::all(fixture.host.admin());
    let manager = "system:kube-controller-manager";
    bindings.delete(manager, &Default::default()).await.unwrap();
    assert_eq!(list_code(fixture.proxied(manager), "acme").await, 403);

    let headers = [("x-remote-user", "ann")];
    let other = CertificateAuthority::create(&fixture.env, "other").unwrap();
    for (issuer, name) in [(&other, PROXY_NAME), (&fixture.proxies, "other-name")] {
        let client = fixture.client(issuer, name, &headers);
        assert_eq!(list_code(client, "acme").await, 401, "{name}");
    }
    fixture.stop().await;
}

#[tokio::test]
async fn requests_fail_while_the_host_is_down_and_probes_pass() {
    let fixture = Fixture::start().await;

    fixture.host.api().stop();

    assert_eq!(list_code(fixture.proxied("ann"), "acme").await, 500);
    get(&fixture.proxied("bob"), "/readyz").await.unwrap();
    fixture.stop().await;
}

#[tokio::test]
async fn objects_are_created_only_in_active_namespaces_of_the_host() {
    let fixture = Fixture::start().await;
    let create = async |namespace, name| {
        let sites = Api::<Site>::namespaced(fixture.server.admin(), namespace);
        code(sites.create(&Default::default(), &site(name)).await)
    };

    assert_eq!(create("acme", "shop").await, 200);
    assert_eq!(create("unknown", "shop").await, 404);

    let namespaces = Api::<Namespace>::all(fixture.host.admin());
    let deleted = namespaces.delete("acme", &Default::default()).await;
    deleted.unwrap();
    assert_eq!(create("acme", "blog").await, 403);
    assert!(fixture.server.metrics().snapshot().is_empty());
    fixture.stop().await;
}

#[tokio::test]
async fn openapi_index_of_an_aggregated_server_has_only_its_own_kinds() {
    let fixture = Fixture::start().await;

    let index = get_json(&fixture.server.admin(), "/openapi/v3").await;

    let paths = Vec::from_iter(index["paths"].as_object().unwrap().keys());
    assert_eq!(paths, ["apis/example.com/v1"]);
    fixture.stop().await;
}

#[tokio::test]
async fn replaced_ca_of_the_front_proxy_loses_its_open_connections() {
    let fixture = Fixture::start().await;
    let former = fixture.proxied("ann");
    assert_eq!(list_code(former.clone(), "acme").await, 200);

    let successor = CertificateAuthority::create(&fixture.env, "successor").unwrap();
    publish(&fixture.host, &successor).await;

    let path = "/apis/example.com/v1/namespaces/acme/sites";
    let is_rejected = async || {
        let response = get(&former, path).await;
        matches!(response, Err(kube::Error::Api(status)) if status.code == 401)
    };
    until(&fixture.env, "the former CA is rejected", is_rejected).await;
    let client = fixture.client(&successor, PROXY_NAME, &[("x-remote-user", "ann")]);
    assert_eq!(list_code(client, "acme").await, 200);
    fixture.stop().await;
}

#[tokio::test]
async fn aggregated_server_needs_a_port_a_front_proxy_and_no_controllers() {
    let host = start_host().await;
    let new = || with_sites(&Env::real()).aggregated_by(host.admin());
    let listening = || new().listen("127.0.0.1:0");

    for (builder, expected) in [
        (new(), "`aggregated_by` requires `listen`"),
        (listening(), "extension-apiserver-authentication"),
        (
            listening().with_controllers(ControllerOptions::default()),
            "`with_controllers` conflicts with `aggregated_by`",
        ),
    ] {
        let error = error_chain(&builder.start().await.unwrap_err());
        assert!(error.contains(expected), "{error}");
    }
    host.stop().await;
}

#[tokio::test]
async fn store_that_was_aggregated_is_refused_by_a_collector_until_its_mark_is_deleted() {
    let env = Env::real();
    let host = start_host().await;
    publish(&host, &CertificateAuthority::create(&env, "proxy").unwrap()).await;
    let store = std::sync::Arc::new(luthier::store::MemoryStore::new(&env));
    let builder = || with_sites(&env).with_store(store.clone());
    for _ in 0..2 {
        let aggregated = builder().aggregated_by(host.admin()).listen("127.0.0.1:0");
        aggregated.start().await.unwrap().stop().await;
    }

    let refusal = error_chain(&builder().start().await.unwrap_err());
    assert!(refusal.contains("call `aggregated_by`"), "{refusal}");

    let server = builder().without_controllers().start().await.unwrap();
    let maps = Api::<ConfigMap>::namespaced(server.admin(), "kube-system");
    let deleted = maps.delete("luthier-aggregated", &Default::default()).await;
    deleted.unwrap();
    server.stop().await;
    builder().start().await.unwrap().stop().await;
    host.stop().await;
}
