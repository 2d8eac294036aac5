//! The functions and settings of admission webhooks. `own_main` tests their certificates.

use super::api_only;
use crate::test_cluster::fixtures::{assert_fails, at, config_map};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{ResourceExt, core::PartialObjectMeta};
use luthier::{
    core::error_chain,
    env::Env,
    kube::{Admission, ObjectKey, Operator, WebhookCertificate, Webhooks},
    testing::{Result, secs},
};
use serde_json::{Value, json};
use tower::ServiceExt;

fn webhooks() -> Webhooks {
    let label = async |mut request: Admission<PartialObjectMeta<ConfigMap>>| {
        let operation = format!("{:?}", request.operation);
        request.object.labels_mut().insert("last".into(), operation);
        Ok(request.object)
    };
    let check = async |request: Admission<ConfigMap>| {
        request.warn("checked");
        assert_ne!(request.object.name_any(), "panic");
        match request.old {
            Some(old) if old.data != request.object.data => Err("the data is fixed".into()),
            _ => Ok(()),
        }
    };
    Webhooks::new()
        .mutate("/label", label)
        .validate("/check", check)
}

#[test]
fn api_server_stores_a_mutation_with_the_unknown_fields_and_reports_a_denial() {
    api_only().run(1, async |c| {
        c.services().insert_service("default", "hooks", webhooks());
        for (kind, path) in [("Mutating", "/label"), ("Validating", "/check")] {
            let configuration = format!(
                "{{ apiVersion: admissionregistration.k8s.io/v1, kind: {kind}WebhookConfiguration,
                metadata: {{ name: hooks }},
                webhooks: [{{ name: maps.kit.test, admissionReviewVersions: [v1], sideEffects: None,
                  clientConfig: {{ service: {{ namespace: default, name: hooks, path: {path} }} }},
                  rules: [{{ apiGroups: [''], apiVersions: [v1], resources: [configmaps],
                    operations: ['*'] }}] }}] }}"
            );
            c.apply_yaml(&configuration).await?;
        }

        let stored = c.apply_object(&config_map("a", 1)).await?;
        assert_eq!(stored.labels()["last"], "Create");
        assert_eq!(at(&stored, "/data/key"), "1");
        let changed = c.apply_object(&config_map("a", 2)).await;
        assert_fails(changed, &["the data is fixed"]);
        c.api::<ConfigMap>()
            .delete("a", &Default::default())
            .await?;
        Ok(())
    });
}

#[tokio::test]
async fn bad_request_is_refused_and_bad_object_or_panic_is_denied() -> Result {
    let send = async |method: &str, path: &str, body: String| -> Result<_> {
        let request = http::Request::builder().method(method).uri(path);
        Ok(webhooks().oneshot(request.body(body)?).await?)
    };
    for (method, path, body, status) in [
        ("POST", "/other", String::new(), 404),
        ("GET", "/check", String::new(), 405),
        ("POST", "/check", "{}".to_owned(), 400),
        ("POST", "/check", " ".repeat(8 << 20), 413),
    ] {
        assert_eq!(send(method, path, body).await?.status(), status);
    }

    for (object, code, warnings) in [
        (json!({ "data": 1 }), 400, json!([])),
        (json!(config_map("panic", 1)), 500, json!(["checked"])),
    ] {
        let request = json!({ "uid": "1", "operation": "CREATE", "object": object });
        let review = json!({ "apiVersion": "admission.k8s.io/v1", "request": request });
        let response = send("POST", "/check", review.to_string()).await?;
        let response = &serde_json::from_str::<Value>(response.body())?["response"];
        assert_eq!(response["allowed"], false);
        assert_eq!(response["status"]["code"], code);
        assert_eq!(response["warnings"], warnings);
    }
    Ok(())
}

#[tokio::test]
async fn unusable_certificate_fails_the_start_with_the_cause() -> Result {
    let c = api_only().start().await?;
    let empty = tempfile::tempdir()?;
    let files = || WebhookCertificate::from_directory(empty.path());
    let own = |namespace| WebhookCertificate::self_signed(ObjectKey::new(namespace, "a"), "tls");
    for (certificate, cause) in [
        (files(), "tls.crt: No such file"),
        (files().for_validating("a"), "need self_signed"),
        (own(""), "valid namespace"),
        (own("a"), "call for_validating"),
        (own("a").for_mutating("A"), r#""A" is not the name"#),
        (own("a").for_mutating("a").with_lifetime(secs(1)), "an hour"),
    ] {
        let operator = Operator::new(Env::real(), c.client());
        let operator = operator.with_webhooks(webhooks(), ([127, 0, 0, 1], 0), certificate);
        assert_fails(operator.run().await.map_err(|e| error_chain(&e)), &[cause]);
    }
    Ok(())
}
