//! A control plane without workloads: the kinds that it keeps, and the calls that contradict it.

use super::{Builder, components::LEASE_DURATION};
use crate::{Error, ErrorKind};
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Patch, PatchParams};
use luthier_apiserver::{ApiServer, Identity};
use luthier_env::Env;
use luthier_object::kinds::{BUILTIN, Kind};
use serde_json::json;

/// The groups that are served whole.
const KEPT_GROUPS: [&str; 8] = [
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "authentication.k8s.io",
    "authorization.k8s.io",
    "coordination.k8s.io",
    "events.k8s.io",
    "flowcontrol.apiserver.k8s.io",
    "rbac.authorization.k8s.io",
];

const KEPT_CORE_KINDS: [&str; 5] = [
    "configmaps",
    "events",
    "namespaces",
    "secrets",
    "serviceaccounts",
];

/// The ConfigMap in `kube-system` that marks the store of an aggregated server.
const AGGREGATED_MARK: &str = "luthier-aggregated";

/// The Secret in `kube-system` by which a replica finds out whether it has the others' key.
const KEY_PROOF: &str = "luthier-key-proof";

impl Builder {
    /// Makes this a server of your own kinds, without pods, nodes, Services or other workloads.
    ///
    /// It keeps namespaces, RBAC, Secrets, ConfigMaps, events, service accounts, Leases,
    /// CustomResourceDefinitions, admission and flow control, with the controllers that need no
    /// more: among them the garbage collector and the namespace controller. The features `server`
    /// and `controllers` are enough for it. See `docs/sdk/own-api.md`.
    ///
    /// With [`with_store`](Self::with_store), other servers may share the store. So the controllers
    /// and your loops then run on an elected one, also without
    /// [`with_election`](Self::with_election).
    ///
    /// [`start`](Self::start) rejects the calls that concern workloads, such as `with_scheduler`,
    /// and a store that holds any.
    ///
    /// ```
    /// use k8s_openapi::api::core::v1::{Pod, Secret};
    /// use kube::Api;
    /// use luthier::cluster::{ControlPlane, Env};
    ///
    /// # tokio::runtime::Builder::new_current_thread().enable_time()
    /// #     .start_paused(true).build().unwrap().block_on(async {
    /// let builder = ControlPlane::builder(Env::simulated(1)).without_workloads();
    /// let server = builder.start().await.unwrap();
    ///
    /// let all = Default::default();
    /// assert!(Api::<Secret>::all(server.admin()).list(&all).await.is_ok());
    /// assert!(Api::<Pod>::all(server.admin()).list(&all).await.is_err());
    /// # });
    /// ```
    pub fn without_workloads(mut self) -> Self {
        self.scope = self.scope.max(Scope::OwnKinds);
        self
    }

    /// Makes this an aggregated API server, to which the cluster of `host` passes the requests for
    /// your kinds. It implies [`without_workloads`](Self::without_workloads), and needs
    /// [`listen`](Self::listen). `docs/sdk/own-api.md` has the APIService and the roles.
    ///
    /// # Guarantees
    /// - Only the cluster's front proxy can name a user in headers. Its CA, names and headers are
    ///   read from the ConfigMap `extension-apiserver-authentication`, and again every 10 s.
    /// - The cluster authorizes each request by a SubjectAccessReview, whose result counts for 10 s.
    ///   This server's own roles grant a user nothing. Members of `system:masters` and the three
    ///   health checks need no review.
    /// - Your objects are created only in namespaces that the cluster has, and is not deleting.
    ///
    /// # Caveats
    /// No built-in controller runs here, since the cluster's collect your objects. The cluster's
    /// admission webhooks, policies and quotas do not apply to them.
    #[cfg(feature = "server")]
    pub fn aggregated_by(mut self, host: kube::Client) -> Self {
        if self.scope == Scope::Aggregated {
            return self.reject("`aggregated_by` was called twice: call it once");
        }
        self.scope = Scope::Aggregated;
        let needs_port = (
            "`aggregated_by`".into(),
            crate::server::options::Requirement::Listen,
        );
        self.server.requirements.push(needs_port);
        self.with_api(|api| api.with_delegation(host))
    }

