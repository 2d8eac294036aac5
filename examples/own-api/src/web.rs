//! The web application, with the API as one of its services.

use axum::{
    Router,
    extract::{ConnectInfo, Request},
    middleware::map_request,
    routing::get,
};
use luthier::{
    cluster::{ControlPlane, api::ClientAddress},
    env::Cancel,
};
use std::{io, net::SocketAddr, pin::pin, time::Duration};
use tokio::net::TcpListener;

/// The time that requests in flight have to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves the application on `listener` until `shutdown` completes, and lets requests finish.
///
/// # Errors
/// If the HTTP server fails.
pub async fn serve(
    server: &ControlPlane,
    listener: TcpListener,
    shutdown: impl Future<Output = ()>,
) -> io::Result<()> {
    // The service authenticates each request itself. `server.admin()` must never stand in for it,
    // since that client has all rights.
    let api = server.api().service();
    let app = Router::new()
        .route("/", get(front_page))
        .fallback_service(api.clone())
        .layer(map_request(add_client_address))
        .into_make_service_with_connect_info::<SocketAddr>();

    let stop = Cancel::new();
    let serving = axum::serve(listener, app).with_graceful_shutdown(stop.cancelled());
    let mut serving = pin!(serving.into_future());
    tokio::select! {
        ended = &mut serving => return ended,
        () = shutdown => {}
    }

    // axum waits for every response, and a watch does not end by itself.
    api.close();
    stop.cancel();
    let drained = server.env().timeout(DRAIN_TIMEOUT, serving).await;
    drained.unwrap_or(Ok(()))
}

async fn front_page() -> &'static str {
    "Reminders are at /apis/example.luthier.dev/v1/reminders\n"
}

/// Passes the client's address to the API, for its limits and its audit log.
async fn add_client_address(
    ConnectInfo(client): ConnectInfo<SocketAddr>,
    mut request: Request,
) -> Request {
    request.extensions_mut().insert(ClientAddress(client.ip()));
    request
}
