//! Runs the table in `subresources.yaml` against every subresource that discovery lists.

use super::*;
use crate::test_fixture::{DEFINITIONS, anything, definition, settle};
use base64::{Engine, engine::general_purpose::STANDARD};
use luthier_pki::{CertificateTemplate, Credentials};
use std::collections::BTreeSet;

const METHODS: [(&str, &str); 5] = [
    ("create", "POST"),
    ("delete", "DELETE"),
    ("get", "GET"),
    ("patch", "PATCH"),
    ("update", "PUT"),
];

/// A subresource of discovery.
struct Listed {
    /// `GROUP/RESOURCE`
    key: String,
    name: String,
    /// `RESOURCE/SUBRESOURCE`
    resource: String,
    verbs: Value,
    collection: String,
    api_version: String,
    kind: Value,
}

fn table() -> Value {
    let (request, _) = Credentials::request(&CertificateTemplate::client("ann")).unwrap();
    let text = include_str!("subresources.yaml").replace("REQUEST", &STANDARD.encode(request));
    serde_json::from_slice(&luthier_object::wire::from_yaml(&text).unwrap().0).unwrap()
}

/// Returns a server with a custom resource, whose namespace `default` has every kind of guard.
async fn guarded() -> ApiServer {
    let api = simulated().await;
    let mut foos = definition(anything());
    foos["spec"]["versions"][0]["subresources"]["scale"] =
        json!({"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"});
    write(&api, &format!("POST {DEFINITIONS}"), foos).await;
    let own = "/api/v1/namespaces/default";
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
    write(
        &api,
        &format!("PATCH {own}"),
        json!({"metadata": {"labels": labels}}),
    )
    .await;
    let notes = json!({"kubernetes.io/enforce-mountable-secrets": "true"});
    let account = json!({"metadata": {"name": "default", "annotations": notes}});
    write(&api, &format!("POST {own}/serviceaccounts"), account).await;
    let limits = json!([{"type": "Container", "max": {"cpu": "4"}}]);
    let range = json!({"metadata": {"name": "range"}, "spec": {"limits": limits}});
    write(&api, &format!("POST {own}/limitranges"), range).await;
    admission_tests::quota(&api, "cpu", json!({"hard": {"requests.cpu": "1"}})).await;
    let node = json!({"metadata": {"name": "other"}, "status": {"capacity": {"cpu": "8"}}});
    write(&api, "POST /api/v1/nodes", node).await;
    grant(&api, NODE, "", rule(&["*"], "*")).await;
    settle(&api).await;
    api
}

async fn discover(api: &ApiServer) -> Vec<Listed> {
    let groups = get(api, "/apis").await;
    let versions = groups["groups"].as_array().unwrap().iter();
    let versions = versions.flat_map(|group| group["versions"].as_array().unwrap());
    let versions = versions.map(|version| version["groupVersion"].as_str().unwrap());
    let mut listed = Vec::new();
    for version in versions.chain(["v1"]) {
        let (group, root) = match version.split_once('/') {
            Some((group, _)) => (group, format!("/apis/{version}")),
            None => ("", format!("/api/{version}")),
        };
        let list = get(api, &root).await;
        let resources = list["resources"].as_array().unwrap();
        for entry in resources {
            let resource = entry["name"].as_str().unwrap();
            let Some((plural, name)) = resource.split_once('/') else {
                continue;
            };
            let parent = resources.iter().find(|r| r["name"] == plural).unwrap();
            let scope = if entry["namespaced"] == true {
                "/namespaces/default"
            } else {
                ""
            };
            listed.push(Listed {
                key: format!("{group}/{plural}"),
                name: name.into(),
                resource: resource.into(),
                verbs: entry["verbs"].clone(),
                collection: format!("{root}{scope}/{plural}"),
                api_version: version.into(),
                kind: parent["kind"].clone(),
            });
        }
    }
    listed
}

/// Each verb needs its own right on the subresource. Rights on the resource give none.
async fn check_authorization(api: &ApiServer, sub: &Listed, path: &str) {
    let plural = sub.resource.split('/').next().unwrap();
    let streams = ["attach", "exec", "portforward"].contains(&&*sub.name);
    for (verb, method) in METHODS {
        let needed = if streams && verb == "get" {
            vec!["get", "create"]
        } else {
            vec![verb]
        };
        if !sub.verbs.as_array().unwrap().contains(&verb.into()) {
            continue;
        }
        // A body that no handler accepts, so that nothing is written or dialed.
        let line = format!("{method} {path}");
        let body = json!("x");
        for missing in &needed {
            let user = format!("without {missing} for {line}");
            let mut others = METHODS.map(|(verb, _)| verb).to_vec();
            others.retain(|other| other != missing);
            grant(api, &user, "", rule(&["*"], plural)).await;
            grant(api, &user, "", rule(&others, &sub.resource)).await;
            expect(api, &user, &line, body.clone(), 403).await;
        }
        let user = format!("with {line}");
        grant(api, &user, "", rule(&needed, &sub.resource)).await;
        let (code, answer) = ask(api, &user, &line, &body).await;
        assert_ne!(code, 403, "{line}: {answer}");
    }
}

