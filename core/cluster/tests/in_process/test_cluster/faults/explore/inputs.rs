//! Changes of objects that have no `spec`, or are of a built-in kind.

use super::{api_only, assert_failure};
use crate::test_cluster::fixtures::config_map;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, Patch, PatchParams};
use luthier::testing::{
    Disturbance, DisturbanceSet, Explorer, FailureKind, Identity, Result, secs,
};
use serde_json::{Value, json};

const FLAT_KIND: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: signs.example.com }
spec:
  group: example.com
  scope: Namespaced
  names: { kind: Sign, plural: signs }
  versions:
  - name: v1
    served: true
    storage: true
    schema: { openAPIV3Schema: { type: object, properties: { title: { type: string } } } }
";

/// Creates an object with `fields`, whose value at `pointer` an operator copies once or for ever.
fn copier(kind: &str, fields: Value, pointer: &'static str, follows: bool) -> Explorer {
    let (root, version) = match kind {
        "Sign" => ("apis", "example.com/v1"),
        _ => ("api", "v1"),
    };
    let url = format!(
        "/{root}/{version}/namespaces/default/{}s",
        kind.to_lowercase()
    );
    let mut source = fields;
    source["apiVersion"] = json!(version);
    source["kind"] = json!(kind);
    source["metadata"] = json!({ "name": "source" });

    let explorer = api_only().explore(async move |c| {
        c.apply_yaml(FLAT_KIND).await?;
        c.settle().await?;
        // An apply and a create are taken back by different requests.
        if follows && pointer != "/data" {
            c.apply_yaml(&source.to_string()).await?;
        } else {
            let post = http::Request::post(&url).header("content-type", "application/json");
            let body = serde_json::to_vec(&source)?;
            c.client().request::<Value>(post.body(body)?).await?;
        }

        let url = format!("{url}/source");
        c.process_with_env("op", Identity::admin(), move |env, client| {
            let url = url.clone();
            async move {
                let maps = Api::<ConfigMap>::default_namespaced(client.clone());
                let mut is_due = true;
                loop {
                    let get = http::Request::get(&url).body(vec![])?;
                    let source: Value = client.request(get).await?;
                    if is_due {
                        let copy = Patch::Apply(config_map("copy", json!(source.pointer(pointer))));
                        maps.patch("copy", &PatchParams::apply("op"), &copy).await?;
                    }
                    is_due = follows;
                    env.sleep(secs(60)).await;
                }
                #[expect(unreachable_code, reason = "it names the type of the errors")]
                Result::<()>::Ok(())
            }
        });
        Ok(())
    });
    explorer.with_disturbances([Disturbance::SpecChange])
}

#[test]
fn second_set_finds_an_outdated_copy_of_any_kind_and_passes_one_that_follows() {
    for (kind, fields, pointer) in [
        ("ConfigMap", json!({ "data": { "title": "Shop" } }), "/data"),
        ("Secret", json!({ "data": { "key": "YQ==" } }), "/data"),
        ("Secret", json!({ "stringData": { "key": "a" } }), "/data"),
        (
            "Service",
            json!({ "spec": { "ports": [{ "port": 80 }] } }),
            "/spec/ports/0/port",
        ),
        ("Sign", json!({ "title": "Shop" }), "/title"),
    ] {
        let search = |follows| {
            copier(kind, fields.clone(), pointer, follows).with_disturbance_set(DisturbanceSet::V2)
        };
        let outdated = search(false).with_max_runs(1).try_run().unwrap();
        let [finding] = outdated.findings() else {
            panic!("{outdated}")
        };
        assert_eq!(finding.name(), "spec-configmap-outdated");
        assert!(!finding.message().contains("default/source"), "{finding}");

        let report = search(true).with_max_runs(2).run();
        assert_eq!(report.coverage()[0].effective, report.runs(), "{report}");
    }
}

#[test]
fn first_set_and_a_fixed_field_leave_an_object_without_a_spec_alone() {
    let first = copier("Sign", json!({ "title": "Shop" }), "/title", false);
    assert_failure(
        first.try_run(),
        FailureKind::Untested,
        &["needs the disturbance set v2"],
    );

    let second = first.with_disturbance_set(DisturbanceSet::V2);
    let fixed = second.with_fixed_field("Sign", "/title").try_run();
    assert_failure(fixed, FailureKind::Untested, &["no field that may change"]);
}
