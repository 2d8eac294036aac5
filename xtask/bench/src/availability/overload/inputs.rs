//! The largest and costliest inputs of each route.

use super::{
    fixture::{
        APPS, COMPARED_ITEMS, CORE, FOOS, MAPS, custom, deployment, large_map, large_metadata,
        pod_spec,
    },
    node::{ECHO_PORT, NAME, WEB_PORT},
    sender::{FORM, Input, LIVE, Load, Mode, Sender},
    socket,
};
use crate::Outcome;
use luthier_lab::oversized::{self, joined};
use serde_json::{Value, json};
use std::time::Duration;

const JSON: &str = "application/json";
const YAML: &str = "application/yaml";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const TABLE: &str = "application/json;as=Table;g=meta.k8s.io;v=v1";
const DISCOVERY: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const MERGE: &str = "application/merge-patch+json";
/// The store keeps each revision until it compacts. Its quota bounds that, not the port's limits.
const STORED_WRITE_PAUSE: Duration = Duration::from_secs(2);

pub(super) async fn all(sender: &Sender) -> Outcome<Vec<Load>> {
    let page = sender.fetch(&get("/console/apply", "*/*")).await?;
    let csrf = page.split_once(r#"name="csrf" value=""#);
    let csrf = csrf
        .and_then(|(_, rest)| rest.split('"').next())
        .ok_or("the page has no form")?;

    let stored = [1, 2].map(|version| {
        send(
            "PUT",
            &format!("{MAPS}/large-0"),
            JSON,
            large_map("large-0", version),
        )
    });
    let login = send(
        "POST",
        "/console/login",
        FORM,
        format!("token={}", "a".repeat(63 << 10)),
    );
    let largest_login = send("POST", "/console/login", FORM, "a".repeat(8 << 20));
    let small = send("POST", MAPS, JSON, " ".repeat(63 << 10));
    let watches = [JSON, PROTOBUF, TABLE].map(|media| get(&format!("{MAPS}?watch=1"), media));
    let mut public = Vec::from(
        ["/version", "/readyz?verbose", "/console/assets/console.js"].map(|path| get(path, "*/*")),
    );
    public.extend([
        get(&format!("/livez?{}", "a&".repeat(30_000)), "*/*"),
        login.clone(),
        largest_login,
    ]);
    let echoed = ["", "console/"].map(|root| get(&format!("/{root}{}", "a".repeat(60_000)), "*/*"));

    let mut loads = streams(csrf);
    loads.extend([
        Load::new("api: writes", Mode::Accepted, 8, writes()),
        Load::new(
            "api: stored writes",
            Mode::Paced(STORED_WRITE_PAUSE),
            1,
            stored.into(),
        ),
        Load::new("api: each kind", Mode::Any, 8, each_kind(sender).await?),
        Load::new("api: past each limit", Mode::Any, 8, past_limits()),
        Load::new("api: CEL", Mode::Accepted, 8, cel()),
        Load::new(
            "api: CEL past its budget",
            Mode::Any,
            4,
            vec![claim(24, 240)],
        ),
        Load::new("api: reads", Mode::Accepted, 32, reads()),
        Load::new(
            "api: unread responses",
            Mode::Unread,
            32,
            [reads(), watches.into()].concat(),
        ),
        Load::new("api: stalled bodies", Mode::Stalled, 100, vec![small]),
        Load::new("console: pages", Mode::Accepted, 16, pages("*/*")),
        Load::new("console: forms", Mode::Accepted, 3, forms(csrf)),
        Load::new(
            "console: past its limits",
            Mode::Any,
            2,
            oversized_forms(csrf),
        ),
        Load::new(
            "console: unread pages",
            Mode::Unread,
            32,
            [pages(LIVE), pages("*/*")].concat(),
        ),
        Load::new("anonymous: public paths", Mode::Any, 8, public).anonymous(),
        Load::new("anonymous: unread errors", Mode::Unread, 400, echoed.into()).anonymous(),
        Load::new("anonymous: writes", Mode::Any, 2, writes()).anonymous(),
        Load::new("anonymous: stalled logins", Mode::Stalled, 800, vec![login]).anonymous(),
    ]);
    Ok(loads)
}

/// Returns the loads that reach the node. Together they have a few more streams than a user may.
fn streams(csrf: &str) -> Vec<Load> {
    let pod = format!("{CORE}/pods/{NAME}");
    let logs = ["follow=true", "timestamps=true", "tailLines=1000000"]
        .map(|option| get(&format!("{pod}/log?container=log&{option}"), "*/*"));

    let proxies =
        ["pods", "services"].map(|plural| format!("{CORE}/{plural}/{NAME}:{WEB_PORT}/proxy"));
    let mut downloads = Vec::new();
    for file in ["large.bin", "page.html"] {
        downloads.extend(
            proxies
                .iter()
                .map(|proxy| get(&format!("{proxy}/{file}"), "*/*")),
        );
    }
    let uploads =
        proxies.map(|proxy| send("POST", &format!("{proxy}/"), JSON, " ".repeat(3 << 20)));

    let message = socket::message(16 << 20);
    let sockets = [
        format!("{pod}/exec?container=echo&stdin=true&stdout=true&command=cat"),
        format!("{pod}/attach?container=talk&stdin=true&stdout=true"),
        format!("{pod}/portforward?ports={ECHO_PORT}"),
    ];
    let sockets = sockets.map(|path| Input {
        body: message.clone(),
        ..get(&path, "*/*")
    });

    let page = format!("/console/r/pods/default/{NAME}");
    let [typed, noisy] = ["cat", "cat+/dev/urandom"].map(|command| {
        let form = format!("csrf={csrf}&container=echo&rows=150&columns=400&command={command}");
        send("POST", &format!("{page}/shell"), LIVE, form)
    });
    let live = vec![get(&format!("{page}/logs?container=log"), LIVE), noisy];

    vec![
        Load::new(
            "node: sockets",
            Mode::Socket { is_read: true },
            3,
            sockets.to_vec(),
        ),
        Load::new(
            "node: unread sockets",
            Mode::Socket { is_read: false },
            90,
            sockets.into(),
        ),
        Load::new("node: console keys", Mode::Typed, 1, vec![typed]),
        Load::new("node: console streams", Mode::Followed, 2, live.clone()),
        Load::new("node: unread console streams", Mode::Unread, 8, live),
        Load::new("node: proxied bodies", Mode::Any, 4, uploads.into()),
        Load::new("node: proxies", Mode::Followed, 2, downloads.clone()),
        Load::new("node: unread proxies", Mode::Unread, 200, downloads),
        Load::new("node: logs", Mode::Followed, 3, logs.to_vec()),
        Load::new("node: unread logs", Mode::Unread, 700, logs.into()),
    ]
}

fn send(method: &'static str, path: &str, media: &'static str, body: impl ToString) -> Input {
    Input {
        method,
        path: path.into(),
        media,
        body: body.to_string().into(),
    }
}

fn get(path: &str, accept: &'static str) -> Input {
    send("GET", path, accept, "")
}

fn dry_run(method: &'static str, path: &str, media: &'static str, body: impl ToString) -> Input {
    send(
        method,
        &format!("{path}?dryRun=All&fieldManager=tenant"),
        media,
        body,
    )
}

fn writes() -> Vec<Input> {
    let large = format!("{APPS}/deployments/large");
    let operations = vec![json!({"op": "add", "path": "/spec/a/3000", "value": 0}); 10_000];
    let keys: serde_json::Map<_, _> = (0..100_000).map(|n| (format!("k{n}"), 0.into())).collect();
    let maps = custom("new", json!({"a": vec![json!({"a": 0}); 80_000]}));
    let review = json!({"spec": {"resourceAttributes": {"name": "x".repeat(3_000_000)}}});
    let audiences = json!({"spec": {"audiences": vec!["x".repeat(50); 20_000]}});
    vec![
        dry_run(
            "POST",
            FOOS,
            JSON,
            custom("new", json!({"a": "x".repeat(3_100_000)})),
        ),
        dry_run("POST", FOOS, JSON, custom("new", keys.into())),
        dry_run("POST", FOOS, YAML, format!("---\n{maps}")),
        dry_run(
            "POST",
            &format!("{CORE}/pods"),
            JSON,
            json!({"metadata": large_metadata("new"), "spec": pod_spec()}),
        ),
        dry_run("PUT", &large, JSON, deployment("large")),
        dry_run("PUT", &format!("{large}/status"), JSON, deployment("large")),
        dry_run(
            "PATCH",
            &large,
            "application/apply-patch+yaml",
            deployment("large"),
        ),
        dry_run(
            "PATCH",
            &large,
            "application/strategic-merge-patch+json",
            deployment("large"),
        ),
        dry_run(
            "PATCH",
            &format!("{large}/scale"),
            MERGE,
            json!({"spec": {"replicas": 1}}),
        ),
        dry_run(
            "PATCH",
            &format!("{FOOS}/wide"),
            "application/json-patch+json",
            json!(operations),
        ),
        dry_run("DELETE", &large, JSON, ""),
        dry_run("DELETE", MAPS, JSON, ""),
        send(
            "POST",
            "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews",
            JSON,
            review,
        ),
        send(
            "POST",
            &format!("{CORE}/serviceaccounts/tenant/token"),
            JSON,
            audiences,
        ),
    ]
}

/// Returns a create with the largest metadata for each kind in discovery, and each subresource.
async fn each_kind(sender: &Sender) -> Outcome<Vec<Input>> {
    let create = send("POST", "", JSON, json!({"metadata": large_metadata("new")}));
    let mut paths = Vec::new();
    for root in ["/api", "/apis/"] {
        let groups = sender
            .fetch(&get(root.trim_end_matches('/'), DISCOVERY))
            .await?;
        let groups: Value = serde_json::from_str(&groups)?;
        for group in items(&groups["items"]) {
            let version = &group["versions"][0];
            let prefix = format!(
                "{root}{}/{}",
                text(&group["metadata"]["name"]),
                text(&version["version"])
            );
            for kind in items(&version["resources"]) {
                let scope = if kind["scope"] == "Namespaced" {
                    "/namespaces/default"
                } else {
                    ""
                };
                let path = format!("{prefix}{scope}/{}", text(&kind["resource"]));
                let parts = items(&kind["subresources"])
                    .filter(|part| items(&part["verbs"]).any(|verb| verb == "create"));
                paths
                    .extend(parts.map(|part| format!("{path}/new/{}", text(&part["subresource"]))));
                paths.push(path);
            }
        }
    }
    let inputs = paths.into_iter().map(|path| Input {
        path: path + "?dryRun=All",
        ..create.clone()
    });
    Ok(inputs.collect())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn past_limits() -> Vec<Input> {
    let inputs = oversized::all().into_iter();
    inputs
        .map(|input| Input {
            method: input.method,
            path: input.path,
            media: input.media,
            body: input.body.into(),
        })
        .collect()
}

fn cel() -> Vec<Input> {
    let mut compared = custom("new", json!({}));
    compared["compared"] = vec![0; COMPARED_ITEMS].into();
    vec![dry_run("POST", FOOS, JSON, compared), claim(4, 8)]
}

/// Returns a ResourceClaim whose selectors have patterns that are costly to compile.
fn claim(selectors: usize, patterns: usize) -> Input {
    let selectors: Value = (0..selectors)
        .map(|selector| {
            let first = 65 + selector * patterns;
            let calls = joined(patterns, |n| {
                format!(r"''.matches(r'(?i)[\x{{{:x}}}-\x{{10ffff}}]')", first + n)
            });
            json!({"cel": {"expression": format!("[{calls}][0]")}})
        })
        .collect();
    let request = json!({"name": "a", "exactly": {"deviceClassName": "a", "selectors": selectors}});
    let claim = json!({"metadata": {"name": "new"}, "spec": {"devices": {"requests": [request]}}});
    dry_run(
        "POST",
        "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims",
        JSON,
        claim,
    )
}

fn reads() -> Vec<Input> {
    let mut all = vec![
        get(&format!("{FOOS}?pretty=true"), JSON),
        get(&format!("{FOOS}/wide"), YAML),
        get(
            &format!("{MAPS}?labelSelector={}", joined(256, |n| format!("!k{n}"))),
            JSON,
        ),
        get("/openapi/v2", JSON),
        get("/openapi/v3/api/v1", JSON),
        get("/apis", DISCOVERY),
    ];
    for media in [JSON, YAML, PROTOBUF, TABLE] {
        all.push(get(&format!("{MAPS}?includeObject=Object"), media));
        all.push(get(&format!("{APPS}/deployments/large"), media));
    }
    all
}

fn pages(accept: &'static str) -> Vec<Input> {
    let paths = [
        "",
        "kinds",
        "r/configmaps?namespace=default&sort=-Name&q=large",
        "r/configmaps/default/large-1/yaml",
        "r/configmaps/default/large-1/edit",
        "r/foos.example.com/default/wide/yaml",
        "r/deployments.apps/default/large",
        "r/deployments.apps/default/large/owned",
    ];
    paths
        .map(|path| get(&format!("/console/{path}"), accept))
        .into()
}

fn form(csrf: &str, page: &str, yaml: &str) -> Input {
    let body = format!("csrf={csrf}&force=on&yaml={}", yaml.replace('&', "%26"));
    send("POST", &format!("/console/{page}"), FORM, body)
}

fn forms(csrf: &str) -> Vec<Input> {
    let largest: String = (1..8)
        .map(|n| format!("---\n{}\n", large_map(&format!("large-{n}"), 3)))
        .collect();
    let most: String = (0..500)
        .map(|n| custom(&format!("new-{n}"), json!({})).to_string())
        .collect();
    vec![
        form(csrf, "apply", &largest),
        form(csrf, "apply", &most),
        form(
            csrf,
            "r/configmaps/default/large-1/edit",
            &large_map("large-1", 3).to_string(),
        ),
    ]
}

fn oversized_forms(csrf: &str) -> Vec<Input> {
    let aliases = format!("---\n[&a {}{}]\n", "x".repeat(10_000), ", *a".repeat(300));
    let texts = [
        format!("[{}0]", r#"{"a":0},"#.repeat(1_000_000)),
        format!("---\n{}", "- a: 0\n".repeat(80_000)).repeat(10),
        aliases.repeat(500),
        "\"".repeat(4_000_000),
    ];
    texts.map(|yaml| form(csrf, "apply", &yaml)).into()
}