async fn stored(api: &ApiServer, path: &str) -> Value {
    let mut object = get(api, path).await;
    let metadata = object["metadata"].as_object_mut().unwrap();
    metadata.remove("managedFields");
    metadata.remove("resourceVersion");
    object
}

/// Creates the object of a row on a new server, and returns its path.
async fn seeded(sub: &Listed, row: &Value) -> (ApiServer, String) {
    let api = guarded().await;
    let mut object = row["object"].clone();
    object["apiVersion"] = sub.api_version.as_str().into();
    object["kind"] = sub.kind.clone();
    let name = object["metadata"]["name"]
        .as_str()
        .unwrap_or("x")
        .to_owned();
    object["metadata"]["name"] = name.as_str().into();
    write(&api, &format!("POST {}", sub.collection), object).await;
    settle(&api).await;
    (api, format!("{}/{name}", sub.collection))
}

#[tokio::test(start_paused = true)]
async fn every_subresource_is_authorized_admitted_masked_and_validated() {
    let (table, listed) = (table(), discover(&guarded().await).await);
    let in_discovery: BTreeSet<_> = listed.iter().map(|sub| (&sub.key, &sub.name)).collect();
    let in_table = table.as_object().unwrap().iter().flat_map(|(key, row)| {
        row["writes"]
            .as_object()
            .unwrap()
            .keys()
            .map(move |name| (key, name))
    });
    assert_eq!(in_table.collect::<BTreeSet<_>>(), in_discovery);

    let mut faults = Vec::new();
    for sub in &listed {
        let row = &table[&sub.key];
        let (mut api, object) = seeded(sub, row).await;
        let path = format!("{object}/{}", sub.name);
        check_authorization(&api, sub, &path).await;
        let method = if sub.verbs == json!(["create"]) {
            "POST"
        } else {
            "PATCH"
        };
        for entry in row["writes"][&sub.name].as_array().unwrap() {
            let (outcome, body) = entry.as_object().unwrap().iter().next().unwrap();
            let (user, wanted) = match outcome.as_str() {
                "stores" | "ignores" => (ADMIN, 200),
                "node" => (NODE, 403),
                code => (ADMIN, code.parse().unwrap()),
            };
            let before = stored(&api, &object).await;
            let (code, answer) = ask(&api, user, &format!("{method} {path}"), body).await;
            let changed = stored(&api, &object).await != before;
            if code != wanted || code != 201 && changed != (outcome == "stores") {
                let message = &answer["message"];
                faults.push(format!(
                    "{path} {entry}: {code} {message}, changed: {changed}"
                ));
            }
            if changed {
                (api, _) = seeded(sub, row).await;
            }
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[tokio::test(start_paused = true)]
async fn finalize_changes_only_the_finalizers_of_a_namespace() {
    let api = server().await;
    let line = "PUT /api/v1/namespaces/default/finalize";
    let with = |finalizer: &str| {
        let spec = json!({"finalizers": [finalizer]});
        let status = json!({"phase": "Terminating"});
        json!({"metadata": {"name": "default"}, "spec": spec, "status": status})
    };
    expect(&api, ADMIN, line, with("not valid"), 422).await;
    let namespace = expect(&api, ADMIN, line, with("a/b"), 200).await;
    assert_eq!(namespace["spec"]["finalizers"], json!(["a/b"]));
    assert_eq!(namespace["status"]["phase"], "Active");
}

#[tokio::test(start_paused = true)]
async fn binding_clears_the_nominated_node() {
    let api = server().await;
    write(&api, &format!("POST {PODS}"), pod("p", json!({}))).await;
    let nominated = json!({"status": {"nominatedNodeName": "m"}});
    write(&api, &format!("PATCH {PODS}/p/status"), nominated).await;
    let binding = json!({"metadata": {"name": "p"}, "target": {"name": "n"}});
    write(&api, &format!("POST {PODS}/p/binding"), binding).await;
    let bound = get(&api, &format!("{PODS}/p")).await;
    assert_eq!(bound["spec"]["nodeName"], "n");
    assert_eq!(bound["status"]["nominatedNodeName"], Value::Null);
}
