//! The owner of a child, and the pruning of children.

use super::{Site, SiteStatus, api_only, parts, site, start};
use crate::test_cluster::fixtures::{assert_fails, at};
use k8s_openapi::api::{core::v1::Secret, rbac::v1::Role};
use kube::{ResourceExt, api::Patch};
use luthier::{
    core::Next,
    kube::{
        ApiError, Controller, ObjectKey, Objects, ObjectsExt, Parts, ReconcileResult, Writer,
        annotations_changed, owned_by,
    },
    testing::{Result, TestCluster, secs},
};
use serde_json::{Value, from_value, json};
use std::sync::Arc;

fn named(name: &str) -> Value {
    json!({ "metadata": { "name": name } })
}

async fn owner_of(c: &TestCluster, name: &str) -> Result<Value> {
    let child = c.api::<Secret>().get(name).await?;
    Ok(at(&child, "/metadata/ownerReferences/0/name"))
}

#[test]
fn child_that_two_owners_apply_at_once_goes_to_one_whether_it_is_new_or_an_orphan() {
    api_only().run(1, async |c| {
        c.install::<Site>().await?;
        let a = c.apply_object(&site("a", "")).await?;
        let b = c.apply_object(&site("b", "")).await?;
        c.apply_object(&from_value::<Secret>(named("orphan"))?)
            .await?;
        c.faults().on("patch", "secrets").by("op").delay(secs(1));

        for name in ["new", "orphan"] {
            let apply = async |owner: &Site| {
                let writer = parts(&c).writer("sites");
                writer.apply_owned::<Secret>(owner, named(name)).await
            };
            let (winner, error) = match futures::join!(apply(&a), apply(&b)) {
                (Ok(_), Err(error)) => ("a", error),
                (Err(error), Ok(_)) => ("b", error),
                both => panic!("{both:?}"),
            };
            assert!(error.is_already_owned(), "{error}");
            assert_eq!(owner_of(&c, name).await?, winner);
        }
        let mut requests = c.requests().into_iter();
        assert!(requests.all(|request| request.verb == "patch" || request.resource == "sites"));
        Ok(())
    });
}

#[test]
fn child_passes_to_an_owners_successor_but_not_back_from_another_owner() {
    api_only().run(1, async |c| {
        c.install::<Site>().await?;
        let writer = parts(&c).writer("sites");
        let old = c.apply_object(&site("a", "")).await?;
        writer.apply_owned::<Secret>(&old, named("x")).await?;
        c.api::<Site>().delete("a", &Default::default()).await?;
        let new = c.apply_object(&site("a", "")).await?;
        let child: Secret = writer.apply_owned(&new, named("x")).await?;
        assert_eq!(child.owner_references(), [owned_by(&new)]);

        let release = Patch::Merge(json!({ "metadata": { "ownerReferences": null } }));
        c.api::<Secret>()
            .patch("x", &Default::default(), &release)
            .await?;
        let other = c.apply_object(&site("b", "")).await?;
        let replica = parts(&c).writer("sites");
        replica.apply_owned::<Secret>(&other, named("x")).await?;
        let taken = writer.apply_owned::<Secret>(&new, named("x")).await;
        assert_fails(taken, &["secrets default/x", "already owned by the Site b"]);
        Ok(())
    });
}

#[test]
fn conflict_that_is_not_about_the_child_is_returned_after_one_request() {
    api_only().run(1, async |c| {
        c.install::<Site>().await?;
        let owner = c.apply_object(&site("a", "")).await?;
        let writer = parts(&c).writer("sites");
        let fault = c.faults().on("patch", "secrets").by("op").fail(409);

        let applied = writer.apply_owned::<Secret>(&owner, named("x")).await;
        assert!(applied.is_err_and(|error| error.is_conflict()));
        assert_eq!(fault.hits(), 1);
        Ok(())
    });
}

