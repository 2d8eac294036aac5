//! Computes the plan of a drain within the console's budget.

use crate::{
    api::{Api, REQUEST_TIMEOUT, timed_out},
    budget::Charge,
    context::Context,
    error::{Error, Result},
};
use futures::{
    FutureExt,
    future::{BoxFuture, Fuse, FusedFuture},
};
use http::{Request, Response};
use kube::{Client, client::Body};
use luthier_env::Env;
use luthier_sched_kube::DrainPlan;
use std::sync::{Arc, Weak};

/// The estimated memory of typed objects for each byte of their JSON.
const TYPED_BYTES_PER_BYTE: usize = 4;

pub(super) async fn plan(cx: &Context, node: &str) -> Result<DrainPlan> {
    let permit = cx.shared.previews.clone().acquire_owned().await;
    let api = Arc::new(cx.api.clone());
    let memory = Arc::new(cx.memory.share.charge());
    let client = charging_client(Arc::downgrade(&api), Arc::downgrade(&memory));

    let env = api.env.clone();
    let profiles = cx.shared.profiles.clone().unwrap_or_default();
    let nodes = [node.to_owned()];
    let work = async move {
        let _held = (permit, memory);
        let plan = DrainPlan::read(&env, &client, &profiles, &nodes).await;
        plan.map_err(Error::from)
    };

    let mut running = Running {
        env: api.env.clone(),
        work: work.boxed().fuse(),
    };
    let plan = api.env.timeout(REQUEST_TIMEOUT, &mut running.work).await;
    plan.map_err(timed_out)?
}

/// A preview that continues if its page is closed. The planner's thread cannot be interrupted, so
/// its turn and its memory must stay taken.
struct Running {
    env: Env,
    work: Fuse<BoxFuture<'static, Result<DrainPlan>>>,
}

impl Drop for Running {
    fn drop(&mut self) {
        let work = std::mem::replace(&mut self.work, Fuse::terminated());
        if !work.is_terminated() {
            self.env.spawn("console/closed preview", work).detach();
        }
    }
}

/// Returns a client that charges each response before it is decoded, and fails without `api`.
fn charging_client(api: Weak<Api>, memory: Weak<Charge>) -> Client {
    let service = tower::service_fn(move |request: Request<Body>| {
        fetch(api.clone(), memory.clone(), request).boxed()
    });
    Client::new(service, "default")
}

async fn fetch(
    page: Weak<Api>,
    memory: Weak<Charge>,
    request: Request<Body>,
) -> Result<Response<Body>> {
    let closed = || Error::new(408, "the page was closed");
    let api = Api::clone(&*page.upgrade().ok_or_else(closed)?);
    let response = api.env.timeout(REQUEST_TIMEOUT, api.client.send(request));
    let (head, body) = response.await.map_err(timed_out)??.into_parts();
    // The planner reads whole lists, so only the budget limits their size.
    let body = api.collect_up_to(body, usize::MAX).await?;

    let memory = page.upgrade().and(memory.upgrade()).ok_or_else(closed)?;
    memory.add(TYPED_BYTES_PER_BYTE * body.len())?;
    Ok(Response::from_parts(head, Body::from(body)))
}
