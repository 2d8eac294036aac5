//! The origin of a browser's request, which the API requests for it repeat for the audit log.

use crate::api::Api;
use http::{Extensions, HeaderMap, Request, request::Parts};
use kube::{Client, client::Body};

/// The headers in which proxies report a client's address.
const HEADERS: [&str; 2] = ["x-forwarded-for", "x-real-ip"];

/// A function that copies one type of extension.
pub(crate) type CopyExtension = fn(&Extensions, &mut Extensions);

/// A request extension with the parts to repeat.
#[derive(Clone, Default)]
pub(crate) struct Visitor {
    headers: HeaderMap,
    extensions: Extensions,
}

/// The mark of an API request that has its origin.
#[derive(Clone)]
struct Attributed;

impl Visitor {
    pub(crate) fn of(request: &Parts, forwarded: &[CopyExtension]) -> Self {
        let mut visitor = Self::default();
        for name in HEADERS {
            if let Some(value) = request.headers.get(name) {
                visitor.headers.insert(name, value.clone());
            }
        }
        for copy in forwarded {
            copy(&request.extensions, &mut visitor.extensions);
        }
        visitor
    }
}

/// Returns `api` with the origin of `request`. That replaces the origin of an earlier one, such as
/// the login, so a stolen cookie leaves the address of its thief.
pub(crate) fn on_behalf_of(request: &Parts, api: &Api) -> Api {
    let visitor: Visitor = request.extensions.get().cloned().unwrap_or_default();
    let client = api.client.clone();
    let service = tower::service_fn(move |mut request: Request<Body>| {
        if request.extensions_mut().insert(Attributed).is_none() {
            request.headers_mut().extend(visitor.headers.clone());
            request.extensions_mut().extend(visitor.extensions.clone());
        }
        let client = client.clone();
        async move { client.send(request).await }
    });
    Api::new(api.env.clone(), Client::new(service, "default"))
}
