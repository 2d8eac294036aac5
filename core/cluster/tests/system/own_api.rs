//! The recipes of `docs/sdk/own-api.md` that need other programs. The files in `own_api/` are the
//! page's blocks, so they are included and not formatted.

mod aggregated {
    include!("own_api/aggregated.rs");

    pub(super) fn builder(cluster: kube::Client, dir: &Path) -> Builder {
        aggregated(cluster, dir, "127.0.0.1:7443").expect("the kind should be valid")
    }
}

mod replica {
    include!("own_api/replica.rs");

    pub(super) fn builder(store: Arc<dyn Store>, keys: &Path) -> Builder {
        replica(Env::real(), store, keys).expect("the keys should be valid")
    }
}

use crate::{
    fixtures::HANG_TIMEOUT,
    kubernetes::{API_SERVER, ETCD, create_keys, start},
};
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client, Config};
use luthier::{
    cluster::{ControlPlane, Env, connect, parse_kubeconfig},
    pki::{CertificateAuthority, CertificateTemplate},
    store::{MemoryStore, StoreExt},
    testing::Result,
};
use luthier_lab::{manual::block, output, require, wait};
use serde_json::json;
use std::{fs, path::Path, process::Command, sync::Arc, time::Duration};

const AGGREGATION_LAYER: &[&str] = &[
    "--requestheader-client-ca-file=proxy-ca.pem",
    "--requestheader-allowed-names=front-proxy-client",
    "--requestheader-username-headers=X-Remote-User",
    "--requestheader-group-headers=X-Remote-Group",
    "--requestheader-extra-headers-prefix=X-Remote-Extra-",
    "--proxy-client-cert-file=proxy.pem",
    "--proxy-client-key-file=proxy.pem",
];

const CONTROLLER_MANAGER: &[&str] = &[
    "--kubeconfig=kubeconfig",
    "--controllers=garbage-collector-controller,namespace-controller",
    "--leader-elect=false",
    "--secure-port=0",
    "--flex-volume-plugin-dir=plugins",
];

#[test]
fn included_files_are_the_blocks_of_the_page() {
    let aggregated = include_str!("own_api/aggregated.rs");
    assert_eq!(block("own-api-aggregated").text, aggregated);
    let replica = include_str!("own_api/replica.rs");
    assert_eq!(block("own-api-replica").text, replica);
}

#[tokio::test]
async fn replicas_with_keys_from_openssl_share_secrets_and_kubeconfigs() -> Result {
    require::program("openssl");
    let keys = tempfile::tempdir()?;
    let script = block("own-api-keys").text;
    output(Command::new("sh").args(["-ec", &script]).current_dir(&keys))?;
    let store = Arc::new(MemoryStore::new(&Env::real()));
    let start = || {
        let builder = replica::builder(store.clone(), keys.path());
        builder.listen("127.0.0.1:0").start()
    };
    let (first, second) = tokio::try_join!(start(), start())?;

    let secret = json!({ "metadata": { "name": "key" }, "stringData": { "password": "1234" } });
    let secrets = Api::<Secret>::default_namespaced(first.admin());
    let secret = serde_json::from_value(secret)?;
    let created = secrets.create(&Default::default(), &secret).await?;

    let mut config = config_of(&first)?;
    config.cluster_url = second.url().ok_or("no URL")?.parse()?;
    let secrets = Api::<Secret>::default_namespaced(connect(second.env(), config)?);
    assert_eq!(secrets.get("key").await?, created);
    let stored = store.get("/registry/core/secrets/default/key").await?;
    assert!(!String::from_utf8_lossy(&stored.ok_or("not stored")?.value).contains("password"));
    tokio::join!(first.stop(), second.stop());
    Ok(())
}

fn config_of(server: &ControlPlane) -> Result<Config> {
    let kubeconfig = parse_kubeconfig(server.kubeconfig().ok_or("no kubeconfig")?)?;
    let mut config = Config::try_from(kubeconfig)?;
    config.proxy_url = None;
    Ok(config)
}

/// kubectl with the administrator's kubeconfig of the cluster in `dir`.
struct Kubectl<'a> {
    env: &'a Env,
    dir: &'a Path,
}

impl Kubectl<'_> {
    /// Runs on another thread, since the aggregated server needs this one.
    async fn run(&self, line: &str) -> Result<String> {
        let mut command = Command::new(require::program("kubectl"));
        command.args(line.split(' ')).current_dir(self.dir);
        command.env_clear().env("HOME", self.dir);
        command.env("KUBECONFIG", self.dir.join("kubeconfig"));
        self.env.blocking(move || output(&mut command)).await?
    }

    async fn apply(&self, flags: &str, manifest: &str) -> Result<String> {
        fs::write(self.dir.join("manifest.yaml"), manifest)?;
        let line = format!("apply --filename=manifest.yaml {flags}");
        self.run(line.trim_end()).await
    }

    async fn until_output(&self, line: &str, is_expected: impl Fn(&str) -> bool) {
        let holds = async || self.run(line).await.is_ok_and(|text| is_expected(&text));
        let interval = Duration::from_millis(200);
        let sleep = |time| self.env.sleep(time);
        wait::until(line, HANG_TIMEOUT, interval, sleep, holds).await;
    }

    /// Returns a client with a token of the service account `sites/sites`.
    async fn server_account(&self) -> Result<Client> {
        let token = self.run("--namespace=sites create token sites").await?;
        let kubeconfig = fs::read_to_string(self.dir.join("kubeconfig"))?;
        let mut config = Config::try_from(parse_kubeconfig(&kubeconfig)?)?;
        config.proxy_url = None;
        config.auth_info = Default::default();
        config.auth_info.token = Some(token.trim().into());
        Ok(connect(self.env, config)?)
    }
}

