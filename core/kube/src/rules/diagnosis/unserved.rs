//! The Ingresses and load balancers that the API has accepted and nothing serves.
//!
//! The API has two signs of an Ingress controller, its IngressClass and the address that it
//! publishes. A controller can work without either, and can leave either behind. So an Ingress gets
//! a warning if it has neither or refers to a missing class, and a note if it has only one.

use super::Severity;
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
/// The reason of the note on an Ingress that has an address, but no IngressClass.
pub const UNCONFIRMED_ADDRESS: &str = "UnconfirmedAddress";
const NO_CONTROLLER: &str = "NoIngressController";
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

/// The finding that nothing serves an object, or that nothing is known to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unserved {
    /// The reason of the event.
    pub reason: String,
    /// The cause and the remedy.
    pub message: String,
    /// A warning, or a note if a controller may be serving the object.
    pub severity: Severity,
    /// The time from which to report it. Until then a controller may be on its way.
    pub due: Timestamp,
}

impl Unserved {
    /// Judges an Ingress, given all IngressClasses.
    pub fn of_ingress(ingress: &Ingress, classes: &[&IngressClass]) -> Option<Self> {
        let status = ingress.status.as_ref();
        let addresses = status.and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
        let has_address = addresses.is_some_and(|all| !all.is_empty());
        if ingress.metadata.deletion_timestamp.is_some() {
            return None;
        }

        let spec = ingress.spec.as_ref();
        let field = spec.and_then(|spec| spec.ingress_class_name.as_ref());
        let annotation = ingress.annotations().get(CLASS_ANNOTATION);
        let named = annotation.or(field);
        // Controllers differ in which of the two they read first.
        let class = annotation.into_iter().chain(field).find_map(|name| {
            classes
                .iter()
                .find(|class| class.metadata.name.as_ref() == Some(name))
        });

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

        let has_class = class.is_some() || (named.is_none() && !classes.is_empty());
        // Unless configured otherwise, ingress-nginx ignores an Ingress that names no class.
        let is_ignored = named.is_none() && classes.iter().copied().all(is_nginx);
        let (severity, reason) = match (has_class, has_address) {
            (true, true) => return None,
            (true, false) if is_ignored => (Severity::Warning, NO_CONTROLLER),
            (true, false) => (Severity::Note, "NoAddress"),
            // Only the field refers to an object. The annotation is older than IngressClasses.
            (false, true) if field.is_none() => (Severity::Note, UNCONFIRMED_ADDRESS),
            (false, _) => (Severity::Warning, NO_CONTROLLER),
        };
        let message = if has_class {
            without_address(class.copied(), classes)
        } else {
            without_class(named.map(String::as_str), has_address, classes)
        };
        Some(Self {
            reason: reason.to_owned(),
            message,
            severity,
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
            severity: Severity::Warning,
            due: after(&service.metadata, CONTROLLER_PATIENCE),
        })
    }

    fn refusal(service: &Service) -> Option<Self> {
        let refused = assignment(service).filter(|condition| condition.status == "False")?;
        Some(Self {
            reason: refused.reason.clone(),
            message: refused.message.clone(),
            severity: Severity::Warning,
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

fn is_nginx(class: &IngressClass) -> bool {
    controller(class).starts_with(NGINX)
}

fn patience(class: &IngressClass) -> Duration {
    if is_nginx(class) {
        NGINX_PATIENCE
    } else {
        CONTROLLER_PATIENCE
    }
}

/// Describes an Ingress without an address, which the controller of a class may serve.
fn without_address(class: Option<&IngressClass>, classes: &[&IngressClass]) -> String {
    match class {
        Some(class) => format!(
            "the controller {} of the IngressClass {} has published no address for this Ingress. \
             If requests fail, check that it runs and accepts this Ingress",
            controller(class),
            class.name_any()
        ),
        None => format!(
            "this Ingress has no address and names no class, which only some controllers accept. \
             If requests fail, {}, and check that its controller runs",
            remedy(classes)
        ),
    }
}

/// Describes an Ingress to which none of `classes` applies.
fn without_class(named: Option<&str>, has_address: bool, classes: &[&IngressClass]) -> String {
    let lack = match named {
        Some(name) => format!("the IngressClass {name} does not exist"),
        None => "the cluster has no IngressClass".to_owned(),
    };
    let remedy = remedy(classes);
    if has_address {
        format!(
            "{lack}, so this Ingress's address may be from a controller that was removed. If \
             requests fail, {remedy}"
        )
    } else {
        format!("{lack}, and this Ingress has no address: {remedy}")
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
