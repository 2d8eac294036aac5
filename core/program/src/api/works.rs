//! The routes of work.

use super::{
    lists::{self, Source},
    websocket,
};
use crate::{
    api_error::{ApiError, ErrorView},
    reply::{self, Reply},
    route::{Output, Request, Route},
    strict,
    views::{NewItem, Schemas, Update, WorkView},
};
use http::StatusCode;
use luthier_containers::logs::LogOptions;
use luthier_orchestrator::fleet::{
    self, Client, ErrorKind, Spec, Work,
    kit::{Feed, Items, Reader, check_name},
};
use schemars::{JsonSchema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio_util::io::ReaderStream;

const MAX_BATCH_WORKS: usize = 1000;

/// An item that exists now.
#[derive(Serialize, JsonSchema)]
pub(super) struct Created {
    pub(super) name: String,
}

/// The works to create.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "WorkBatch")]
struct Batch<W> {
    #[schemars(length(max = MAX_BATCH_WORKS))]
    items: Vec<NewItem<W>>,
}

/// The result for each work of a batch, in the same order.
#[derive(Serialize, JsonSchema)]
struct BatchResult {
    /// The number of items with an error.
    failed: usize,
    items: Vec<BatchItem>,
}

#[derive(Serialize, JsonSchema)]
struct BatchItem {
    name: String,
    /// The reason why it was not created, if any.
    error: Option<ErrorView>,
}

struct Works<W>(Client<W>);

pub(super) fn routes<W: Spec + JsonSchema>() -> Vec<Route<W>> {
    let schemas = Schemas::of::<W, WorkView<W>>();
    let one = Output::Json(StatusCode::OK, schemas.item);
    vec![
        Route::new(
            "GET /v1/works",
            "list_works",
            lists::description("works"),
            Output::List(schemas.list, schemas.event),
            |request: Request<W>| {
                let source = Works(request.client().clone());
                lists::serve(request, source)
            },
        )
        .with_query(lists::PARAMETERS),
        Route::new(
            "POST /v1/works",
            "create_work",
            "Creates a work. It also succeeds if the work exists with the same spec, so it can be \
             repeated.",
            Output::Json(StatusCode::CREATED, SchemaGenerator::subschema_for::<Created>),
            create,
        )
        .with_input(schemas.new),
        Route::new(
            "POST /v1/batch/works",
            "create_works",
            "Creates many works. If the body fits its schema, each is created or refused by itself.",
            Output::Json(StatusCode::OK, SchemaGenerator::subschema_for::<BatchResult>),
            create_all,
        )
        .with_input(SchemaGenerator::subschema_for::<Batch<W>>),
        Route::new("GET /v1/works/{name}", "get_work", "Returns a work.", one, get),
        Route::new(
            "PUT /v1/works/{name}",
            "update_work",
            "Changes the spec of a work that has not ended. It does not wait for the run.",
            one,
            update,
        )
        .with_input(schemas.update)
        .conditional(),
        Route::new(
            "DELETE /v1/works/{name}",
            "delete_work",
            "Deletes a work. It is listed as `deleting` until its runs have stopped.",
            Output::Empty,
            delete,
        )
        .conditional(),
        Route::new(
            "GET /v1/works/{name}/logs",
            "get_logs",
            "Returns the output of the work's latest run.",
            Output::Text,
            logs,
        )
        .with_query(&["follow", "tail"]),
        Route::new(
            "GET /v1/works/{name}/stream",
            "open_stream",
            "Opens a WebSocket to the driver of the work's latest run, which gets the JSON in \
             `?request=`. Messages carry the bytes, and an empty one ends the input. \
             The code 1000 closes the socket after all output.",
            Output::WebSocket,
            stream,
        )
        .with_query(&["request"]),
    ]
}

pub(super) fn relocation<W: Spec>() -> Route<W> {
    Route::new(
        "POST /v1/works/{name}/relocate",
        "relocate_work",
        "Ends a work's kept place and destroys its disk there, so that it starts anew. It does not \
         wait for the run. Send `If-Match`, so that a repeated request cannot end the next place.",
        Output::Empty,
        relocate,
    )
    .conditional()
}

impl<W: Spec> Source for Works<W> {
    type Item = WorkView<W>;

    async fn read(&mut self, feed: Feed, _limit: usize) -> Result<Items<Self::Item>, ApiError> {
        lists::viewed(Reader(&self.0).works(feed).await?)
    }
}

async fn create<W: Spec>(request: Request<W>) -> Result<Reply, ApiError> {
    let NewItem { name, spec } = strict::decode(&request.body)?;
    request.client().create(&name, &spec).await?;
    reply::json(StatusCode::CREATED, &Created { name })
}

async fn create_all<W: Spec>(request: Request<W>) -> Result<Reply, ApiError> {
    let Batch { items } = strict::decode(&request.body)?;
    if items.len() > MAX_BATCH_WORKS {
        return Err(ApiError::new(
            422,
            format!("a batch has at most {MAX_BATCH_WORKS} works"),
        ));
    }
    // A token that can create nothing gets one refusal, and not one for each work.
    if !request
        .client()
        .grant()
        .await?
        .allows(fleet::Capability::Write)
    {
        let why = "the token does not allow this, which needs the capability write";
        return Err(ApiError::new(403, why));
    }

    let works = Vec::from_iter(items.into_iter().map(|it| (it.name, it.spec)));
    let results = request.client().create_all(&works).await;
    let failed = results.iter().filter(|it| it.is_err()).count();
    let items = works
        .into_iter()
        .zip(results)
        .map(|((name, _), result)| BatchItem {
            name,
            error: result.err().map(|error| ApiError::from(error).into()),
        });
    let items = items.collect();
    reply::json(StatusCode::OK, &BatchResult { failed, items })
}

async fn get<W: Spec>(request: Request<W>) -> Result<Reply, ApiError> {
    work_reply(read(&request).await?)
}

async fn update<W: Spec>(request: Request<W>) -> Result<Reply, ApiError> {
    let Update { spec } = strict::decode(&request.body)?;
    // The status changes the revision too. Without a precondition, that is no reason to fail.
    loop {
        let seen = read(&request).await?;
        match request.client().update(&seen, &spec).await {
            Err(error) if *error.kind() == ErrorKind::Conflict => {}
            result => return work_reply(result?),
        }
    }
}

async fn delete<W: Spec>(request: Request<W>) -> Result<Reply, ApiError> {
    let client = request.client();
    let deleted = match (read(&request).await, request.seen) {
        (Ok(seen), Some(_)) => client.delete_unchanged(&seen).await,
        (Ok(_), None) => client.delete(request.name()).await,
        // Work whose spec does not decode must still be removable.
        (Err(error), None) if error.status == StatusCode::UNPROCESSABLE_ENTITY => {
            client.delete(request.name()).await
        }
        (Err(error), _) => return Err(error),
    };
    match deleted {
        Ok(()) => Ok(reply::empty(StatusCode::NO_CONTENT)),
        Err(error) if *error.kind() == ErrorKind::Conflict => Err(ApiError::stale(request.name())),
        Err(error) => Err(error.into()),
    }
}

async fn relocate<W: Spec>(request: Request<W>) -> Result<Reply, ApiError> {
    let seen = read(&request).await?;
    // The client names the place that was read, so a later one is safe from this call.
    request.client().relocate(&seen).await?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

async fn logs<W: Spec>(request: Request<W>) -> Result<Reply, ApiError> {
    let options = LogOptions::default()
        .with_follow(request.option("follow")?.unwrap_or(false))
        .with_tail(request.option::<u64>("tail")?);
    let log = request.client().logs(request.name(), options);
    Ok(reply::streamed(reply::TEXT, ReaderStream::new(log.await?)))
}

async fn stream<W: Spec>(request: Request<W>) -> Result<Reply, ApiError> {
    check_name(request.name())?;
    let asked = request.option::<Value>("request")?.unwrap_or_default();
    let handshake = websocket::Handshake::read(&request.headers)?;
    let stream = request.client().open(request.name(), asked).await?;
    Ok(handshake.accept(stream))
}

/// Returns the work that `request` names, if it is at the revision of the precondition.
async fn read<W: Spec>(request: &Request<W>) -> Result<Work<W>, ApiError> {
    let name = request.name();
    let work = request.client().get(name).await?;
    let work = work.ok_or_else(|| ApiError::not_found("work", name))?;
    if request.seen.is_some_and(|seen| seen != work.revision) {
        return Err(ApiError::stale(name));
    }
    Ok(work)
}

fn work_reply<W: Spec>(work: Work<W>) -> Result<Reply, ApiError> {
    let revision = work.revision;
    reply::item(&WorkView::from(work), revision)
}
