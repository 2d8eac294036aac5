//! The writes, pages and watches of work and of objects, which behave alike.

use super::fixture::Fleet;
use luthier_store::{Store, StoreExt};
use serde_json::{Value, json};

const COLLECTIONS: [&str; 2] = ["/v1/works", "/v1/leagues"];

async fn create(fleet: &Fleet, path: &str, name: &str, map: &str) -> u16 {
    let new = json!({"name": name, "spec": {"map": map}});
    fleet.call(&format!("POST {path}"), new).await.status
}

async fn get(fleet: &Fleet, path: &str) -> Value {
    fleet
        .call(&format!("GET {path}"), Value::Null)
        .await
        .json(200)
        .await
}

#[tokio::test]
async fn write_with_a_stale_revision_gets_412_and_changes_nothing() {
    let fleet = Fleet::start().await;
    fleet.run("a", "dust").await;
    for path in COLLECTIONS {
        assert_eq!(create(&fleet, path, "a", "dust").await, 201);
        assert_eq!(create(&fleet, path, "a", "dust").await, 201);
        assert_eq!(create(&fleet, path, "a", "mars").await, 409);
        let read = fleet.call(&format!("GET {path}/a"), Value::Null).await;
        let tag = read.headers["etag"].to_str().unwrap().to_owned();
        let write = async |method: &str, headers: &[(&str, &str)], body| {
            let line = format!("{method} {path}/a");
            fleet
                .connect()
                .await
                .call(&fleet.token, &line, headers, body)
                .await
                .status
        };
        let seen = [("if-match", tag.as_str())];
        let spec = |map: &str| json!({"spec": {"map": map}});

        assert_eq!(write("PUT", &seen, spec("mars")).await, 200);
        assert_eq!(write("PUT", &seen, spec("moon")).await, 412);
        assert_eq!(write("DELETE", &seen, Value::Null).await, 412);
        assert_eq!(
            write("PUT", &[("if-none-match", "*")], spec("moon")).await,
            400
        );
        assert_eq!(
            get(&fleet, &format!("{path}/a")).await["spec"]["map"],
            "mars"
        );

        assert_eq!(write("PUT", &[], spec("moon")).await, 200);
        assert_eq!(write("DELETE", &[], Value::Null).await, 204);
        assert_eq!(
            fleet
                .call(&format!("PUT {path}/b"), spec("moon"))
                .await
                .status,
            404
        );
    }
}

#[tokio::test]
async fn pages_show_one_revision_and_a_watch_from_it_has_the_rest() {
    let fleet = Fleet::start().await;
    for path in COLLECTIONS {
        for name in ["a", "b", "d"] {
            create(&fleet, path, name, "dust").await;
        }
        let first = get(&fleet, &format!("{path}?limit=2")).await;
        create(&fleet, path, "c", "late").await;
        let next = first["next"].as_str().unwrap();
        let second = get(&fleet, &format!("{path}?limit=2&after={next}")).await;

        assert_eq!(first["items"].as_array().unwrap().len(), 2);
        assert_eq!(second["items"][0]["name"], "d");
        assert_eq!(
            (&second["next"], &second["cursor"]),
            (&Value::Null, &first["cursor"])
        );

        // Each watch takes one event, and the next resumes from it.
        fleet.call(&format!("DELETE {path}/a"), Value::Null).await;
        let mut cursor = first["cursor"].as_str().unwrap().to_owned();
        for (kind, name) in [("CHANGED", "c"), ("DELETED", "a")] {
            let line = format!("GET {path}?watch=true&since={cursor}");
            let mut watch = fleet.call(&line, Value::Null).await;
            loop {
                let event = watch.event().await;
                cursor = event["cursor"].as_str().unwrap().to_owned();
                if event["type"] == kind && event["name"] == name {
                    break;
                }
            }
        }
    }
}

#[tokio::test]
async fn watch_begins_with_the_tenants_items_and_ends_with_its_token() {
    let fleet = Fleet::start().await;
    for path in COLLECTIONS {
        create(&fleet, path, "blue--a", "dust").await;
        create(&fleet, path, "red--a", "secret").await;
        let blue = fleet.tenant("blue").await;
        let line = format!("GET {path}?watch=true");
        let mut watch = fleet
            .connect()
            .await
            .call(&blue, &line, &[], Value::Null)
            .await;

        assert_eq!(watch.event().await["object"]["name"], "a");
        assert_eq!(watch.event().await["type"], "BOOKMARK");
        create(&fleet, path, "red--b", "secret").await;
        create(&fleet, path, "blue--b", "dust").await;
        let mut is_revoked = false;
        loop {
            let event = watch.event().await;
            assert!(!event.to_string().contains("secret"), "{event}");
            if event["name"] == "b" && !is_revoked {
                fleet.server.revoke_token(&blue).await.unwrap();
                is_revoked = true;
            }
            if event["type"] == "ERROR" {
                assert!(is_revoked && event["error"]["status"] == 401, "{event}");
                break;
            }
        }
    }
}

#[tokio::test]
async fn position_whose_history_is_gone_gets_410() {
    let fleet = Fleet::start().await;
    for path in COLLECTIONS {
        let cursor = get(&fleet, path).await["cursor"]
            .as_str()
            .unwrap()
            .to_owned();
        create(&fleet, path, "a", "dust").await;
        create(&fleet, path, "b", "dust").await;
        let store = fleet.server.store();
        store
            .compact(store.status().await.unwrap().revision)
            .await
            .unwrap();

        for query in [
            format!("watch=true&since={cursor}"),
            format!("after={cursor}~a"),
            format!(
                "watch=true&since={}.1",
                get(&fleet, path).await["cursor"].as_str().unwrap()
            ),
            format!("watch=true&since={}", u64::MAX),
        ] {
            fleet
                .call(&format!("GET {path}?{query}"), Value::Null)
                .await
                .json(410)
                .await;
        }
    }
}

#[tokio::test]
async fn watch_does_not_report_an_object_of_a_later_version_as_deleted() {
    let fleet = Fleet::start().await;
    let mut watch = fleet.call("GET /v1/leagues?watch=true", Value::Null).await;
    assert_eq!(watch.event().await["type"], "BOOKMARK");

    fleet
        .client
        .store()
        .put("leagues/a", r#"{"map": ["dust"]}"#)
        .await
        .unwrap();

    let event = watch.event().await;
    assert!(
        event["type"] == "CHANGED" && event["error"]["status"] == 422,
        "{event}"
    );
}

#[tokio::test]
async fn batch_reports_each_work_that_it_refuses() {
    let fleet = Fleet::start().await;
    create(&fleet, "/v1/works", "b", "mars").await;
    let items = ["a", "b", "c"].map(|name| json!({"name": name, "spec": {"map": "dust"}}));

    let result = fleet
        .call("POST /v1/batch/works", json!({"items": items}))
        .await;

    let result = result.json(200).await;
    let statuses = [0, 1, 2].map(|at| result["items"][at]["error"]["status"].as_u64());
    assert_eq!(statuses, [None, Some(409), None]);
    assert_eq!(result["failed"], 1);
    assert!(fleet.client.get("a").await.unwrap().is_some());
}
