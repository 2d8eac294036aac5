//! Kustomizations and charts, which a test cluster renders with the real kubectl and helm.

use crate::sandbox::Sandbox;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::ResourceExt;
use luthier::testing::{Manifests, RenderOptions, TestCluster};
use std::{env, fs, sync::OnceLock, thread};

/// Set in the process that has the tools on its `PATH`.
const INNER_RUN_VARIABLE: &str = "LUTHIER_TEST_HAS_TOOLS";

const TEMPLATE: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: { name: "{{ .Release.Name }}" }
data:
  password: "{{ randAlphaNum 20 }}"
  namespace: "{{ .Release.Namespace }}"
  version: "{{ .Capabilities.KubeVersion }}"
  budgets: "{{ .Capabilities.APIVersions.Has "policy/v1/PodDisruptionBudget" }}"
  values: "{{ .Values.a }} {{ .Values.b }}"
{{- range list "test" "pre-delete" "pre-install" }}
---
apiVersion: v1
kind: Secret
metadata: { name: "{{ . }}", annotations: { helm.sh/hook: "{{ . }}" } }
{{- end }}
"#;

/// Runs `test` in a new process of the calling test, in a folder with `files` and with the tools on
/// its `PATH`.
fn with_tools(files: &[(&str, &str)], preparation: &str, test: fn()) {
    if env::var_os(INNER_RUN_VARIABLE).is_some() {
        return test();
    }
    let sandbox = Sandbox::new();
    for (name, text) in files {
        sandbox.file(name, text);
    }
    let output = sandbox.sh(&format!(
        "{preparation}\n{INNER_RUN_VARIABLE}=1 '{}' --exact {}",
        env::current_exe().unwrap().display(),
        thread::current().name().unwrap()
    ));
    assert!(output.contains("1 passed"), "{output}");
}

#[test]
fn chart_is_rendered_as_for_an_install_and_once_for_all_seeds() {
    let files = [
        (
            "chart/Chart.yaml",
            "apiVersion: v2\nname: shop\nversion: 1.0.0",
        ),
        ("chart/templates/all.yaml", TEMPLATE),
        ("values.yaml", "a: file\nb: file"),
    ];
    with_tools(&files, "helm package chart", || {
        static PASSWORD: OnceLock<String> = OnceLock::new();
        TestCluster::builder().api_only().seeds(1..=2, async |c| {
            c.apply_in("kube-public", "chart").await?;
            let map = c.api_in::<ConfigMap>("kube-public").get("shop").await?;
            let data = map.data.unwrap();
            assert_eq!(
                data["password"],
                *PASSWORD.get_or_init(|| data["password"].clone())
            );
            assert_eq!(data["namespace"], "kube-public");
            assert_eq!(data["budgets"], "true");
            let version = c.client().apiserver_version().await?.git_version;
            assert!(version.starts_with(&data["version"]), "{version}");
            Ok(())
        });

        let options = RenderOptions::new()
            .with_value("b", "flag")
            .with_values_file("values.yaml");
        let manifests = Manifests::render("shop-1.0.0.tgz", &options).unwrap();
        let objects = Vec::from_iter(manifests.objects());
        let names = objects.iter().map(|object| &object["metadata"]["name"]);
        assert_eq!(Vec::from_iter(names), ["pre-install", "shop"]);
        assert_eq!(objects[1]["data"]["values"], "file flag");

        let error = Manifests::render("chart", &options.with_release("-No")).unwrap_err();
        assert!(error.to_string().contains("release name"), "{error}");
    });
}

#[test]
fn kustomization_is_rendered_with_its_bases_and_again_after_an_edit() {
    let pod = "
        apiVersion: v1
        kind: Pod
        metadata: { name: a }
        spec: { containers: [{ name: a, image: a, envFrom: [{ configMapRef: { name: env } }] }] }";
    let files = [
        (
            "base/Kustomization",
            "configMapGenerator: [{ name: env, literals: [a=b] }]",
        ),
        ("app/kustomization.yaml", "resources: [../base, pod.yaml]"),
        ("app/pod.yaml", pod),
    ];
    with_tools(&files, "", || {
        TestCluster::builder().api_only().seeds([1], async |c| {
            c.apply("app").await?;
            let maps = c.api::<ConfigMap>().list(&Default::default()).await?;
            let generated = maps.items[0].name_any();
            let pod = serde_json::to_string(&c.api::<Pod>().get("a").await?)?;
            assert!(
                generated.starts_with("env-") && pod.contains(&generated),
                "{pod}"
            );

            fs::write("base/Kustomization", "nameprefixes: a")?;
            let error = c.apply("app").await.unwrap_err().to_string();
            assert!(
                error.contains("app/kustomization.yaml") && error.contains("nameprefixes"),
                "{error}"
            );
            Ok(())
        });
    });
}
