//! API aggregation: an APIService with a Service hands one group and version to another server.
//!
//! Source: `k8s.io/kube-aggregator/pkg/apiserver/handler_proxy.go`.

mod availability;
mod discovery;
mod front_proxy;
mod openapi;
mod proxy;
mod registration;

pub(crate) use discovery::{Group, Remote};
pub(crate) use front_proxy::FrontProxy;

use crate::{
    builtin::{
        apiregistration::GROUP,
        maintained::{Path, maintain},
    },
    dial::{Dialer, Target},
    extend::{Context, Extensions},
    request::Info,
    storage::{Derived, Object, Scope},
    validation::Field,
};
use bytes::Bytes;
use luthier_core::MetricSet;
use luthier_env::lock;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

const PATH: Path = (GROUP, "v1", "apiservices");
const COLLECTION: &str = "apiregistration.k8s.io/apiservices";
/// The limits of a discovery or OpenAPI document of another server.
const DOCUMENT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_DOCUMENT_BYTES: usize = 16 << 20;

/// The aggregated APIs of one server.
pub(crate) struct Aggregator {
    dialer: Arc<Dialer>,
    front_proxy: Option<FrontProxy>,
    /// Whether APIServices are served. If not, stored ones have no effect.
    is_enabled: bool,
    services: Derived<Services>,
}

/// All APIServices.
struct Services {
    by_name: BTreeMap<Arc<str>, Service>,
    backends: Vec<Arc<Backend>>,
}

#[derive(Clone)]
struct Service {
    object: Arc<Object>,
    /// Of the group and of the version.
    priorities: (i64, i64),
    /// Whether the condition `Available` is that of a local API.
    is_marked_local: bool,
    backend: Option<Arc<Backend>>,
}

/// The server of one group and version. It is replaced when its address or its trust changes.
pub(crate) struct Backend {
    group: String,
    version: String,
    target: Result<Target, String>,
    state: Mutex<State>,
}

/// The results of this server's own requests to a backend.
#[derive(Default)]
struct State {
    /// The cause for which the last check failed. Before the first, that in the stored condition.
    fault: Option<String>,
    discovery: Remote,
    openapi: openapi::Documents,
}

pub(crate) fn install(
    extensions: &mut Extensions,
    dialer: Arc<Dialer>,
    front_proxy: Option<FrontProxy>,
) -> Arc<Aggregator> {
    let is_enabled = extensions.enabled.resource(GROUP, PATH.1, PATH.2).is_some();
    let aggregator = Arc::new(Aggregator {
        dialer,
        front_proxy,
        is_enabled,
        services: Derived::default(),
    });
    let checker = aggregator.clone();
    extensions.add_task(async move |cx| checker.check_all(&cx).await);
    aggregator
}

impl Aggregator {
    /// Starts to maintain the local APIServices and the ConfigMap for other servers.
    pub(crate) async fn start(self: &Arc<Self>, cx: &Arc<Context>) {
        if self.is_enabled {
            let watched = vec![
                (COLLECTION, Scope::All),
                (registration::DEFINITIONS, Scope::All),
            ];
            let this = self.clone();
            let plan =
                move |cx: &Context, is_first| registration::plan(cx, &this.services(cx), is_first);
            maintain(cx, "local APIServices", watched, Box::new(plan)).await;
        }
        if let Some(front_proxy) = &self.front_proxy {
            front_proxy.publish(cx).await;
        }
    }

    /// Returns the server to which a request is passed on.
    pub(crate) fn backend(&self, cx: &Context, info: &Info) -> Option<Arc<Backend>> {
        let (group, version) = if info.is_resource {
            (&*info.group, &*info.version)
        } else {
            // Nothing below a version is passed on as a non-resource request: the backend might
            // read it as one for a resource, which was not authorized.
            let path = info
                .path
                .strip_prefix("/openapi/v3")
                .unwrap_or(&info.path)
                .strip_prefix("/apis/")?;
            path.strip_suffix('/').unwrap_or(path).split_once('/')?
        };
        if group.is_empty() {
            return None;
        }
        let services = self.services(cx);
        services
            .backends
            .iter()
            .find(|backend| backend.group == group && backend.version == version)
            .cloned()
    }

