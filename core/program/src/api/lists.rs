//! The pages and the watch of a collection.
//!
//! As in Kubernetes, all pages of a list show one revision, a watch resumes from a position on any
//! server, and a position whose history is gone gets 410. An event's cursor never passes a change
//! that is still to be sent, so a caller that resumes may get some events again, and misses none.

use crate::{
    api_error::ApiError,
    reply::{self, Reply},
    route::Request,
    views::{Event, EventKind, Listing},
};
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::StatusCode;
use luthier_env::{Env, MonotonicTime};
use luthier_orchestrator::fleet::{
    Spec,
    kit::{Change, Cursor, Feed, Items},
};
use serde::Serialize;
use std::time::Duration;

pub(super) const PARAMETERS: &[&str] = &["limit", "after", "watch", "since"];
pub(super) const MAX_PAGE_ITEMS: usize = 500;
/// The silence after which a watch sends a bookmark.
pub(super) const BOOKMARK_INTERVAL: Duration = Duration::from_secs(10);
const JSON_LINES: &str = "application/x-ndjson";
/// A name that follows all others, so that a page after it only tests its position.
const LAST_NAME: &str = "\u{10ffff}";

/// A collection, as one caller sees it.
pub(super) trait Source: Send + 'static {
    type Item: Serialize + Send;

    /// Reads a page. That of a list should have about `limit` items.
    fn read(
        &mut self,
        feed: Feed,
        limit: usize,
    ) -> impl Future<Output = Result<Items<Self::Item>, ApiError>> + Send;
}

/// Returns the description of the route that lists `what`.
pub(super) fn description(what: &str) -> String {
    format!(
        "Lists the {what}, by name. A page may be short, or empty, even if `next` is set.\n\n\
         With `?watch=true`, the response is instead an endless stream of events, one on each \
         line. It begins with all {what}, or with `&since=CURSOR` after that position."
    )
}

pub(super) async fn serve<W: Spec>(
    request: Request<W>,
    source: impl Source,
) -> Result<Reply, ApiError> {
    let is_watch = request.option("watch")?.unwrap_or(false);
    let misplaced: &[&str] = if is_watch {
        &["limit", "after"]
    } else {
        &["since"]
    };
    if let Some(name) = misplaced.iter().find(|it| request.query.contains_key(**it)) {
        let why = format!("the parameter {name} does not go with watch={is_watch}");
        return Err(ApiError::new(400, why));
    }

    if is_watch {
        let since = request.query.get("since").map(|it| parse_cursor(it));
        return watch(request.client().env(), source, since.transpose()?).await;
    }
    let limit = request.option("limit")?.unwrap_or(MAX_PAGE_ITEMS);
    if !(1..=MAX_PAGE_ITEMS).contains(&limit) {
        return Err(ApiError::new(
            400,
            format!("the limit is from 1 to {MAX_PAGE_ITEMS}"),
        ));
    }
    let feed = match request.query.get("after") {
        Some(after) => {
            let (cursor, name) = after.split_once('~').ok_or_else(malformed_position)?;
            Feed::After(parse_cursor(cursor)?, name.to_owned())
        }
        None => Feed::Start,
    };
    page(source, feed, limit).await
}

async fn page(mut source: impl Source, feed: Feed, limit: usize) -> Result<Reply, ApiError> {
    let mut page = source.read(feed, limit).await?;
    if page.changes.len() > limit {
        page.changes.truncate(limit);
        page.next = page.changes.last().map(|it| it.name.clone());
    }
    let cursor = format_cursor(page.cursor);
    let listing = Listing {
        items: page
            .changes
            .into_iter()
            .filter_map(|it| it.value?.ok())
            .collect(),
        next: page.next.map(|name| format!("{cursor}~{name}")),
        cursor,
    };
    reply::json(StatusCode::OK, &listing)
}

async fn watch(
    env: &Env,
    mut source: impl Source,
    since: Option<Cursor>,
) -> Result<Reply, ApiError> {
    // The first page never waits, and gives a refusal its own status.
    let feed = since.map_or(Feed::Start, |cursor| {
        Feed::After(cursor, LAST_NAME.to_owned())
    });
    let first = source.read(feed, MAX_PAGE_ITEMS).await?;
    let (lines, feed) = list_events(first)?;

    let watch = Watch {
        env: env.clone(),
        last_line: env.now(),
        source,
        feed,
    };
    let later = stream::unfold(Some(watch), |watch| async {
        let mut watch = watch?;
        Some(match watch.next_lines().await {
            Ok(lines) => (lines, Some(watch)),
            Err(error) => (last_line(error), None),
        })
    });
    let chunks = stream::iter([lines]).chain(later);
    Ok(reply::streamed(
        JSON_LINES,
        chunks.map(|lines| Ok(Bytes::from(lines))),
    ))
}

struct Watch<S> {
    env: Env,
    source: S,
    feed: Feed,
    last_line: MonotonicTime,
}

impl<S: Source> Watch<S> {
    async fn next_lines(&mut self) -> Result<Vec<u8>, ApiError> {
        loop {
            let page = self.source.read(self.feed.clone(), MAX_PAGE_ITEMS).await?;
            let is_due = self.env.now() - self.last_line >= BOOKMARK_INTERVAL;
            let (lines, feed) = match self.feed {
                Feed::Since(_) if page.changes.is_empty() && is_due => {
                    (bookmark(page.cursor)?, Feed::Since(page.cursor))
                }
                Feed::Since(before) => change_events(before, page)?,
                Feed::Start | Feed::After(..) => list_events(page)?,
            };

            self.feed = feed;
            if !lines.is_empty() {
                self.last_line = self.env.now();
                return Ok(lines);
            }
        }
    }
}

