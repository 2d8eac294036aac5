use super::*;
use crate::ControlPlane;
use k8s_openapi::api::{core::v1::Node, rbac::v1::ClusterRoleBinding};
use kube::api::{DeleteParams, Patch, PatchParams};
use luthier_apiserver::Identity;
use luthier_pki::CertificateAuthority;
use serde_json::json;
use std::sync::Arc;
use tempfile::TempDir;

const DAY: Duration = Duration::from_secs(24 * 3600);

struct Cluster {
    env: Env,
    plane: ControlPlane,
    authority: Arc<CertificateAuthority>,
    folder: TempDir,
}

impl Cluster {
    async fn start() -> Self {
        let env = Env::simulated(1);
        let authority = Arc::new(CertificateAuthority::create(&env, "test").unwrap());
        let builder = ControlPlane::builder(env.clone()).with_authority(authority.clone());
        let plane = builder.start().await.unwrap();
        let nodeclient = "system:certificates.k8s.io:certificatesigningrequests:nodeclient";
        for role in ["system:node-bootstrapper", nodeclient] {
            let binding = json!({
                "metadata": {"generateName": "join-"},
                "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
                "subjects": [{"kind": "Group", "name": "system:bootstrappers"}],
            });
            let binding: ClusterRoleBinding = serde_json::from_value(binding).unwrap();
            Api::all(plane.admin())
                .create(&PostParams::default(), &binding)
                .await
                .unwrap();
        }
        Self {
            env,
            plane,
            authority,
            folder: tempfile::tempdir().unwrap(),
        }
    }

    fn machine(&self, folder: &str, node: &str) -> Join {
        let folder = self.folder.path().join(folder);
        std::fs::create_dir_all(&folder).unwrap();
        Join::new(
            "https://api.invalid:6443",
            node,
            vec![[192, 0, 2, 1].into()],
            folder,
        )
    }

    async fn join(&self, machine: &Join) -> Result<Credentials, String> {
        let token = Identity::new("system:bootstrap:abcdef").group("system:bootstrappers");
        let client = self.plane.api().client(token);
        machine
            .request_client_certificate(&self.env, &client)
            .await
            .map_err(|e| luthier_env::error_chain(&e))
    }

    fn node(&self, name: &str) -> Client {
        let node = Identity::new(format!("system:node:{name}")).group("system:nodes");
        self.plane.api().client(node)
    }

