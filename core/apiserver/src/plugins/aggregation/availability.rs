//! Checks each aggregated API, keeps its discovery document, and writes its condition `Available`.
//!
//! Source: `k8s.io/kube-aggregator/pkg/controllers/status/remote/remote_available_controller.go`.

use super::{Aggregator, Backend, COLLECTION, PATH, discovery};
use crate::{
    builtin::maintained::{Condition, changed, watch},
    dial::{Address, Unresolved},
    extend::Context,
    registry::Call,
    storage::{Scope, key_of},
};
use futures::{
    FutureExt, StreamExt,
    future::{AbortHandle, abortable, select_ok},
    stream::FuturesUnordered,
};
use luthier_env::{Backoff, Impact};
use luthier_object::{status::Result, tree::Tree};
use std::{sync::Arc, time::Duration};

const CHECK_INTERVAL: Duration = Duration::from_secs(30);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The requests of one check of a Service with several endpoints. One success is enough.
const ATTEMPTS: usize = 5;

/// The addresses of a backend; none for one in this process.
type Addresses = std::result::Result<Vec<Address>, Unresolved>;

impl Aggregator {
    /// Runs one loop for each backend, so that a slow one does not delay the others.
    pub(super) async fn check_all(&self, cx: &Arc<Context>) {
        let mut running: Vec<(Arc<Backend>, AbortHandle)> = Vec::new();
        let mut loops = FuturesUnordered::new();
        loop {
            let watchers = watch(cx, &[(COLLECTION, Scope::All)]);
            let backends = self.services(cx).backends.clone();
            for (_, handle) in running.extract_if(.., |(old, _)| {
                !backends.iter().any(|new| Arc::ptr_eq(old, new))
            }) {
                handle.abort();
            }
            for backend in backends {
                if !running.iter().any(|(old, _)| Arc::ptr_eq(old, &backend)) {
                    let (work, handle) =
                        abortable(self.check_repeatedly(cx, backend.clone()).boxed());
                    loops.push(work);
                    running.push((backend, handle));
                }
            }
            luthier_env::select! {
                () = changed(&watchers) => {}
                Some(_) = loops.next() => {}
            }
        }
    }

    /// A change of the condition starts no check, or servers that disagree would write without pause.
    async fn check_repeatedly(&self, cx: &Arc<Context>, backend: Arc<Backend>) {
        let health = cx.env.check("apiservice", backend.name(), Impact::Advisory);
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        loop {
            let addresses = self.addresses(cx, &backend);
            let condition = self.check(cx, &backend, &addresses).await;
            let fault = (!condition.is_true).then(|| condition.message.clone());
            backend.state().fault.clone_from(&fault);
            let unwritten = write(cx, &backend.name(), &condition).await.err();
            let mut delay = CHECK_INTERVAL;
            if let Some(fault) = fault.or(unwritten.map(|status| status.message)) {
                health.failed(fault);
                delay = backoff.next_delay();
            } else {
                health.passed();
                backoff.reset();
            }
            if cx
                .env
                .timeout(delay, self.moved(cx, &backend, &addresses))
                .await
                .is_ok()
            {
                backoff.reset();
            }
        }
    }

    fn addresses(&self, cx: &Context, backend: &Backend) -> Addresses {
        match &backend.target {
            Ok(target) if self.dialer.is_local(target) => Ok(Vec::new()),
            Ok(target) => self.dialer.resolve(cx, target).map_err(|mut why| {
                if let ("ServiceNotFound", Some((namespace, name))) = (why.reason, &target.service)
                {
                    why.message = format!("service/{name} in {namespace:?} is not present");
                }
                why
            }),
            Err(why) => Err(Unresolved {
                reason: "ServiceNotFound",
                message: why.clone(),
            }),
        }
    }

    /// Waits until the addresses of a backend differ from `known`.
    async fn moved(&self, cx: &Context, backend: &Backend, known: &Addresses) {
        let Some((namespace, name)) = backend
            .target
            .as_ref()
            .ok()
            .and_then(|target| target.service.as_ref())
        else {
            return std::future::pending().await;
        };
        let watchers = watch(
            cx,
            &[
                ("/services", Scope::Object(key_of(namespace, name).into())),
                (
                    "discovery.k8s.io/endpointslices",
                    Scope::Namespace(namespace.as_str().into()),
                ),
            ],
        );
        while self.addresses(cx, backend) == *known {
            changed(&watchers).await;
        }
    }

    async fn check(&self, cx: &Context, backend: &Backend, addresses: &Addresses) -> Condition {
        let path = format!("/{}", backend.path());
        let (document, reason, message) = match addresses {
            Err(why) => (None, why.reason, why.message.clone()),
            Ok(addresses) => {
                let attempts = if addresses.len() > 1 { ATTEMPTS } else { 1 };
                match select_ok((0..attempts).map(|_| self.fetch(cx, backend, &path).boxed())).await
                {
                    Ok((document, _)) => (Some(document), "Passed", "all checks passed".into()),
                    Err(why) => (
                        None,
                        "FailedDiscoveryCheck",
                        format!("failing or missing response: {why}"),
                    ),
                }
            }
        };
        let resources = document
            .as_ref()
            .and_then(|document| discovery::convert(document));
        let known = &mut backend.state().discovery;
        known.is_current = resources.is_some();
        if let Some(resources) = resources {
            known.resources = resources.into();
        }
        Condition {
            kind: "Available",
            is_true: document.is_some(),
            reason,
            message,
        }
    }
}

async fn write(cx: &Arc<Context>, name: &str, condition: &Condition) -> Result<()> {
    let cached = cx
        .view()
        .collection(COLLECTION)
        .get_key(name)
        .map(|object| object.tree());
    if cached.is_some_and(|mut object| condition.set(cx, &mut object)) {
        let call = Call::internal(cx, "update", PATH, "status", "", name)?;
        let change = |object: &mut Tree| {
            condition.set(cx, object);
            call.resource.normalize(object)
        };
        call.update(&change).await?;
    }
    Ok(())
}
