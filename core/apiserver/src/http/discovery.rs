//! Legacy and aggregated discovery, of this server's kinds and those of aggregated servers.
//!
//! Sources: `k8s.io/apiserver/pkg/endpoints/discovery/aggregated/handler.go` and
//! `k8s.io/apiserver/pkg/endpoints/installer.go`.

use super::{Router, render};
use crate::{
    custom,
    extend::Context,
    plugins::aggregation::Group,
    request::Request,
    response::{ApiResponse, Body, Format, Media, Offer, choices},
};
use bytes::Bytes;
use http::{HeaderValue, header};
use luthier_object::{
    kinds::{BUILTIN, Kind, Subresource, Table},
    status::{Result, Status},
    wire::protobuf,
};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

const AGGREGATED_PROTOBUF: &str =
    "application/vnd.kubernetes.protobuf;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const AGGREGATED_YAML: &str =
    "application/yaml;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// The aggregated documents, which kubectl asks for at most of its runs. The key is whether it is that
/// of the core group, and the media type.
#[derive(Default)]
pub(super) struct Cache(Mutex<BTreeMap<(bool, &'static str), Arc<Rendered>>>);

struct Rendered {
    /// Weak, so that it keeps no schema of a deleted kind.
    kinds: std::sync::Weak<Table>,
    groups: Vec<Group>,
    terminating: Vec<(String, String)>,
    body: Bytes,
    tag: HeaderValue,
}

/// Serves `/api` or `/apis`, in the aggregated form if the client prefers it.
pub(super) fn root(router: &Router, request: &Request, is_core: bool) -> Result<ApiResponse> {
    let kinds = router.cx.kinds();
    let mut groups = router.settings.aggregator.groups(&router.cx, &kinds);
    groups.retain(|group| group.name.is_empty() == is_core);
    let Some((media, media_name)) = aggregated_media(request.header(header::ACCEPT).unwrap_or(""))
    else {
        let address = json!({"clientCIDR": "0.0.0.0/0", "serverAddress": request.header(header::HOST).unwrap_or("")});
        return document(
            request,
            &if is_core {
                json!({"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": [address]})
            } else {
                json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": Value::from_iter(groups.iter().map(group_entry))})
            },
        );
    };
    let cache = || {
        router
            .discovery
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    };
    let cached = cache().get(&(is_core, media_name)).cloned();
    // `/apis` lists every custom kind, so one scan costs less than a lookup for each.
    let terminating = if is_core {
        Vec::new()
    } else {
        custom::terminating(&router.cx)
    };
    let rendered = match cached {
        Some(old)
            if old.kinds.as_ptr() == Arc::as_ptr(&kinds)
                && old.groups == groups
                && old.terminating == terminating =>
        {
            old
        }
        _ => Arc::new(Rendered::new(&kinds, groups, terminating, media)?),
    };
    cache().insert((is_core, media_name), rendered.clone());
    let mut response = if request.headers.get(header::IF_NONE_MATCH) == Some(&rendered.tag) {
        ApiResponse::new(304, "", Body::full(""))
    } else {
        ApiResponse::new(200, media_name, Body::full(rendered.body.clone()))
    };
    response.headers = vec![
        (header::VARY, HeaderValue::from_static("Accept")),
        (header::CACHE_CONTROL, HeaderValue::from_static("public")),
        (header::ETAG, rendered.tag.clone()),
    ];
    Ok(response)
}

/// Returns the APIGroup of a served group.
pub(super) fn group(router: &Router, name: &str) -> Option<Value> {
    let groups = router
        .settings
        .aggregator
        .groups(&router.cx, &router.cx.kinds());
    let mut found = group_entry(groups.iter().find(|group| group.name == name)?);
    (found["kind"], found["apiVersion"]) = ("APIGroup".into(), "v1".into());
    Some(found)
}

/// Returns the APIResourceList of a version that this server serves itself.
pub(super) fn resources(cx: &Context, group: &str, version: &str) -> Option<Value> {
    let kinds = cx.kinds();
    let mut all = Vec::new();
    for kind in kinds_of(&kinds, group, version) {
        all.push(resource(kind, custom::is_terminating(cx, kind)));
        all.extend(kind.subresources.iter().map(|s| subresource(kind, s)));
    }
    let name = kinds_of(&kinds, group, version).next()?.api_version();
    let mut list = json!({"kind": "APIResourceList", "groupVersion": name, "resources": all});
    if !group.is_empty() {
        list["apiVersion"] = "v1".into();
    }
    Some(list)
}

/// Responds with a document, in the media type that the client accepts.
pub(super) fn document(request: &Request, json: &Value) -> Result<ApiResponse> {
    let Format { media, .. } =
        Format::choose(request.header(header::ACCEPT), false, Offer::DOCUMENT)?;
    Ok(ApiResponse::new(
        200,
        media.name(),
        Body::full(encode(media, json)?),
    ))
}

fn encode(media: Media, json: &Value) -> Result<Vec<u8>> {
    // The schema of every built-in kind has the types of discovery.
    let any = BUILTIN.iter().next().ok_or_else(Status::no_such_resource)?;
    render::encode(media, any, json.to_string().into_bytes())
}

fn aggregated_media(accept: &str) -> Option<(Media, &'static str)> {
    for choice in choices(accept) {
        let media = match choice.media {
            "application/json" | "application/*" | "*/*" => (Media::Json, AGGREGATED),
            "application/yaml" => (Media::Yaml, AGGREGATED_YAML),
            "application/vnd.kubernetes.protobuf" => (Media::Protobuf, AGGREGATED_PROTOBUF),
            _ => continue,
        };
        match (choice.get("g"), choice.get("v"), choice.get("as")) {
            ("apidiscovery.k8s.io", "v2", "APIGroupDiscoveryList") => return Some(media),
            (.., "") => break,
            _ => {}
        }
    }
    None
}

impl Rendered {
    fn new(
        kinds: &Arc<Table>,
        groups: Vec<Group>,
        terminating: Vec<(String, String)>,
        media: Media,
    ) -> Result<Self> {
        let mut list = json!({"kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "metadata": {}});
        list["items"] = groups
            .iter()
            .map(|group| aggregated_group(kinds, group, &terminating))
            .collect();
        let body = match media {
            Media::Protobuf => protobuf::document::discovery(&list),
            _ => encode(media, &list)?,
        };
        let digest = ring::digest::digest(&ring::digest::SHA512, &body);
        let hex = luthier_env::hex(digest).to_ascii_uppercase();
        let tag = HeaderValue::try_from(format!("\"{hex}\"")).map_err(Status::internal)?;
        Ok(Self {
            kinds: Arc::downgrade(kinds),
            groups,
            terminating,
            body: body.into(),
            tag,
        })
    }
}

fn group_entry(Group { name, versions }: &Group) -> Value {
    let versions = Vec::from_iter(versions.iter().map(
        |(version, _)| json!({"groupVersion": format!("{name}/{version}"), "version": version}),
    ));
    json!({"name": name, "versions": versions, "preferredVersion": versions.first()})
}

fn kinds_of<'a>(
    kinds: &'a Table,
    group: &str,
    version: &str,
) -> impl Iterator<Item = &'a Arc<Kind>> {
    kinds
        .iter()
        .filter(move |kind| kind.group == group && kind.version == version)
}

/// Lists the verbs of a kind. Kubernetes uses another order for custom resources, and omits the
/// writes while their definition is deleted, although updates still work.
fn verbs(kind: &Kind, is_terminating: bool) -> Value {
    if !kind.custom {
        return kind.verbs.iter().collect();
    }
    let listed = if is_terminating {
        "delete deletecollection get list watch"
    } else {
        "delete deletecollection get list patch create update watch"
    };
    listed
        .split(' ')
        .filter(|verb| kind.verbs.contains(verb))
        .collect()
}

fn resource(kind: &Kind, is_terminating: bool) -> Value {
    let mut out = json!({
        "name": kind.plural, "singularName": kind.singular, "namespaced": kind.namespaced, "kind": kind.kind, "verbs": verbs(kind, is_terminating)
    });
    if !kind.short_names.is_empty() {
        out["shortNames"] = json!(kind.short_names);
    }
    if !kind.categories.is_empty() {
        out["categories"] = json!(kind.categories);
    }
    if !kind.storage_hash.is_empty() {
        out["storageVersionHash"] = json!(kind.storage_hash);
    }
    out
}

fn subresource(kind: &Kind, sub: &Subresource) -> Value {
    let mut out = json!({
        "name": format!("{}/{}", kind.plural, sub.name), "singularName": "", "namespaced": kind.namespaced, "kind": sub.kind, "verbs": Value::from_iter(sub.verbs.iter())
    });
    if (&sub.group, &sub.version) != (&kind.group, &kind.version) {
        out["group"] = json!(sub.group);
        out["version"] = json!(sub.version);
    }
    out
}

fn aggregated_group(kinds: &Table, group: &Group, terminating: &[(String, String)]) -> Value {
    let versions = group.versions.iter().map(|(version, remote)| {
        let resources: Vec<Value> = match remote {
            Some(remote) => remote.resources.to_vec(),
            None => kinds_of(kinds, &group.name, version)
                .map(|kind| aggregated(kind, terminating))
                .collect(),
        };
        let is_current = remote.as_ref().is_none_or(|remote| remote.is_current);
        let mut entry =
            json!({"version": version, "freshness": if is_current { "Current" } else { "Stale" }});
        if !resources.is_empty() {
            entry["resources"] = resources.into();
        }
        entry
    });
    let metadata = match &*group.name {
        "" => json!({}),
        name => json!({"name": name}),
    };
    json!({"metadata": metadata, "versions": Value::from_iter(versions)})
}

fn aggregated(kind: &Kind, terminating: &[(String, String)]) -> Value {
    let custom = kind.custom;
    let is_own =
        |(plural, group): &(String, String)| *kind.plural == **plural && *kind.group == **group;
    let is_terminating = terminating.iter().any(is_own);
    // Kubernetes' own kinds leave group and version of their own kind empty.
    let response = |group: &str, version: &str, name: &str| {
        if (group, version) == (&*kind.group, &*kind.version) && !custom {
            json!({"group": "", "version": "", "kind": name})
        } else {
            json!({"group": group, "version": version, "kind": name})
        }
    };
    let mut out = json!({
        "resource": kind.plural, "responseKind": response(&kind.group, &kind.version, &kind.kind),
        "scope": if kind.namespaced { "Namespaced" } else { "Cluster" }, "singularResource": kind.singular, "verbs": verbs(kind, is_terminating)
    });
    if !kind.short_names.is_empty() {
        out["shortNames"] = json!(kind.short_names);
    }
    if !kind.categories.is_empty() {
        out["categories"] = json!(kind.categories);
    }
    if !kind.subresources.is_empty() {
        let all = kind.subresources.iter().map(|s| {
            json!({"subresource": s.name, "responseKind": response(&s.group, &s.version, &s.kind), "verbs": Value::from_iter(s.verbs.iter())})
        });
        out["subresources"] = all.collect();
    }
    out
}