/// Follows the words of the spec. Each that is no command names a child.
async fn follow(site: Arc<Site>, writer: Writer, secrets: Objects<Secret>) -> ReconcileResult {
    for word in site.spec.secret.split_whitespace() {
        match word {
            "fail" => return Err("failed".into()),
            "pause" => writer.keep_all(),
            "keep-x" => writer.keep(&*secrets.get(&ObjectKey::new("default", "x")).ok_or("no x")?),
            "try-x" => drop(writer.apply_owned::<Secret>(&*site, named("x")).await),
            "botch-x" => {
                let child = json!({ "kind": "Other", "metadata": { "name": "x" } });
                drop(writer.apply_owned::<Secret>(&*site, child).await);
            }
            "create-x" => {
                let api = kube::Api::<Secret>::default_namespaced(writer.client());
                let child = from_value(named("x"))?;
                drop(api.create(&Default::default(), &child).await);
            }
            name => drop(writer.apply_owned::<Secret>(&*site, named(name)).await?),
        }
    }
    Ok(Next::Done)
}

pub(super) fn pruner(parts: &Parts) -> Controller<Site> {
    let secrets = parts.informers.all();
    let cache = secrets.clone();
    let reconcile = move |site, writer| follow(site, writer, cache.clone());
    Controller::new("sites", parts, &parts.informers.all(), reconcile).prunes(&secrets)
}

/// Sets the spec of the Site `a`, and returns the names of the Secrets that result.
pub(super) async fn children_for(c: &TestCluster, words: &str) -> Result<Vec<String>> {
    c.apply_object(&site("a", words)).await?;
    c.sleep(secs(10)).await;
    let secrets = c.api::<Secret>().list(&Default::default()).await?;
    Ok(secrets.iter().map(ResourceExt::name_any).collect())
}

#[test]
fn child_is_pruned_only_after_a_success_that_neither_wrote_nor_kept_it() {
    api_only().run(1, async |c| {
        start(&c, pruner).await?;
        for words in ["x y", "fail", "pause"] {
            assert_eq!(children_for(&c, words).await?, ["x", "y"], "{words}");
        }
        assert_eq!(children_for(&c, "keep-x").await?, ["x"]);
        assert_eq!(children_for(&c, "create-x").await?, ["x"]);
        assert_eq!(children_for(&c, "botch-x").await?, ["x"]);
        c.faults().on("patch", "secrets").fail(500);
        assert_eq!(children_for(&c, "try-x").await?, ["x"]);
        assert_eq!(children_for(&c, "").await?, [""; 0]);
        Ok(())
    });
}

#[test]
fn restarted_controller_prunes_its_own_children_and_no_others() {
    api_only().run(1, async |c| {
        let op = start(&c, pruner).await?;
        children_for(&c, "old shared").await?;
        op.kill();

        let owner = c.apply_object(&site("a", "new")).await?;
        for name in ["applied", "shared"] {
            let other = parts(&c).writer("other");
            other.apply_owned::<Secret>(&owner, named(name)).await?;
        }
        let mut created: Secret = from_value(named("created"))?;
        created.owner_references_mut().push(owned_by(&owner));
        c.api().create(&Default::default(), &created).await?;

        op.restart();
        let left = children_for(&c, "new").await?;
        assert_eq!(left, ["applied", "created", "new", "shared"]);
        Ok(())
    });
}

#[test]
fn child_that_another_client_applied_under_the_controllers_name_is_not_pruned() {
    api_only().run(1, async |c| {
        start(&c, pruner).await?;
        children_for(&c, "own").await?;

        let owner = c.api::<Site>().get("a").await?;
        let namesake = parts(&c).writer("sites");
        namesake.apply_owned::<Secret>(&owner, named("x")).await?;
        assert_eq!(children_for(&c, "").await?, ["x"]);
        Ok(())
    });
}

#[test]
fn child_that_its_cache_shows_is_applied_with_one_request_after_a_restart() {
    api_only().run(1, async |c| {
        let op = start(&c, pruner).await?;
        children_for(&c, "x").await?;
        op.kill();

        let patches = c.faults().on("patch", "secrets").delay(secs(0));
        op.restart();
        c.sleep(secs(10)).await;
        assert_eq!(patches.hits(), 1);
        Ok(())
    });
}

