use super::*;
use crate::kinds::Table;
use crate::tree::Tree;

fn decoded(group: &str, plural: &str, json: &str) -> (String, Result<Vec<String>, String>) {
    let table = Table::builtin();
    let kind = table.resource(group, "v1", plural).unwrap();
    let mut tree = Tree::parse(json.to_owned().into()).unwrap();
    let done = decode(&kind.schema, kind.root, &mut tree);
    (tree.to_string(), done)
}

#[test]
fn decode_normalizes_like_go_structs() {
    let (kept, problems) = decoded(
        "",
        "services",
        r#"{"metadata":{"name":"a","labels":{},"creationTimestamp":null},"spec":{"bogus":1,"clusterIP":"","ports":[{"port":80,"x":2}]}}"#,
    );
    assert_eq!(
        kept,
        r#"{"metadata":{"name":"a"},"spec":{"ports":[{"port":80,"targetPort":0}]},"status":{"loadBalancer":{}}}"#
    );
    assert_eq!(
        problems.unwrap(),
        [
            r#"unknown field "spec.bogus""#,
            r#"unknown field "spec.ports[0].x""#
        ]
    );
}

#[test]
fn absent_is_not_zero_where_types_have_pointers() {
    let (kept, _) = decoded(
        "apps",
        "deployments",
        r#"{"spec":{"replicas":0,"minReadySeconds":0,"paused":false}}"#,
    );
    let wanted = r#"{"spec":{"replicas":0,"selector":null,"template":{"metadata":{},"spec":{"containers":null}},"strategy":{}}"#;
    let (kept, wanted) = (
        Tree::parse(kept.into()).unwrap(),
        Tree::parse(format!("{wanted},\"metadata\":{{}},\"status\":{{}}}}").into()).unwrap(),
    );
    assert!(kept.equal(kept.root(), &wanted, wanted.root()), "{kept}");
}

#[test]
fn wrong_types_are_rejected_with_go_messages() {
    for (group, plural, json, words) in [
        (
            "",
            "configmaps",
            r#"{"metadata":{"name":5}}"#,
            "json: cannot unmarshal number into Go struct field ObjectMeta.metadata.name of type string",
        ),
        (
            "",
            "configmaps",
            r#"{"metadata":"x"}"#,
            "json: cannot unmarshal string into Go struct field ConfigMap.metadata of type v1.ObjectMeta",
        ),
        (
            "",
            "configmaps",
            r#"{"data":{"a":true}}"#,
            "json: cannot unmarshal bool into Go struct field ConfigMap.data of type string",
        ),
        (
            "",
            "serviceaccounts",
            r#"{"secrets":"x"}"#,
            "json: cannot unmarshal string into Go struct field ServiceAccount.secrets of type []v1.ObjectReference",
        ),
        (
            "",
            "pods",
            r#"{"spec":{"restartPolicy":1}}"#,
            "json: cannot unmarshal number into Go struct field PodSpec.spec.restartPolicy of type v1.RestartPolicy",
        ),
    ] {
        assert_eq!(decoded(group, plural, json).1.unwrap_err(), words);
    }
}

fn filled(group: &str, plural: &str, json: &str) -> serde_json::Value {
    let table = Table::builtin();
    let kind = table.resource(group, "v1", plural).unwrap();
    let mut tree = Tree::parse(json.to_owned().into()).unwrap();
    decode(&kind.schema, kind.root, &mut tree).unwrap();
    fill(&kind.schema, kind.root, &mut tree);
    serde_json::from_slice(&tree.bytes()).unwrap()
}

#[test]
fn pods_get_defaults() {
    let pod = r#"{"spec":{"containers":[{"name":"a","image":"x:1","resources":{"limits":{"cpu":0.5}},
        "livenessProbe":{"httpGet":{"port":80}}}],"volumes":[{"name":"v"}]}}"#;
    let pod = filled("", "pods", pod);
    let spec = &pod["spec"];
    assert_eq!(spec["restartPolicy"], "Always");
    assert_eq!(spec["volumes"][0]["emptyDir"], serde_json::json!({}));
    let container = &spec["containers"][0];
    assert_eq!(container["imagePullPolicy"], "IfNotPresent");
    assert_eq!(container["resources"]["requests"]["cpu"], "500m");
    assert_eq!(container["livenessProbe"]["httpGet"]["scheme"], "HTTP");
    assert_eq!(container["livenessProbe"]["periodSeconds"], 10);
}

#[test]
fn templates_get_defaults_except_those_only_for_pods() {
    let deployment = r#"{"spec":{"template":{"spec":{"containers":[{"name":"a","image":"x","resources":{"limits":{"cpu":"1"}}}]}}}}"#;
    let deployment = filled("apps", "deployments", deployment);
    assert_eq!(
        deployment["spec"]["strategy"]["rollingUpdate"]["maxSurge"],
        "25%"
    );
    let container = &deployment["spec"]["template"]["spec"]["containers"][0];
    assert_eq!(container["imagePullPolicy"], "Always");
    assert_eq!(container["resources"]["requests"], serde_json::Value::Null);
}

#[test]
fn service_defaults_depend_on_the_type() {
    let service = filled(
        "",
        "services",
        r#"{"spec":{"type":"NodePort","ports":[{"port":80}]}}"#,
    );
    let wanted = serde_json::json!({"port": 80, "protocol": "TCP", "targetPort": 80});
    assert_eq!(service["spec"]["ports"][0], wanted);
    assert_eq!(service["spec"]["externalTrafficPolicy"], "Cluster");
}
