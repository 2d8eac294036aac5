//! Tests of the scenarios that a kubebuilder project gets.

use super::{
    certificates::{asks_for_authority, missing_certificate},
    export,
    input_tests::{flags, read, write_files},
    scenario::{Scenario, read_all},
};
use luthier_testing::DisturbanceSet;
use serde_json::json;

const PROJECT: &str = "resources:\n- { api: { crdVersion: v1 }, kind: Site }\n- { kind: Pod }";
const DEFINITION: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: sites.example.com }
spec:
  group: example.com
  names: { kind: Site }
  versions:
  - name: v1
    schema: { openAPIV3Schema: { properties: { spec: {
      type: object, required: [size], properties: { size: { type: integer, minimum: 2 } } } } } }";
const MANAGER: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: { name: manager, namespace: system }
spec: { template: { spec: {
  containers: [{ name: manager, volumeMounts: [{ name: tls, mountPath: /tmp/k8s-webhook-server/serving-certs }] }],
  volumes: [{ name: tls, secret: { secretName: webhook } }] } } }
---
{ apiVersion: v1, kind: Service, metadata: { name: hooks, namespace: system } }";
const SAMPLES: &str = "
{ apiVersion: v1, kind: Secret, metadata: { name: key, namespace: shop }, stringData: { a: 'no', b: '010' } }
---
apiVersion: example.com/v1
kind: Site
metadata: { name: empty }
spec:
  # Add fields here
---
{ apiVersion: example.com/v2, kind: Site, metadata: { name: empty } }
---
{ apiVersion: example.com/v1, kind: Site, metadata: { name: full, namespace: shop }, spec: { size: 5 } }";

const FILES: [(&str, &str); 5] = [
    ("PROJECT", PROJECT),
    ("config/default/crd.yaml", DEFINITION),
    ("config/default/manager.yaml", MANAGER),
    ("config/samples/all.yaml", SAMPLES),
    ("notes/01-introduction.md", "# Shop"),
];

fn steps_of(scenario: &Scenario) -> Vec<String> {
    let steps = scenario.steps.iter().map(|step| {
        let deleted = step.delete.iter().map(|it| format!("delete {it}"));
        Vec::from_iter(deleted.chain(step.apply.iter().map(|it| it.to_string()))).join(", ")
    });
    steps.collect()
}

fn with(changes: &[(&str, &str)]) -> Result<Vec<Scenario>, String> {
    read(&[&FILES[..], changes].concat(), "-- bin/manager")
}

#[test]
fn samples_are_created_once_and_only_the_custom_ones_are_deleted() {
    let [create, delete] = &with(&[]).unwrap()[..] else {
        panic!("expected two scenarios");
    };

    let created = "Namespace shop, Secret shop/key, Site empty, Site shop/full";
    assert_eq!(steps_of(create), [created]);
    assert_eq!(
        steps_of(delete),
        [created, "delete Site shop/full, delete Site empty"]
    );
    let specs = create.steps[0].apply[2..]
        .iter()
        .map(|it| &it.value["spec"]);
    assert_eq!(
        Vec::from_iter(specs),
        [&json!({ "size": 2 }), &json!({ "size": 5 })]
    );
    assert_eq!(
        create.notes,
        [
            r#"Site empty has no spec, and gets {"size":2}"#,
            "samples that repeat an object are left out, in example.com/v2",
        ]
    );
}

#[test]
fn written_scenarios_read_as_the_derived_ones_and_overwrite_nothing() {
    let project = write_files(&FILES);
    let folder = project.path().join("test/explore");
    let read = |path: &std::path::Path| read_all(&flags(path.to_str().unwrap(), "-- op")).unwrap();
    let derived = read(project.path());

    export::write(&derived, &folder).unwrap();

    let written = read(&folder);
    assert_eq!(written.len(), 2);
    for (written, derived) in written.iter().zip(&derived) {
        assert_eq!(steps_of(written), steps_of(derived));
        assert!(
            written
                .written()
                .map(|it| &it.object.value)
                .eq(derived.written().map(|it| &it.object.value))
        );
        assert!(written.settings.settles);
        assert_eq!(written.settings.disturbance_set, Some(DisturbanceSet::V2));
    }
    let again = export::write(&derived, &folder).unwrap_err();
    assert!(again.to_string().contains("is not empty"), "{again}");
}

#[test]
fn sample_in_the_stored_version_is_chosen_and_loses_its_status_and_finalizers() {
    let versions = "versions:
  - { name: v0, served: false }
  - { name: v2, served: true }
  - { name: v3, served: true, storage: true, subresources: { status: {} } }";
    let definition = DEFINITION.replace("versions:", versions);
    let chosen = |versions: &[&str]| {
        let samples = String::from_iter(versions.iter().map(|version| {
            format!("---\n{{ apiVersion: example.com/{version}, kind: Site, metadata: {{ name: a, finalizers: [a.io/b] }}, status: {{ n: 1 }} }}\n")
        }));
        let files = [
            ("config/default/crd.yaml", &*definition),
            ("config/samples/all.yaml", &samples),
        ];
        let [sample] = &with(&files).unwrap()[0].steps[0].apply[..] else {
            panic!("expected one sample");
        };
        assert_eq!(sample.value["metadata"], json!({ "name": "a" }));
        (sample.api_version().to_owned(), sample.has_only_status())
    };

    assert_eq!(
        chosen(&["v0", "v2", "v3"]),
        ("example.com/v3".into(), false)
    );
    assert_eq!(chosen(&["v0", "v2"]), ("example.com/v2".into(), true));
}

