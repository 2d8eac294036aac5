//! The group `networking.k8s.io`.

mod ingress;
mod ingress_class;
mod ip_address;
mod network_policy;
mod service_cidr;

use crate::extend::Extensions;

pub(super) fn install(extensions: &mut Extensions) {
    const GROUP: &str = "networking.k8s.io";
    extensions.add_builtin(GROUP, "ingresses", &ingress::resource);
    extensions.add_builtin(GROUP, "ingressclasses", &ingress_class::resource);
    extensions.add_builtin(GROUP, "ipaddresses", &ip_address::resource);
    extensions.add_builtin(GROUP, "networkpolicies", &network_policy::resource);
    extensions.add_builtin(GROUP, "servicecidrs", &service_cidr::resource);
}
