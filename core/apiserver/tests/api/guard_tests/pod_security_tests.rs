//! The Pod Security levels, and the validation that they depend on.

use super::*;

async fn enforce(api: &ApiServer, level: &str, version: &str) {
    let key = "pod-security.kubernetes.io/enforce";
    let labels = json!({key: level, format!("{key}-version"): version});
    let patch = json!({"metadata": {"labels": labels}});
    write(api, "PATCH /api/v1/namespaces/default", patch).await;
}

fn containers(context: Value) -> Value {
    json!([{"name": "c", "image": "i", "securityContext": context}])
}

async fn expect_message(api: &ApiServer, line: &str, body: Value, code: u16, part: &str) {
    let status = expect(api, ADMIN, line, body, code).await;
    assert!(
        status["message"].as_str().unwrap().contains(part),
        "{status}"
    );
}

#[tokio::test(start_paused = true)]
async fn privileged_host_path_and_host_namespaces_are_admitted_only_below_baseline() {
    let api = server().await;
    let create = format!("POST {PODS}?dryRun=All");
    write(&api, &format!("POST {PODS}"), pod("old", json!({}))).await;
    let debug = format!("PATCH {PODS}/old/ephemeralcontainers?dryRun=All");
    let privileged = containers(json!({"privileged": true}));
    let mut other = privileged.clone();
    other[0]["name"] = "d".into();
    let program = json!([{"name": "d", "image": "host:/bin/sh"}]);
    let volumes = json!([{"name": "v", "hostPath": {"path": "/"}}]);
    let new = |spec: Value| pod("p", spec);
    let added = |list: &Value| json!({"spec": {"ephemeralContainers": list}});
    let cases = [
        (
            &create,
            new(json!({"containers": privileged})),
            201,
            "privileged (",
        ),
        (
            &create,
            new(json!({"initContainers": other})),
            201,
            "privileged (",
        ),
        (
            &create,
            new(json!({"volumes": volumes})),
            201,
            "volume \"v\"",
        ),
        (
            &create,
            new(json!({"hostNetwork": true})),
            201,
            "hostNetwork=true",
        ),
        (&create, new(json!({"hostPID": true})), 201, "hostPID=true"),
        (&create, new(json!({"hostIPC": true})), 201, "hostIPC=true"),
        (&debug, added(&other), 200, "privileged ("),
        (&debug, added(&program), 403, "host programs"),
    ];
    for (line, body, code, _) in &cases {
        expect(&api, ADMIN, line, body.clone(), *code).await;
    }
    for level in ["baseline", "restricted"] {
        enforce(&api, level, "latest").await;
        for (line, body, _, violation) in &cases {
            expect_message(&api, line, body.clone(), 403, violation).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn windows_pod_cannot_set_the_linux_fields_that_restricted_skips_for_it() {
    let api = server().await;
    let create = format!("POST {PODS}");
    enforce(&api, "restricted", "latest").await;
    let windows = |context: Value| {
        let os = json!({"name": "windows"});
        let shared = json!({"runAsNonRoot": true});
        pod(
            "p",
            json!({"os": os, "securityContext": shared, "containers": containers(context)}),
        )
    };
    let detail = "cannot be set for a windows pod";
    let admin = json!({"capabilities": {"add": ["SYS_ADMIN"]}});
    for context in [
        admin.clone(),
        json!({"seccompProfile": {"type": "Unconfined"}}),
        json!({"allowPrivilegeEscalation": true}),
    ] {
        expect_message(&api, &create, windows(context), 422, detail).await;
    }
    expect(&api, ADMIN, &create, windows(json!({})), 201).await;
    let debug = json!([{"name": "d", "image": "i", "securityContext": admin}]);
    let line = format!("PATCH {PODS}/p/ephemeralcontainers");
    expect_message(
        &api,
        &line,
        json!({"spec": {"ephemeralContainers": debug}}),
        422,
        detail,
    )
    .await;

    let options = containers(json!({"windowsOptions": {"runAsUserName": "a"}}));
    let spec = json!({"os": {"name": "linux"}, "containers": options});
    let template = json!({"metadata": {"name": "t"}, "template": {"spec": spec}});
    let line = "POST /api/v1/namespaces/default/podtemplates";
    expect_message(&api, line, template, 422, "cannot be set for a linux pod").await;
}

#[tokio::test(start_paused = true)]
async fn profile_annotation_that_contradicts_its_field_is_rejected() {
    let api = server().await;
    let create = format!("POST {PODS}?dryRun=All");
    let seccomp = (
        "container.seccomp.security.alpha.kubernetes.io/c",
        "seccompProfile",
    );
    let app_armor = (
        "container.apparmor.security.beta.kubernetes.io/c",
        "appArmorProfile",
    );
    let local = json!({"type": "Localhost", "localhostProfile": "a"});
    for ((key, field), note, profile, code) in [
        (
            seccomp,
            "runtime/default",
            json!({"type": "Unconfined"}),
            422,
        ),
        (
            seccomp,
            "docker/default",
            json!({"type": "RuntimeDefault"}),
            201,
        ),
        (seccomp, "localhost/b", local.clone(), 422),
        (seccomp, "localhost/a", local.clone(), 201),
        (
            app_armor,
            "runtime/default",
            json!({"type": "Unconfined"}),
            422,
        ),
        (app_armor, "localhost/a", local, 201),
    ] {
        let mut pod = pod(
            "p",
            json!({"containers": containers(json!({field: profile}))}),
        );
        pod["metadata"]["annotations"] = json!({key: note});
        expect(&api, ADMIN, &create, pod, code).await;
    }
}