    pub(crate) fn export(&self, cx: &Context, set: MetricSet) -> MetricSet {
        let services = self.services(cx);
        let samples = services.by_name.iter().map(|(name, service)| {
            let is_down = service
                .backend
                .as_ref()
                .is_some_and(|backend| backend.state().fault.is_some());
            ([("name", &**name)], f64::from(is_down))
        });
        set.with_gauge(
            "aggregator_unavailable_apiservice",
            "1 if an APIService is not available",
            samples,
        )
    }

    fn services(&self, cx: &Context) -> Arc<Services> {
        let view = cx.view();
        self.services.get(&view, &[COLLECTION], |previous| {
            let objects = view
                .collection(COLLECTION)
                .iter()
                .filter(|_| self.is_enabled);
            let by_name = BTreeMap::from_iter(objects.map(|object| {
                let service = match previous.and_then(|previous| previous.by_name.get(object.key()))
                {
                    Some(old) if Arc::ptr_eq(&old.object, object) => old.clone(),
                    old => Service::read(object, old),
                };
                (object.key().clone(), service)
            }));
            let backends = by_name
                .values()
                .filter_map(|service| service.backend.clone())
                .collect();
            Services { by_name, backends }
        })
    }

    /// Returns the address of a backend with this server's client certificate.
    fn target(&self, cx: &Context, backend: &Backend) -> Result<Target, String> {
        let target = backend.target.clone()?;
        let Some(front_proxy) = &self.front_proxy else {
            return Ok(target);
        };
        match front_proxy.credentials(&cx.env)? {
            Some(credentials) => Ok(target.with_credentials(credentials)),
            None => Ok(target),
        }
    }

    /// Reads a document in the server's own name. No redirect is followed, because any other
    /// aggregated server would honour that name too.
    async fn fetch(&self, cx: &Context, backend: &Backend, path: &str) -> Result<Bytes, String> {
        let target = self
            .target(cx, backend)?
            .with_path(path)
            .without_redirects()
            .with_header("x-remote-user", "system:kube-aggregator")
            .with_header("x-remote-group", "system:masters");
        self.dialer
            .get(cx, &target, DOCUMENT_TIMEOUT, MAX_DOCUMENT_BYTES)
            .await
    }
}

impl Service {
    fn read(object: &Arc<Object>, old: Option<&Self>) -> Self {
        let tree = object.tree();
        let root = Field::root(&tree);
        let spec = Field::root(&tree).peek("spec");
        let condition = root
            .peek("status.conditions")
            .each()
            .find(|item| item.get("type").is("Available"));
        let available = condition.filter(|condition| condition.get("status").is("True"));
        let group = spec.get("group").text().into_owned();
        // These two groups stay local, so that an APIService or its Service can be repaired.
        let is_remote = spec.get("service").exists() && !["", GROUP].contains(&&*group);
        let backend = spec.position().1.filter(|_| is_remote).map(|at| {
            let mut target = Target::from_client_config(&tree, at);
            if spec.get("insecureSkipTLSVerify").flag() {
                target = target.map(Target::without_verification);
            }
            let kept = old
                .filter(|old| old.object.uid() == object.uid())
                .and_then(|old| old.backend.clone());
            kept.filter(|kept| kept.target == target)
                .unwrap_or_else(|| {
                    let cause = condition
                        .map_or("it has not been checked yet".into(), |condition| {
                            condition.peek("message").text()
                        });
                    let state = State {
                        fault: available.is_none().then(|| cause.into_owned()),
                        ..State::default()
                    };
                    Arc::new(Backend {
                        group,
                        version: spec.get("version").text().into_owned(),
                        target,
                        state: Mutex::new(state),
                    })
                })
        });
        Self {
            object: object.clone(),
            priorities: (
                spec.get("groupPriorityMinimum").int(),
                spec.get("versionPriority").int(),
            ),
            is_marked_local: available.is_some_and(|condition| condition.get("reason").is("Local")),
            backend,
        }
    }
}

impl Backend {
    /// Returns the name of the APIService.
    pub(crate) fn name(&self) -> String {
        format!("{}.{}", self.version, self.group)
    }

    /// Returns `apis/GROUP/VERSION`.
    fn path(&self) -> String {
        format!("apis/{}/{}", self.group, self.version)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}