    /// Rejects the calls that contradict the scope, and switches off what is outside it.
    pub(super) fn apply_scope(&mut self) -> Result<(), Error> {
        if self.scope == Scope::Cluster {
            return Ok(());
        }
        if let Some(call) = self.call_outside_scope() {
            return Err(self.scope.conflict(call));
        }

        #[cfg(feature = "scheduler")]
        self.components.disable_scheduler();
        // This server's collector would take the owners in the host for deleted.
        #[cfg(feature = "server")]
        if self.scope == Scope::Aggregated {
            self.components.disable_controllers();
        }

        #[cfg(feature = "server")]
        let has_own_holder = self.server.data.is_some();
        #[cfg(not(feature = "server"))]
        let has_own_holder = false;
        if self.store.is_some() && !has_own_holder {
            let holder = format!("replica_{}", self.env.fresh_rng("replica").uuid());
            let election = &mut self.components.election;
            election.get_or_insert((holder, LEASE_DURATION));
            self.is_stateless_replica = true;
        }
        Ok(())
    }

    fn call_outside_scope(&self) -> Option<&'static str> {
        let components = &self.components;
        #[cfg(feature = "server")]
        let server = &self.server;
        let calls = [
            ("with_whole_pods", components.has_whole_pods),
            ("with_packing", components.packing.is_some()),
            #[cfg(feature = "scheduler")]
            ("with_scheduler", components.scheduler.given.is_some()),
            #[cfg(feature = "server")]
            (
                "with_controllers",
                self.scope == Scope::Aggregated && components.controllers.given.is_some(),
            ),
            #[cfg(feature = "server")]
            ("with_cluster_cidr", !server.cluster_cidrs.is_empty()),
            #[cfg(feature = "server")]
            ("with_cluster_domain", server.domain.is_some()),
            #[cfg(feature = "server")]
            ("with_cluster_network", server.network.is_some()),
            #[cfg(feature = "server")]
            ("with_service_cidr", !server.service_cidrs.is_empty()),
            #[cfg(feature = "server")]
            ("with_service_node_port_range", server.node_ports.is_some()),
        ];
        let mut made = calls.into_iter().filter(|(_, is_made)| *is_made);
        made.next().map(|(call, _)| call)
    }

    /// Rejects a controller that is selected by name and lacks a kind, and a store with workloads.
    pub(super) fn check_scope(&self, api: &ApiServer) -> Result<(), Error> {
        if self.scope == Scope::Cluster {
            return Ok(());
        }
        if let Some(options) = &self.components.controllers.given {
            for name in luthier_controllers::names().filter(|name| options.is_enabled(name)) {
                if let Some(kind) = options.missing_kind(name) {
                    let text = format!(
                        "the controller {name} needs {kind}, which `without_workloads` does not \
                         serve: remove it from `with_controllers`"
                    );
                    return Err(Error::message(ErrorKind::Config, text));
                }
            }
        }
        check_store(api)
    }
}

/// The extent of a control plane's API. Each is narrower than those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    #[default]
    Cluster,
    OwnKinds,
    #[cfg(feature = "server")]
    Aggregated,
}

impl Scope {
    /// Returns the error for the method `call`, which needs a wider scope.
    pub(crate) fn conflict(self, call: &str) -> Error {
        let own = match self {
            #[cfg(feature = "server")]
            Self::Aggregated => "aggregated_by",
            _ => "without_workloads",
        };
        let text = format!("`{call}` conflicts with `{own}`: remove one of them");
        Error::message(ErrorKind::Config, text)
    }

