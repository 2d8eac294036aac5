//! The client of one instance, which is cut when the instance dies.
//!
//! kube-runtime keeps running reconciles and cached objects in hash maps with random keys, so the
//! order of the requests that it sends at one instant differs between runs. In virtual time they
//! are therefore collected for one tick of the clock, and sent in an order that the seed
//! determines.

use super::Instance;
use crate::{
    faults::{BoxError, Origin},
    requests::Call,
};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use kube::{Client, client::Body};
use luthier_env::{MonotonicTime, Rng, lock};
use std::{
    collections::BTreeMap, future::pending, panic::resume_unwind, sync::Arc, task::Poll,
    time::Duration,
};
use tokio::sync::{mpsc, oneshot};

/// The payload with which a task of a dead instance unwinds.
pub(crate) const KILLED: &str = "the test killed the process of this task";

/// The resolution of tokio's timers.
const TICK: Duration = Duration::from_millis(1);
/// Writes of one kind to one object pass freely up to the burst, and then one in each interval.
const WRITE_BURST: u32 = 100;
const WRITE_INTERVAL: Duration = Duration::from_millis(200);
/// Beyond this many objects, those that are not being slowed are forgotten.
const MAX_PACED_OBJECTS: usize = 10_000;

/// A request whose caller waits for the response.
struct Outgoing {
    sent: MonotonicTime,
    call: Call,
    body: Bytes,
    request: Request<Body>,
    respond: oneshot::Sender<kube::Result<Response<Body>>>,
}

pub(super) fn open(instance: Arc<Instance>) -> Client {
    let namespace = instance.supervisor.client.default_namespace().to_owned();
    let (env, dead) = (instance.env.clone(), instance.dead.clone());
    // It is emptied at every tick, and each entry is a future of the program.
    let (outbox, queued) = mpsc::unbounded_channel();
    env.spawn("connection", dispatch(instance, queued)).detach();
    let service = tower::service_fn(move |request: Request<Body>| {
        let (env, dead, outbox) = (env.clone(), dead.clone(), outbox.clone());
        async move {
            let (parts, body) = request.into_parts();
            let body = body.collect_bytes().await?;
            let call = Call::new(&parts, &body);
            let is_watch = call.is_watch();
            let (respond, response) = oneshot::channel();
            // If the instance is dead, this drops `respond`.
            drop(outbox.send(Outgoing {
                sent: env.now(),
                call,
                request: Request::from_parts(parts, body.clone().into()),
                body,
                respond,
            }));
            // An error would make a dead instance run its error handling.
            let Some(response) = response.await.ok().filter(|_| !dead.is_cancelled()) else {
                return pending().await;
            };
            Ok::<_, BoxError>(response?.map(|body| {
                let mut frames = body.into_data_stream().map_ok(Frame::data);
                let mut dead = dead.cancelled().boxed();
                StreamBody::new(stream::poll_fn(move |cx| {
                    if dead.poll_unpin(cx).is_pending() {
                        return frames.poll_next_unpin(cx);
                    }
                    if is_watch {
                        end_current_task();
                    }
                    Poll::Pending
                }))
            }))
        }
    });
    Client::new(service, namespace)
}

/// Ends a task that the program spawned with tokio. There is no handle to abort it by, and a
/// `Controller` that lived on would still reconcile from its cache. The panic hook is not called.
fn end_current_task() {
    if cfg!(panic = "unwind") && tokio::task::try_id().is_some() {
        resume_unwind(Box::new(KILLED));
    }
}

async fn dispatch(instance: Arc<Instance>, mut queued: mpsc::UnboundedReceiver<Outgoing>) {
    let env = &instance.env;
    let mut rng = instance.delays.clone();
    let mut pacer = Pacer::default();
    while let Some(first) = queued.recv().await {
        lock(&instance.supervisor.ledger).has_sent_request = true;
        if !env.is_simulated() {
            send(&instance, first, Duration::ZERO, None);
            continue;
        }
        let mut waiting = vec![first];
        while !waiting.is_empty() {
            env.sleep(TICK).await;
            waiting.extend(std::iter::from_fn(|| queued.try_recv().ok()));
            // More requests of the present instant may follow.
            let now = env.now();
            let mut batch: Vec<_> = waiting.extract_if(.., |next| next.sent < now).collect();
            batch.sort_by_cached_key(|next| {
                let query = next.request.uri().query().unwrap_or_default();
                (
                    next.sent,
                    rng.fork(&format!("{} {query}", next.call)).next_u64(),
                )
            });
            for next in batch {
                let delay = jitter(&mut rng) + pacer.delay(&next.call, now);
                send(&instance, next, delay, Some(Rng::new(rng.next_u64())));
            }
        }
    }
}

/// Sends a request from a task of the instance, so that a kill ends it.
fn send(instance: &Arc<Instance>, mut next: Outgoing, delay: Duration, jitter: Option<Rng>) {
    let supervisor = &instance.supervisor;
    // An Event has the time of the system clock, and decides nothing.
    let body = if next.call.is_event() {
        &[]
    } else {
        &*next.body
    };
    supervisor
        .shared
        .transcribe(&supervisor.name, &next.call, body);

    next.request.extensions_mut().insert(Origin {
        instance: instance.clone(),
        jitter,
    });
    let client = supervisor.client.clone();
    let delay = (!delay.is_zero()).then(|| instance.env.sleep(delay));
    let exchange = async move {
        if let Some(delay) = delay {
            delay.await;
        }
        // The caller may have stopped waiting.
        drop(next.respond.send(client.send(next.request).await));
    };
    instance.env.spawn("request", exchange).detach();
}

/// Draws the delay of one message. The rare long ones let a response overtake a watch event.
pub(crate) fn jitter(rng: &mut Rng) -> Duration {
    let longest_ms = if rng.below(8) == 0 { 30 } else { 3 };
    Duration::from_millis(rng.below(longest_ms + 1))
}

/// A rate limiter for repeated writes. It holds the time at which each one's burst is restored.
#[derive(Default)]
struct Pacer(BTreeMap<String, MonotonicTime>);

impl Pacer {
    fn delay(&mut self, call: &Call, now: MonotonicTime) -> Duration {
        if !call.is_write() || call.info.name.is_empty() {
            return Duration::ZERO;
        }
        if self.0.len() >= MAX_PACED_OBJECTS {
            self.0.retain(|_, restored| *restored > now);
        }
        let restored = self.0.entry(call.to_string()).or_insert(now);
        *restored = (*restored).max(now) + WRITE_INTERVAL;
        (*restored - now).saturating_sub(WRITE_INTERVAL * WRITE_BURST)
    }
}
