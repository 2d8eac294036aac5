//! Long responses: one JSON message a line, which `assets/stream.js` reads.

use crate::{
    error::{Error, Result},
    response::{self, Response},
    session::Session,
};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream};
use maud::Markup;
use serde_json::{Value, json};
use std::{future::ready, sync::Arc, time::Duration};
use tokio::sync::mpsc;

/// The interval at which a stream proves to be alive, and its credentials are checked again.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// The sending end of a stream. It holds one message, so a slow browser slows its producer.
#[derive(Clone)]
pub(crate) struct Output(mpsc::Sender<Bytes>);

impl Output {
    pub(crate) async fn send(&self, message: Value) {
        // The response owns both ends, so the receiver outlives every call.
        let _ = self.0.send(format!("{message}\n").into()).await;
    }

    pub(crate) async fn html(&self, markup: &Markup) {
        self.send(json!({ "html": markup.0 })).await;
    }
}

/// Responds with the messages of `produce`, and lastly with its result. The producer runs inside
/// the body, so it stops when the browser leaves.
pub(crate) fn respond(
    session: Arc<Session>,
    produce: impl FnOnce(Output) -> BoxFuture<'static, Result<String>>,
) -> Result<Response> {
    let permit = session.streams.clone().try_acquire_owned();
    let permit = permit.map_err(|_| Error::new(429, "too many pages are open: close some"))?;
    let (sender, mut receiver) = mpsc::channel(1);
    let output = Output(sender);
    let producer = produce(output.clone());
    let work = async move {
        let _permit = permit;
        let ended = || Err(Error::new(401, "The session has ended."));
        let result = luthier_env::select! {
            () = session.ended.cancelled() => ended(),
            () = heartbeat(&session, &output) => ended(),
            result = producer => result,
        };
        let last = match result {
            Ok(message) => json!({ "code": 200, "message": message }),
            Err(error) => json!({ "code": error.code, "message": error.message }),
        };
        output.send(json!({ "end": last })).await;
    };
    let work = work.into_stream().filter_map(|()| ready(None));
    let lines = stream::poll_fn(move |cx| receiver.poll_recv(cx));
    Ok(response::streamed(
        "application/x-ndjson",
        stream::select(lines, work).boxed(),
    ))
}

/// Returns when the session or its credentials are no longer valid.
async fn heartbeat(session: &Session, output: &Output) {
    while session.is_valid() {
        session.touch();
        output.send(json!({})).await;
        let env = &session.api.env;
        env.sleep(HEARTBEAT_INTERVAL).await;
        let checked = env.timeout(HEARTBEAT_INTERVAL, session.api.user()).await;
        if let Ok(Err(Error { code: 401, .. })) = checked {
            session.ended.cancel();
        }
    }
}
