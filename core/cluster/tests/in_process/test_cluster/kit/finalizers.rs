//! Finalizers, given fresh and stale objects.

use super::{api_only, parts};
use crate::test_cluster::fixtures::config_map;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    ResourceExt,
    api::{Patch, PatchParams},
};
use luthier::{
    core::Next,
    kube::{Controller, ObjectsExt, Operator},
    testing::{Result, TestCluster, secs},
};
use serde_json::json;
use std::{
    cell::Cell,
    sync::{Arc, Mutex},
};

const NAME: &str = "kit.test/ours";
const OTHER: &str = "kit.test/other";

/// Calls `Writer::finalizer`, and returns the name of the function that it ran.
async fn step(c: &TestCluster, map: &ConfigMap, result: Result<Next>) -> Result<&'static str> {
    let (writer, ran) = (parts(c).writer("test"), Cell::new("neither"));
    let apply = async |_| {
        ran.set("apply");
        Ok(Next::Done)
    };
    let cleanup = async |_| {
        ran.set("cleanup");
        result
    };
    let map = Arc::new(map.clone());
    writer.finalizer(NAME, map, apply, cleanup).await?;
    Ok(ran.get())
}

async fn live(c: &TestCluster) -> Result<ConfigMap> {
    Ok(c.api().get("a").await?)
}

async fn delete(c: &TestCluster) -> Result {
    let maps = c.api::<ConfigMap>();
    Ok(maps.delete("a", &Default::default()).await.map(drop)?)
}

async fn set_finalizers(c: &TestCluster, names: &[&str]) -> Result<ConfigMap> {
    let patch = Patch::Merge(json!({ "metadata": { "finalizers": names } }));
    Ok(c.api().patch("a", &PatchParams::default(), &patch).await?)
}

#[test]
fn finalizer_precedes_apply_and_stays_until_cleanup_is_done() {
    api_only().run(1, async |c| {
        let new = c.apply_object(&config_map("a", 1)).await?;
        assert_eq!(step(&c, &new, Ok(Next::Done)).await?, "neither");
        assert_eq!(step(&c, &live(&c).await?, Ok(Next::Done)).await?, "apply");
        delete(&c).await?;
        let deleting = live(&c).await?;
        assert!(step(&c, &deleting, Err("outage".into())).await.is_err());
        let unfinished = Ok(Next::After(secs(1)));
        assert_eq!(step(&c, &deleting, unfinished).await?, "cleanup");
        assert_eq!(live(&c).await?.finalizers(), [NAME]);
        assert_eq!(step(&c, &deleting, Ok(Next::Done)).await?, "cleanup");
        assert!(c.api::<ConfigMap>().get_opt("a").await?.is_none());
        assert_eq!(step(&c, &deleting, Ok(Next::Done)).await?, "neither");
        Ok(())
    });
}

#[test]
fn stale_object_neither_drops_nor_repeats_a_finalizer() {
    api_only().run(1, async |c| {
        let stale = c.apply_object(&config_map("a", 1)).await?;
        set_finalizers(&c, &[OTHER]).await?;
        for _ in 0..2 {
            assert_eq!(step(&c, &stale, Ok(Next::Done)).await?, "neither");
            assert_eq!(live(&c).await?.finalizers(), [OTHER, NAME]);
        }
        delete(&c).await?;
        let deleting = live(&c).await?;
        let conflict = c
            .faults()
            .on("patch", "configmaps")
            .by("op")
            .fail(409)
            .times(1);
        assert_eq!(step(&c, &deleting, Ok(Next::Done)).await?, "cleanup");
        assert_eq!(conflict.hits(), 1);
        for stale in [deleting, stale] {
            assert_eq!(step(&c, &stale, Ok(Next::Done)).await?, "neither");
            assert_eq!(live(&c).await?.finalizers(), [OTHER]);
        }
        Ok(())
    });
}

#[test]
fn stale_object_leaves_a_new_one_of_the_same_name_alone() {
    api_only().run(1, async |c| {
        let first = c.apply_object(&config_map("a", 1)).await?;
        set_finalizers(&c, &[NAME]).await?;
        delete(&c).await?;
        let deleting = live(&c).await?;
        set_finalizers(&c, &[]).await?;

        c.apply_object(&config_map("a", 2)).await?;
        assert_eq!(step(&c, &first, Ok(Next::Done)).await?, "neither");
        assert!(live(&c).await?.finalizers().is_empty());
        set_finalizers(&c, &[NAME]).await?;
        assert_eq!(step(&c, &deleting, Ok(Next::Done)).await?, "neither");
        assert_eq!(live(&c).await?.finalizers(), [NAME]);
        Ok(())
    });
}

#[test]
fn controller_runs_each_finalizer_although_its_predicate_passes_nothing() {
    api_only().run(1, async |c| {
        let calls = Arc::new(Mutex::new(vec![]));
        let log = calls.clone();
        let operator = Operator::new(c.env().clone(), c.client()).with_loop(move |parts| {
            let record = |name| {
                let log = log.clone();
                move |_, _| {
                    log.lock().unwrap().push(name);
                    async { Ok(Next::Done) }
                }
            };
            let maps = parts.informers.namespaced::<ConfigMap>("default");
            Controller::new("maps", parts, &maps.when(|_, _| false), record("apply"))
                .with_finalizer(NAME, record(NAME))
                .with_finalizer(OTHER, record(OTHER))
        });
        c.env().spawn("operator", operator.run()).detach();
        c.apply_object(&config_map("a", 1)).await?;
        c.settle().await?;
        delete(&c).await?;
        c.until_gone::<ConfigMap>("a").await?;
        c.settle().await?;
        assert_eq!(*calls.lock().unwrap(), ["apply", NAME, OTHER]);
        Ok(())
    });
}