    async fn register(&self, name: &str, address: &str) {
        let (nodes, params) = (
            Api::<Node>::all(self.node(name)),
            PatchParams::apply("test"),
        );
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}});
        nodes
            .patch(name, &params, &Patch::Apply(node))
            .await
            .unwrap();
        let status = json!({"status": {"addresses": [{"type": "InternalIP", "address": address}]}});
        nodes
            .patch_status(name, &params, &Patch::Merge(status))
            .await
            .unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn join_token_gets_a_taken_name_only_after_its_node_is_deleted() {
    let cluster = Cluster::start().await;
    let (first, second) = (cluster.machine("a", "n1"), cluster.machine("b", "n1"));
    cluster.join(&first).await.unwrap();
    let before_registration = cluster.join(&second).await.unwrap_err();
    assert!(
        before_registration.contains("kubectl delete csr"),
        "{before_registration}"
    );
    cluster.register("n1", "192.0.2.1").await;
    let afterwards = cluster.join(&second).await.unwrap_err();
    assert!(
        afterwards.contains("kubectl delete node n1"),
        "{afterwards}"
    );
    let nodes = Api::<Node>::all(cluster.plane.admin());
    nodes.delete("n1", &DeleteParams::default()).await.unwrap();
    cluster.join(&second).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn one_of_two_machines_that_join_at_once_gets_the_name() {
    let cluster = Cluster::start().await;
    let (first, second) = (cluster.machine("a", "n1"), cluster.machine("b", "n1"));
    let (first, second) = tokio::join!(cluster.join(&first), cluster.join(&second));
    assert_ne!(first.is_ok(), second.is_ok());
}

#[tokio::test(start_paused = true)]
async fn interrupted_join_is_repeated_with_the_same_key() {
    let cluster = Cluster::start().await;
    let machine = cluster.machine("a", "n1");
    // A directory at the certificate's path makes saving it fail.
    std::fs::create_dir(machine.file("node")).unwrap();
    cluster.join(&machine).await.unwrap_err();
    std::fs::remove_dir(machine.file("node")).unwrap();
    cluster.join(&machine).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn serving_certificate_follows_the_address_and_is_not_from_the_clusters_authority() {
    let cluster = Cluster::start().await;
    let (mut machine, client) = (cluster.machine("a", "n1"), cluster.node("n1"));
    cluster.register("n1", "192.0.2.1").await;
    let first = machine.serving(&cluster.env, &client).await.unwrap();
    assert_eq!(machine.serving(&cluster.env, &client).await.unwrap(), first);

    cluster.register("n1", "192.0.2.2").await;
    machine.addresses = vec![[192, 0, 2, 2].into()];
    let moved = machine.serving(&cluster.env, &client).await.unwrap();
    let is_trusted_by = |authority: &CertificateAuthority| {
        use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime, pem::PemObject};
        let leaf = CertificateDer::from_pem_slice(moved.chain_pem.as_bytes()).unwrap();
        let now = UnixTime::since_unix_epoch(Duration::from_nanos(cluster.env.wall().0));
        let verifier = luthier_pki::server_verifier(authority.certificate_pem()).unwrap();
        let name = "192.0.2.2".try_into().unwrap();
        verifier
            .verify_server_cert(&leaf, &[], &name, &[], now)
            .is_ok()
    };
    assert!(is_trusted_by(&cluster.authority.for_nodes().unwrap()));
    assert!(!is_trusted_by(&cluster.authority));
}

#[tokio::test(start_paused = true)]
async fn agent_starts_without_a_token_until_its_certificate_expires() {
    let (env, folder) = (Env::simulated(1), tempfile::tempdir().unwrap());
    let authority = CertificateAuthority::create(&env, "test").unwrap();
    let named = |node| Join::new("https://api.invalid", node, vec![], folder.path());
    std::fs::write(
        folder.path().join("authority.pem"),
        authority.certificate_pem(),
    )
    .unwrap();
    let issued = authority.issue(&env, &CertificateTemplate::kubelet_client("n1"));
    issued.unwrap().save(&named("n1").file("node")).unwrap();

    env.sleep(DAY * 300).await;
    named("n1").run(&env).await.unwrap();
    let renamed = luthier_env::error_chain(&named("n2").run(&env).await.unwrap_err());
    assert!(renamed.contains("`with_name` n1"), "{renamed}");
    env.sleep(DAY * 66).await;
    let expired = luthier_env::error_chain(&named("n1").run(&env).await.unwrap_err());
    assert!(expired.contains("certificate has expired"), "{expired}");
    env.sleep(DAY * 3300).await;
    let expired = luthier_env::error_chain(&named("n1").run(&env).await.unwrap_err());
    assert!(expired.contains("authority expired"), "{expired}");
}

#[tokio::test(start_paused = true)]
async fn unreadable_authority_file_is_reported_and_not_taken_for_a_missing_one() {
    let (env, folder) = (Env::simulated(1), tempfile::tempdir().unwrap());
    let machine = Join::new("https://api.invalid", "n1", vec![], folder.path());
    let missing = luthier_env::error_chain(&machine.run(&env).await.unwrap_err());
    assert!(missing.contains("give a token"), "{missing}");

    let file = folder.path().join("authority.pem");
    std::fs::create_dir(&file).unwrap();
    let unreadable = luthier_env::error_chain(&machine.run(&env).await.unwrap_err());
    let expected = format!("cannot read {}", file.display());
    assert!(unreadable.contains(&expected), "{unreadable}");
}

#[test]
fn server_url_needs_a_scheme_and_defaults_to_port_443() {
    let address = |server: &str| server_list::address(server).ok();
    assert_eq!(address("https://api:6443/"), Some(("api".into(), 6443)));
    assert_eq!(address("https://[::1]"), Some(("::1".into(), 443)));
    for invalid in ["192.0.2.1:6443", "http://api:80", "https://a:1,https://b:1"] {
        assert_eq!(address(invalid), None, "{invalid}");
    }
}

#[tokio::test(start_paused = true)]
async fn deleted_request_with_a_finalizer_holds_no_name() {
    let cluster = Cluster::start().await;
    cluster.join(&cluster.machine("a", "n1")).await.unwrap();

    let requests = Api::<CertificateSigningRequest>::all(cluster.plane.admin());
    let hold = Patch::Merge(json!({"metadata": {"finalizers": ["example.com/keep"]}}));
    for request in requests.list(&Default::default()).await.unwrap() {
        let name = request.metadata.name.unwrap();
        requests
            .patch(&name, &PatchParams::default(), &hold)
            .await
            .unwrap();
        requests
            .delete(&name, &DeleteParams::default())
            .await
            .unwrap();
    }

    cluster.join(&cluster.machine("b", "n1")).await.unwrap();
}
