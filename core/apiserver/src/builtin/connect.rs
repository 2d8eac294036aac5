//! The subresources that are served by a kubelet or an application: `log`, `exec`, `attach`,
//! `portforward` and `proxy`.
//!
//! Source: `pkg/registry/core/pod/rest/subresources.go`.

mod forward;
mod proxy;

use crate::{
    dial::{Dialer, exchange},
    extend::{Context, Extensions, Handler, Input, Outcome, Subresource},
    request::Request,
    response::{ApiResponse, Incoming},
};
use luthier_macros::async_impl;
use luthier_object::{
    status::{Result, Status},
    tree::Tree,
};
use luthier_tunnel::splice;
use proxy::PageBuffers;
use std::sync::Arc;

/// Adds the subresources to the pods, Services and nodes that are already installed.
pub(crate) fn install(extensions: &mut Extensions, dialer: &Arc<Dialer>) {
    let pages = Arc::new(PageBuffers::default());
    for (plural, name, route) in [
        ("pods", "log", Route::Log),
        ("pods", "exec", Route::Exec),
        ("pods", "attach", Route::Attach),
        ("pods", "portforward", Route::PortForward),
        ("pods", "proxy", Route::Proxy(Proxied::Pod)),
        ("services", "proxy", Route::Proxy(Proxied::Service)),
        ("nodes", "proxy", Route::Proxy(Proxied::Node)),
    ] {
        let to = Arc::new(Connector {
            route,
            dialer: dialer.clone(),
            pages: pages.clone(),
        });
        let subresource = match route {
            Route::Log => Subresource::Stream(to),
            Route::Proxy(_) => Subresource::Connect { verb: None, to },
            // A WebSocket starts with a GET, which must not let a reader run commands.
            Route::Exec | Route::Attach | Route::PortForward => Subresource::Connect {
                verb: Some("create"),
                to,
            },
        };
        extensions.amend("", plural, &|resource| {
            resource.with_subresource(name, subresource.clone())
        });
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Route {
    Log,
    Exec,
    Attach,
    PortForward,
    Proxy(Proxied),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Proxied {
    Pod,
    Service,
    Node,
}

struct Connector {
    route: Route,
    dialer: Arc<Dialer>,
    pages: Arc<PageBuffers>,
}

#[async_impl]
impl Handler for Connector {
    async fn call(
        &self,
        cx: &Arc<Context>,
        request: &Request,
        mut input: Input,
    ) -> Result<Outcome> {
        let options = input.object.take().unwrap_or_else(Tree::object);
        let connection = Connection {
            cx,
            request,
            input,
            dialer: &self.dialer,
            pages: &self.pages,
        };
        let response = match self.route {
            Route::Log => connection.log().await,
            Route::Exec | Route::Attach => connection.command(&options).await,
            Route::PortForward => connection.port_forward(&options).await,
            Route::Proxy(to) => connection.proxy(to, &options).await,
        };
        response.map(Outcome::Response)
    }

    fn connect_options(&self, request: &Request) -> Result<Tree> {
        match self.route {
            Route::Log => Ok(Tree::object()),
            Route::Exec | Route::Attach => Ok(forward::command_options(
                &request.query,
                self.route == Route::Exec,
            )),
            Route::PortForward => forward::port_options(&request.query),
            Route::Proxy(_) => Ok(proxy::options(&request.info)),
        }
    }
}

/// One admitted request.
struct Connection<'a> {
    cx: &'a Context,
    request: &'a Request,
    input: Input,
    dialer: &'a Dialer,
    pages: &'a PageBuffers,
}

impl Connection<'_> {
    fn namespace(&self) -> &str {
        &self.request.info.namespace
    }

    fn name(&self) -> &str {
        &self.request.info.name
    }

    async fn pod(&self, name: &str) -> Result<Tree> {
        let key = crate::storage::key_of(self.namespace(), name);
        let found = self.cx.storage.read("/pods", &key).await?;
        Ok(found
            .ok_or_else(|| Status::not_found("", "pods", name))?
            .tree())
    }

    fn relay(&self, response: http::Response<Incoming>) -> ApiResponse {
        let delivery_timeout = if self.request.info.subresource == "exec" {
            splice::EXEC_DELIVERY_TIMEOUT
        } else {
            splice::DELIVERY_TIMEOUT
        };
        exchange::relay(&self.cx.env, &self.input, response, delivery_timeout)
    }
}
