//! Watches of the user's keys. A server keeps nothing between their requests.

use super::{Encoder, PAGE_BYTES, check_retained, confined};
use crate::fleet::{
    grant::Scope,
    protocol::store::{Cursor, Events},
    server::{api::changes, records::TIMELINES},
};
use futures::FutureExt;
use luthier_env::Env;
use luthier_membership::recovery::Timelines;
use luthier_store::{
    Changes, Error, ErrorKind, KeyRange, Result, Revision, Store, WatchRequest, WatchStream,
};

pub(super) async fn open(store: &dyn Store, after: Option<u64>) -> Result<Cursor> {
    check_retained(store, after.map(Revision)).await?;
    let (history, head) = Timelines::at(TIMELINES).read(store).await?;
    let revision = after.unwrap_or(head.0);

    // The caller may have listed before a restore, with which the history begins.
    if history.restored_at() > 0 && history.position("", revision).is_none() {
        return Err(restored(head));
    }
    Ok(Cursor {
        restored_at: history.restored_at(),
        revision,
        events: 0,
    })
}

pub(super) async fn follow(
    env: &Env,
    store: &dyn Store,
    scope: &Scope,
    keys: &KeyRange,
    prev: bool,
    cursor: Cursor,
    is_prompt: bool,
) -> Result<Events> {
    // This needs a quorum, so a caller leaves a server that is cut off.
    let (history, head) = Timelines::at(TIMELINES).read(store).await?;
    if history.restored_at() != cursor.restored_at {
        return Err(restored(head));
    }

    // A watch of the future starts at the present, and `page` drops what is too early.
    let after = head.min(Revision(cursor.revision));
    let mut request = WatchRequest::new(confined(keys)).with_after(after);
    request.prev = prev;
    let found = match (is_prompt, after < head) {
        (false, is_behind) => changes::first(env, store, request, is_behind).await?,
        (true, true) => Some(changes::first_or_progress(env, store, request).await?),
        (true, false) => None,
    };
    Ok(match found {
        Some((first, watch)) => page(scope, cursor, first, watch),
        None => Events {
            events: vec![],
            cursor,
        },
    })
}

/// Returns the events of `first` that follow `cursor`, and those that are ready behind it.
fn page(scope: &Scope, mut cursor: Cursor, first: Changes, mut watch: WatchStream) -> Events {
    // The next request meets an error again.
    let ready = std::iter::from_fn(|| changes::next(&mut watch).now_or_never()?.ok());
    let mut encoder = Encoder::new(scope);
    let mut events = vec![];
    for changes in [first].into_iter().chain(ready) {
        if changes.revision.0 <= cursor.revision {
            continue;
        }
        let has_events = !changes.events.is_empty();
        for event in changes.events.into_iter().skip(cursor.events) {
            if encoder.bytes >= PAGE_BYTES {
                return Events { events, cursor };
            }
            events.push((
                encoder.pair(event.kv),
                event.prev.map(|kv| encoder.pair(kv)),
            ));
            cursor.events += 1;
        }
        cursor.revision = changes.revision.0;
        if has_events {
            cursor.events = 0;
        }
    }
    Events { events, cursor }
}

fn restored(oldest: Revision) -> Error {
    Error::new(ErrorKind::Compacted { oldest }, "watch").with_source("the fleet was restored")
}
