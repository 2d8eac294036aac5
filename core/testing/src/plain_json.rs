//! Turns a program's exchange with the API into plain JSON, from which faults, crash points and
//! the search read names, owners and versions. client-go uses protobuf for built-in kinds.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header, request::Parts};
use luthier_apiserver::request::{Info, Query};
use luthier_object::{kinds::Table, wire};

const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// Makes a request ask for uncompressed JSON, and returns the body to send with it.
pub(crate) fn convert(request: &mut Parts, body: Bytes) -> Bytes {
    request.headers.remove(header::ACCEPT_ENCODING);
    prefer_json(&mut request.headers);
    let Some(json) = body_as_json(request, &body) else {
        return body;
    };

    request.headers.remove(header::CONTENT_LENGTH);
    let media_type = HeaderValue::from_static("application/json");
    request.headers.insert(header::CONTENT_TYPE, media_type);
    json.into()
}

/// Asks for JSON in place of protobuf and CBOR. client-go decodes by the response's type.
fn prefer_json(headers: &mut HeaderMap) {
    let is_binary =
        |kind: &&str| kind.starts_with(PROTOBUF) || kind.starts_with("application/cbor");
    let Some(Ok(accepted)) = headers.get(header::ACCEPT).map(HeaderValue::to_str) else {
        return;
    };
    let kinds = accepted.split(',').map(str::trim);
    let others = Vec::from_iter(kinds.filter(|kind| !is_binary(kind))).join(",");
    match HeaderValue::try_from(others) {
        Ok(others) if !others.is_empty() => headers.insert(header::ACCEPT, others),
        _ => headers.remove(header::ACCEPT),
    };
}

/// Decodes the bodies that are read: a create has its name there, and a delete its preconditions.
/// The API server rejects one that cannot be decoded.
fn body_as_json(request: &Parts, body: &[u8]) -> Option<Vec<u8>> {
    if request.headers.get(header::CONTENT_TYPE)? != PROTOBUF {
        return None;
    }
    let info = Info::new(&request.method, &request.uri, &Query::parse(""));
    let object = match (&*info.verb, &*info.subresource) {
        ("create", "") => {
            let kinds = Table::builtin();
            let kind = kinds.resource(&info.group, &info.version, &info.resource)?;
            wire::from_protobuf(&kind.schema, kind.root, body).ok()?
        }
        ("delete", "") => wire::protobuf::delete_options(body).ok()?,
        _ => return None,
    };
    Some(object.bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::{Request, request::Builder};
    use serde_json::Value;

    const MAPS: &str = "/api/v1/namespaces/default/configmaps";

    fn converted(request: Builder, kind: &str, message: &[u8]) -> (Parts, Bytes) {
        let request = request.header(header::CONTENT_TYPE, PROTOBUF);
        let (mut parts, ()) = request.body(()).unwrap().into_parts();
        let body = wire::protobuf::envelope("v1", kind, message);
        let body = convert(&mut parts, body.into());
        (parts, body)
    }

    #[test]
    fn create_in_protobuf_shows_its_name() {
        let (parts, body) = converted(Request::post(MAPS), "ConfigMap", b"\x0a\x06\x0a\x04shop");
        assert_eq!(parts.headers[header::CONTENT_TYPE], "application/json");
        let object: Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(object["metadata"]["name"], "shop");
    }

    #[test]
    fn delete_in_protobuf_shows_its_precondition() {
        let request = Request::delete(format!("{MAPS}/shop"));
        let (_, body) = converted(request, "DeleteOptions", b"\x12\x03\x12\x017");
        let options: Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(options["preconditions"]["resourceVersion"], "7");
    }

    #[test]
    fn truncated_protobuf_is_left_for_the_server_to_reject() {
        let (parts, body) = converted(Request::post(MAPS), "ConfigMap", b"\x0a\x06\x0a");
        assert_eq!(parts.headers[header::CONTENT_TYPE], PROTOBUF);
        assert!(wire::is_protobuf(&body));
    }

    #[test]
    fn binary_encodings_are_dropped_from_accept_and_other_types_stay() {
        let openapi = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";
        for (accepted, expected) in [
            ("application/vnd.kubernetes.protobuf, */*", Some("*/*")),
            (
                "application/vnd.kubernetes.protobuf;as=Table,application/json;as=Table",
                Some("application/json;as=Table"),
            ),
            ("application/cbor", None),
            (openapi, Some(openapi)),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT, HeaderValue::from_static(accepted));
            prefer_json(&mut headers);
            let left = headers.get(header::ACCEPT).map(|v| v.to_str().unwrap());
            assert_eq!(left, expected);
        }
    }
}
