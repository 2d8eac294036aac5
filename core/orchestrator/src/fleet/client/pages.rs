//! Lists and changes page by page, for a caller that keeps the position itself.

use super::{AgentStatus, Client, decode, watch::Item};
use crate::fleet::{
    error::Result,
    protocol::{Bookmark, Page, Request, Summary, Topic, Usage},
    work::{Phase, Spec, Work},
};
use luthier_env::error_chain;

/// A position in the fleet's history, from which any server can continue.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// The time of the last restore, or 0. Revisions from before it mean nothing.
    pub restored_at: u64,
    /// The last revision whose changes are all known.
    pub revision: u64,
}

/// The part of a collection to read.
#[derive(Clone, Debug)]
pub enum Feed {
    /// The first page of a new list.
    Start,
    /// The page of a list that follows this name.
    After(Cursor, String),
    /// The next changes. The call waits up to 2 s for some.
    Since(Cursor),
}

/// One page of a list, or of changes.
#[derive(Debug)]
pub struct Items<T> {
    /// The items, by name in a list, and else by time.
    pub changes: Vec<Change<T>>,
    /// The position of the list, or that after the changes.
    pub cursor: Cursor,
    /// The name after which a list goes on, unless it is complete.
    pub next: Option<String>,
}

/// The state of one item.
#[derive(Debug)]
pub struct Change<T> {
    /// Its name.
    pub name: String,
    /// Its value, or the reason why that does not decode, or `None` if it was removed.
    pub value: Option<Result<T, String>>,
    /// The revision of the change, if it is known.
    pub revision: Option<u64>,
}

/// The calls of a client that read one page. They return `None` if the feed's history is gone.
#[derive(Debug)]
pub struct Reader<'a, W>(pub &'a Client<W>);

impl<W: Spec> Reader<'_, W> {
    /// Reads a page of the work.
    pub async fn works(&self, feed: Feed) -> Result<Option<Items<Work<W>>>> {
        self.read(feed).await
    }

    /// Reads a page of the agents.
    pub async fn agents(&self, feed: Feed) -> Result<Option<Items<AgentStatus>>> {
        self.read(feed).await
    }

    /// Returns the present position.
    pub async fn cursor(&self) -> Result<Cursor> {
        let request = Request::Watch {
            topic: Topic::Names,
            bookmark: None,
        };
        let page: Page = self.0.call(request).await?;
        Ok(Cursor::of(&page.bookmark))
    }

    /// Counts the work, and returns the first of it in `phase` whose names follow `after`. It shows
    /// the server's cache, and leaves out of the page what does not decode.
    pub async fn summary(&self, phase: Option<Phase>, after: &str) -> Result<Summary<W>> {
        let after = after.to_owned();
        let summary: Summary = self.0.call(Request::Summary { phase, after }).await?;
        Ok(Summary {
            counts: summary.counts,
            works: summary.works.into_iter().flat_map(decode).collect(),
            next: summary.next,
        })
    }

    /// Returns the usage of each of at most 100 agents, from the server's cache.
    pub async fn usage(&self, agents: Vec<String>) -> Result<Vec<Usage>> {
        self.0.call(Request::Usage { agents }).await
    }

    async fn read<T: Item>(&self, feed: Feed) -> Result<Option<Items<T>>> {
        let bookmark = match feed {
            Feed::Start => None,
            Feed::After(cursor, name) => Some(cursor.bookmark(Some(name))),
            Feed::Since(cursor) => Some(cursor.bookmark(None)),
        };
        let is_continued = bookmark.is_some();
        let topic = T::TOPIC;
        let page: Page = self.0.call(Request::Watch { topic, bookmark }).await?;
        if page.is_first && is_continued {
            return Ok(None);
        }

        let mut revisions = page.revisions.into_iter();
        let changes = page.items.into_iter().map(|(name, json)| {
            let value = json.map(|json| T::decode(&name, &json).map_err(|e| error_chain(&e)));
            Change {
                name,
                value,
                revision: revisions.next(),
            }
        });
        Ok(Some(Items {
            changes: changes.collect(),
            cursor: Cursor::of(&page.bookmark),
            next: page.bookmark.listing_after,
        }))
    }
}

impl Cursor {
    fn of(bookmark: &Bookmark) -> Self {
        Self {
            restored_at: bookmark.restored_at,
            revision: bookmark.revision,
        }
    }

    fn bookmark(self, listing_after: Option<String>) -> Bookmark {
        Bookmark {
            restored_at: self.restored_at,
            revision: self.revision,
            listing_after,
        }
    }
}
