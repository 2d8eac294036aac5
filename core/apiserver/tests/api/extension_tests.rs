//! The traits for embedders, and the stages that every write passes.

#[path = "../../examples/extended.rs"]
mod example;

use super::test_fixture::*;
use kube::client::Body;
use luthier_apiserver::{Access, ApiServer, Builder, Identity, extend::*};
use luthier_env::Env;
use luthier_store::{MemoryStore, StoreExt};
use serde_json::{Value, json};
use std::sync::{Arc, Mutex};

fn builder() -> Builder {
    let env = Env::simulated(1);
    ApiServer::builder(env.clone(), Arc::new(MemoryStore::new(&env)))
}

fn foos(version: &str) -> Resource {
    let mut definition = definition(anything());
    definition["spec"]["versions"][0]["name"] = version.into();
    Resource::from_definition(&definition).unwrap().remove(0)
}

#[test]
fn example_runs() {
    example::main().unwrap();
}

#[tokio::test(start_paused = true)]
async fn added_authenticator_names_the_user_and_added_authorizer_overrides_rbac() {
    let api = builder()
        .add_authenticator(|given: &Credentials<'_>| {
            (given.token == Some("sesame")).then(|| Identity::new("guest"))
        })
        .add_authorizer(|asked: &Attributes<'_>| match &*asked.info.path {
            "/apis" => Decision::Deny("closed".into()),
            MAPS => Decision::Allow(String::new()),
            _ => Decision::ABSTAIN,
        });
    let client = api.build().await.unwrap().authenticating_client(None);
    for (token, path, code) in [
        ("other", MAPS, 401),
        ("sesame", MAPS, 200),
        ("sesame", "/api", 200),
        ("sesame", "/apis", 403),
        ("sesame", "/api/v1/pods", 403),
    ] {
        let request = http::Request::get(path).header("authorization", format!("Bearer {token}"));
        let response = client.send(request.body(Body::empty()).unwrap()).await;
        assert_eq!(response.unwrap().status(), code, "{token} {path}");
    }
}

/// Records and rejects every write by the manager `blocked`.
#[derive(Clone, Default)]
struct Blocker(Arc<Mutex<Vec<String>>>);

#[async_trait]
impl Admission for Blocker {
    fn name(&self) -> &str {
        "Blocker"
    }

    fn applies(&self, _: &Context, review: &Review<'_>) -> bool {
        review.request.query.get("fieldManager") == Some("blocked")
    }

    async fn validate(&self, _: &Context, review: &Review<'_>, _: Option<&Tree>) -> Result<()> {
        let seen = format!("{:?} {}", review.operation, review.object_kind.kind);
        self.0.lock().unwrap().push(seen);
        Err(Status::new(418, "", "blocked"))
    }
}

#[tokio::test(start_paused = true)]
async fn admission_sees_every_way_to_write_and_its_rejection_stores_nothing() {
    let blocker = Blocker::default();
    let echo = action(|_, _, object: Value| async { Ok(object) });
    let echo = Subresource::Action(foos("v1").kind().clone(), Arc::new(echo));
    let api = builder()
        .add_admission(blocker.clone())
        .with_resource(foos("v1").with_subresource("echo", echo));
    let api = api.build().await.unwrap();
    bound_pod(&api, "x").await;
    write(&api, &format!("POST {FOOS}"), foo("x")).await;
    assert_eq!(
        write(&api, &format!("POST {FOOS}/x/echo"), foo("x")).await["kind"],
        "Foo"
    );
    settle(&api).await;
    let revision = api.server().view().revision();

    let (json, merge, apply) = ("json", "merge-patch+json", "apply-patch+yaml");
    let named = r#"{"metadata": {"name": "x", "labels": {"a": "b"}}, "target": {"name": "n"}}"#;
    let (map, foo) = (
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: x}}",
        foo("x").to_string(),
    );
    for (method, path, media, body, expected) in [
        ("POST", "configmaps", json, named, "Create ConfigMap"),
        ("PATCH", "configmaps/x", apply, map, "Create ConfigMap"),
        ("PUT", "endpoints/x", json, named, "Create Endpoints"),
        (
            "PUT",
            "serviceaccounts/x",
            json,
            named,
            "Update ServiceAccount",
        ),
        (
            "POST",
            "serviceaccounts/x/token",
            json,
            "{}",
            "Create TokenRequest",
        ),
        ("PATCH", "pods/x/status", merge, named, "Update Pod"),
        ("POST", "pods/x/binding", json, named, "Create Binding"),
        ("POST", "pods/x/eviction", json, named, "Create Eviction"),
        ("POST", "pods/x/exec", json, "", "Connect PodExecOptions"),
        ("DELETE", "pods/x", json, "", "Delete Pod"),
        ("DELETE", "pods", json, "", "Delete Pod"),
        ("POST", "foos/x/echo", json, &foo, "Create Foo"),
    ] {
        let group = if path.starts_with("foos") {
            "apis/example.com"
        } else {
            "api"
        };
        let line = format!("{method} /{group}/v1/namespaces/default/{path}?fieldManager=blocked");
        let media = format!("application/{media}");
        let response = send(&api, &line, &[("content-type", &media)], body.to_owned()).await;
        assert_eq!(response.status(), 418, "{line}: {response:?}");
        assert_eq!(std::mem::take(&mut *blocker.0.lock().unwrap()), [expected]);
    }
    assert_eq!(api.server().view().revision(), revision);
}

