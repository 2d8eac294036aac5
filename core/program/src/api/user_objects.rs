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
use luthier_orchestrator::fleet::{
    Client, Spec,
    kit::{Change, Cursor, Feed, Items, Reader},
};
use luthier_store::{Changes, ErrorKind, EventKind, Revision, Store, WatchRequest, WatchStream};
use schemars::SchemaGenerator;

struct Objects<W> {
    client: Client<W>,
    kind: Kind,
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
                    client: request.client().clone(),
                    kind,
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

    while kind
        .put(&*store, &name, spec.clone(), Some(0))
        .await?
        .is_none()
    {
        match kind.get(&*store, &name).await {
            Ok(existing) if (kind.is_same)(&existing.spec, &spec) => break,
            Ok(_) => {
                return Err(ApiError::new(
                    409,
                    format!("{name} exists with another spec"),
                ));
            }
            // It was deleted meanwhile.
            Err(error) if error.status == StatusCode::NOT_FOUND => {}
            Err(error) => return Err(error),
        }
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

impl<W: Spec> Source for Objects<W> {
    type Item = Object;

    async fn read(&mut self, feed: Feed, limit: usize) -> Result<Items<Object>, ApiError> {
        let after = match &feed {
            Feed::Start => None,
            Feed::After(cursor, name) => Some((cursor, name.as_str())),
            Feed::Since(cursor) => return self.next_changes(*cursor).await,
        };
        // A store other than Raft may use a revision again after a restore. That restarts the server,
        // so a watch need only be checked at its first page.
        let Cursor { restored_at, .. } = Reader(&self.client).cursor().await?;
        if after.is_some_and(|(cursor, _)| cursor.restored_at != restored_at) {
            return Err(ApiError::gone());
        }

        let after = after.map(|(cursor, name)| (cursor.revision, name));
        let page = self.kind.page(&*self.client.store(), after, limit).await?;
        let decoded = page.objects.into_iter().map(|it| (it.name.clone(), Ok(it)));
        let others = page
            .undecodable
            .into_iter()
            .map(|(name, why)| (name, Err(why)));
        let changes = decoded.chain(others).map(|(name, value)| Change {
            name,
            value: Some(value),
            revision: None,
        });
        Ok(Items {
            changes: changes.collect(),
            cursor: Cursor {
                restored_at,
                revision: page.revision,
            },
            next: page.next,
        })
    }
}

impl<W: Spec> Objects<W> {
    async fn next_changes(&mut self, since: Cursor) -> Result<Items<Object>, ApiError> {
        let next = match self.wait(Revision(since.revision)).await {
            // The store cannot report its progress, so the cursor stays, and a new watch follows.
            Err(error) if *error.kind() == ErrorKind::Unsupported => {
                self.changes = None;
                Changes::new(Revision(since.revision), vec![])
            }
            next => next?,
        };

        let changes = next.events.iter().map(|event| Change {
            name: self.kind.name_of(&event.kv),
            value: match event.kind {
                EventKind::Put => Some(self.kind.decode(&event.kv).map_err(|e| e.to_string())),
                EventKind::Delete => None,
            },
            revision: Some(event.kv.modified.0),
        });
        Ok(Items {
            changes: changes.collect(),
            cursor: Cursor {
                revision: next.revision.0,
                ..since
            },
            next: None,
        })
    }

    /// Returns the next changes, or after a silence the store's progress.
    async fn wait(&mut self, after: Revision) -> luthier_store::Result<Changes> {
        let store = self.client.store();
        let changes = match &mut self.changes {
            Some(changes) => changes,
            None => {
                let request = WatchRequest::new(self.kind.keys()).with_after(after);
                self.changes
                    .insert(store.watch(request.with_progress()).await?)
            }
        };
        let ended = || luthier_store::Error::new(ErrorKind::Unavailable, "watch");
        loop {
            match self
                .client
                .env()
                .timeout(BOOKMARK_INTERVAL, changes.next())
                .await
            {
                Ok(next) => return next.ok_or_else(ended)?,
                Err(_) => store.progress().await?,
            }
        }
    }
}
