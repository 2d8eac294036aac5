//! Readers of the fields that Services and EndpointSlices share.

use k8s_openapi::api::discovery::v1::EndpointSlice;
use luthier_kube::{ObjectKey, key_of};
use luthier_net::{IpFamily, Protocol};

pub(crate) fn family_name(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "IPv4",
        IpFamily::V6 => "IPv6",
    }
}

pub(crate) fn port_number(number: i32) -> Option<u16> {
    u16::try_from(number).ok().filter(|number| *number > 0)
}

pub(crate) fn protocol(name: Option<&str>) -> Protocol {
    match name {
        Some("UDP") => Protocol::Udp,
        Some("SCTP") => Protocol::Sctp,
        _ => Protocol::Tcp,
    }
}

/// Returns the key of the Service that owns a slice, and the slice's name.
///
/// Returns `None` for a slice that is labelled as headless, which kube-proxy does not watch
/// (`cmd/kube-proxy/app/server.go`).
pub(crate) fn slice_key(slice: &EndpointSlice) -> Option<(ObjectKey, String)> {
    let labels = slice.metadata.labels.as_ref()?;
    if labels.contains_key("service.kubernetes.io/headless") {
        return None;
    }
    let service = labels.get("kubernetes.io/service-name")?;
    let key = key_of(slice);
    Some((ObjectKey::new(key.namespace, service), key.name))
}
