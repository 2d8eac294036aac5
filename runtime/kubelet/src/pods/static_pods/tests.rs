//! The parsing of manifests.

use super::manifest::parse;
use serde_json::json;

const MANIFEST: &str = "\
apiVersion: v1
kind: Pod
metadata: {name: web}
spec:
  hostNetwork: true
  volumes: [{name: v}, {name: d, downwardAPI: {defaultMode: 0440}}]
  containers:
  - name: c
    image: registry:5000/web
    ports: [{containerPort: 80}]
    resources: {limits: {cpu: 0.5}}
";

#[test]
fn manifest_gets_the_nodes_name_and_the_apis_defaults() {
    let (pod, warnings) = parse(MANIFEST.as_bytes(), "N1").unwrap();
    assert!(
        crate::spec::is_static(&pod) && warnings.is_empty(),
        "{warnings:?}"
    );
    for (pointer, expected) in [
        ("/metadata/name", json!("web-n1")),
        ("/metadata/namespace", json!("default")),
        ("/spec/tolerations/0/effect", json!("NoExecute")),
        ("/spec/volumes/0/emptyDir", json!({})),
        ("/spec/volumes/1/downwardAPI/defaultMode", json!(0o440)),
        ("/spec/containers/0/imagePullPolicy", json!("Always")),
        ("/spec/containers/0/ports/0/hostPort", json!(80)),
        ("/spec/containers/0/resources/requests/cpu", json!("0.5")),
    ] {
        assert_eq!(json!(pod).pointer(pointer), Some(&expected), "{pointer}");
    }
}

#[test]
fn uid_depends_on_fields_and_node_but_not_on_formatting() {
    let uid = |bytes: &[u8], node| parse(bytes, node).unwrap().0.metadata.uid;
    let original = uid(MANIFEST.as_bytes(), "n1");
    let edited = format!("\u{feff}# comment\n---\n{MANIFEST}---\n").replace('\n', "\r\n");
    let wide = Vec::from_iter(edited.encode_utf16().flat_map(u16::to_le_bytes));
    assert_eq!(uid(edited.as_bytes(), "n1"), original);
    assert_eq!(uid(&wide, "n1"), original);
    assert_ne!(uid(MANIFEST.as_bytes(), "n2"), original);
    assert_ne!(uid(MANIFEST.replace("80", "81").as_bytes(), "n1"), original);
}

#[test]
fn invalid_manifest_is_rejected_with_its_field() {
    let host = "hostNetwork: true";
    for (from, to, expected) in [
        (MANIFEST, "", "found 0 documents"),
        (MANIFEST, "text", "kind: Pod"),
        ("spec:", "---\nspec:", "found 2 documents"),
        ("0.5}}", "0.5", "line"),
        ("Pod", "Deployment", "kind: Pod"),
        ("{name: web}", "{}", "metadata.name"),
        (
            "{name: web}",
            "{name: web, namespace: ..}",
            "metadata.namespace",
        ),
        ("name: c", "name: ../c", "DNS label"),
        ("name: d", "name: v", "used twice"),
        ("registry:5000/web", "", "image: required"),
        (
            "80",
            "http",
            "spec.containers[0].ports[0].containerPort: invalid type",
        ),
        ("0.5", "1 core", "not a quantity"),
        ("limits", "requests: {cpu: 1}, limits", "above its limit"),
        (
            "{name: v}",
            "{name: v, configMap: {name: m}}",
            "volumes[0].configMap: a static pod may not",
        ),
        (host, "serviceAccountName: a", "may not refer"),
        (host, "restartPolicy: never", "Always, OnFailure, Never"),
        (host, "securityContext: {runAsUser: -1}", "runAsUser"),
        (
            host,
            "securityContext: {supplementalGroups: [1, -1]}",
            "supplementalGroups: -1",
        ),
    ] {
        let error = parse(MANIFEST.replace(from, to).as_bytes(), "n1").unwrap_err();
        assert!(error.contains(expected), "{to}: {error}");
    }
}

#[test]
fn unknown_field_gives_a_warning() {
    let (_, warnings) = parse(MANIFEST.replace("limits", "limit").as_bytes(), "n1").unwrap();
    assert!(warnings[0].starts_with("spec.containers[0].resources.limit: unknown"));
}
