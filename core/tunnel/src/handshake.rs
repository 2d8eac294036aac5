//! The HTTP/1.1 exchange that turns a connection to the API's port into a tunnel.

use http::{HeaderMap, HeaderValue, Request, Uri, header};

/// The path of the request.
pub const PATH: &str = "/tunnel";
/// The value of `Upgrade`, with the protocol's version.
pub const PROTOCOL: &str = "luthier-tunnel/1";
/// The header with the advertised address and port of the only server that may accept the request.
/// It is for a URL that can lead to several servers.
pub const SERVER_HEADER: &str = "luthier-server";
/// The reason in the Status with which a server rejects a tunnel. A 403 or 404 with another reason
/// comes from a server that has no tunnels.
pub const REFUSED_REASON: &str = "TunnelRefused";

/// Returns the request for a tunnel, to any server or to the one that is advertised at `server`.
pub fn request<B>(server: Option<&Uri>, body: B) -> Request<B> {
    let mut request = Request::new(body);
    *request.uri_mut() = Uri::from_static(PATH);
    *request.headers_mut() = upgrade_headers();

    let authority = server.and_then(Uri::authority);
    if let Some(Ok(value)) = authority.map(|at| HeaderValue::from_str(at.as_str())) {
        request.headers_mut().insert(SERVER_HEADER, value);
    }
    request
}

/// Returns the headers that the request and the 101 response share.
pub fn upgrade_headers() -> HeaderMap {
    HeaderMap::from_iter([
        (header::CONNECTION, HeaderValue::from_static("Upgrade")),
        (header::UPGRADE, HeaderValue::from_static(PROTOCOL)),
    ])
}
