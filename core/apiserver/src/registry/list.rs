//! The verb `list`: at the latest revision, at an exact one, or paginated.

use super::{Call, Selector, options::integer, read::version, render::open_list};
use crate::{
    cache::{self, Collection, Object, View, check_selectable},
    http::{ApiResponse, Body, Shape},
    request::Query,
    server::{key_of, store_failed, store_key},
    status::{FieldError, Result, Status},
    tree::Tree,
};
use base64::{
    Engine,
    alphabet::URL_SAFE,
    engine::{GeneralPurpose, GeneralPurposeConfig},
};
use luthier_store::{ErrorKind, KeyRange, RangeRequest, Revision};
use std::sync::Arc;

/// The approximate maximum number of keys in one store read for a page.
const MAX_KEYS_PER_READ: usize = 10_000;

/// A continue token of an earlier revision expires after this time, kube-apiserver's compaction
/// interval, also where the store keeps its history for longer.
const TOKEN_TTL_SECONDS: u64 = 300;

/// The base64 engine for continue tokens. Like Go's, it accepts trailing bits.
const TOKENS: GeneralPurpose = GeneralPurpose::new(
    &URL_SAFE,
    GeneralPurposeConfig::new()
        .with_encode_padding(false)
        .with_decode_padding_mode(base64::engine::DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// The minimum size of a list's chunks. Small chunks cost HTTP/2 most of its throughput.
const MIN_CHUNK_BYTES: usize = 64 << 10;

/// Parameters of lists and watches.
#[derive(Clone, Debug, Default)]
pub(super) struct ListOptions {
    pub(super) selector: Selector,
    pub(super) limit: usize,
    /// The requested revision; `None` for the latest.
    pub(super) version: Option<u64>,
    pub(super) exact: bool,
    next: Option<ContinueToken>,
    pub(super) timeout: Option<u64>,
    pub(super) bookmarks: bool,
    pub(super) initial: bool,
}

/// A continue token: the position at which a list resumes.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ContinueToken {
    /// The revision of the list; `None` for the latest.
    revision: Option<u64>,
    /// The first key, relative to the namespace.
    start: String,
    /// Unix time of the first page, in seconds.
    issued: Option<u64>,
}

impl ContinueToken {
    fn read(text: &str) -> std::result::Result<Self, String> {
        let bad = |why: String| format!("invalid continue token: continue key is not valid: {why}");
        let bytes = TOKENS.decode(text);
        let bytes = bytes.map_err(|e| bad(e.to_string()))?;
        // As in Kubernetes, this is not checked as UTF-8: the first non-ASCII byte is reported as a
        // character.
        if let Some(first) = bytes.first().filter(|b| !b.is_ascii()) {
            let c = *first as u32;
            let shown = match c {
                0x80..0xa0 => format!("\\u{c:04x}"),
                _ => char::from(*first).to_string(),
            };
            let why = format!("invalid character '{shown}' looking for beginning of value");
            return Err(bad(why));
        }
        let tree = Tree::parse(bytes.into()).map_err(|e| bad(e.to_string()))?;
        let text = |name| tree.field_str(tree.root(), name).unwrap_or_default();
        let v = text("v");
        if v != "meta.k8s.io/v1" {
            return Err(bad(format!(
                "server does not recognize this encoded version {v}"
            )));
        }
        let revision = tree.get(tree.root(), "rv").and_then(|at| tree.i64(at));
        let start = text("start");
        if revision == Some(0) || revision.is_none() {
            return Err(bad(
                "incorrect encoded start resourceVersion (version meta.k8s.io/v1)".into(),
            ));
        }
        if start.is_empty() {
            return Err(bad(
                "encoded start key empty (version meta.k8s.io/v1)".into()
            ));
        }
        Ok(Self {
            revision: revision.and_then(|r| u64::try_from(r).ok()),
            start: start.trim_start_matches('/').to_owned(),
            issued: tree
                .get(tree.root(), "issued")
                .and_then(|at| u64::try_from(tree.i64(at)?).ok()),
        })
    }

    fn write(&self) -> String {
        let revision = self.revision.map_or("-1".into(), |r| r.to_string());
        let mut text = format!(r#"{{"v":"meta.k8s.io/v1","rv":{revision},"start":"#).into_bytes();
        crate::tree::quote(&self.start, &mut text);
        if let Some(issued) = self.issued {
            text.extend_from_slice(format!(r#","issued":{issued}"#).as_bytes());
        }
        text.push(b'}');
        TOKENS.encode(text)
    }
}

impl ListOptions {
    pub(super) fn read(query: &Query, watch: bool) -> Result<Self> {
        let text = |name| query.some(name).unwrap_or("");
        let selector = Selector::parse(text("labelSelector"), text("fieldSelector"))?;
        let limit = query.some("limit").map(integer).transpose()?.unwrap_or(0);
        let timeout = query.some("timeoutSeconds").map(integer).transpose()?;
        let (asked, next) = (text("resourceVersion"), text("continue"));
        let mut matching = text("resourceVersionMatch");
        let mut initial = query
            .get("sendInitialEvents")
            .map(|_| query.is_on("sendInitialEvents"));
        if watch && initial.is_none() && matching.is_empty() && matches!(asked, "" | "0") {
            // A watch without a revision starts with the existing objects.
            (initial, matching) = (Some(true), "NotOlderThan");
        }
        let errors = match watch {
            true => check_watch(matching, next, initial),
            false => check_list(matching, asked, next, initial),
        };
        if !errors.is_empty() {
            return Err(Status::invalid("meta.k8s.io", "ListOptions", "", errors));
        }
        let token = match next {
            "" => None,
            next => Some(ContinueToken::read(next).map_err(Status::bad_request)?),
        };
        if token.is_some() && !matches!(asked, "" | "0") {
            let why = "specifying resource version is not allowed when using continue";
            return Err(Status::bad_request(why));
        }
        let version = match asked {
            "" => None,
            asked => Some(version(asked).map_err(|why| match watch {
                true => Status::new(500, "", why),
                false => Status::bad_request(format!("invalid resource version: {why}")),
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
                .and_then(|t| u64::try_from(t).ok())
                .filter(|t| *t > 0),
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
            let known = ["", "Exact", "NotOlderThan"];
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

/// Returns the name in the core group of a selectable field of `events.k8s.io`.
fn event_field(name: &str) -> Result<String> {
    let renamed = match (name, name.strip_prefix("regarding.")) {
        ("reportingController", _) => Some("reportingComponent".to_owned()),
        ("reason" | "type" | "metadata.name" | "metadata.namespace", _) => Some(name.to_owned()),
        (_, member) => member.map(|member| format!("involvedObject.{member}")),
    };
    let known = renamed.filter(|field| check_selectable("/events", "Event", field).is_ok());
    known.ok_or_else(|| Status::bad_request(format!("field label not supported: {name}")))
}

/// The source of a list's items.
enum Source {
    /// The watch cache.
    View(Collection),
    /// An earlier revision of the store: enough objects for a page, and the number of keys after
    /// them.
    Past(Vec<Arc<Object>>, usize),
}

/// A page of objects, and its continuation.
struct Page {
    objects: Vec<Arc<Object>>,
    metadata: Vec<u8>,
}

impl Call {
    pub(super) async fn list(self: &Arc<Self>) -> Result<ApiResponse> {
        let options = self.list_options(false)?;
        let (source, revision) = self.source(&options).await?;
        let account = self.server.flow.account(&self.request.identity);
        account.room_to_send().await;
        if let (Source::View(all), 0, None, true) =
            (&source, options.limit, &options.next, self.sends_stored())
        {
            return Ok(Self::stream(
                self.clone(),
                all.clone(),
                options.selector,
                revision,
            ));
        }
        let page = self.page(&source, &options, revision);
        self.answer_list(&page.metadata, &page.objects).await
    }

    /// Returns the response to a list, together with its objects.
    pub(super) async fn collect(&self) -> Result<(ApiResponse, Vec<Arc<Object>>)> {
        let options = self.list_options(false)?;
        let (source, revision) = self.source(&options).await?;
        let page = self.page(&source, &options, revision);
        let answer = self.answer_list(&page.metadata, &page.objects).await?;
        Ok((answer, page.objects))
    }

    /// Parses the options of a list or watch, with field names converted to the storage version.
    pub(super) fn list_options(&self, watch: bool) -> Result<ListOptions> {
        let mut options = ListOptions::read(&self.request.query, watch)?;
        if self.is_network_view() {
            let labels = self.request.query.some("labelSelector");
            options.selector = Selector::parse(labels.unwrap_or(""), "")?;
        }
        if self.kind.group == "events.k8s.io" && !self.kind.custom {
            options.selector.rename_fields(event_field)?;
        }
        self.check_fields(&options.selector)?;
        Ok(options)
    }

    /// Rejects selectors on fields that the kind does not support.
    fn check_fields(&self, selector: &Selector) -> Result<()> {
        for field in selector.fields() {
            let checked = match self.kind.custom {
                true => self.check_custom_field(field),
                false => check_selectable(&self.resource, &self.kind.kind, field),
            };
            checked.map_err(Status::bad_request)?;
        }
        Ok(())
    }

    fn check_custom_field(&self, field: &str) -> std::result::Result<(), String> {
        let own = self.kind.definition.as_ref().map(|d| &d.selectable);
        let known = own.is_some_and(|all| all.iter().any(|f| f.trim_start_matches('.') == field));
        if known || matches!(field, "metadata.name" | "metadata.namespace") {
            return Ok(());
        }
        Err(format!("field label not supported: {field}"))
    }

    async fn source(&self, options: &ListOptions) -> Result<(Source, u64)> {
        let latest = |view: View| {
            let revision = view.revision();
            (
                Source::View(view.collection(&self.resource).clone()),
                revision,
            )
        };
        let exactly = match (&options.next, options.version) {
            (Some(token), _) => token.revision,
            (None, Some(v)) if options.exact => Some(v),
            (None, Some(0)) => return Ok(latest(self.server.view())),
            (None, Some(v)) => return Ok(latest(self.server.reached(v).await?)),
            (None, None) => None,
        };
        let Some(revision) = exactly else {
            return Ok(latest(self.server.fresh().await?));
        };
        let view = self.server.reached(revision).await?;
        let issued = options.next.as_ref().and_then(|token| token.issued);
        let age = issued.map_or(0, |issued| self.unix_seconds().saturating_sub(issued));
        if age > TOKEN_TTL_SECONDS && view.revision() > revision {
            return Err(self.too_old(options));
        }
        let all = view.collection(&self.resource);
        if all.changed() <= revision {
            return Ok((Source::View(all.clone()), revision));
        }
        Ok((self.past(revision, options).await?, revision))
    }

    /// Returns the selected objects of a page as they were at a revision, and at least one more if
    /// there is one.
    async fn past(&self, revision: u64, options: &ListOptions) -> Result<Source> {
        let root = store_key(&self.resource, "");
        let prefix = store_key(&self.resource, &key_of(self.namespace(), ""));
        let mut keys = KeyRange::prefix(prefix.clone());
        if let (Some(token), KeyRange::Between(start, _)) = (&options.next, &mut keys) {
            *start = (prefix + &token.start).into();
        }
        let mut range = RangeRequest::new(keys).with_revision(Revision(revision));
        range.limit = options.limit.min(MAX_KEYS_PER_READ) + usize::from(options.limit > 0);
        range.total = options.selector.is_empty();
        let mut objects = vec![];
        loop {
            let found = self.server.store.range(range.clone());
            let found = self.server.measured("list", &self.resource, found).await;
            let found = found.map_err(|e| match e.kind() {
                ErrorKind::Compacted { .. } => self.too_old(options),
                _ => store_failed(e),
            })?;
            for kv in &found.kvs {
                let key = String::from_utf8_lossy(&kv.key[root.len()..]);
                let object = cache::object(&self.server, &self.resource, &key, kv);
                let object = object.map_err(Status::internal)?;
                objects.extend(options.selector.matches(&object).then(|| Arc::new(object)));
            }
            let short = found.more && objects.len() <= options.limit;
            let Some(last) = found.kvs.last().filter(|_| short) else {
                let unread = (found.count as usize).saturating_sub(found.kvs.len());
                return Ok(Source::Past(objects, unread));
            };
            range.keys = range.keys.after(&last.key);
            range.limit = (range.limit * 2).min(MAX_KEYS_PER_READ);
        }
    }

    fn unix_seconds(&self) -> u64 {
        self.server.env.wall().0 / 1_000_000_000
    }

    fn too_old(&self, options: &ListOptions) -> Status {
        let Some(token) = &options.next else {
            let version = options.version.unwrap_or(0);
            return Status::new(
                410,
                "Expired",
                format!("The resourceVersion for the provided list is too old: {version}"),
            );
        };
        let message = "The provided continue parameter is too old to display a consistent list result. You can start a new list without the continue parameter, or use the continue token in this response to retrieve the remainder of the results. Continuing with the provided token results in an inconsistent list - objects that were created, modified, or deleted between the time the first chunk was returned and now may show up in the list.";
        let again = ContinueToken {
            revision: None,
            start: token.start.clone(),
            issued: None,
        };
        Status::new(410, "Expired", message).with_continue(again.write())
    }

    fn page(&self, source: &Source, options: &ListOptions, revision: u64) -> Page {
        let namespace = self.namespace();
        let prefix = match namespace {
            "" => String::new(),
            ns => format!("{ns}/"),
        };
        let start = options
            .next
            .as_ref()
            .map(|t| format!("{prefix}{}", t.start));
        let start = start.unwrap_or_default();
        let (all, unread): (Box<dyn Iterator<Item = &Arc<Object>> + '_>, _) = match source {
            Source::View(all) => (self.pick(all, &options.selector, &start), 0),
            Source::Past(read, unread) => (Box::new(read.iter()), *unread),
        };
        let mut all = all.filter(|o| options.selector.matches(o)).peekable();
        let limit = if options.limit == 0 {
            usize::MAX
        } else {
            options.limit
        };
        let objects: Vec<Arc<Object>> = all.by_ref().take(limit).cloned().collect();
        let mut metadata = format!(r#"{{"resourceVersion":"{revision}""#);
        let more = all.peek().is_some();
        if self.kind.custom && !more && self.format.shape == Shape::Whole {
            metadata += r#","continue":"""#; // as upstream writes lists of custom resources
        }
        if let (Some(_), Some(last)) = (all.peek(), objects.last()) {
            let first_page = options.next.as_ref().and_then(|token| token.issued);
            let token = ContinueToken {
                revision: Some(revision),
                start: format!("{}\0", &last.key()[prefix.len()..]),
                issued: first_page.or_else(|| Some(self.unix_seconds())),
            };
            metadata += &format!(r#","continue":"{}""#, token.write());
            if options.selector.is_empty() {
                metadata += &format!(r#","remainingItemCount":{}"#, all.count() + unread);
            }
        }
        metadata.push('}');
        Page {
            objects,
            metadata: metadata.into_bytes(),
        }
    }

    /// Returns the candidates for a selector, skipping objects that cannot match.
    pub(super) fn pick<'a>(
        &self,
        all: &'a Collection,
        selector: &Selector,
        start: &str,
    ) -> Box<dyn Iterator<Item = &'a Arc<Object>> + Send + 'a> {
        let namespace = self.namespace().to_owned();
        if let Some(name) = selector.only("metadata.name")
            && (!namespace.is_empty() || !self.kind.namespaced)
        {
            let found = all.get(&namespace, name);
            let start = start.to_owned();
            return Box::new(found.into_iter().filter(move |o| **o.key() >= *start));
        }
        if let Some(node) = selector.only("spec.nodeName").filter(|n| !n.is_empty())
            && self.resource == "/pods"
        {
            let start = start.to_owned();
            let inside = move |o: &&Arc<Object>| {
                (namespace.is_empty() || o.namespace() == namespace) && **o.key() >= *start
            };
            return Box::new(all.node(node).filter(inside));
        }
        Box::new(all.after(&namespace, start))
    }

    /// Returns a list body that is assembled from stored bytes while it is sent.
    fn stream(call: Arc<Self>, all: Collection, selector: Selector, revision: u64) -> ApiResponse {
        let mut piece = Vec::with_capacity(MIN_CHUNK_BYTES);
        let next = if call.kind.custom {
            r#""continue":"","#
        } else {
            ""
        };
        let metadata = format!(r#"{{{next}"resourceVersion":"{revision}"}}"#);
        let version = call.kind.api_version();
        open_list(
            &mut piece,
            &call.kind.list_kind,
            &version,
            metadata.as_bytes(),
        );
        piece.push(b'[');
        let owner = call.clone();
        let append = move |piece: &mut Vec<u8>, first: &mut bool, object: &Object, whole: bool| {
            if !std::mem::take(first) {
                piece.push(b',');
            }
            if owner.is_older(object) {
                let mut tree = object.tree();
                owner.renew(&mut tree);
                return tree.write(piece);
            }
            match whole {
                true => object.write(piece),
                false => object.write_item(piece),
            }
        };
        let (custom, mut first) = (call.kind.custom, true);
        let narrow = ["metadata.name", "spec.nodeName"];
        if narrow.iter().any(|f| selector.only(f).is_some()) {
            for object in call
                .pick(&all, &selector, "")
                .filter(|o| selector.matches(o))
            {
                append(&mut piece, &mut first, object, custom);
            }
            piece.extend_from_slice(b"]}");
            return ApiResponse::json(200, piece);
        }
        let namespace = call.namespace().to_owned();
        let mut next = Some(String::new());
        let mut make = move || {
            let start = next.take()?;
            let mut piece = std::mem::take(&mut piece);
            piece.reserve(MIN_CHUNK_BYTES / 2);
            for object in all.after(&namespace, &start) {
                if piece.len() >= MIN_CHUNK_BYTES {
                    next = Some(object.key().to_string());
                    break;
                }
                if selector.matches(object) {
                    append(&mut piece, &mut first, object, custom);
                }
            }
            if next.is_none() {
                piece.extend_from_slice(b"]}");
            }
            Some(bytes::Bytes::from(piece))
        };
        // Most lists fit one piece, which then has a known length.
        let Some(begin) = make() else {
            return ApiResponse::json(200, "");
        };
        if begin.len() < MIN_CHUNK_BYTES {
            return ApiResponse::json(200, begin);
        }
        let mut begin = Some(begin);
        let pieces = move || begin.take().or_else(&mut make);
        ApiResponse::new(200, "application/json", Body::pieces(pieces))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continue_tokens_round_trip() {
        let token = ContinueToken {
            revision: Some(7),
            start: "a\0".into(),
            issued: Some(9),
        };
        assert_eq!(ContinueToken::read(&token.write()).unwrap(), token);
        assert_eq!(
            ContinueToken::read("e30").unwrap_err(),
            "invalid continue token: continue key is not valid: server does not recognize this encoded version "
        );
    }
}
