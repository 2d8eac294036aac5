//! The routes of agents, servers and metrics.

use super::lists::{self, Source};
use crate::{
    api_error::ApiError,
    reply::{self, Reply},
    route::{Output, Request, Route},
    strict,
    views::{AgentView, AvailabilityView, Event, Listing, ServerView},
};
use http::StatusCode;
use luthier_orchestrator::fleet::{
    Client, Spec,
    kit::{Feed, Items, Reader},
};
use schemars::{JsonSchema, SchemaGenerator};
use serde::{Deserialize, Serialize};

const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct AvailabilityUpdate {
    availability: AvailabilityView,
}

#[derive(Serialize, JsonSchema)]
struct ServerList {
    items: Vec<ServerView>,
}

struct Agents<W>(Client<W>);

pub(super) fn routes<W: Spec>() -> Vec<Route<W>> {
    vec![
        Route::new(
            "GET /v1/agents",
            "list_agents",
            lists::description("agents"),
            Output::List(
                SchemaGenerator::subschema_for::<Listing<AgentView>>,
                SchemaGenerator::subschema_for::<Event<AgentView>>,
            ),
            |request: Request<W>| {
                let source = Agents(request.client().clone());
                lists::serve(request, source)
            },
        )
        .with_query(lists::PARAMETERS),
        Route::new(
            "PUT /v1/agents/{name}/availability",
            "set_availability",
            "Cordons or drains an agent, or makes it active again. It does not wait for a drain.",
            Output::Empty,
            set_availability,
        )
        .with_input(SchemaGenerator::subschema_for::<AvailabilityUpdate>),
        Route::new(
            "DELETE /v1/agents/{name}",
            "remove_agent",
            "Revokes an agent, and moves its work. It also succeeds if there is no such agent.",
            Output::Empty,
            remove_agent,
        ),
        Route::new(
            "GET /v1/servers",
            "list_servers",
            "Lists the servers with their health.",
            Output::Json(StatusCode::OK, SchemaGenerator::subschema_for::<ServerList>),
            servers,
        ),
        Route::new(
            "GET /metrics",
            "get_metrics",
            "Returns the metrics of this server, in the format of Prometheus.",
            Output::Text,
            metrics,
        ),
    ]
}

impl<W: Spec> Source for Agents<W> {
    type Item = AgentView;

    async fn read(&mut self, feed: Feed, _limit: usize) -> Result<Items<AgentView>, ApiError> {
        lists::viewed(Reader(&self.0).agents(feed).await?)
    }
}

async fn set_availability<W: Spec>(request: Request<W>) -> Result<Reply, ApiError> {
    let AvailabilityUpdate { availability } = strict::decode(&request.body)?;
    (request.client())
        .set_availability(request.name(), availability.into())
        .await?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

async fn remove_agent<W: Spec>(request: Request<W>) -> Result<Reply, ApiError> {
    request.client().remove_agent(request.name()).await?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

async fn servers<W: Spec>(request: Request<W>) -> Result<Reply, ApiError> {
    let servers = request.client().servers().await?.into_iter();
    let scheduler = request.client().leader().await?;
    let items = servers.map(|it| ServerView::new(it, scheduler.as_deref()));
    reply::json(
        StatusCode::OK,
        &ServerList {
            items: items.collect(),
        },
    )
}

async fn metrics<W: Spec>(request: Request<W>) -> Result<Reply, ApiError> {
    let text = request.client().metrics().await?;
    Ok(reply::whole(StatusCode::OK, PROMETHEUS_TEXT, text))
}