#[test]
fn child_is_not_pruned_for_an_outdated_spec() {
    api_only().run(1, async |c| {
        start(&c, pruner).await?;
        children_for(&c, "x").await?;
        c.faults().on("watch", "sites").lag_watch(secs(5));
        c.apply_object(&site("a", "")).await?;
        c.sleep(secs(3)).await;
        assert_eq!(children_for(&c, "x").await?, ["x"]);
        assert!(c.requests().iter().all(|request| request.verb != "delete"));
        Ok(())
    });
}

#[test]
fn applied_child_whose_name_is_escaped_in_a_path_is_not_pruned() {
    async fn grant(site: Arc<Site>, writer: Writer) -> ReconcileResult {
        let role = named(&site.spec.secret);
        writer.apply_owned::<Role>(&*site, role).await?;
        Ok(Next::Done)
    }
    fn sites(parts: &Parts) -> Controller<Site> {
        Controller::new("sites", parts, &parts.informers.all(), grant)
            .prunes(&parts.informers.all::<Role>())
    }

    api_only().run(1, async |c| {
        start(&c, sites).await?;
        c.apply_object(&site("a", "café staff")).await?;
        c.sleep(secs(3)).await;
        c.api::<Role>().get("café staff").await?;
        assert!(c.requests().iter().all(|request| request.verb != "delete"));
        Ok(())
    });
}

#[test]
fn child_is_not_pruned_for_outdated_annotations_although_each_call_changes_the_owner() {
    async fn count(site: Arc<Site>, writer: Writer) -> ReconcileResult {
        for name in site.annotations().keys() {
            writer.apply_owned::<Secret>(&*site, named(name)).await?;
        }
        let count = site.status.as_ref().map_or(0, |status| status.count) + 1;
        writer.apply_status(&*site, SiteStatus { count }).await?;
        Ok(Next::Done)
    }
    fn sites(parts: &Parts) -> Controller<Site> {
        let sites = parts.informers.all::<Site>().when(annotations_changed);
        Controller::new("sites", parts, &sites, count).prunes(&parts.informers.all::<Secret>())
    }

    api_only().run(1, async |c| {
        let plain = site("a", "");
        let mut annotated = plain.clone();
        annotated.annotations_mut().insert("x".into(), "1".into());
        start(&c, sites).await?;
        c.apply_object(&annotated).await?;
        c.sleep(secs(3)).await;

        c.faults().on("watch", "sites").by("op").lag_watch(secs(2));
        c.apply_object(&plain).await?;
        c.sleep(secs(1)).await;
        c.apply_object(&annotated).await?;
        c.sleep(secs(10)).await;
        assert!(c.requests().iter().all(|request| request.verb != "delete"));

        // The next call sees an outdated label, so the one after it must prune.
        let mut labelled = plain.clone();
        labelled.labels_mut().insert("a".into(), "b".into());
        c.apply_object(&plain).await?;
        c.sleep(secs(1)).await;
        c.apply_object(&labelled).await?;
        c.until_gone::<Secret>("x").await?;
        Ok(())
    });
}

#[test]
fn search_finds_nothing_in_a_plain_controller_whose_child_is_named_by_the_spec() {
    async fn publish(site: Arc<Site>, writer: Writer) -> ReconcileResult {
        writer
            .apply_owned::<Secret>(&*site, named(&site.spec.secret))
            .await?;
        writer.apply_status(&*site, SiteStatus { count: 1 }).await?;
        Ok(Next::Done)
    }
    fn sites(parts: &Parts) -> Controller<Site> {
        Controller::new("sites", parts, &parts.informers.all(), publish)
            .prunes(&parts.informers.all::<Secret>())
    }

    let explorer = api_only().explore(async |c| {
        start(&c, sites).await?;
        c.apply_object(&site("a", "x")).await?;
        c.until("a", |site: &Site| site.status.is_some()).await?;
        c.settle().await
    });
    crate::test_cluster::fixtures::search_each_kind(explorer);
}
