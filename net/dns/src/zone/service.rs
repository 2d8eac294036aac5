//! A Service as the caller describes it, and as the zone stores it.

use super::{Pointer, child, parse_name};
use crate::{Error, ErrorKind};
use hickory_proto::rr::Name;
use std::{net::IpAddr, sync::Arc};

/// A port of a Service or an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    pub(super) name: String,
    pub(super) protocol: String,
    pub(super) number: u16,
}

impl Port {
    /// Creates a port with a protocol such as `TCP`. One with an empty name has no
    /// `_name._protocol` record.
    pub fn new(name: &str, protocol: &str, number: u16) -> Self {
        Self {
            name: name.to_ascii_lowercase(),
            protocol: protocol.to_ascii_lowercase(),
            number,
        }
    }
}

/// A backend of a Service that gets DNS records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    pub(super) address: IpAddr,
    pub(super) hostname: String,
    pub(super) ports: Arc<[Port]>,
    pub(super) generated: bool,
}

impl Endpoint {
    /// Creates an endpoint whose hostname is its address with dashes, such as `10-42-0-7`.
    pub fn new(address: IpAddr, ports: impl Into<Arc<[Port]>>) -> Self {
        Self {
            address,
            hostname: address.to_string().replace(['.', ':'], "-"),
            ports: ports.into(),
            generated: true,
        }
    }

    /// Sets the hostname, a single label. Several endpoints may share one.
    pub fn with_hostname(mut self, hostname: &str) -> Self {
        self.hostname = hostname.to_ascii_lowercase();
        self.generated = false;
        self
    }
}

/// The properties of a Service that determine its records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Service {
    addresses: Vec<IpAddr>,
    ports: Vec<Port>,
    endpoints: Vec<Endpoint>,
    external_name: Option<String>,
}

impl Service {
    /// Creates a Service whose name resolves to its cluster addresses.
    pub fn cluster_ip(
        addresses: impl IntoIterator<Item = IpAddr>,
        ports: impl IntoIterator<Item = Port>,
    ) -> Self {
        Self {
            addresses: addresses.into_iter().collect(),
            ports: ports.into_iter().collect(),
            ..Self::default()
        }
    }

    /// Creates a Service whose name resolves to its endpoints, and does not exist without any.
    pub fn headless(endpoints: impl IntoIterator<Item = Endpoint>) -> Self {
        Self::default().with_endpoints(endpoints)
    }

    /// Creates a Service whose name is a CNAME for `target`.
    pub fn external_name(target: impl Into<String>) -> Self {
        Self {
            external_name: Some(target.into()),
            ..Self::default()
        }
    }

    /// Sets the endpoints. Each gets a name below the Service's, unless that is a CNAME.
    pub fn with_endpoints(mut self, endpoints: impl IntoIterator<Item = Endpoint>) -> Self {
        self.endpoints = endpoints.into_iter().collect();
        self
    }
}

/// A Service whose names are known to be valid.
#[derive(Debug, PartialEq)]
pub(super) struct Entry {
    pub(super) name: Name,
    /// Empty for a headless Service.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) ports: Vec<Port>,
    /// Sorted by hostname.
    pub(super) endpoints: Vec<Endpoint>,
    pub(super) alias: Option<Name>,
}

impl Entry {
    pub(super) fn new(
        origin: &Name,
        namespace: &str,
        name: &str,
        service: Service,
    ) -> Result<Self, Error> {
        let below = |label: &str, parent: &Name| {
            let invalid =
                |why| Error::new(ErrorKind::InvalidName, format!("{label}.{parent}"), why);
            child(label, parent).map_err(invalid)
        };
        let name = below(name, &below(namespace, &below("svc", origin)?)?)?;
        let alias = service
            .external_name
            .as_deref()
            .map(parse_name)
            .transpose()?;
        let mut endpoints = service.endpoints;
        if alias.is_some() {
            endpoints.clear();
        }
        for endpoint in &endpoints {
            below(&endpoint.hostname, &name)?;
        }
        endpoints.sort_by(|a, b| (&a.hostname, a.address).cmp(&(&b.hostname, b.address)));
        endpoints.shrink_to_fit();
        Ok(Self {
            name,
            addresses: service.addresses,
            ports: service.ports,
            endpoints,
            alias,
        })
    }

    pub(super) fn has_records(&self) -> bool {
        !self.addresses.is_empty() || !self.endpoints.is_empty() || self.alias.is_some()
    }

    pub(super) fn is_headless(&self) -> bool {
        self.addresses.is_empty()
    }

    pub(super) fn endpoints_named(&self, hostname: &str) -> &[Endpoint] {
        let start = self.endpoints.partition_point(|e| *e.hostname < *hostname);
        let count = self.endpoints[start..].partition_point(|e| e.hostname == hostname);
        &self.endpoints[start..start + count]
    }

    pub(super) fn name_of(&self, endpoint: &Endpoint) -> Name {
        child(&endpoint.hostname, &self.name).expect("checked when the entry was created")
    }

    /// Returns the PTR records. Of a Service with a cluster address, only endpoints with a hostname
    /// of their own have one, so that an ordinary Service does not rename the pods behind it.
    pub(super) fn pointers(&self) -> Vec<(IpAddr, Pointer)> {
        let of_service = || Pointer {
            is_endpoint: false,
            generated: false,
            name: self.name.clone(),
        };
        let of_endpoint = |endpoint: &Endpoint| Pointer {
            is_endpoint: true,
            generated: endpoint.generated,
            name: self.name_of(endpoint),
        };

        let own = self.addresses.iter();
        let own = own.map(|address| (*address, of_service()));
        let named = self.endpoints.iter();
        let named = named.filter(|e| self.is_headless() || !e.generated);
        let named = named.map(|e| (e.address, of_endpoint(e)));
        own.chain(named).collect()
    }
}
