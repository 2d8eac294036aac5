//! A controller's caches show its earlier writes.

use super::{Site, api_only, site, start};
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, api::Patch};
use luthier::{
    core::Next,
    kube::{Controller, InformerBuilder, Parts, Writer},
    testing::{Result, TestCluster, secs},
};
use serde_json::{from_value, json};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

type Narrow = fn(InformerBuilder<Secret>) -> InformerBuilder<Secret>;

/// The number of Secrets before each [`write`], in a cache of all and in one of the label `a`.
const ALL: [usize; 9] = [0, 1, 2, 2, 3, 2, 1, 1, 0];
const LABELLED: [usize; 9] = [0, 1, 2, 1, 1, 1, 0, 0, 0];

async fn write(step: usize, secrets: Api<Secret>) -> Result {
    let create = async |metadata| {
        let secret = from_value(json!({ "metadata": metadata }))?;
        secrets.create(&Default::default(), &secret).await?;
        Ok(())
    };
    let patch = async |name, metadata| {
        let patch = Patch::Merge(json!({ "metadata": metadata }));
        secrets.patch(name, &Default::default(), &patch).await?;
        Ok(())
    };
    let delete = async |name| {
        secrets.delete(name, &Default::default()).await?;
        Ok(())
    };
    match step {
        0 => create(json!({ "name": "one", "labels": { "a": "" } })).await,
        1 => create(json!({ "generateName": "two-", "labels": { "a": "" } })).await,
        2 => patch("one", json!({ "labels": null })).await,
        3 => create(json!({ "name": "held", "finalizers": ["kit.test/held"] })).await,
        4 => delete("one").await,
        5 => {
            let labelled = kube::api::ListParams::default().labels("a");
            secrets
                .delete_collection(&Default::default(), &labelled)
                .await?;
            Ok(())
        }
        6 => delete("held").await,
        _ => patch("held", json!({ "finalizers": null })).await,
    }
}

/// Runs one [`write`] in each reconcile, and returns the size of the cache before each.
async fn sizes(c: &TestCluster, narrow: Narrow, time: Duration) -> Result<Vec<usize>> {
    let sizes = Arc::new(Mutex::new(vec![]));
    let seen = sizes.clone();
    let controller = move |parts: &Parts| {
        let secrets = narrow(parts.informers.of()).start();
        let (cache, seen, shared) = (secrets.clone(), seen.clone(), parts.client.clone());
        let reconcile = move |_: Arc<Site>, writer: Writer| {
            let mut seen = seen.lock().expect("no holder panics");
            let step = seen.len();
            seen.push(cache.count("namespace", "default"));
            let client = [writer.client(), shared.clone()][step % 2].clone();
            async move {
                if step + 1 >= ALL.len() {
                    return Ok(Next::Done);
                }
                write(step, Api::default_namespaced(client)).await?;
                Ok(Next::After(Duration::from_millis(1)))
            }
        };
        Controller::new("sites", parts, &parts.informers.all(), reconcile).owns(&secrets)
    };

    start(c, controller).await?;
    c.apply_object(&site("a", "")).await?;
    c.sleep(time).await;
    Ok(sizes.lock().expect("no holder panics").clone())
}

#[test]
fn lagging_cache_shows_each_kind_of_write_even_if_the_response_is_lost() {
    let caches: [(Narrow, _); 3] = [
        (|cache| cache, ALL),
        (|cache| cache.labels("a"), LABELLED),
        (|cache| cache.namespaces(["default", "kube-public"]), ALL),
    ];
    for (narrow, expected) in caches {
        for lost in [&[][..], &["create", "patch", "delete", "deletecollection"]] {
            api_only().run(1, async move |c| {
                c.faults().on("watch", "secrets").lag_watch(secs(2));
                for verb in lost {
                    c.faults().on(verb, "secrets").lose_response();
                }
                assert_eq!(sizes(&c, narrow, secs(25)).await?, expected, "{lost:?}");
                Ok(())
            });
        }
    }
}

#[test]
fn write_that_a_cache_never_shows_delays_nothing() {
    api_only().run(1, async |c| {
        let sizes = sizes(&c, |cache| cache.labels("other"), secs(2)).await?;
        assert_eq!(sizes, [0; 9]);
        Ok(())
    });
}

#[test]
fn list_that_gets_no_response_does_not_stall_the_object() {
    api_only().run(1, async |c| {
        let lists = c.faults().on("list", "secrets").by("op");
        lists.delay(secs(3600)).times(1);
        let sizes = sizes(&c, |cache| cache.labels("other"), secs(40)).await?;
        assert_eq!(sizes, [0; 9]);
        Ok(())
    });
}

#[test]
fn function_is_not_called_on_a_cache_that_is_behind_for_longer_than_one_wait() {
    api_only().run(1, async |c| {
        let watches = c.faults().on("watch", "secrets");
        watches.miss_events(secs(40)).times(1);
        assert_eq!(sizes(&c, |cache| cache, secs(60)).await?, ALL);
        Ok(())
    });
}
