//! gRPC health probes.

use super::{CheckError, Origin, check_error};
use bytes::{BufMut, Bytes, BytesMut};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, rt::Executor};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::GRPCAction;
use luthier_env::Env;
use std::time::Duration;

const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// Calls `grpc.health.v1.Health/Check`, and succeeds if the status is `SERVING`.
pub(crate) async fn grpc(
    origin: &Origin<'_>,
    at: &GRPCAction,
    timeout: Duration,
) -> Result<(), CheckError> {
    let port = u16::try_from(at.port).map_err(check_error)?;
    let call = async {
        let stream = origin.dial(&origin.host(None), port).await?;
        if origin.is_simulated {
            return Ok(()); // simulated servers have no HTTP/2, so connecting counts as success
        }
        let spawn = EnvExecutor(origin.env.clone());
        let (mut send, connection) =
            hyper::client::conn::http2::handshake(spawn, TokioIo::new(stream))
                .await
                .map_err(check_error)?;
        let drive = async {
            let _ = connection.await; // the request reports any error
            std::future::pending().await
        };
        luthier_env::select! {
            response = check(&mut send, at, port) => response,
            never = drive => never,
        }
    };
    origin
        .env
        .timeout(timeout, call)
        .await
        .map_err(check_error)?
}

async fn check(
    send: &mut hyper::client::conn::http2::SendRequest<Full<Bytes>>,
    at: &GRPCAction,
    port: u16,
) -> Result<(), CheckError> {
    let service = at.service.as_deref().unwrap_or_default();
    let request = Request::post(format!(
        "http://localhost:{port}/grpc.health.v1.Health/Check"
    ))
    .header("content-type", "application/grpc")
    .header("te", "trailers")
    .header("user-agent", "kube-probe/1.36")
    .body(Full::new(encode_request(service)))
    .map_err(check_error)?;
    let response = send.send_request(request).await.map_err(check_error)?;
    let (head, body) = response.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
    let body = body.map_err(check_error)?;
    // A response without a message has its status in the headers.
    let code = body.trailers().unwrap_or(&head.headers).get("grpc-status");
    let code = code.and_then(|code| code.to_str().ok()?.parse::<u32>().ok());
    let data = body.to_bytes();
    // After the 5-byte frame header comes field 1 (status) as a varint: 1 is SERVING.
    match (code.unwrap_or(0), data.get(5..7)) {
        (0, Some([0x08, 1])) => Ok(()),
        (0, _) => Err(check_error("service unhealthy")),
        (12, _) => Err(check_error(
            "this server does not implement the grpc health protocol",
        )),
        (code, _) => Err(check_error(format!("grpc status {code}"))),
    }
}

/// Encodes a gRPC frame with a `HealthCheckRequest`, whose field 1 is the service name.
fn encode_request(service: &str) -> Bytes {
    let mut body = BytesMut::new();
    if !service.is_empty() {
        body.put_u8(0x0a);
        let mut len = service.len();
        while len >= 0x80 {
            body.put_u8(len as u8 | 0x80);
            len >>= 7;
        }
        body.put_u8(len as u8);
        body.put_slice(service.as_bytes());
    }
    let mut frame = BytesMut::with_capacity(5 + body.len());
    frame.put_u8(0);
    frame.put_u32(body.len() as u32);
    frame.put_slice(&body);
    frame.freeze()
}

/// A hyper executor that spawns tasks on the agent's `Env`.
#[derive(Clone, Debug)]
struct EnvExecutor(Env);

impl<F: Future<Output: Send + 'static> + Send + 'static> Executor<F> for EnvExecutor {
    fn execute(&self, work: F) {
        self.0.spawn("gRPC probe", work).detach();
    }
}
