//! gRPC health probes.
//!
//! Source: `pkg/probe/grpc/grpc.go`.

use super::{CheckError, Origin, authority, check_error};
use bytes::{BufMut, Bytes, BytesMut};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, rt::Executor};
use hyper_util::rt::TokioIo;
use luthier_env::Env;
use std::time::Duration;

const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// Calls `grpc.health.v1.Health/Check`, and succeeds if the status is `SERVING`.
pub(super) async fn grpc(
    origin: &Origin<'_>,
    service: &str,
    host: &str,
    port: u16,
    timeout: Duration,
) -> Result<(), CheckError> {
    let host = origin.host(host);
    let address = authority(&host, port);
    let deadline = origin.env.now() + timeout;
    let stream = origin
        .dial_within(&host, port, timeout)
        .await
        .map_err(|e| {
            let failure =
                format!("timeout: failed to connect service {address:?} within {timeout:?}");
            check_error(format!("{failure}: {e}"))
        })?;

    let call = async {
        if !origin.has_sockets {
            return Ok(()); // connecting counts as success
        }
        let spawn = EnvExecutor(origin.env.clone());
        let (mut send, connection) =
            hyper::client::conn::http2::handshake(spawn, TokioIo::new(stream))
                .await
                .map_err(rpc_error)?;
        let drive = async {
            let _ = connection.await; // the request reports any error
            std::future::pending().await
        };
        luthier_env::select! {
            response = check(&mut send, service, &address) => response,
            never = drive => never,
        }
    };
    let responded = origin.env.timeout(deadline - origin.env.now(), call).await;
    responded.map_err(|_| {
        check_error(format!(
            "timeout: health rpc did not complete within {timeout:?}"
        ))
    })?
}

fn rpc_error(why: impl std::fmt::Display) -> CheckError {
    check_error(format!("error: health rpc probe failed: {why}"))
}

async fn check(
    send: &mut hyper::client::conn::http2::SendRequest<Full<Bytes>>,
    service: &str,
    address: &str,
) -> Result<(), CheckError> {
    let request = Request::post(format!("http://{address}/grpc.health.v1.Health/Check"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("user-agent", "kube-probe/1.36")
        .body(Full::new(encode_request(service)))
        .map_err(check_error)?;
    let response = send.send_request(request).await.map_err(rpc_error)?;
    let (head, body) = response.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
    let body = body.map_err(rpc_error)?;

    // A response without a message has its status in the headers.
    let trailers = body.trailers().unwrap_or(&head.headers).clone();
    let text = |name: &str| trailers.get(name).and_then(|value| value.to_str().ok());
    let message = text("grpc-message").unwrap_or_default();
    match text("grpc-status") {
        Some("0") => serving_status(&body.to_bytes()),
        Some("12") => Err(check_error(format!(
            "error: this server does not implement the grpc health protocol \
             (grpc.health.v1.Health): {message}"
        ))),
        Some(code) => Err(rpc_error(format!("code = {code} desc = {message}"))),
        None => Err(rpc_error(format!(
            "HTTP status {} without a gRPC status",
            head.status
        ))),
    }
}

/// Succeeds if a frame has a `HealthCheckResponse` with the status `SERVING`.
fn serving_status(frame: &[u8]) -> Result<(), CheckError> {
    // After the 5-byte frame header comes field 1 (status) as a varint, unless it is 0.
    let status = match frame.get(5..7) {
        Some([0x08, 1]) => return Ok(()),
        Some([0x08, 2]) => "NOT_SERVING",
        Some([0x08, 3]) => "SERVICE_UNKNOWN",
        _ => "UNKNOWN",
    };
    Err(check_error(format!(
        "service unhealthy (responded with {status:?})"
    )))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_status_serving_succeeds() {
        assert_eq!(serving_status(&[0, 0, 0, 0, 2, 0x08, 1]), Ok(()));
        for (frame, status) in [
            (&[0, 0, 0, 0, 2, 0x08, 2][..], "NOT_SERVING"),
            (&[0; 5], "UNKNOWN"),
        ] {
            let expected = format!("service unhealthy (responded with \"{status}\")");
            assert_eq!(serving_status(frame), Err(CheckError(expected)));
        }
    }
}
