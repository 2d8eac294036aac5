//! The routes of the user's objects, which have the same form as those of work.

use super::{
    lists::{self, BOOKMARK_INTERVAL, Source},
    works::Created,
};
use crate::{
    api_error::ApiError,
    objects::{Kind, Object},
    reply::{self, Reply},
    route::{Output, Request, Route},
    strict,
    views::{NewItem, Update},
};
use futures::StreamExt;
use http::StatusCode;
use luthier_env::Env;
use luthier_orchestrator::fleet::{
    Spec,
    kit::{Change, Cursor, Feed, Items},
};
use luthier_store::{EventKind, Revision, Store, WatchRequest, WatchStream};
use schemars::SchemaGenerator;
use std::sync::Arc;

struct Objects {
    env: Env,
    kind: Kind,
    store: Arc<dyn Store>,
    /// The watch that the last page of changes came from.
    changes: Option<WatchStream>,
}

pub(super) fn routes<W: Spec>(kind: Kind) -> [Route<W>; 5] {
    let Kind {
        plural, schemas, ..
    } = kind;
    let one = Output::Json(StatusCode::OK, schemas.item);
    [
        Route::new(
            format!("GET /v1/{plural}"),
            format!("list_{plural}"),
            lists::description(plural),
            Output::List(schemas.list, schemas.event),
            move |request: Request<W>| {
                let source = Objects {
                    env: request.client().env().clone(),
                    kind,
                    store: request.client().store(),
                    changes: None,
                };
                lists::serve(request, source)
            },
        )
        .with_query(lists::PARAMETERS),
        Route::new(
            format!("POST /v1/{plural}"),
            format!("create_{plural}"),
            "Creates an object. It also succeeds if the object exists with the same spec.",
            Output::Json(
                StatusCode::CREATED,
                SchemaGenerator::subschema_for::<Created>,
            ),
            move |request| create(kind, request),
        )
        .with_input(schemas.new),
        Route::new(
            format!("GET /v1/{plural}/{{name}}"),
            format!("get_{plural}"),
            "Returns an object.",
            one,
            move |request| get(kind, request),
        ),
        Route::new(
            format!("PUT /v1/{plural}/{{name}}"),
            format!("update_{plural}"),
            "Replaces the spec of an object.",
            one,
            move |request| update(kind, request),
        )
        .with_input(schemas.update)
        .conditional(),
        Route::new(
            format!("DELETE /v1/{plural}/{{name}}"),
            format!("delete_{plural}"),
            "Deletes an object.",
            Output::Empty,
            move |request| delete(kind, request),
        )
        .conditional(),
    ]
}

async fn create<W: Spec>(kind: Kind, request: Request<W>) -> Result<Reply, ApiError> {
    let NewItem { name, spec } = strict::decode(&request.body)?;
    let spec = (kind.check)(&spec).map_err(|it| it.within("spec"))?;
    let store = request.client().store();

    let created = kind.put(&*store, &name, spec.clone(), Some(0)).await?;
    if created.is_none() && kind.get(&*store, &name).await?.spec != spec {
        return Err(ApiError::new(
            409,
            format!("{name} exists with another spec"),
        ));
    }
    reply::json(StatusCode::CREATED, &Created { name })
}

async fn get<W: Spec>(kind: Kind, request: Request<W>) -> Result<Reply, ApiError> {
    let object = kind.get(&*request.client().store(), request.name()).await?;
    reply::item(&object, object.revision)
}

async fn update<W: Spec>(kind: Kind, request: Request<W>) -> Result<Reply, ApiError> {
    let Update { spec } = strict::decode(&request.body)?;
    let spec = (kind.check)(&spec).map_err(|it| it.within("spec"))?;
    let store = request.client().store();
    let name = request.name();

    // The comparison also keeps a deleted object from returning.
    loop {
        let revision = kind.revision(&*store, name).await?;
        if request.seen.is_some_and(|seen| seen != revision) {
            return Err(ApiError::stale(name));
        }
        if let Some(object) = kind
            .put(&*store, name, spec.clone(), Some(revision))
            .await?
        {
            return reply::item(&object, object.revision);
        }
    }
}

async fn delete<W: Spec>(kind: Kind, request: Request<W>) -> Result<Reply, ApiError> {
    kind.delete(&*request.client().store(), request.name(), request.seen)
        .await?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

impl Source for Objects {
    type Item = Object;

    async fn read(&mut self, feed: Feed, limit: usize) -> Result<Items<Object>, ApiError> {
        let after = match &feed {
            Feed::Start => None,
            Feed::After(cursor, name) => Some((cursor.revision, name.as_str())),
            Feed::Since(cursor) => return self.next_changes(*cursor).await,
        };
        let page = self.kind.page(&*self.store, after, limit).await?;
        let changes = page.objects.into_iter().map(|object| Change {
            name: object.name.clone(),
            value: Some(object),
            revision: None,
        });
        Ok(Items {
            changes: changes.collect(),
            cursor: cursor_at(page.revision),
            next: page.next,
        })
    }
}

impl Objects {
    async fn next_changes(&mut self, since: Cursor) -> Result<Items<Object>, ApiError> {
        let changes = match &mut self.changes {
            Some(changes) => changes,
            None => {
                let request = WatchRequest::new(self.kind.keys())
                    .with_after(Revision(since.revision))
                    .with_progress();
                self.changes.insert(self.store.watch(request).await?)
            }
        };
        let next = loop {
            match self.env.timeout(BOOKMARK_INTERVAL, changes.next()).await {
                Ok(next) => {
                    break next.ok_or_else(|| ApiError::new(503, "the watch has ended"))??;
                }
                Err(_) => self.store.progress().await?,
            }
        };

        let changes = next.events.iter().map(|event| Change {
            name: self.kind.name_of(&event.kv),
            // As in a list, an object that does not decode is absent.
            value: match event.kind {
                EventKind::Put => self.kind.decode(&event.kv).ok(),
                EventKind::Delete => None,
            },
            revision: Some(event.kv.modified.0),
        });
        Ok(Items {
            changes: changes.collect(),
            cursor: cursor_at(next.revision.0),
            next: None,
        })
    }
}

/// The client's store refuses a revision from before a restore by itself.
fn cursor_at(revision: u64) -> Cursor {
    Cursor {
        restored_at: 0,
        revision,
    }
}