fn create_proxy_keys(env: &Env, dir: &Path) -> Result {
    let authority = CertificateAuthority::create(env, "front proxy")?;
    fs::write(dir.join("proxy-ca.pem"), authority.certificate_pem())?;
    let client = authority.issue(env, &CertificateTemplate::client("front-proxy-client"))?;
    Ok(client.save(&dir.join("proxy.pem"))?)
}

fn site(name: &str, owners: serde_json::Value) -> String {
    let metadata = json!({ "name": name, "ownerReferences": owners });
    let spec = json!({ "text": "Welcome" });
    json!({ "apiVersion": "example.com/v1", "kind": "Site", "metadata": metadata, "spec": spec })
        .to_string()
}

#[tokio::test]
async fn aggregated_server_serves_the_users_and_namespaces_of_kube_apiserver() -> Result {
    // The fixed ports are those of a namespace that has only loopback.
    luthier_lab::isolate()?;
    let env = Env::real();
    let folder = tempfile::tempdir()?;
    let dir = folder.path();
    let kubectl = Kubectl { env: &env, dir };
    create_keys(&env, dir)?;
    create_proxy_keys(&env, dir)?;
    let _etcd = start(dir, "etcd-3.5", ETCD, "ready to serve client requests")?;
    let flags = [API_SERVER, AGGREGATION_LAYER].concat();
    let _api = start(dir, "kube-apiserver", &flags, "Serving securely")?;
    kubectl.until_output("get --raw=/readyz", |_| true).await;

    let registration = block("own-api-registration").text;
    let (roles, api_service) = registration.split_once("---\n").ok_or("one document")?;
    kubectl.apply("", roles).await?;
    for line in [
        "create namespace sites",
        "create namespace acme",
        "--namespace=sites create serviceaccount sites",
        "--namespace=sites create service externalname sites --external-name=localhost",
    ] {
        kubectl.run(line).await?;
    }
    let builder = aggregated::builder(kubectl.server_account().await?, &dir.join("sites"));
    let server = builder.start().await?;

    let kubeconfig = parse_kubeconfig(server.kubeconfig().ok_or("no kubeconfig")?)?;
    let own = kubeconfig.clusters[0].cluster.as_ref();
    let authority = own.and_then(|own| own.certificate_authority_data.as_deref());
    let api_service = api_service.replace("CA_BUNDLE", authority.ok_or("no CA")?);
    let api_service = api_service.replace("6443", "7443");
    kubectl.apply("", &api_service).await?;
    let has_sites = |text: &str| text.contains("sites.example.com");
    kubectl
        .until_output("api-resources --output=name", has_sites)
        .await;

    // The collector would find a later kind only after 30 s. Its start needs the aggregated server,
    // and so must not block this thread.
    let collects = "Proceeding to collect garbage";
    let mut command = Command::new(require::program("kube-controller-manager"));
    command
        .args(CONTROLLER_MANAGER)
        .current_dir(dir)
        .env_clear();
    let log = dir.join("manager.log");
    let starting = move || luthier_lab::Daemon::start(command, &log, collects);
    let _manager = env.blocking(starting).await??;

    // The cluster's roles decide, and its namespaces count.
    let ann = "--as=ann --namespace=acme";
    let role = "create role sites --verb=* --resource=sites.example.com";
    kubectl.run(&format!("--namespace=acme {role}")).await?;
    let binding = "create rolebinding sites --role=sites --user=ann";
    kubectl.run(&format!("--namespace=acme {binding}")).await?;
    let shop = site("shop", json!([]));
    kubectl.apply(ann, &shop).await?;
    for (flags, expected) in [
        ("--as=bob --namespace=acme", "Forbidden"),
        ("--namespace=unknown", "namespaces \"unknown\" not found"),
    ] {
        let error = kubectl.apply(flags, &shop).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }

    // The cluster publishes the schema, and keeps its own.
    let has_text = |text: &str| text.contains("text");
    kubectl.until_output("explain site.spec", has_text).await;
    for path in ["/openapi/v3/api/v1", "/openapi/v2"] {
        let document = kubectl.run(&format!("get --raw={path}")).await?;
        assert!(document.contains("/api/v1/pods"), "{path}");
    }

    // The cluster's collector follows an owner there, through a watch of the Sites.
    let create = "--namespace=acme create configmap owner --output=jsonpath={.metadata.uid}";
    let uid = kubectl.run(create).await?;
    let owner = json!({ "apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": uid });
    kubectl.apply(ann, &site("owned", json!([owner]))).await?;
    let list = "--namespace=acme get sites --output=jsonpath={.items[*].metadata.name}";
    assert_eq!(kubectl.run(list).await?, "owned shop");
    kubectl
        .run("--namespace=acme delete configmap owner")
        .await?;
    kubectl.until_output(list, |names| names == "shop").await;

    kubectl.run("delete namespace acme --wait=false").await?;
    kubectl.until_output(list, str::is_empty).await;
    server.stop().await;
    Ok(())
}
