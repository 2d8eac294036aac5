//! The resource versions that have expired, and from which a client can never watch again.

use luthier_apiserver::request::{Info, Query};
use std::collections::BTreeMap;

/// The objects that one actor lists and watches. An expiry leaves all other watches alone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Collection {
    actor: String,
    path: String,
    labels: String,
    fields: String,
}

/// The start of a list or watch.
#[derive(Debug)]
pub(super) struct Cursor {
    pub(super) collection: Collection,
    /// The version after which a watch resumes, or `None` if the request reads all objects.
    pub(super) version: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Expiries(BTreeMap<Collection, Limit>);

#[derive(Debug)]
struct Limit {
    version: u64,
    /// Whether the client has listed since. If nothing was written meanwhile, that list has the
    /// very version that expired, which must then be valid again.
    has_listed: bool,
}

impl Cursor {
    pub(super) fn of(actor: &str, info: &Info, uri: &http::Uri) -> Option<Self> {
        if !matches!(&*info.verb, "list" | "watch") {
            return None;
        }
        let query = Query::parse(uri.query().unwrap_or_default());
        let resumes = info.verb == "watch" && query.some("sendInitialEvents") != Some("true");
        let version = query.some("resourceVersion").and_then(|v| v.parse().ok());
        Some(Self {
            collection: Collection {
                actor: actor.to_owned(),
                path: info.path.clone(),
                labels: query.some("labelSelector").unwrap_or_default().to_owned(),
                fields: info.fields.clone(),
            },
            version: version.filter(|version| resumes && *version > 0),
        })
    }
}

impl Expiries {
    /// Expires `version` and all earlier ones.
    pub(super) fn expire(&mut self, collection: Collection, version: u64) {
        let earlier = self.0.get(&collection).map_or(0, |limit| limit.version);
        let limit = Limit {
            version: version.max(earlier),
            has_listed: false,
        };
        self.0.insert(collection, limit);
    }

    /// Records a list or watch that the API has accepted, and returns whether it may go on.
    pub(super) fn admit(&mut self, cursor: &Cursor) -> bool {
        let Some(limit) = self.0.get_mut(&cursor.collection) else {
            return true;
        };
        let Some(version) = cursor.version else {
            limit.has_listed = true;
            return true;
        };
        version > limit.version || version == limit.version && limit.has_listed
    }
}
