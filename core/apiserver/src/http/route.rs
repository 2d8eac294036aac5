//! Finds the resource that a path names, and the format of the response.

use crate::{
    extend::{Backend, Context, Resource, Subresource},
    registry::Call,
    request::{Info, Request},
    response::{ApiResponse, Format, Offer, ROUTED, check_routable},
    validation::name,
};
use http::{Method, header};
use luthier_object::{
    kinds::Kind,
    status::{Result, Status},
};
use std::sync::Arc;

/// The media types of a built-in collection.
const STREAMED: &[&str] = &[
    ROUTED[0],
    ROUTED[1],
    ROUTED[2],
    "application/json;stream=watch",
    "application/vnd.kubernetes.protobuf;stream=watch",
];

/// Returns the resource of a request, or `None` where Kubernetes responds with [`page_not_found`].
///
/// # Errors
/// 404 for a path that a served group lacks, and 405 for a method that the path lacks.
pub(super) fn find(cx: &Context, info: &Info, method: &Method) -> Result<Option<Arc<Resource>>> {
    let missing = |is_builtin| {
        if is_builtin {
            Err(Status::no_such_resource())
        } else {
            Ok(None)
        }
    };
    let Some(resource) = cx.catalog.get(&info.group, &info.version, &info.resource) else {
        return missing(is_builtin_group(cx, &info.group));
    };
    let kind = &resource.kind;
    let subresource = resource.subresource(&info.subresource);
    let is_unknown = !info.subresource.is_empty() && subresource.is_none();
    let lacks_namespace = kind.namespaced && info.namespace.is_empty();
    let reads_many = matches!(&*info.verb, "list" | "watch");
    if !info.is_route_of(kind)
        || lacks_namespace && !reads_many && (kind.custom || !info.name.is_empty())
    {
        return missing(!kind.custom);
    }
    let has_items = kind.verbs.contains("get") || subresource.is_some();
    if !has_items && !info.name.is_empty() && !reads_many {
        return missing(!kind.custom);
    }
    if is_unknown {
        return Err(if kind.custom {
            Status::not_found(&kind.group, &kind.plural, &info.name)
        } else {
            Status::no_such_resource()
        });
    }
    let verbs = kind
        .subresource(&info.subresource)
        .map_or(kind.verbs, |found| found.verbs);
    let is_connection = matches!(subresource, Some(Subresource::Connect { .. }));
    let is_allowed = match &*info.verb {
        "watch" => method == Method::GET && verbs.contains("list"),
        // A connection that takes all other methods is a proxy.
        _ if matches!(*method, Method::HEAD | Method::OPTIONS) && is_connection => {
            verbs.contains("delete")
        }
        verb if !verbs.contains(verb) || method == Method::HEAD && !kind.custom => false,
        "list" => true,
        "deletecollection" => !lacks_namespace,
        "create" => !lacks_namespace && info.name.is_empty() == info.subresource.is_empty(),
        _ => !info.name.is_empty(),
    };
    let names_object = matches!(&*info.verb, "get" | "patch" | "delete");
    let faults = if names_object && !is_connection {
        name::path_segment(&info.name)
    } else {
        Default::default()
    };
    if is_allowed && faults.is_empty() {
        Ok(Some(resource))
    } else if is_allowed {
        Err(Status::bad_request(format!(
            "Name parameter invalid: {:?}: {}",
            info.name,
            faults.join(";")
        )))
    } else if !kind.custom {
        Err(Status::method_not_allowed())
    } else if verbs.contains(&info.verb) && info.name.is_empty() {
        Err(Status::bad_request("name must be provided"))
    } else {
        Err(unsupported(kind, &info.verb))
    }
}

/// Chooses the format of the response, before the request has any effect.
pub(super) fn negotiate(call: &Call) -> Result<Format> {
    let (Call { request, kind, .. }, verb) = (call, &*call.request.info.verb);
    warn_if_deprecated(request, kind);
    if verb == "watch" && !kind.verbs.contains(verb) {
        return Err(unsupported(kind, verb));
    }
    let lacks_table = match call.resource.subresource(call.subresource()) {
        Some(Subresource::Connect { .. }) if request.query.get("dryRun").is_some() => {
            return Err(Status::bad_request("dryRun is not supported"));
        }
        // The Accept header is meant for the other end.
        Some(Subresource::Connect { .. }) => return Ok(Format::default()),
        Some(Subresource::Action(..) | Subresource::Stream(_)) => true,
        _ => verb == "create" && matches!(call.resource.backend, Backend::Computed(_)),
    };
    let offer = Offer {
        protobuf: !kind.custom,
        yaml: verb != "watch",
        table: !lacks_table,
        metadata: true,
    };
    let accept = request.header(header::ACCEPT);
    if !kind.custom {
        check_routable(
            accept,
            if matches!(verb, "list" | "watch") {
                STREAMED
            } else {
                ROUTED
            },
        )?;
    }
    let is_pretty = matches!(
        request.query.get("pretty"),
        Some("1" | "t" | "T" | "true" | "True" | "TRUE")
    );
    let format = Format::choose(accept, is_pretty, offer)?;
    super::render::check(call, format)?;
    Ok(format)
}

/// Returns whether a request is for a subresource that streams, such as `exec` or `log`.
pub(super) fn is_stream(resource: &Resource, info: &Info) -> bool {
    matches!(
        resource.subresource(&info.subresource),
        Some(Subresource::Connect { .. } | Subresource::Stream(_))
    )
}

pub(super) fn is_builtin_group(cx: &Context, group: &str) -> bool {
    cx.kinds()
        .iter()
        .any(|kind| kind.group == group && !kind.custom)
}

pub(super) fn page_not_found() -> ApiResponse {
    ApiResponse::text(404, "404 page not found\n")
}

fn warn_if_deprecated(request: &Request, kind: &Kind) {
    let defined = kind
        .definition
        .as_ref()
        .and_then(|definition| definition.warning.as_deref());
    if let Some(warning) = deprecation(&request.info).or(defined) {
        request.warn(warning);
    }
    if let Some(warning) = kind.deprecation() {
        request.warn(warning);
    }
}

/// Returns the deprecation warning for a kind that has a successor.
fn deprecation(info: &Info) -> Option<&'static str> {
    match (&*info.group, &*info.resource) {
        ("", "componentstatuses") => Some("v1 ComponentStatus is deprecated in v1.19+"),
        ("", "endpoints") => {
            Some("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice")
        }
        _ => None,
    }
}

fn unsupported(kind: &Kind, verb: &str) -> Status {
    let message = format!(
        "{verb} is not supported on resources of kind {:?}",
        kind.qualified()
    );
    let mut status = Status::new(405, "MethodNotAllowed", message).with_empty_details();
    if let Some(details) = &mut status.details {
        details.group = kind.group.to_string();
        details.kind = kind.plural.to_string();
    }
    status
}
