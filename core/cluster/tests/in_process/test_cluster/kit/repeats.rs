//! A controller that skips the applies which could change nothing.

use super::{Site, SiteStatus, api_only, site, start};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams},
};
use luthier::{
    core::Next,
    kube::{Controller, Informers, ObjectsExt, Parts, ReconcileResult, Writer, generation_changed},
    testing::{Identity, Result, TestCluster, secs},
};
use serde_json::json;
use std::sync::Arc;

async fn publish(site: Arc<Site>, writer: Writer) -> ReconcileResult {
    let page = json!({ "data": { "secret": site.spec.secret } });
    let child: ConfigMap = writer.apply_owned(&*site, page).await?;
    assert_eq!(child.data.unwrap_or_default()["secret"], site.spec.secret);
    let stored = writer.apply_status(&*site, SiteStatus { count: 1 }).await?;
    assert_eq!(stored.status, Some(SiteStatus { count: 1 }));
    Ok(Next::After(secs(10)))
}

fn sites(parts: &Parts) -> Controller<Site> {
    Controller::new("sites", parts, &parts.informers.all(), publish)
        .prunes(&parts.informers.all::<ConfigMap>())
        .skips_repeated_applies()
}

fn count_writes(c: &TestCluster) -> usize {
    let requests = c.requests();
    let sent = requests.iter().filter(|it| it.actor == "op");
    sent.filter(|it| it.name == "a" && it.verb != "list")
        .count()
}

async fn until_secret(c: &TestCluster, secret: &str) -> Result {
    let has_it = |map: &ConfigMap| map.data.iter().any(|data| data["secret"] == secret);
    c.until("a", has_it).await.map(drop)
}

#[test]
fn unchanged_objects_are_written_once_and_not_pruned_while_changed_ones_are_repaired() {
    api_only().run(1, async |c| {
        let _op = start(&c, sites).await?;
        c.apply_object(&site("a", "one")).await?;
        c.sleep(secs(60)).await;
        assert_eq!(count_writes(&c), 2);

        let params = PatchParams::default();
        let drift = Patch::Merge(json!({ "data": { "secret": "other" } }));
        c.api::<ConfigMap>().patch("a", &params, &drift).await?;
        until_secret(&c, "one").await?;
        let drift = Patch::Merge(json!({ "status": { "count": 7 } }));
        c.api::<Site>().patch_status("a", &params, &drift).await?;
        let is_repaired = |site: &Site| site.status == Some(SiteStatus { count: 1 });
        c.until("a", is_repaired).await?;
        c.apply_object(&site("a", "two")).await?;
        until_secret(&c, "two").await
    });
}

#[test]
fn apply_after_another_write_of_the_same_reconcile_is_sent() {
    async fn spoil_and_publish(site: Arc<Site>, writer: Writer) -> ReconcileResult {
        if site.labels().contains_key("spoil") {
            let maps = Api::<ConfigMap>::default_namespaced(writer.client());
            let spoilt = Patch::Merge(json!({ "data": { "secret": "spoilt" } }));
            maps.patch("a", &PatchParams::default(), &spoilt).await?;
        }
        publish(site, writer).await.map(|_| Next::Done)
    }

    api_only().run(1, async |c| {
        let _op = start(&c, |parts| {
            let maps = parts.informers.all::<ConfigMap>();
            Controller::new("sites", parts, &parts.informers.all(), spoil_and_publish)
                .owns(&maps.when(|_, _| false))
                .skips_repeated_applies()
        })
        .await?;
        let mut site = site("a", "one");
        c.apply_object(&site).await?;
        c.settle().await?;

        let watches = c.faults().on("watch", "configmaps").by("op");
        watches.miss_events(secs(1)).times(1);
        site.labels_mut().insert("spoil".into(), "yes".into());
        c.apply_object(&site).await?;
        c.sleep(secs(30)).await;
        until_secret(&c, "one").await
    });
}

#[test]
fn apply_after_a_deletion_of_the_collection_is_sent() {
    async fn clear_and_publish(site: Arc<Site>, writer: Writer) -> ReconcileResult {
        if site.labels().contains_key("clear") {
            let maps = Api::<ConfigMap>::default_namespaced(writer.client());
            maps.delete_collection(&DeleteParams::default(), &ListParams::default())
                .await?;
        }
        publish(site, writer).await.map(|_| Next::Done)
    }

    api_only().run(1, async |c| {
        c.faults()
            .on("watch", "configmaps")
            .by("op")
            .lag_watch(secs(1));
        let _op = start(&c, |parts| {
            let _cached = parts.informers.all::<ConfigMap>();
            Controller::new("sites", parts, &parts.informers.all(), clear_and_publish)
                .skips_repeated_applies()
        })
        .await?;
        let mut site = site("a", "one");
        c.apply_object(&site).await?;
        c.sleep(secs(30)).await;

        site.labels_mut().insert("clear".into(), "yes".into());
        c.apply_object(&site).await?;
        c.sleep(secs(30)).await;
        until_secret(&c, "one").await
    });
}

