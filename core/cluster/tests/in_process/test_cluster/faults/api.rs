//! Rules that make requests and watches fail.

use super::*;
use crate::test_cluster::fixtures::config_map;
use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, api::WatchEvent};
use luthier::testing::secs;
use std::{
    future::ready,
    panic::{AssertUnwindSafe, catch_unwind},
};

fn statuses(c: &TestCluster, verb: &str, resource: &str) -> Vec<Option<u16>> {
    let requests = c.requests().into_iter();
    let selected = requests.filter(|r| r.verb == verb && r.resource == resource);
    selected.map(|request| request.status).collect()
}

#[test]
fn operator_retries_injected_errors_which_spare_the_test_and_other_subresources() {
    api_only().run(1, async |c| {
        start(&c, Mistake::None).await?;
        let status = || c.faults().on("patch", "buckets/status");
        let conflicts = status().fail(409).times(2);
        status().fail(500).times(1);
        c.faults().on("create", "*").fail(500).optional();
        provision(&c, "a").await?;
        c.settle().await?;
        let seen = statuses(&c, "patch", "buckets/status");
        assert_eq!(seen, [409, 409, 500, 200].map(Some));
        assert_eq!(statuses(&c, "patch", "buckets"), [Some(200)]);
        assert_eq!(conflicts.hits(), 2);
        Ok(())
    });
}

#[test]
fn rule_selects_by_actor_name_and_namespace_and_counts_with_after() {
    api_only().run(1, async |c| {
        let client = |actor| c.client_as(actor, Identity::admin());
        let maps = |actor, namespace| Api::<ConfigMap>::namespaced(client(actor), namespace);
        let get = async |actor, namespace, name| maps(actor, namespace).get_opt(name).await.is_ok();
        let selection = c.faults().on("get", "configmaps").by("ann").named("a");
        let fault = selection.in_namespace("default").fail(503).after(1);
        assert!(get("ann", "default", "a").await);
        assert!(!get("ann", "default", "a").await);
        assert!(get("bob", "default", "a").await);
        assert!(get("ann", "default", "b").await);
        assert!(get("ann", "kube-system", "a").await);
        fault.remove();
        assert!(get("ann", "default", "a").await);

        let create = || {
            c.faults()
                .on("create", "configmaps")
                .by("ann")
                .named("lost")
        };
        create().lose_response();
        create().delay(secs(7));
        let (started, map) = (c.env().now(), config_map("lost", 1));
        let result = maps("ann", "default")
            .create(&Default::default(), &map)
            .await;
        assert!(matches!(result, Err(kube::Error::Service(_))), "{result:?}");
        assert_eq!((c.env().now() - started).as_secs(), 7);
        c.api::<ConfigMap>().get("lost").await?;
        Ok(())
    });
}

#[test]
fn lag_applies_to_an_open_watch_and_does_not_add_up_over_events() {
    api_only().run(1, async |c| {
        let maps = Api::<ConfigMap>::default_namespaced(c.client_as("ann", Identity::admin()));
        let watch = maps.watch(&Default::default(), "0").await?;
        c.faults()
            .on("watch", "configmaps")
            .by("ann")
            .lag_watch(secs(9));
        let started = c.env().now();
        for name in ["a", "b", "c"] {
            c.apply_object(&config_map(name, 1)).await?;
        }
        let added = watch.filter(|event| ready(matches!(event, Ok(WatchEvent::Added(_)))));
        let seconds = added.take(3).map(|_| (c.env().now() - started).as_secs());
        assert_eq!(seconds.collect::<Vec<_>>().await, [9, 9, 9]);
        Ok(())
    });
}

#[test]
fn expired_watch_makes_the_controller_list_again_once() {
    api_only().run(1, async |c| {
        start(&c, Mistake::None).await?;
        provision(&c, "a").await?;
        let fault = c.faults().on("watch", "buckets").expire_watch();
        provision(&c, "b").await?;
        c.settle().await?;
        assert_eq!(
            (fault.hits(), statuses(&c, "list", "buckets").len()),
            (1, 2)
        );
        assert_eq!(statuses(&c, "list", "configmaps").len(), 1);

        let fault = c
            .faults()
            .on("watch", "buckets")
            .expire_watch()
            .after(1)
            .times(2);
        c.sleep(secs(5)).await;
        assert_eq!(fault.hits(), 0);
        provision(&c, "c").await?;
        c.settle().await?;
        assert_eq!(
            (fault.hits(), statuses(&c, "list", "buckets").len()),
            (2, 4)
        );
        Ok(())
    });
}

