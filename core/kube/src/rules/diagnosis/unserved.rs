//! The Ingresses and load balancers that the API has accepted and nothing serves.
//!
//! An address in the status is the only sign of service that all controllers give.

use crate::conditions;
use k8s_openapi::{
    api::{
        core::v1::{Node, Service},
        networking::v1::{Ingress, IngressClass},
    },
    apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta},
    jiff::Timestamp,
};
use kube::ResourceExt;
use std::time::Duration;

/// The annotation of a Node that announces the addresses of the load balancer pool.
pub const ANNOUNCER_ANNOTATION: &str = "luthier/announces-load-balancers";
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";

/// The time for a class to follow an Ingress of the same manifest.
const CLASS_PATIENCE: Duration = Duration::from_secs(5);
/// The time for a controller to publish an address.
const CONTROLLER_PATIENCE: Duration = Duration::from_secs(20);
/// This controller publishes addresses only once a minute.
const NGINX: &str = "k8s.io/ingress-nginx";
const NGINX_PATIENCE: Duration = Duration::from_secs(80);
const MAX_NAMED_CLASSES: usize = 5;

const INSTALL: &str = "install an Ingress controller, such as Traefik by docs/features/ingress.md";

/// The finding that nothing serves an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unserved {
    /// The reason of the event.
    pub reason: String,
    /// The cause and the remedy.
    pub message: String,
    /// The time from which to report it. Until then a controller may be on its way.
    pub due: Timestamp,
}

impl Unserved {
    /// Judges an Ingress, given all IngressClasses.
    pub fn of_ingress(ingress: &Ingress, classes: &[&IngressClass]) -> Option<Self> {
        let status = ingress.status.as_ref();
        let addresses = status.and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
        let has_address = addresses.is_some_and(|all| !all.is_empty());
        if has_address || ingress.metadata.deletion_timestamp.is_some() {
            return None;
        }

        let spec = ingress.spec.as_ref();
        let field = spec.and_then(|spec| spec.ingress_class_name.as_ref());
        let named = ingress.annotations().get(CLASS_ANNOTATION).or(field);
        let class = classes
            .iter()
            .find(|class| class.metadata.name.as_ref() == named);

        // Without the field, any controller may take an Ingress, so each of them gets its time.
        let candidates = match (field, class) {
            (_, Some(class)) => std::slice::from_ref(class),
            (None, None) => classes,
            (Some(_), None) => &classes[..0],
        };
        let deadlines = candidates.iter().flat_map(|class| {
            [&ingress.metadata, &class.metadata].map(|meta| after(meta, patience(class)))
        });
        let due = deadlines.fold(after(&ingress.metadata, CLASS_PATIENCE), Ord::max);

        let message = match (named, class) {
            (_, Some(class)) => format!(
                "the controller {} of the IngressClass {} has given this Ingress no address: check \
                 that it runs, accepts this Ingress, and publishes its address",
                controller(class),
                class.name_any()
            ),
            (Some(name), None) => {
                format!(
                    "the IngressClass {name} does not exist: {}",
                    remedy(classes)
                )
            }
            (None, None) if classes.is_empty() => {
                format!(
                    "no controller serves this Ingress, and Luthier has none built in: {INSTALL}"
                )
            }
            (None, None) => format!(
                "this Ingress names no class, and a default class applies only to new ones: {}, \
                 and check that its controller runs",
                remedy(classes)
            ),
        };
        Some(Self {
            reason: "NoIngressController".to_owned(),
            message,
            due,
        })
    }

    /// Judges a Service. `has_announcer` matters only for one that [`has_pool_address`].
    pub fn of_service(service: &Service, has_announcer: bool) -> Option<Self> {
        Self::refusal(service).or_else(|| Self::of_unrefused_service(service, has_announcer))
    }

    /// Judges a Service, unless the built-in load balancer has refused it with an event of its own.
    pub fn of_unrefused_service(service: &Service, has_announcer: bool) -> Option<Self> {
        let spec = service.spec.as_ref()?;
        let is_balancer = spec.type_.as_deref() == Some("LoadBalancer");
        let is_deleted = service.metadata.deletion_timestamp.is_some();
        if !is_balancer || is_deleted || Self::refusal(service).is_some() {
            return None;
        }

        let status = service.status.as_ref();
        let addresses = status.and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
        let message = if has_pool_address(service) && !has_announcer {
            "no node announces this Service's address from the pool: run a node as root and with \
             a pod network, or run the cluster without a pool"
                .to_owned()
        } else if addresses.is_some_and(|all| !all.is_empty()) {
            return None;
        } else if let Some(class) = &spec.load_balancer_class {
            format!(
                "no controller of the loadBalancerClass {class} has given this Service an address: \
                 install that controller, or create the Service without the class"
            )
        } else {
            "no controller has given this Service an address: enable the built-in load balancer \
             (servicelb), install another such as MetalLB, or use the Service's node ports"
                .to_owned()
        };
        Some(Self {
            reason: "NoLoadBalancer".to_owned(),
            message,
            due: after(&service.metadata, CONTROLLER_PATIENCE),
        })
    }

    fn refusal(service: &Service) -> Option<Self> {
        let refused = assignment(service).filter(|condition| condition.status == "False")?;
        Some(Self {
            reason: refused.reason.clone(),
            message: refused.message.clone(),
            due: Timestamp::UNIX_EPOCH,
        })
    }
}

/// Returns whether a Service's address is from the pool, so that a node must announce it.
pub fn has_pool_address(service: &Service) -> bool {
    assignment(service).is_some_and(|condition| condition.reason == "AddressPool")
}

/// Returns whether a Node announces the addresses of the pool.
pub fn is_announcer(node: &Node) -> bool {
    node.annotations().contains_key(ANNOUNCER_ANNOTATION)
}

fn assignment(service: &Service) -> Option<&Condition> {
    let all = service.status.as_ref()?.conditions.as_ref()?;
    conditions::find(all, "LoadBalancerAssigned")
}

fn controller(class: &IngressClass) -> &str {
    let spec = class.spec.as_ref();
    spec.and_then(|spec| spec.controller.as_deref())
        .unwrap_or_default()
}

fn patience(class: &IngressClass) -> Duration {
    if controller(class).starts_with(NGINX) {
        NGINX_PATIENCE
    } else {
        CONTROLLER_PATIENCE
    }
}

/// Returns the remedy for an Ingress that has none of `classes`.
fn remedy(classes: &[&IngressClass]) -> String {
    if classes.is_empty() {
        return INSTALL.to_owned();
    }
    let named = classes.iter().take(MAX_NAMED_CLASSES);
    let names = Vec::from_iter(named.map(|class| class.name_any()));
    format!("set spec.ingressClassName to {}", names.join(" or "))
}

/// Returns the time at which an object has the given age.
fn after(object: &ObjectMeta, age: Duration) -> Timestamp {
    let created = object.creation_timestamp.as_ref();
    let created = created.map_or(Timestamp::UNIX_EPOCH, |time| time.0);
    created.checked_add(age).unwrap_or(Timestamp::MAX)
}
