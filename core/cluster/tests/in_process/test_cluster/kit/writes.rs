//! Applying objects, statuses and CustomResourceDefinitions.

use super::{Site, SiteStatus, api_only, parts, site};
use crate::test_cluster::fixtures::{assert_fails, at, config_map};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube::{CustomResourceExt, ResourceExt};
use luthier::{
    core::{Next, error_chain},
    kube::{
        Controller, ErrorKind, Operator, ReconcileResult, Writer, controller_of, install_crds,
        owned_by,
    },
    testing::{Identity, secs},
};
use serde_json::json;
use std::sync::Arc;

#[test]
fn owned_object_gets_its_owners_name_and_reference_and_applying_it_again_changes_nothing() {
    api_only().run(1, async |c| {
        c.install::<Site>().await?;
        let (owner, writer) = (c.apply_object(&site("a", "")).await?, parts(&c).writer("w"));
        let child = json!({ "data": { "old": "1" } });
        let first: ConfigMap = writer.apply_owned(&owner, &child).await?;
        assert_eq!(first.name_any(), "a");
        assert_eq!(controller_of(&first), Some(&owned_by(&owner)));
        c.sleep(secs(2)).await;
        let again: ConfigMap = writer.apply_owned(&owner, &child).await?;
        assert_eq!(again.resource_version(), first.resource_version());
        let typed: ConfigMap = writer.apply_owned(&owner, config_map("a", 2)).await?;
        assert_eq!(at(&typed, "/data"), json!({ "key": "2" }));
        Ok(())
    });
}

#[test]
fn object_that_cannot_be_applied_is_refused_with_the_cause() {
    api_only().run(1, async |c| {
        let owner = c.apply_object(&config_map("a", 1)).await?;
        let writer = parts(&c).writer("w");
        for (child, cause) in [
            (json!([]), "must be a JSON object"),
            (json!({ "metadata": 1 }), "metadata of a ConfigMap"),
            (json!({ "kind": "Secret" }), r#"expected "ConfigMap""#),
            (
                json!({ "metadata": { "namespace": "b" } }),
                "in the namespace default",
            ),
            (json!({ "metadata": { "generateName": "b" } }), "fixed name"),
        ] {
            assert_fails(
                writer.apply_owned::<ConfigMap>(&owner, child).await,
                &[cause],
            );
        }
        let wider = writer.apply_owned::<Namespace>(&owner, json!({})).await;
        assert_fails(wider, &["default/a cannot own this Namespace"]);
        let unsaved = config_map("b", 1);
        let orphan = writer.apply_owned::<ConfigMap>(&unsaved, json!({})).await;
        assert_fails(orphan, &["no UID"]);
        assert_fails(
            writer.apply::<ConfigMap>(json!({})).await,
            &["metadata.name"],
        );
        assert_fails(
            writer.apply::<ConfigMap>(unsaved).await,
            &["metadata.namespace"],
        );
        Ok(())
    });
}

#[test]
fn status_is_idempotent_and_does_not_reach_a_new_object_of_the_same_name() {
    api_only().run(1, async |c| {
        c.install::<Site>().await?;
        let (old, writer) = (c.apply_object(&site("a", "")).await?, parts(&c).writer("w"));
        let status = SiteStatus { count: 1 };
        let first = writer.apply_status(&old, &status).await?;
        assert_eq!(first.status.as_ref(), Some(&status));
        c.sleep(secs(2)).await;
        let again = writer.apply_status(&old, &status).await?;
        assert_eq!(again.resource_version(), first.resource_version());

        c.api::<Site>().delete("a", &Default::default()).await?;
        c.apply_object(&site("a", "")).await?;
        assert!(writer.apply_status(&old, &status).await.is_err());
        assert_eq!(c.api::<Site>().get("a").await?.status, None);
        Ok(())
    });
}

#[test]
fn controller_sees_its_last_status_although_the_watch_lags() {
    async fn count(site: Arc<Site>, writer: Writer) -> ReconcileResult {
        let count = site.status.as_ref().map_or(0, |s| s.count) + 1;
        if count > 3 {
            return Ok(Next::Done);
        }
        writer.apply_status(&*site, SiteStatus { count }).await?;
        Ok(Next::After(secs(1)))
    }
    api_only().run(1, async |c| {
        c.install::<Site>().await?;
        c.faults().on("watch", "sites").by("op").lag_watch(secs(5));
        let _op = c.process_with_env("op", Identity::admin(), |env, client| {
            Operator::new(env, client)
                .with_loop(|parts| Controller::new("sites", parts, &parts.informers.all(), count))
                .run()
        });
        c.apply_object(&site("a", "")).await?;
        let writes = c.faults().on("patch", "sites/status").delay(secs(0));
        c.until("a", |s: &Site| s.status == Some(SiteStatus { count: 3 }))
            .await?;
        c.settle().await?;
        assert_eq!(writes.hits(), 3);
        Ok(())
    });
}

#[test]
fn definition_is_installed_despite_server_errors_and_is_usable_at_once() {
    api_only().run(1, async |c| {
        let client = parts(&c).client;
        let patches = c.faults().on("patch", "customresourcedefinitions");
        patches.by("op").fail(503).times(2);
        for name in ["a", "b"] {
            install_crds(c.env(), &client, [Site::crd()]).await?;
            c.api().create(&Default::default(), &site(name, "")).await?;
        }
        Ok(())
    });
}

#[test]
fn definition_that_cannot_be_established_fails_with_the_cause() {
    api_only().run(1, async |c| {
        let client = parts(&c).client;
        let failure = async |crd| {
            let error = install_crds(c.env(), &client, [crd]).await.unwrap_err();
            (error.kind(), error_chain(&error))
        };
        c.install::<Site>().await?;
        let mut twin = Site::crd();
        twin.spec.names.plural = "twins".into();
        let (kind, text) = failure(twin.clone()).await;
        assert!(
            kind == ErrorKind::Rejected && text.contains("422"),
            "{text}"
        );
        twin.metadata.name = Some("twins.kit.test".into());
        let (kind, text) = failure(twin).await;
        assert!(
            kind == ErrorKind::Rejected && text.contains("already in use"),
            "{text}"
        );
        c.faults()
            .on("patch", "customresourcedefinitions")
            .by("op")
            .fail(500);
        let (kind, text) = failure(Site::crd()).await;
        assert!(kind == ErrorKind::Timeout && text.contains("500"), "{text}");
        Ok(())
    });
}
