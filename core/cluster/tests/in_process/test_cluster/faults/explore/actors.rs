//! The search as another client of the API, on an operator with children and a finalizer.

use super::{api_only, assert_reports, names, operator::locked};
use futures::StreamExt;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Secret};
use kube::{
    Api, Client, CustomResource, Resource, ResourceExt,
    api::{Patch, PatchParams},
    runtime::{Controller, controller::Action, watcher},
};
use luthier::{
    env::Env,
    testing::{Disturbance, Error, Exploration, Explorer, Identity, Result, TestCluster, secs},
};
use luthier_lab::few_or_all;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, from_value, json};
use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, Mutex},
};

const FINALIZER: &str = "example.com/bucket";
const DELETE_PAGE: &str = "configmaps default/shop: at scenario write 3, delete it";
const EDIT_PAGE: &str = r#"configmaps default/shop: at scenario write 3, set /data/text = "x""#;
const ANNOTATE_PAGE: &str = "configmaps default/shop: at scenario write 3, add foreign fields";

#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Page", namespaced)]
#[kube(status = "PageStatus")]
pub(super) struct PageSpec {
    text: String,
}

#[derive(Clone, Debug, Deserialize, Serialize, JsonSchema)]
pub(super) struct PageStatus {
    text: String,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Style {
    Correct,
    /// Correct, and the scenario returns every call of the cloud.
    Audited,
    /// Correct, with a periodic reconcile in place of watches.
    Resyncs,
    WatchesNoChild,
    SkipsKnownSpec,
    AppliesWithoutForce,
    ReplacesChild,
    OverwritesFinalizers,
    OverwritesLabels,
    AddsFinalizerLate,
    AddsFinalizerAgain,
    NeedsStatusToCleanUp,
    /// It also remembers by name which pages are done.
    SwallowsConflict,
    TakesErrorForAbsence,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Cloud {
    has_bucket: bool,
    calls: BTreeSet<bool>,
}

struct Context {
    env: Env,
    client: Client,
    style: Style,
    cloud: Arc<Mutex<Cloud>>,
    done: Mutex<BTreeSet<String>>,
}

async fn operate(cx: Context) {
    let pages = Api::<Page>::all(cx.client.clone());
    let mut controller = Controller::new(pages, Default::default());
    if !matches!(cx.style, Style::WatchesNoChild | Style::Resyncs) {
        controller = controller
            .owns(Api::<ConfigMap>::all(cx.client.clone()), Default::default())
            .owns(Api::<Secret>::all(cx.client.clone()), Default::default());
    }
    let reconcile = async |page: Arc<Page>, cx: Arc<Context>| {
        cx.reconcile(Page::clone(&page))
            .await
            .map_err(io::Error::other)?;
        Ok::<_, io::Error>(match cx.style {
            Style::Resyncs => Action::requeue(secs(1800)),
            _ => Action::await_change(),
        })
    };
    let results = controller.run(reconcile, |_, _, _| Action::requeue(secs(50)), Arc::new(cx));
    results.for_each(async |_| {}).await;
}

impl Context {
    async fn reconcile(&self, mut page: Page) -> Result {
        let has_finalizer = page.finalizers().iter().any(|name| name == FINALIZER);
        let starts_over = self.style == Style::AddsFinalizerAgain && !has_finalizer;
        if page.metadata.deletion_timestamp.is_some() && !starts_over {
            if self.style == Style::NeedsStatusToCleanUp && page.status.is_none() {
                return Err("the page has no status".into());
            }
            self.set_bucket(false);
            page.finalizers_mut().retain(|name| name != FINALIZER);
            return self.write_finalizers(&page).await;
        }
        if !has_finalizer {
            if self.style == Style::AddsFinalizerLate {
                self.set_bucket(true);
            }
            page.finalizers_mut().push(FINALIZER.into());
            return self.write_finalizers(&page).await;
        }

        let is_done = match self.style {
            Style::SkipsKnownSpec => json!(page.status) == json!(page.spec),
            Style::SwallowsConflict => locked(&self.done).contains(&page.name_any()),
            _ => false,
        };
        if !is_done {
            self.set_bucket(true);
            self.keep_children(&page).await?;
            self.report(&page).await?;
            locked(&self.done).insert(page.name_any());
        }
        Ok(())
    }

    fn set_bucket(&self, exists: bool) {
        let mut cloud = locked(&self.cloud);
        cloud.has_bucket = exists;
        cloud
            .calls
            .extend((self.style == Style::Audited).then_some(exists));
    }

    async fn write_finalizers(&self, page: &Page) -> Result {
        let mut metadata = json!({ "finalizers": page.finalizers() });
        if self.style != Style::OverwritesFinalizers {
            metadata["resourceVersion"] = json!(page.resource_version());
        }
        if self.style == Style::OverwritesLabels {
            metadata["labels"] = Value::Null;
        }
        let patch = Patch::Merge(json!({ "metadata": metadata }));
        let pages = Api::<Page>::default_namespaced(self.client.clone());
        pages.patch("shop", &Default::default(), &patch).await?;
        Ok(())
    }

    /// Keeps the text and a password, and leaves a greeting that is the user's to change or delete.
    async fn keep_children(&self, page: &Page) -> Result {
        let maps = Api::<ConfigMap>::default_namespaced(self.client.clone());
        let child = |kind: &str, name: &str, field: &str, text: &str| {
            let metadata =
                json!({ "name": name, "ownerReferences": [page.controller_owner_ref(&())] });
            json!({ "apiVersion": "v1", "kind": kind, "metadata": metadata, field: { "text": text } })
        };
        let mut params = PatchParams::apply("op");
        params.force = self.style != Style::AppliesWithoutForce;

        let map = child("ConfigMap", "shop", "data", &page.spec.text);
        maps.patch("shop", &params, &Patch::Apply(&map)).await?;
        if self.style == Style::ReplacesChild {
            maps.replace("shop", &Default::default(), &from_value(map)?)
                .await?;
        }
        if page.status.is_none() {
            let greeting = child("ConfigMap", "greeting", "data", "hello");
            maps.patch("greeting", &params, &Patch::Apply(greeting))
                .await?;
        }

        let secrets = Api::<Secret>::default_namespaced(self.client.clone());
        let found = match secrets.get_opt("shop").await {
            Err(_) if self.style == Style::TakesErrorForAbsence => None,
            other => other?,
        };
        if found.is_none() {
            let password = self.env.fresh_rng("password").next_u64().to_string();
            let secret = child("Secret", "shop", "stringData", &password);
            secrets
                .patch("shop", &params, &Patch::Apply(secret))
                .await?;
        }
        Ok(())
    }

    async fn report(&self, page: &Page) -> Result {
        let metadata = json!({ "resourceVersion": page.resource_version() });
        let patch = Patch::Merge(json!({ "metadata": metadata, "status": page.spec }));
        let pages = Api::<Page>::default_namespaced(self.client.clone());
        match pages
            .patch_status("shop", &Default::default(), &patch)
            .await
        {
            Err(kube::Error::Api(status))
                if status.code == 409 && self.style == Style::SwallowsConflict =>
            {
                Ok(())
            }
            other => other.map(drop).map_err(Error::from),
        }
    }
}

pub(super) fn page(text: &str) -> Page {
    Page::new("shop", PageSpec { text: text.into() })
}

/// It expects what another actor would upset: its own finalizer alone, and a child that stays.
async fn scenario(c: TestCluster, style: Style) -> Result<Cloud> {
    c.install::<Page>().await?;
    let cloud = Arc::<Mutex<Cloud>>::default();
    let mock = cloud.clone();
    c.process_with_env("op", Identity::admin(), move |env, client| {
        operate(Context {
            env,
            client,
            style,
            cloud: mock.clone(),
            done: Mutex::default(),
        })
    });

    c.apply_object(&page("open")).await?;
    let ready = c.until("shop", |page: &Page| page.status.is_some()).await?;
    assert_eq!(ready.finalizers(), [FINALIZER]);
    assert_eq!(ready.metadata.labels, None);
    c.api::<Secret>().get("shop").await?;
    c.always("the text stays", |now| {
        now.get::<ConfigMap>("shop").is_some()
    })
    .await?;
    c.settle_for(secs(2)).await?;

    c.api::<Page>().delete("shop", &Default::default()).await?;
    c.until_gone::<Page>("shop").await?;
    Ok(locked(&cloud).clone())
}

fn explorer(style: Style) -> Explorer {
    api_only()
        .explore(async move |c| scenario(c, style).await)
        .with_threads(1)
}

fn first_finding(style: Style, kind: Disturbance) -> Exploration {
    let explorer = explorer(style)
        .with_disturbances([kind])
        .with_max_findings(1);
    explorer.try_run().expect("the undisturbed run should pass")
}

fn replay(style: Style, step: &str) -> Exploration {
    explorer(style)
        .replay([step])
        .try_run()
        .expect("the step should take place")
}

#[test]
fn correct_operator_passes_among_other_actors_and_what_it_writes_once_is_named() {
    use Disturbance::*;
    let actors = [
        Conflict,
        DeletedChild,
        EditedChild,
        ForeignFinalizer,
        ForeignFields,
        DeletedOwner,
        RecreatedOwner,
    ];
    let kinds = few_or_all(&actors[..], Disturbance::ALL);
    let styles = [Style::Correct, Style::Audited, Style::Resyncs];
    for style in styles.into_iter().take(few_or_all(1, styles.len())) {
        let explorer = explorer(style).with_disturbances(kinds.iter().copied());
        let report = explorer.with_max_runs(few_or_all(7, 2000)).run();
        for kind in report
            .coverage()
            .iter()
            .filter(|kind| actors.contains(&kind.disturbance))
        {
            assert!(kind.effective > 0, "{report}");
        }
        assert_reports(
            &report,
            &[few_or_all(
                "secrets default/shop is not restored",
                "greeting is not created again",
            )],
        );
    }
}

#[test]
fn child_that_stays_damaged_is_a_finding_if_the_operator_wants_it_repaired() {
    for (style, step, word, proof) in [
        (
            Style::WatchesNoChild,
            DELETE_PAGE,
            "unwatched",
            "after a restart",
        ),
        (
            Style::SkipsKnownSpec,
            EDIT_PAGE,
            "unrepaired",
            "only when the spec",
        ),
        (
            Style::AppliesWithoutForce,
            EDIT_PAGE,
            "rejected",
            "tries in vain",
        ),
    ] {
        let name = format!("drift-configmap-{word}");
        assert_reports(&replay(style, step), &[&name, proof]);
    }
}

#[test]
fn erased_finalizers_and_fields_of_another_controller_are_found() {
    let finalizer = first_finding(Style::OverwritesFinalizers, Disturbance::ForeignFinalizer);
    assert_eq!(names(&finalizer), ["foreign-page-finalizer-erased"]);
    let label = replay(
        Style::OverwritesLabels,
        "op: add foreign fields before patch pages.example.com #1",
    );
    assert_eq!(names(&label), ["foreign-page-fields-erased"]);
    let fight = replay(Style::ReplacesChild, ANNOTATE_PAGE);
    assert_eq!(names(&fight), ["foreign-configmap-contested"]);
}

#[test]
fn finalizer_that_is_added_to_a_terminating_owner_is_found() {
    let report = replay(
        Style::AddsFinalizerAgain,
        "pages.example.com default/shop: start with a foreign finalizer",
    );
    assert_eq!(names(&report), ["foreign-page-finalizer-renewed"]);
}

#[test]
fn bucket_that_precedes_the_finalizer_leaks_although_the_scenario_waits_for_the_owner() {
    let report = first_finding(Style::AddsFinalizerLate, Disturbance::DeletedOwner);
    assert_reports(&report, &["deletion-result", "has_bucket: true"]);
    let timeline = report.findings()[0].timeline();
    let has = |sign, text| {
        timeline
            .lines()
            .any(|line| line.contains(sign) && line.contains(text))
    };
    assert!(has('>', "search: delete pages.example.com"), "{timeline}");
    assert!(
        has('<', "op: patch pages/status default/shop"),
        "{timeline}"
    );
}

#[test]
fn clean_up_that_needs_a_whole_reconcile_hangs_after_an_early_deletion() {
    let report = first_finding(Style::NeedsStatusToCleanUp, Disturbance::DeletedOwner);
    assert_reports(&report, &["deletion-timeout-page", "to be gone"]);
}

#[test]
fn second_owner_of_a_name_and_a_swallowed_conflict_are_two_findings_with_one_timeout() {
    let kinds = [Disturbance::Conflict, Disturbance::RecreatedOwner];
    let explorer = explorer(Style::SwallowsConflict).with_disturbances(kinds);
    let report = explorer.with_max_findings(2).try_run().unwrap();
    assert_reports(&report, &["recreation-timeout-page", "retry-timeout-page"]);
}

#[test]
fn random_password_is_ignored_unless_a_fault_replaces_it() {
    let other = replay(Style::Correct, "op: crash before write 1");
    assert_eq!(names(&other), [""; 0]);
    assert_eq!(other.varying_fields(), ["Secret default/shop: /data/text"]);
    let replaced = replay(Style::TakesErrorForAbsence, "op: fail get secrets #2");
    assert_reports(&replaced, &["retry-secret-data", "replaced by a new value"]);
}

fn data_claim() -> Result<PersistentVolumeClaim> {
    let resources = json!({ "requests": { "storage": "1Gi" } });
    let spec = json!({ "accessModes": ["ReadWriteOnce"], "resources": resources });
    Ok(from_value(
        json!({ "metadata": { "name": "data" }, "spec": spec }),
    )?)
}

/// Keeps a claim while the page is open, and trusts a list that may be stale.
async fn keep_claim(client: Client) -> Result {
    let claims = Api::<PersistentVolumeClaim>::default_namespaced(client.clone());
    let mut config = watcher::Config::default().any_semantic();
    // kube sends the version 0 only without a limit.
    config.page_size = None;
    let mut events = watcher(Api::<Page>::all(client), config).boxed();
    while let Some(event) = events.next().await {
        let (watcher::Event::Apply(page) | watcher::Event::InitApply(page)) = event? else {
            continue;
        };
        let exists = claims.get_opt("data").await?.is_some();
        if page.spec.text == "open" && !exists {
            claims.create(&Default::default(), &data_claim()?).await?;
        } else if page.spec.text != "open" && exists {
            claims.delete("data", &Default::default()).await?;
        }
    }
    Ok(())
}

#[test]
fn claim_that_is_deleted_after_a_stale_list_is_found() {
    let explorer = api_only().explore(async |c| {
        c.install::<Page>().await?;
        c.process("op", Identity::admin(), keep_claim);
        for text in ["closed", "open"] {
            c.apply_object(&page(text)).await?;
            c.settle().await?;
        }
        Ok(())
    });
    let report = explorer
        .with_disturbances([Disturbance::StaleRestart])
        .try_run()
        .unwrap();
    assert_eq!(names(&report), ["stale-persistentvolumeclaim-deleted"]);
}

#[test]
fn spec_is_varied_although_its_only_watch_event_overtakes_the_response_to_the_scenario() {
    for seed in 0..few_or_all(2, 10) {
        let explorer = api_only().with_crash_seed(seed).explore(async |c| {
            c.install::<Page>().await?;
            c.process("op", Identity::admin(), keep_claim);
            c.sleep(secs(1)).await;
            c.apply_object(&page("closed")).await.map(drop)
        });
        let report = explorer.with_disturbances([Disturbance::SpecChange]).run();
        assert_eq!(report.coverage()[0].effective, 1, "{report}");
    }
}

/// Looks every two seconds whether the cached page has a claim, and reports one that is usable.
async fn keep_owned_claim(env: Env, client: Client) -> Result {
    let claims = Api::<PersistentVolumeClaim>::default_namespaced(client.clone());
    let pages = Api::<Page>::default_namespaced(client);
    let mut events = watcher(pages.clone(), Default::default()).boxed();
    let mut cached = None;
    loop {
        match env.timeout(secs(2), events.next()).await {
            Ok(Some(Ok(watcher::Event::Apply(page) | watcher::Event::InitApply(page)))) => {
                cached = Some(page);
            }
            Ok(Some(Ok(watcher::Event::Delete(_)))) => cached = None,
            _ => {}
        }
        let Some(page) = &cached else {
            continue;
        };

        let Some(claim) = claims.get_opt("data").await? else {
            let mut claim = data_claim()?;
            claim
                .owner_references_mut()
                .extend(page.controller_owner_ref(&()));
            claims.create(&Default::default(), &claim).await?;
            continue;
        };
        if claim.metadata.deletion_timestamp.is_none() && page.status.is_none() {
            let status = Patch::Merge(json!({ "status": page.spec }));
            pages
                .patch_status("shop", &Default::default(), &status)
                .await?;
        }
    }
}

#[test]
fn second_owner_gets_its_own_claim_in_a_cluster_without_controllers() {
    let explorer = api_only().explore(async |c| {
        c.install::<Page>().await?;
        c.process_with_env("op", Identity::admin(), keep_owned_claim);
        c.apply_object(&page("open")).await?;
        c.until("shop", |page: &Page| page.status.is_some()).await?;
        c.api::<PersistentVolumeClaim>().get("data").await?;
        Ok(())
    });
    let step = "pages.example.com default/shop: delete and create again unseen";
    explorer.replay([step]).run();
}

/// Copies the text of the page to a child, in up to `attempts` that are a minute apart.
async fn copy_text(env: Env, client: Client, attempts: usize) -> Result {
    let pages = Api::<Page>::default_namespaced(client.clone());
    let maps = Api::<ConfigMap>::default_namespaced(client);
    for _ in 0..attempts {
        let Some(page) = pages.get_opt("shop").await? else {
            break;
        };
        let owners = [page.controller_owner_ref(&())];
        let metadata = json!({ "name": "shop", "ownerReferences": owners });
        let map: ConfigMap = from_value(json!({ "metadata": metadata, "data": page.spec }))?;
        if maps.create(&Default::default(), &map).await.is_ok() {
            break;
        }
        env.sleep(secs(60)).await;
    }
    std::future::pending().await
}

#[test]
fn child_of_a_deleted_owner_may_differ_only_if_the_operator_would_have_caught_up() {
    let replay = |attempts: usize| {
        let explorer = api_only().explore(async move |c| {
            c.install::<Page>().await?;
            c.apply_object(&page("open")).await?;
            c.process_with_env("op", Identity::admin(), move |env, client| {
                copy_text(env, client, attempts)
            });
            c.sleep(secs(1)).await;
            c.api::<Page>().delete("shop", &Default::default()).await?;
            Ok(())
        });
        let explorer = explorer.replay(["op: fail create configmaps #1"]);
        explorer.try_run().unwrap()
    };
    assert_eq!(names(&replay(2)), [""; 0]);
    assert_eq!(names(&replay(1)), ["retry-configmap-missing"]);
}