mod v2 {
    #[derive(kube::CustomResource, Clone, Debug, serde::Serialize, serde::Deserialize)]
    #[kube(
        group = "example.com",
        version = "v2",
        kind = "Foo",
        schema = "disabled"
    )]
    pub(super) struct FooSpec {
        pub(super) minutes: i64,
    }
}

#[tokio::test(start_paused = true)]
async fn kind_with_a_converter_is_stored_in_one_version_and_served_in_both() {
    let convert = converter(
        |old: Value| {
            v2::Foo::new(
                "",
                v2::FooSpec {
                    minutes: old["seconds"].as_i64().unwrap() / 60,
                },
            )
        },
        |new| json!({"kind": "Foo", "seconds": new.spec.minutes * 60}),
    );
    let stored = foos("v2").kind().clone();
    let [v1, v2] =
        ["v1", "v2"].map(|name| foos(name).with_storage(stored.clone(), convert.clone()));
    let api = builder()
        .with_resource(v1)
        .with_resource(v2)
        .build()
        .await
        .unwrap();
    let mut new = foo("x");
    new["seconds"] = 120.into();
    write(&api, &format!("POST {FOOS}"), new).await;

    let stored = api
        .server()
        .store
        .get("/registry/example.com/foos/default/x")
        .await;
    let stored: Value = serde_json::from_slice(&stored.unwrap().unwrap().value).unwrap();
    assert_eq!(
        (&stored["spec"]["minutes"], &stored["seconds"]),
        (&json!(2), &Value::Null)
    );
    assert_eq!(get(&api, FOOS).await["items"][0]["seconds"], 120);
    assert_eq!(
        get(&api, &FOOS.replace("v1", "v2")).await["items"][0]["metadata"]["name"],
        "x"
    );
}

#[tokio::test(start_paused = true)]
async fn contradicting_extensions_fail_the_build_with_their_cause() {
    for (builder, cause) in [
        (
            builder().insert_admission(Position::After("Typo"), Blocker::default()),
            "PodSecurity",
        ),
        (
            builder().with_access(Access::default().without_admission_plugin("Typo")),
            "PodSecurity",
        ),
        (
            builder()
                .with_resource(foos("v1"))
                .with_resource(foos("v1")),
            "already served",
        ),
        (
            builder()
                .with_resource(foos("v1"))
                .with_resource(foos("v2")),
            "storage version",
        ),
    ] {
        let error = builder.build().await.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn delete_options_of_the_wrong_type_are_rejected_and_delete_nothing() {
    let api = simulated().await;
    write(
        &api,
        &format!("POST {MAPS}"),
        json!({"metadata": {"name": "x"}}),
    )
    .await;
    for body in [
        r#"{"dryRun":"All"}"#,
        r#"{"preconditions":{"resourceVersion":1}}"#,
        "[]",
    ] {
        assert_eq!(
            send(&api, &format!("DELETE {MAPS}/x"), &[], body)
                .await
                .status(),
            400,
            "{body}"
        );
    }
    assert_eq!(get(&api, &format!("{MAPS}/x")).await["kind"], "ConfigMap");
}

#[tokio::test(start_paused = true)]
async fn hook_sees_an_added_part_and_a_client_with_the_servers_name() {
    let parted = foos("v2").with_masked_subresource("time", FieldMask::only(&["spec"]));
    let api = builder().with_resource(parted).admit::<v2::Foo>(|request| {
        match request.object.spec.minutes {
            1 => Ok(()),
            _ => Err("too long".into()),
        }
    });
    let (api, path) = (api.build().await.unwrap(), FOOS.replace("v1", "v2"));
    write(
        &api,
        &format!("POST {path}"),
        json!(v2::Foo::new("x", v2::FooSpec { minutes: 1 })),
    )
    .await;
    let headers = [
        ("content-type", "application/merge-patch+json"),
        ("impersonate-user", "system:apiserver"),
        ("impersonate-group", "system:masters"),
    ];
    let response = send(
        &api,
        &format!("PATCH {path}/x/time"),
        &headers,
        r#"{"spec":{"minutes":2}}"#,
    )
    .await;
    assert!(
        json_of(&response)["message"]
            .to_string()
            .contains("too long"),
        "{response:?}"
    );
}
