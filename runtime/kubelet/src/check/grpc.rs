use super::{Origin, Refused, refused};
use bytes::{BufMut, Bytes, BytesMut};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, rt::Executor};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::GRPCAction;
use luthier_env::Env;
use std::time::Duration;

const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// Asks a server by the gRPC health checking protocol (`grpc.health.v1.Health/Check`) whether it serves.
pub(crate) async fn grpc(
    origin: &Origin<'_>,
    at: &GRPCAction,
    limit: Duration,
) -> Result<(), Refused> {
    let agent = origin.agent;
    let port = u16::try_from(at.port).map_err(refused)?;
    let ask = async {
        let stream = origin.dial(&origin.host(None), port).await?;
        if agent.env.is_simulated() {
            return Ok(()); // simulated servers speak HTTP/1 at most: that they answer must do
        }
        let spawn = OnEnv(agent.env.clone());
        let (mut send, connection) =
            hyper::client::conn::http2::handshake(spawn, TokioIo::new(stream))
                .await
                .map_err(refused)?;
        let drive = async {
            let _ = connection.await; // the request reports what went wrong
            std::future::pending().await
        };
        luthier_env::select! {
            answer = check(&mut send, at, port) => answer,
            never = drive => never,
        }
    };
    agent.env.timeout(limit, ask).await.map_err(refused)?
}

async fn check(
    send: &mut hyper::client::conn::http2::SendRequest<Full<Bytes>>,
    at: &GRPCAction,
    port: u16,
) -> Result<(), Refused> {
    let service = at.service.as_deref().unwrap_or_default();
    let request = Request::post(format!(
        "http://localhost:{port}/grpc.health.v1.Health/Check"
    ))
    .header("content-type", "application/grpc")
    .header("te", "trailers")
    .header("user-agent", "kube-probe/1.36")
    .body(Full::new(message(service)))
    .map_err(refused)?;
    let answer = send.send_request(request).await.map_err(refused)?;
    let (head, body) = answer.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
    let body = body.map_err(refused)?;
    // A response without a message has its status in the headers.
    let code = body.trailers().unwrap_or(&head.headers).get("grpc-status");
    let code = code.and_then(|code| code.to_str().ok()?.parse::<u32>().ok());
    let data = body.to_bytes();
    // a frame's head of 5 bytes, then field 1 (status) as a varint: 1 is SERVING
    match (code.unwrap_or(0), data.get(5..7)) {
        (0, Some([0x08, 1])) => Ok(()),
        (0, _) => Err(refused("service unhealthy")),
        (12, _) => Err(refused(
            "this server does not implement the grpc health protocol",
        )),
        (code, _) => Err(refused(format!("grpc status {code}"))),
    }
}

/// A frame with a HealthCheckRequest: field 1 is the service's name.
fn message(service: &str) -> Bytes {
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

#[derive(Clone, Debug)]
struct OnEnv(Env);

impl<F: Future<Output: Send + 'static> + Send + 'static> Executor<F> for OnEnv {
    fn execute(&self, work: F) {
        self.0.spawn("gRPC probe", work).detach();
    }
}