#[test]
fn program_also_replaces_the_containers_with_its_image_and_command() {
    let other = |name: &str, command: &str| {
        format!(
            "---\n{{ apiVersion: apps/v1, kind: Deployment, metadata: {{ name: {name} }},
              spec: {{ template: {{ spec: {{ containers: [{{ name: c, command: [{command}] }}] }} }} }} }}\n"
        )
    };
    let others = other("hooks", "") + &other("agent", "/agent");
    let companions = |settings: &str| {
        let files = [
            ("config/default/others.yaml", &*others),
            ("luthier.yaml", settings),
        ];
        let scenario = &with(&files).unwrap()[0];
        Vec::from_iter(
            scenario
                .companions
                .iter()
                .map(|it| it.reference.name().to_owned()),
        )
    };

    assert_eq!(companions("{}"), ["hooks"]);
    assert!(companions("replaceAll: false").is_empty());
}

#[test]
fn kind_that_is_installed_elsewhere_is_only_a_note() {
    let project = format!("{PROJECT}\n- {{ api: {{ crdVersion: v1 }}, kind: Hub }}");
    let notes = &with(&[("PROJECT", &project)]).unwrap()[0].notes;
    assert!(
        notes[0].contains("PROJECT:4: config/default does not define Hub"),
        "{notes:?}"
    );
}

#[test]
fn missing_parts_are_named_with_their_make_target() {
    let undefined = with(&[("config/default/crd.yaml", "")]).err().unwrap();
    assert!(
        undefined.contains("no sample has a kind that config/default defines; `make manifests`"),
        "{undefined}"
    );

    let kustomization = (
        "config/default/kustomization.yaml",
        "resources: [../crd/bases]",
    );
    let unrendered = with(&[kustomization]).err().unwrap();
    assert!(
        unrendered.contains("`make manifests` generates config/crd/bases"),
        "{unrendered}"
    );
}

#[test]
fn scenarios_of_its_own_take_precedence_unless_the_project_file_is_named() {
    let step = "{ apiVersion: v1, kind: ConfigMap, metadata: { name: a } }";
    let own = [("own/00-map.yaml", step)];
    let project = write_files(&[&FILES[..4], &own].concat());
    let read = |name: &str| {
        let path = project.path().join(name);
        read_all(&flags(path.to_str().unwrap(), "-- op")).unwrap()
    };

    assert_eq!(steps_of(&read("")[0]), ["ConfigMap a"]);
    assert!(read("")[0].notes[0].ends_with("PROJECT"));
    assert_eq!(read("PROJECT").len(), 2);
}

#[test]
fn secret_for_webhooks_is_issued_only_if_no_manifest_provides_it() {
    let certificate = missing_certificate(&with(&[]).unwrap()[0]).unwrap();
    assert_eq!(
        certificate.value["spec"],
        json!({ "secretName": "webhook", "dnsNames": ["hooks.system.svc"] })
    );

    let secret = "{ apiVersion: v1, kind: Secret, metadata: { name: webhook, namespace: system } }";
    let provided = with(&[("config/default/secret.yaml", secret)]).unwrap();
    assert!(missing_certificate(&provided[0]).is_none());
}

#[test]
fn installation_that_cannot_be_read_and_has_no_kustomization_is_named_as_such() {
    let patch = ("config/default/patch.yaml", "- { op: remove, path: /spec }");
    let error = with(&[patch]).err().unwrap();
    assert!(
        error.contains("config/default has no kustomization.yaml"),
        "{error}"
    );
    assert!(!error.contains("make manifests"), "{error}");
}

#[test]
fn deployment_with_the_scaffolds_name_is_the_operator_among_equals() {
    let second = MANAGER.replacen("name: manager", "name: shop-controller-manager", 1);
    let scenario = &with(&[("config/default/second.yaml", &second)]).unwrap()[0];

    let workload = scenario.workload.as_ref().unwrap();
    assert_eq!(workload.reference.name(), "shop-controller-manager");
    assert_eq!(scenario.companions[0].reference.name(), "manager");
}

#[test]
fn authority_is_injected_only_from_what_the_run_issues() {
    let certificate = "{ apiVersion: cert-manager.io/v1, kind: Certificate,
        metadata: { name: serving, namespace: system }, spec: { secretName: webhook,
        secretTemplate: { annotations: { cert-manager.io/allow-direct-injection: 'true' } } } }
---
{ apiVersion: cert-manager.io/v1, kind: Certificate, metadata: { name: other, namespace: system }, spec: { secretName: closed } }";
    let scenario = &with(&[("config/default/tls.yaml", certificate)]).unwrap()[0];

    for (key, value, is_asked) in [
        ("inject-ca-from", "system/serving", true),
        ("inject-ca-from", "default/serving", false),
        ("inject-ca-from", "system/webhook", false),
        ("inject-ca-from-secret", "system/webhook", true),
        ("inject-ca-from-secret", "system/serving", false),
        ("inject-ca-from-secret", "system/closed", false),
    ] {
        let annotations = json!({ format!("cert-manager.io/{key}"): value });
        let object = json!({ "metadata": { "annotations": annotations } });
        assert_eq!(asks_for_authority(scenario, &object), is_asked, "{object}");
    }
}
