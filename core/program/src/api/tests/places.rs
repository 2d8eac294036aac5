//! Fences, and the relocation of work with a kept place.

use super::fixture::{Fleet, Game, SAVED_MAP};
use crate::{
    ApiError, Call,
    api::{self, PlainHttp},
    route::Route,
    site::Site,
};
use luthier_orchestrator::fleet::State;
use serde_json::Value;
use std::sync::Arc;

async fn relocate(fleet: &Fleet, name: &str, revision: Option<u64>) -> u16 {
    let line = format!("POST /v1/works/{name}/relocate");
    let tag = revision.map(|it| format!("\"{it}\""));
    let headers = Vec::from_iter(tag.as_deref().map(|tag| ("if-match", tag)));
    let mut connection = fleet.connect().await;
    connection
        .call(&fleet.token, &line, &headers, Value::Null)
        .await
        .status
}

#[tokio::test]
async fn relocation_begins_a_run_with_a_higher_fence_unless_the_revision_is_stale() {
    let fleet = Fleet::start().await;
    let first = fleet.run("a", SAVED_MAP).await;
    let until_run = async |runs| {
        let running = fleet.client.until("a", |it| {
            it.runs == runs && matches!(it.state, State::Running(_))
        });
        running.await.unwrap()
    };

    assert_eq!(relocate(&fleet, "a", Some(first.revision)).await, 204);
    let second = until_run(2).await;
    assert_eq!(relocate(&fleet, "a", Some(first.revision)).await, 412);

    let shown = fleet
        .call("GET /v1/works/a", Value::Null)
        .await
        .json(200)
        .await;
    assert_eq!(shown["revision"], second.revision);
    assert_eq!(shown["fence"], second.fence());
    assert!(second.fence() > first.fence());
    let page = fleet
        .call("GET /ui/view?work=a", Value::Null)
        .await
        .text()
        .await;
    assert!(
        page.contains(&format!("<dt>Fence</dt><dd>{}</dd>", second.fence())),
        "{page}"
    );

    assert_eq!(relocate(&fleet, "a", None).await, 204);
    until_run(3).await;
}

#[tokio::test]
async fn relocation_of_missing_work_or_of_work_without_a_kept_place_is_refused() {
    let fleet = Fleet::start().await;
    fleet.run("a", "dust").await;
    assert_eq!(relocate(&fleet, "a", None).await, 422);
    assert_eq!(relocate(&fleet, "b", None).await, 404);
}

#[tokio::test]
async fn document_has_the_relocation_with_its_precondition_and_the_fence() {
    let fleet = Fleet::start().await;
    let document = fleet
        .call("GET /openapi.json", Value::Null)
        .await
        .json(200)
        .await;
    let operation = &document["paths"]["/v1/works/{name}/relocate"]["post"];
    assert_eq!(operation["parameters"][1]["name"], "If-Match");
    assert_eq!(
        document["components"]["schemas"]["Work"]["properties"]["fence"]["type"],
        "integer"
    );
}

#[test]
fn route_of_the_program_replaces_the_built_in_relocation() {
    for pattern in [
        "POST /v1/works/{name}/relocate",
        "POST /v1/works/{game}/{action}",
    ] {
        let own = async |_: Call<Game>, (): ()| Ok::<_, ApiError>(());
        let mut site = Site::new("arena");
        site.routes.push(Route::of_user(pattern, own));
        let site = Arc::new(site);

        assert!(api::routes(&site).iter().all(|it| it.id != "relocate_work"));
        assert!(api::guests(site, PlainHttp::Refused).is_ok(), "{pattern}");
    }
}
