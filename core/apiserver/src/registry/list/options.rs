//! The parameters of lists and watches.
//!
//! Source: `k8s.io/apimachinery/pkg/apis/meta/internalversion/validation/validation.go`.

use super::token::ContinueToken;
use crate::{
    registry::read::version,
    request::{Query, Selector, integer},
};
use luthier_object::status::{FieldError, Result, Status};

/// Parameters of lists and watches.
#[derive(Clone, Debug, Default)]
pub(crate) struct ListOptions {
    pub(crate) selector: Selector,
    pub(crate) limit: usize,
    /// The requested revision; `None` for the latest.
    pub(crate) version: Option<u64>,
    pub(crate) exact: bool,
    pub(super) next: Option<ContinueToken>,
    pub(crate) timeout: Option<u64>,
    pub(crate) bookmarks: bool,
    pub(crate) initial: bool,
}

impl ListOptions {
    pub(super) fn read(query: &Query, watch: bool, rejects_watch_lists: bool) -> Result<Self> {
        let text = |name| query.some(name).unwrap_or("");
        let selector = Selector::parse(text("labelSelector"), text("fieldSelector"))?;
        let limit = query.get("limit").map(integer).transpose()?.unwrap_or(0);
        let timeout = query.get("timeoutSeconds").map(integer).transpose()?;
        let (asked, next) = (text("resourceVersion"), text("continue"));
        let mut matching = text("resourceVersionMatch");
        let mut initial = query
            .get("sendInitialEvents")
            .map(|_| query.is_on("sendInitialEvents"));
        if watch && initial.is_none() && matching.is_empty() && matches!(asked, "" | "0") {
            // A watch without a revision starts with the existing objects.
            (initial, matching) = (Some(true), "NotOlderThan");
        }
        let mut errors = if watch {
            check_watch(matching, next, initial)
        } else {
            check_list(matching, asked, next, initial)
        };
        if watch && rejects_watch_lists && query.get("sendInitialEvents").is_some() {
            let why = "sendInitialEvents is forbidden for watch unless the WatchList feature gate \
                       is enabled";
            errors.push(FieldError::forbidden("sendInitialEvents", why));
        }
        if !errors.is_empty() {
            return Err(Status::invalid("meta.k8s.io", "ListOptions", "", errors));
        }
        let token = match next {
            _ if watch => None,
            "" => None,
            next => Some(ContinueToken::read(next).map_err(Status::bad_request)?),
        };
        if token.is_some() && !matches!(asked, "" | "0") {
            let why = "specifying resource version is not allowed when using continue";
            return Err(Status::bad_request(why));
        }
        let version = match asked {
            "" => None,
            asked => Some(version(asked).map_err(|why| {
                if watch {
                    Status::new(500, "", why)
                } else {
                    Status::bad_request(format!("invalid resource version: {why}"))
                }
            })?),
        };
        Ok(Self {
            selector,
            limit: if version == Some(0) && token.is_none() {
                0
            } else {
                usize::try_from(limit).unwrap_or(0)
            },
            version,
            exact: matching == "Exact" || limit > 0 && matching.is_empty() && version > Some(0),
            next: token,
            timeout: timeout
                .filter(|t| *t != 0)
                .map(|t| t.clamp(0, u32::MAX.into()) as u64),
            bookmarks: query.is_on("allowWatchBookmarks"),
            initial: initial.unwrap_or(false),
        })
    }
}

const MATCH: &str = "resourceVersionMatch";

fn check_list(matching: &str, asked: &str, next: &str, initial: Option<bool>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut forbid = |why: &str| errors.push(FieldError::forbidden(MATCH, why));
    if !matching.is_empty() {
        if asked.is_empty() {
            forbid("resourceVersionMatch is forbidden unless resourceVersion is provided");
        }
        if !next.is_empty() {
            forbid("resourceVersionMatch is forbidden when continue is provided");
        }
        if matching == "Exact" && asked == "0" {
            forbid("resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"");
        }
        if !matches!(matching, "Exact" | "NotOlderThan") {
            let known = ["Exact", "NotOlderThan", ""];
            errors.push(FieldError::not_supported(MATCH, matching, &known));
        }
    }
    if initial.is_some() {
        let why = "sendInitialEvents is forbidden for list";
        errors.push(FieldError::forbidden("sendInitialEvents", why));
    }
    errors
}

fn check_watch(matching: &str, next: &str, initial: Option<bool>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut forbid = |why: &str| errors.push(FieldError::forbidden(MATCH, why));
    if initial.is_some() && matching != "NotOlderThan" {
        forbid("sendInitialEvents requires setting resourceVersionMatch to NotOlderThan");
    }
    if !matching.is_empty() {
        if initial.is_none() {
            forbid(
                "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
            );
        }
        if matching != "NotOlderThan" {
            let known = ["NotOlderThan"];
            errors.push(FieldError::not_supported(MATCH, matching, &known));
        }
        if !next.is_empty() {
            errors.push(FieldError::forbidden(
                MATCH,
                "resourceVersionMatch is forbidden when continue is provided",
            ));
        }
    }
    errors
}
