//! The grouping of runs into findings, and the reach of an accepted name.

use super::{
    actors::{Page, page},
    api_only, assert_reports, names,
    operator::Site,
};
use crate::test_cluster::fixtures::config_map;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
};
use luthier::{
    env::Env,
    testing::{Disturbance, Explorer, Identity, Result, secs},
};
use serde_json::json;
use std::future::pending;

/// Groups of writes. `NAME` creates a ConfigMap, and `.KEY` sets an entry of the ConfigMap `shop`.
type Blocks = &'static [&'static [&'static str]];

/// Has one bug in each block: after an error it skips the rest of the block.
async fn operate(client: Client, blocks: Blocks) {
    let maps = Api::<ConfigMap>::default_namespaced(client);
    for block in blocks {
        for write in *block {
            let result = match write.strip_prefix('.') {
                Some(key) => {
                    let entry = Patch::Merge(json!({ "data": { key: "set" } }));
                    maps.patch("shop", &Default::default(), &entry).await
                }
                None => {
                    maps.create(&Default::default(), &config_map(write, 1))
                        .await
                }
            };
            if result.is_err() {
                break;
            }
        }
    }
    pending::<()>().await;
}

fn explorer(seed: u64, blocks: Blocks, awaited_maps: usize) -> Explorer {
    let builder = api_only().with_crash_seed(seed).with_timeout(secs(5));
    let explorer = builder.explore(async move |c| -> Result {
        c.apply_object(&config_map("shop", 1)).await?;
        c.process("op", Identity::admin(), move |client| {
            operate(client, blocks)
        });
        let maps = c.api::<ConfigMap>();
        let are_there =
            async || Ok(maps.list(&Default::default()).await?.items.len() >= awaited_maps);
        c.eventually("all ConfigMaps", are_there).await
    });
    explorer.with_disturbances([Disturbance::FailedRequest])
}

#[test]
fn two_bugs_that_damage_one_object_have_two_names_with_any_seed_and_limit() {
    let blocks: Blocks = &[&[".b", ".a"], &[".c", ".d"]];
    let expected = ["retry-configmap-shop-data-a", "retry-configmap-shop-data-d"];
    assert_eq!(names(&explorer(1, blocks, 1).try_run().unwrap()), expected);

    let short = explorer(2, blocks, 1).with_max_runs(1).try_run().unwrap();
    assert!(
        matches!(names(&short)[..], [name] if expected.contains(&name)),
        "{short}"
    );
}

#[test]
fn limited_search_repeats_its_runs_with_one_seed_and_makes_others_with_another() {
    let tried = |seed| {
        let blocks: Blocks = &[&["a"], &["b"], &["c"], &["d"], &["e"], &["f"], &["g"]];
        let report = explorer(seed, blocks, 1)
            .with_max_runs(1)
            .try_run()
            .unwrap();
        report.findings()[0].steps().to_vec()
    };
    assert_eq!(tried(1), ["op: fail create configmaps #1"]);
    let second = tried(2);
    assert_eq!(tried(2), second);
    assert!((3..6).any(|seed| tried(seed) != second));
}

#[test]
fn accepted_timeout_does_not_hide_one_for_which_another_object_was_skipped() {
    let blocks: Blocks = &[&["a", "b"], &["c", "d"]];
    let first = explorer(1, blocks, 5).with_max_runs(1).try_run().unwrap();

    let second = explorer(2, blocks, 5).with_accepted_finding(names(&first)[0]);
    let report = second.try_run().unwrap();

    assert_eq!(report.findings().len(), 1, "{report}");
    assert_eq!(
        report.findings()[0].steps(),
        ["op: fail create configmaps #3"]
    );
}

#[test]
fn name_with_triggers_does_not_accept_the_same_damage_after_another_request() {
    let first = "retry-configmap-b-missing@create-configmaps-a";
    let second = "retry-configmap-b-missing@create-configmaps-b";
    let explorer = explorer(1, &[&["a", "b"]], 1).with_accepted_finding(first);

    let report = explorer.try_run().unwrap();

    assert_eq!(report.accepted().len(), 1, "{report}");
    assert_reports(&report, &["may be a second bug", "may find more triggers"]);
    assert_reports(&report, &["findings: 1,", first, &format!("{second:?}")]);

    let report = explorer
        .with_accepted_finding(format!("{second}+mended"))
        .run();
    assert_reports(
        &report,
        &["no finding has:\n  retry-configmap-b-missing@mended\n\n"],
    );
}

#[test]
fn suggested_entry_accepts_all_runs_of_its_finding_and_no_later_bug() {
    let name = "retry-configmap-b-missing";
    let entry = format!("{name}@create-configmaps-a+create-configmaps-b");
    let known = explorer(1, &[&["a", "b"]], 1);
    let report = known.clone().with_max_runs(2).try_run().unwrap();
    for text in [report.summary(), report.findings()[0].to_string()] {
        assert!(text.contains(&format!("({entry:?})")), "{text}");
    }

    let later = explorer(1, &[&["a", "c", "b"]], 1).with_accepted_finding(&entry);
    let report = later.with_max_runs(3).try_run().unwrap();
    assert_reports(
        &report,
        &["findings: 1,", &format!("{name}@create-configmaps-c\"")],
    );

    let bare = known.with_accepted_finding(name).with_max_runs(2).run();
    assert_reports(&bare, &[&format!("accept these instead:\n  {entry}")]);
}

async fn resync(env: Env, client: Client) -> Result {
    let maps = Api::<ConfigMap>::default_namespaced(client);
    let map = Patch::Apply(config_map("other", 1));
    loop {
        maps.patch("other", &PatchParams::apply("op"), &map).await?;
        env.sleep(secs(17)).await;
    }
}

/// Its clean-up fails if one of the ConfigMaps is gone already.
async fn reconcile_strictly(client: &Client) -> Result {
    let pages = Api::<Page>::default_namespaced(client.clone());
    let maps = Api::<ConfigMap>::default_namespaced(client.clone());
    let set_finalizers =
        |names: &[&str]| Patch::Merge(json!({ "metadata": { "finalizers": names } }));
    for page in pages.list(&Default::default()).await? {
        if page.metadata.deletion_timestamp.is_some() {
            for name in ["a", "b"] {
                maps.delete(name, &Default::default()).await?;
            }
            pages
                .patch("shop", &Default::default(), &set_finalizers(&[]))
                .await?;
        } else if page.metadata.finalizers.is_none() {
            pages
                .patch(
                    "shop",
                    &Default::default(),
                    &set_finalizers(&["example.com/maps"]),
                )
                .await?;
            for name in ["a", "b"] {
                maps.create(&Default::default(), &config_map(name, 1))
                    .await?;
            }
        }
    }
    Ok(())
}

#[test]
fn clean_up_that_is_stuck_on_a_404_has_one_name_after_a_fault_and_an_early_deletion() {
    for awaits_deletion in [true, false] {
        let explorer = api_only().with_timeout(secs(100)).explore(async move |c| {
            c.install::<Page>().await?;
            c.apply_object(&page("open")).await?;
            c.process_with_env("op", Identity::admin(), |env, client| async move {
                for _ in 0..1000 {
                    drop(reconcile_strictly(&client).await);
                    env.sleep(secs(25)).await;
                }
            });
            c.process_with_env("healthy", Identity::admin(), resync);
            c.sleep(secs(5)).await;
            c.api::<Page>().delete("shop", &Default::default()).await?;
            if awaits_deletion {
                c.until_gone::<Page>("shop").await?;
            }
            Ok(())
        });
        let name_after = |steps: &[&str]| {
            let report = explorer.clone().replay(steps.to_vec()).try_run().unwrap();
            names(&report)[0].to_owned()
        };

        let deletion = "op: delete pages.example.com default/shop before create configmaps #1";
        assert_eq!(
            name_after(&["op: lose response to delete configmaps #2"]),
            name_after(&[deletion, "op: crash before write 2"])
        );
    }
}

#[test]
fn children_of_the_items_of_one_list_share_a_name_and_another_child_has_its_own() {
    let explorer = api_only().explore(async |c| {
        c.install::<Site>().await?;
        let spec = json!({ "image": "web", "port": 80, "tier": "Free", "hosts": ["dev", "prod"] });
        c.apply_object(&Site::new("shop", serde_json::from_value(spec)?))
            .await?;
        c.process("op", Identity::admin(), |client| async move {
            drop(
                Api::<Site>::default_namespaced(client.clone())
                    .get("shop")
                    .await,
            );
            operate(client, &[&["shop-dev"], &["shop-prod"], &["shop"]]).await;
        });
        Ok(())
    });
    let explorer = explorer.with_disturbances([Disturbance::FailedRequest]);
    let report = explorer.with_max_runs(3).try_run().unwrap();
    assert_eq!(
        names(&report),
        ["retry-configmap-item-missing", "retry-configmap-missing"]
    );
}
