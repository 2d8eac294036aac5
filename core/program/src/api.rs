//! The HTTP API, on the port of the fleet's own protocol.
//!
//! Each route calls a [`Client`](luthier_orchestrator::fleet::Client) that has the caller's token. So
//! the server's one check of rights and its shares apply, and no route has a rule of its own.
//!
//! | Module | Job |
//! |---|---|
//! | `connection` | serves one connection, and authenticates its requests |
//! | `input` | reads a request's query, preconditions and body, within bounds |
//! | `router` | finds the route of a request |
//! | `works`, `machines`, `user_objects` | have the routes |
//! | `lists` | serves the pages and the watch of any collection |
//! | `websocket` | joins a WebSocket to a run's stream |
//! | `openapi` | writes the document |

mod connection;
mod impatient;
mod input;
mod lists;
mod machines;
mod openapi;
mod public;
mod router;
#[cfg(test)]
mod tests;
mod user_objects;
mod websocket;
mod works;

use crate::{
    page, reply,
    route::{Output, Request, Route},
    site::Site,
};
use bytes::Bytes;
use http::StatusCode;
use luthier_orchestrator::fleet::{
    Spec,
    kit::{Guests, check_name},
};
use router::{BadRoute, Router, overlap};
use schemars::JsonSchema;
use std::sync::Arc;

/// The connections without TLS that the API serves.
#[derive(Copy, Clone, Debug, PartialEq)]
pub(crate) enum PlainHttp {
    Refused,
    FromLoopback,
}

struct Api<W> {
    site: Arc<Site<W>>,
    router: Router<W>,
    document: Bytes,
    plain: PlainHttp,
}

/// Returns the settings with which a server serves the API and the status page of `site`.
pub(crate) fn guests<W: Spec + JsonSchema>(
    site: Arc<Site<W>>,
    plain: PlainHttp,
) -> Result<Guests, BadRoute> {
    // With a slash, the scope of a tenant's key would precede a part of the kind's prefix.
    if let Some(kind) = site.kinds.iter().find(|it| check_name(it.plural).is_err()) {
        return Err(BadRoute::Plural(kind.plural));
    }
    let router = Router::new(routes(&site))?;
    let api = Arc::new(Api {
        document: format!("{:#}\n", openapi::document(site.name, router.routes())).into(),
        site,
        router,
        plain,
    });
    Ok(Guests::new(move |guest| {
        Box::pin(connection::serve(api.clone(), guest))
    }))
}

fn routes<W: Spec + JsonSchema>(site: &Arc<Site<W>>) -> Vec<Route<W>> {
    let mut routes = works::routes();
    // A program may have had a route at this path before the built-in one existed.
    let relocation = works::relocation();
    if !site.routes.iter().any(|own| overlap(own, &relocation)) {
        routes.push(relocation);
    }
    routes.extend(machines::routes());
    routes.extend(site.kinds.iter().copied().flat_map(user_objects::routes));
    routes.extend(site.routes.iter().cloned());

    let site = site.clone();
    let view = move |request: Request<W>| {
        let site = site.clone();
        async move {
            let markup = page::view(&site, request.client(), &request.query).await?;
            Ok(reply::whole(
                StatusCode::OK,
                page::HTML,
                markup.into_string(),
            ))
        }
    };
    let pattern = format!("GET {}", page::VIEW_PATH);
    let view = Route::new(pattern, "view", "", Output::Markup, view);
    routes.push(view.with_query(page::VIEW_PARAMETERS));
    routes
}
