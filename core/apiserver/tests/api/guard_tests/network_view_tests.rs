//! The network view of pods.

use super::*;

const VIEW: &str = "fieldSelector=luthier.view%3Dnetwork";

async fn server_with_remote_pod() -> ApiServer {
    let api = server().await;
    let container = json!({
        "name": "c", "image": "secret", "env": [{"name": "A", "value": "secret"}],
        "ports": [{"name": "web", "containerPort": 80}],
    });
    let pod = json!({
        "metadata": {"name": "far", "labels": {"app": "a"}, "annotations": {"a": "secret"}},
        "spec": {
            "nodeName": "m", "hostname": "secret", "containers": [container],
            "initContainers": [{"name": "i", "image": "secret"}],
        },
    });
    write(&api, &format!("POST {PODS}"), pod).await;
    let status = json!({"status": {"podIPs": [{"ip": "10.0.0.1"}], "message": "secret"}});
    write(&api, &format!("PATCH {PODS}/far/status"), status).await;
    api
}

#[tokio::test(start_paused = true)]
async fn permission_for_the_network_view_opens_nothing_else() {
    let api = server_with_remote_pod().await;
    let list = format!("GET /api/v1/pods?{VIEW}");
    expect(&api, NODE, &list, Value::Null, 403).await;
    let verbs = ["list", "watch"];
    let rule = json!({"apiGroups": [""], "resources": ["pods/network"], "verbs": verbs});
    grant(&api, NODE, "", rule).await;
    let pod = &expect(&api, NODE, &list, Value::Null, 200).await["items"][0];
    assert_eq!(pod["metadata"]["labels"]["app"], "a");
    assert_eq!(pod["spec"]["containers"][0]["ports"][0]["name"], "web");
    assert_eq!(pod["status"]["podIPs"][0]["ip"], "10.0.0.1");
    for line in [
        "GET /api/v1/pods".to_owned(),
        format!("{list},spec.serviceAccountName%3Ddefault"),
        format!("GET /api/v1/pods?fieldSelector=&{VIEW}"),
        format!("GET /api/v1/watch/pods?{VIEW}"),
        format!("GET {PODS}/far?{VIEW}"),
        format!("DELETE {PODS}?{VIEW}"),
        format!("GET /api/v1/secrets?{VIEW}"),
    ] {
        expect(&api, NODE, &line, Value::Null, 403).await;
    }
}

#[tokio::test(start_paused = true)]
async fn network_view_omits_other_fields_in_every_format() {
    let api = server_with_remote_pod().await;
    let before = get(&api, PODS).await["metadata"]["resourceVersion"].clone();
    let change = json!({"metadata": {"labels": {"b": "b"}}});
    write(&api, &format!("PATCH {PODS}/far"), change).await;
    let watch = "watch=1&timeoutSeconds=1";
    let resumed = format!("{watch}&resourceVersion={}", before.as_str().unwrap());
    for accept in [
        "application/json",
        "application/vnd.kubernetes.protobuf",
        "application/json;as=Table;g=meta.k8s.io;v=v1",
    ] {
        for query in ["", "limit=1", watch, &resumed] {
            // The whole pod goes first, so that its encoding is cached.
            for (view, is_whole) in [("", true), (VIEW, false), ("", true)] {
                let line = format!("GET {PODS}?includeObject=Object&{query}&{view}");
                let response = send(&api, &line, &[("accept", accept)], "").await;
                let text = String::from_utf8_lossy(response.body());
                assert!(text.contains("far"), "{accept} {line}: {text}");
                assert_eq!(text.contains("secret"), is_whole, "{accept} {line}: {text}");
            }
        }
    }
}