#[test]
fn child_is_repaired_while_a_cache_that_wakes_nothing_is_behind() {
    api_only().run(1, async |c| {
        let slow = c.faults().on("watch", "configmaps").in_namespace("default");
        slow.by("op").lag_watch(secs(3));
        let _op = start(&c, |parts| {
            let _behind = parts.informers.namespaced::<ConfigMap>("default");
            let once = async |site, writer| publish(site, writer).await.map(|_| Next::Done);
            Controller::new("sites", parts, &parts.informers.all(), once)
                .owns(&parts.informers.all::<ConfigMap>())
                .skips_repeated_applies()
        })
        .await?;
        c.apply_object(&site("a", "one")).await?;
        c.sleep(secs(30)).await;

        let drift = Patch::Merge(json!({ "data": { "secret": "other" } }));
        c.api::<ConfigMap>()
            .patch("a", &PatchParams::default(), &drift)
            .await?;
        until_secret(&c, "one").await
    });
}

#[test]
fn second_status_of_a_reconcile_is_sent_also_for_an_object_from_other_informers() {
    async fn count_twice(site: Arc<Site>, writer: Writer) -> ReconcileResult {
        writer.apply_status(&*site, SiteStatus { count: 1 }).await?;
        writer.apply_status(&*site, SiteStatus { count: 2 }).await?;
        Ok(Next::After(secs(10)))
    }

    api_only().run(1, async |c| {
        let _op = start(&c, |parts| {
            let sites = Informers::new(parts.env.clone(), parts.client.clone()).all();
            Controller::new("sites", parts, &sites.when(generation_changed), count_twice)
                .skips_repeated_applies()
        })
        .await?;
        c.apply_object(&site("a", "one")).await?;
        c.sleep(secs(15)).await;

        let status = c.api::<Site>().get("a").await?.status;
        assert_eq!(status, Some(SiteStatus { count: 2 }));
        Ok(())
    });
}

#[test]
fn search_finds_nothing_in_a_controller_that_skips_repeated_applies() {
    let explorer = api_only().explore(async |c| {
        let _op = start(&c, sites).await?;
        c.apply_object(&site("a", "one")).await?;
        until_secret(&c, "one").await?;
        c.settle().await
    });
    assert!(explorer.run().runs() > 20);
}

#[test]
fn controlled_by_finds_only_the_children_of_this_very_owner() {
    api_only().run(1, async |c| {
        let parts = Parts::new(c.env().clone(), c.client_as("op", Identity::admin()));
        let maps = parts.informers.all::<ConfigMap>();
        let _op = start(&c, sites).await?;
        c.apply_object(&site("a", "one")).await?;
        c.apply_object(&site("b", "two")).await?;
        let owner = c.api::<Site>().get("a").await?;
        let reference = json!({
            "apiVersion": "kit.test/v1", "kind": "Site", "name": "a", "uid": owner.uid(),
        });
        let metadata = json!({ "name": "shared", "ownerReferences": [reference] });
        let shared: ConfigMap = serde_json::from_value(json!({ "metadata": metadata }))?;
        c.apply_object(&shared).await?;
        c.settle().await?;

        let children = maps.controlled_by(&owner);
        assert_eq!(
            Vec::from_iter(children.iter().map(|it| it.name_any())),
            ["a"]
        );
        assert!(maps.controlled_by(&site("a", "one")).is_empty());
        Ok(())
    });
}

/// There are enough objects for the controller to sweep its records while a cache is behind.
#[test]
fn each_of_many_objects_reads_its_own_writes_and_is_written_once() {
    const SITES: usize = 150;

    api_only().run(1, async |c| {
        let watches = c.faults().on("watch", "configmaps").by("op");
        watches.lag_watch(secs(2));
        let _op = start(&c, |parts| {
            let maps = parts.informers.all::<ConfigMap>();
            let cached = maps.clone();
            let checked = move |site: Arc<Site>, writer| {
                let has_child = !cached.controlled_by(&*site).is_empty();
                assert_eq!(has_child, site.status.is_some(), "{}", site.name_any());
                publish(site, writer)
            };
            Controller::new("sites", parts, &parts.informers.all(), checked)
                .owns(&maps)
                .skips_repeated_applies()
        })
        .await?;

        for number in 0..SITES {
            c.apply_object(&site(&number.to_string(), "one")).await?;
        }
        c.sleep(secs(30)).await;

        let requests = c.requests();
        let writes = requests
            .iter()
            .filter(|it| it.actor == "op" && it.verb == "patch");
        assert_eq!(writes.count(), 2 * SITES);
        Ok(())
    });
}