    /// Marks the store of an aggregated server, and keeps a collector away from such a store. It
    /// would not find the owners that are in the host, and delete their objects.
    pub(super) async fn guard_aggregated_store(
        self,
        api: &ApiServer,
        has_controllers: bool,
    ) -> Result<(), Error> {
        let view = api.server().view();
        let mark = view.get("", "configmaps", "kube-system", AGGREGATED_MARK);
        if mark.is_some() && has_controllers {
            let text = format!(
                "the store is that of an aggregated server, whose objects may have owners in its \
                 cluster: call `aggregated_by`. To let this server's collector delete those \
                 objects, start once `without_controllers`, and delete the ConfigMap \
                 kube-system/{AGGREGATED_MARK}"
            );
            return Err(Error::message(ErrorKind::Config, text));
        }
        #[cfg(feature = "server")]
        if mark.is_none() && self == Scope::Aggregated {
            mark_aggregated(api).await?;
        }
        Ok(())
    }
}

#[cfg(feature = "server")]
async fn mark_aggregated(api: &ApiServer) -> Result<(), Error> {
    use k8s_openapi::api::core::v1::ConfigMap;

    let mut mark = ConfigMap::default();
    mark.metadata.name = Some(AGGREGATED_MARK.to_owned());
    let maps = kube::Api::namespaced(api.client(Identity::admin()), "kube-system");
    match maps.create(&Default::default(), &mark).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()), // by another replica
        Err(error) => Err(Error::caused(ErrorKind::Request, &error)),
    }
}

/// Rejects a replica that cannot read the Secrets of the others, and would write its own with
/// another key. Each start writes the proof again, so it has the newest key.
pub(super) async fn check_secrets_key(env: &Env, api: &ApiServer) -> Result<(), Error> {
    let secrets = kube::Api::<Secret>::namespaced(api.client(Identity::admin()), "kube-system");
    match secrets.get_opt(KEY_PROOF).await {
        Ok(_) => {}
        Err(kube::Error::Api(status)) if status.code == 500 => {
            let text = format!(
                "this replica cannot read the Secrets of the others ({}): pass their key to \
                 `with_encryptor`. If it is lost, delete the store's key \
                 /registry/core/secrets/kube-system/{KEY_PROOF}",
                status.message
            );
            return Err(Error::message(ErrorKind::Config, text));
        }
        Err(error) => return Err(Error::caused(ErrorKind::Request, &error)),
    }

    let proof = Patch::Apply(json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": { "name": KEY_PROOF },
        "stringData": { "start": env.fresh_rng("key proof").uuid() },
    }));
    let params = PatchParams::apply("luthier").force();
    // Not fatal: a webhook that these replicas serve would keep the first of them from starting.
    if let Err(error) = secrets.patch(KEY_PROOF, &params, &proof).await {
        warn!("cannot write the Secret {KEY_PROOF}, so a wrong key may go unnoticed: {error}");
    }
    Ok(())
}

/// Returns whether a server without workloads serves a built-in kind.
pub(super) fn is_kept(group: &str, plural: &str) -> bool {
    KEPT_GROUPS.contains(&group) || group.is_empty() && KEPT_CORE_KINDS.contains(&plural)
}

/// Rejects a store with objects that this server would abandon. They would outlive their namespace,
/// and nodes would lose their control plane. Other objects that are not served just stay.
fn check_store(api: &ApiServer) -> Result<(), Error> {
    let view = api.server().view();
    let hidden = BUILTIN
        .iter()
        .filter(|kind| !is_kept(&kind.group, &kind.plural))
        .filter(|kind| kind.namespaced || matches!(&*kind.plural, "nodes" | "persistentvolumes"));

    for kind in hidden {
        let mut objects = view.resource(&kind.group, &kind.plural).iter();
        if let Some(object) = objects.find(|object| !is_initial(kind, object.key())) {
            let text = format!(
                "the store holds the {} {}, which a server without workloads would abandon: use \
                 another store, or delete the workloads and nodes through a server that has them",
                kind.kind,
                object.key()
            );
            return Err(Error::message(ErrorKind::Config, text));
        }
    }
    Ok(())
}

/// Returns whether an object is one that every cluster creates again if it is deleted.
fn is_initial(kind: &Kind, key: &str) -> bool {
    matches!(
        (&*kind.plural, key),
        (
            "services" | "endpoints" | "endpointslices",
            "default/kubernetes"
        ) | ("services", "kube-system/kube-dns")
    )
}