#[test]
fn expired_version_is_refused_until_the_client_lists_again() {
    api_only().run(1, async |c| {
        let maps = Api::<ConfigMap>::default_namespaced(c.client_as("ann", Identity::admin()));
        let list = async || {
            maps.list(&Default::default())
                .await
                .unwrap()
                .metadata
                .resource_version
        };
        let is_refused = async |version: &str| {
            let mut events = maps
                .watch(&Default::default(), version)
                .await
                .unwrap()
                .boxed();
            matches!(events.next().await, Some(Ok(WatchEvent::Error(status))) if status.code == 410)
        };

        let old = list().await.unwrap();
        c.faults()
            .on("watch", "configmaps")
            .by("ann")
            .miss_events(secs(1))
            .times(1);
        c.apply_object(&config_map("a", 1)).await?;
        assert!(is_refused(&old).await && is_refused(&old).await);

        let new = list().await.unwrap();
        c.apply_object(&config_map("b", 1)).await?;
        assert!(!is_refused(&new).await && is_refused(&old).await);
        Ok(())
    });
}

#[test]
fn protobuf_watch_delivers_whole_events_and_expires_in_protobuf() {
    api_only().run(1, async |c| {
        c.faults()
            .on("watch", "configmaps")
            .by("ann")
            .named("b")
            .miss_events(secs(1));
        let request = http::Request::get("/api/v1/namespaces/default/configmaps?watch=true")
            .header(
                "accept",
                "application/vnd.kubernetes.protobuf, application/json",
            )
            .body(vec![].into())?;
        let response = c.client_as("ann", Identity::admin()).send(request).await?;
        for name in ["a", "b"] {
            c.apply_object(&config_map(name, "two\nlines")).await?;
        }

        let body = response.into_body().collect_bytes().await?;
        let mut rest = &body[..];
        for expected in ["two\nlines", "Expired"] {
            let (length, after) = rest.split_first_chunk().unwrap();
            let frame;
            (frame, rest) = after.split_at(u32::from_be_bytes(*length) as usize);
            assert!(String::from_utf8_lossy(frame).contains(expected));
        }
        assert!(rest.is_empty());
        Ok(())
    });
}

#[test]
fn unknown_verbs_and_resources_are_refused() {
    api_only().run(1, async |c| {
        for (verb, resource, cause) in [
            ("apply", "pods", "an apply is a patch"),
            ("get", "Deployment", "did you mean \"deployments.apps\""),
            ("get", "deploys.apps", "unknown resource"),
            ("get", "buckets", "add its group"),
            ("get", "pods/state", "no subresource \"state\""),
            ("delete", "pods/status", "only the verbs get, patch, update"),
        ] {
            let select = AssertUnwindSafe(|| drop(c.faults().on(verb, resource)));
            let message: Box<String> = catch_unwind(select).unwrap_err().downcast().unwrap();
            assert!(message.contains(cause), "{message}");
        }
        c.faults()
            .on("get", "buckets.example.com/status")
            .fail(500)
            .optional();
        Ok(())
    });
}

#[test]
fn fault_or_crash_that_never_fires_fails_the_run() {
    let result = api_only().try_run(1, async |c| {
        let (op, _) = start(&c, Mistake::None).await?;
        c.faults().on("update", "buckets").fail(409);
        c.faults()
            .on("patch", "buckets")
            .by("po")
            .fail(409)
            .optional();
        op.crash_after_write(3);
        provision(&c, "a").await?;
        c.settle().await
    });
    let parts = [
        r#"on("update", "buckets").fail(409) never fired"#,
        r#""po" is no process"#,
        r#"crash_after_write(3) of "op" never fired: it made 2"#,
    ];
    assert_failure(result, FailureKind::Untested, &parts);
}

#[tokio::test]
async fn in_real_time_faults_fire_and_an_unfired_one_is_reported_on_drop() -> Result {
    let c = api_only().start().await?;
    let (op, cloud) = start(&c, Mistake::None).await?;
    c.faults()
        .on("patch", "buckets/status")
        .delay(secs(1) / 100);
    provision(&c, "a").await?;
    op.restart();
    provision(&c, "b").await?;
    assert_eq!(buckets(&cloud), ["a", "b"]);
    c.verify()?;
    c.faults().on("delete", "pods").fail(500);
    let panic = catch_unwind(AssertUnwindSafe(|| drop(c))).unwrap_err();
    assert!(panic.downcast::<String>().unwrap().contains("never fired"));
    Ok(())
}
