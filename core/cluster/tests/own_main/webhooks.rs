//! An `Operator` that serves a webhook on its own port, and stops on SIGTERM.

use super::api_only;
use k8s_openapi::api::{
    admissionregistration::v1::ValidatingWebhookConfiguration,
    coordination::v1::Lease,
    core::v1::{ConfigMap, Secret},
};
use kube::api::Patch;
use luthier::{
    env::Env,
    kube::{Admission, ObjectKey, Operator, WebhookCertificate, Webhooks, shutdown_signal},
    testing::{Identity, Main, PodOptions, Process, Result, TestCluster, secs},
};
use serde_json::{from_value, json};

const MANIFEST: &str = "
{ apiVersion: v1, kind: Service, metadata: { name: hooks },
  spec: { selector: { app: hooks }, ports: [{ port: 443, targetPort: 9443 }] } }
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: { name: hooks }
webhooks:
- name: own.kit.test
  admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig: { service: { namespace: default, name: hooks, path: /deny } }
  rules: [{ apiGroups: [''], apiVersions: [v1], resources: [configmaps], operations: [CREATE] }]
- name: foreign.kit.test
  admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig: { service: { namespace: default, name: foreign } }
";

/// The port is one of the simulation, which the machine's interfaces do not have.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    let certificate = match std::env::var("CERTIFICATES") {
        Ok(directory) => WebhookCertificate::from_directory(directory),
        Err(_) => WebhookCertificate::self_signed(ObjectKey::new("default", "hooks"), "tls")
            .for_validating("hooks")
            .with_lifetime(secs(3600)),
    };
    let deny = async |_: Admission<ConfigMap>| Err("the webhook was reached".into());
    let webhooks = Webhooks::new().validate("/deny", deny);
    Operator::new(Env::real(), kube::Client::try_default().await?)
        .with_webhooks(webhooks, ([0, 0, 0, 0], 9443), certificate)
        .with_election(ObjectKey::new("default", "hooks"), "replica")
        .with_lease_duration(secs(1200))
        .run_until(shutdown_signal())
        .await?;
    Ok(())
}

fn pod() -> PodOptions {
    PodOptions::default().with_labels([("app", "hooks")])
}

fn replica(c: &TestCluster, name: &str) -> Process {
    c.process_pod(name, Identity::admin(), Main::new(main), pod())
}

/// Fails unless the API server reaches the webhook after `seconds`.
async fn call_after(c: &TestCluster, seconds: u64) -> Result {
    c.sleep(secs(seconds)).await;
    let map = "{ apiVersion: v1, kind: ConfigMap, metadata: { name: a } }";
    match c.apply_yaml(map).await {
        Err(error) if error.to_string().contains("the webhook was reached") => Ok(()),
        other => Err(format!("expected a denial: {other:?}").into()),
    }
}

async fn set_bundle(c: &TestCluster, bundle: &str) -> Result {
    let config = json!({ "caBundle": k8s_openapi::ByteString(bundle.into()) });
    let patch = json!({ "webhooks": [{ "name": "own.kit.test", "clientConfig": config }] });
    let api = c.api::<ValidatingWebhookConfiguration>();
    api.patch("hooks", &Default::default(), &Patch::Strategic(patch))
        .await?;
    Ok(())
}

#[test]
fn replicas_share_one_certificate_repair_its_objects_and_stop_on_sigterm() {
    api_only().run(1, async |c| {
        let first = replica(&c, "first");
        let second = replica(&c, "second");
        let issued: Secret = c.until("tls", |_| true).await?;
        c.apply_yaml(MANIFEST).await?;
        call_after(&c, 3).await?;
        set_bundle(&c, "").await?;
        call_after(&c, 3).await?;
        assert_eq!(c.api::<Secret>().get("tls").await?, issued);
        let configuration: ValidatingWebhookConfiguration = c.api().get("hooks").await?;
        assert_eq!(
            configuration.webhooks.unwrap()[1].client_config.ca_bundle,
            None
        );

        for replica in [first, second] {
            c.api::<Secret>().delete("tls", &Default::default()).await?;
            for seconds in [1, 1, 130] {
                call_after(&c, seconds).await?;
            }
            replica.allow_exit();
            replica.signal(15);
            c.sleep(secs(1)).await;
            assert!(!replica.is_running());
        }
        let lease = c.api::<Lease>().get("hooks").await?.spec.unwrap();
        assert_eq!(lease.holder_identity.unwrap_or_default(), "");
        Ok(())
    });
}

#[test]
fn certificate_is_renewed_without_a_failed_call() {
    api_only().with_time_limit(secs(7200)).run(1, async |c| {
        c.apply_yaml(MANIFEST).await?;
        replica(&c, "op");
        let first: Secret = c.until("tls", |_| true).await?;
        call_after(&c, 2700).await?;
        assert_eq!(c.api::<Secret>().get("tls").await?, first);
        for _ in 0..10 {
            call_after(&c, 30).await?;
        }
        assert_ne!(c.api::<Secret>().get("tls").await?.data, first.data);
        call_after(&c, 900).await
    });
}

#[test]
fn foreign_secret_is_left_alone_and_an_empty_one_is_filled() {
    api_only().run(1, async |c| {
        c.apply_yaml(MANIFEST).await?;
        let secret = |data| from_value(json!({ "metadata": { "name": "tls" }, "data": data }));
        let foreign: Secret = c
            .apply_object(&secret(json!({ "tls.key": "eA==" }))?)
            .await?;
        replica(&c, "op");
        let error = call_after(&c, 5).await.unwrap_err().to_string();
        assert!(error.contains("tls:"), "{error}");
        assert_eq!(c.api::<Secret>().get("tls").await?, foreign);

        c.apply_object(&secret(json!({}))?).await?;
        call_after(&c, 40).await
    });
}

#[test]
fn mounted_certificate_is_reloaded_unless_it_is_damaged() {
    api_only().run(1, async |c| {
        let store = async |chain: &str, key: &str| -> Result<Secret> {
            let files = json!({ "tls.crt": chain, "tls.key": key });
            let secret = json!({ "metadata": { "name": "tls" }, "stringData": files });
            c.apply_object(&from_value(secret)?).await
        };
        c.apply_yaml(MANIFEST).await?;
        set_bundle(&c, c.authority_pem()).await?;
        let wrong = c.issue_certificate(["other.default.svc"])?;
        store(&wrong.chain_pem, &wrong.key_pem).await?;

        let volume = from_value(json!({ "name": "tls", "secret": { "secretName": "tls" } }))?;
        let mount = from_value(json!({ "name": "tls", "mountPath": "/tls" }))?;
        let main = Main::new(main).with_env("CERTIFICATES", "/tls");
        c.process_pod(
            "op",
            Identity::admin(),
            main,
            pod().with_volume(&volume, &mount),
        );
        let error = call_after(&c, 5).await.unwrap_err().to_string();
        assert!(error.contains("other.default.svc"), "{error}");

        let right = c.issue_certificate(["hooks.default.svc"])?;
        store(&right.chain_pem, &right.key_pem).await?;
        call_after(&c, 130).await?;
        store("damaged", &right.key_pem).await?;
        call_after(&c, 130).await
    });
}