/// Returns the events of a page of a list, and what follows. Only the list's end has a cursor.
fn list_events<T: Serialize>(page: Items<T>) -> Result<(Vec<u8>, Feed), ApiError> {
    let mut lines = vec![];
    for change in page.changes.into_iter().filter(|it| it.value.is_some()) {
        lines.extend(event(change, None)?);
    }
    if let Some(name) = page.next {
        return Ok((lines, Feed::After(page.cursor, name)));
    }
    lines.extend(bookmark(page.cursor)?);
    Ok((lines, Feed::Since(page.cursor)))
}

/// Returns the events of the changes that follow `before`, and what follows them.
fn change_events<T: Serialize>(
    before: Cursor,
    page: Items<T>,
) -> Result<(Vec<u8>, Feed), ApiError> {
    let mut lines = vec![];
    let mut changes = page.changes.into_iter().peekable();
    while let Some(change) = changes.next() {
        let revision = match changes.peek().map(|next| next.revision) {
            None => page.cursor.revision,
            Some(Some(next)) => next - 1,
            Some(None) => before.revision,
        };
        lines.extend(event(
            change,
            Some(Cursor {
                revision,
                ..page.cursor
            }),
        )?);
    }
    Ok((lines, Feed::Since(page.cursor)))
}

fn event<T: Serialize>(change: Change<T>, cursor: Option<Cursor>) -> Result<Vec<u8>, ApiError> {
    let (kind, object, error) = match change.value {
        Some(Ok(object)) => (EventKind::Changed, Some(object), None),
        // It exists, so a caller must not clean up after it.
        Some(Err(why)) => (
            EventKind::Changed,
            None,
            Some(ApiError::new(422, why).into()),
        ),
        None => (EventKind::Deleted, None, None),
    };
    reply::line(&Event {
        kind,
        name: Some(change.name),
        object,
        cursor: cursor.map(format_cursor),
        error,
    })
}

fn bookmark(cursor: Cursor) -> Result<Vec<u8>, ApiError> {
    reply::line(&Event {
        cursor: Some(format_cursor(cursor)),
        ..bare(EventKind::Bookmark)
    })
}

fn last_line(mut error: ApiError) -> Vec<u8> {
    // The first page has shown that the token allows the watch, so it must have ended.
    if error.status == StatusCode::FORBIDDEN {
        error.status = StatusCode::UNAUTHORIZED;
    }
    let event = Event {
        error: Some(error.into()),
        ..bare(EventKind::Error)
    };
    reply::line(&event).expect("a number and texts should encode")
}

fn bare(kind: EventKind) -> Event<()> {
    Event {
        kind,
        name: None,
        object: None,
        cursor: None,
        error: None,
    }
}

fn format_cursor(cursor: Cursor) -> String {
    match cursor.restored_at {
        0 => cursor.revision.to_string(),
        restored_at => format!("{}.{restored_at}", cursor.revision),
    }
}

fn parse_cursor(text: &str) -> Result<Cursor, ApiError> {
    let (revision, restored_at) = text.split_once('.').unwrap_or((text, "0"));
    let number = |text: &str| text.parse().map_err(|_| malformed_position());
    // A store takes the revision 0 for its present.
    let revision = Some(number(revision)?).filter(|it| *it > 0);
    Ok(Cursor {
        revision: revision.ok_or_else(malformed_position)?,
        restored_at: number(restored_at)?,
    })
}

fn malformed_position() -> ApiError {
    let why = "`since` takes the `cursor` of a list or an event, and `after` the `next` of a page";
    ApiError::new(400, why)
}

/// Converts the result of a client's reader.
pub(super) fn viewed<T, V: From<T>>(page: Option<Items<T>>) -> Result<Items<V>, ApiError> {
    let page = page.ok_or_else(ApiError::gone)?;
    let changes = page.changes.into_iter().map(|change| Change {
        name: change.name,
        value: change.value.map(|it| it.map(V::from)),
        revision: change.revision,
    });
    Ok(Items {
        changes: changes.collect(),
        cursor: page.cursor,
        next: page.next,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cursors(revisions: &[Option<u64>]) -> Vec<String> {
        let at = |revision| Cursor {
            restored_at: 0,
            revision,
        };
        let changes = revisions.iter().map(|revision| Change {
            name: "a".to_owned(),
            value: Some(Ok(())),
            revision: *revision,
        });
        let page = Items {
            changes: changes.collect(),
            cursor: at(20),
            next: None,
        };

        let (lines, _) = change_events(at(10), page).unwrap();
        let events = serde_json::Deserializer::from_slice(&lines).into_iter::<serde_json::Value>();
        events
            .map(|it| it.unwrap()["cursor"].as_str().unwrap().to_owned())
            .collect()
    }

    #[test]
    fn cursor_of_an_event_passes_no_change_that_follows_it() {
        let two_in_one_revision = [Some(12), Some(12), Some(15), Some(16)];
        assert_eq!(cursors(&two_in_one_revision), ["11", "14", "15", "20"]);
        assert_eq!(cursors(&[None, None]), ["10", "20"]);
    }
}
