//! Service.
//!
//! Sources: `pkg/registry/core/service/strategy.go`, `pkg/registry/core/service/storage/storage.go`
//! and `pkg/api/service/warnings.go`.

mod allocation;
pub(crate) mod cidr;
pub(crate) mod cluster_dns;
pub(super) mod repair;
pub(super) mod validation;

use super::Settings;
use crate::{
    extend::{Context, FieldMask, Resource, Strategy, Subresource},
    request::Write,
    storage::{Claims, key_of, store_key},
    tables::{Column, Row, or_none},
    validation::{
        Errors, Field,
        address::{address_warnings, range_warnings},
        name,
    },
};
use allocation::Allocator;
use luthier_object::{
    kinds::Kind,
    status::{FieldError, Result},
    tree::Tree,
};
use std::{net::Ipv4Addr, ops::RangeInclusive, sync::Arc};
use validation::{HINTS, MODE};

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Type", |row| row.text("spec.type")).like("core.v1.ServiceSpec.type"),
    Column::string("Cluster-IP", |row| row.or("spec.clusterIP", "<none>"))
        .like("core.v1.ServiceSpec.clusterIP"),
    Column::string("External-IP", external_cell).like("core.v1.ServiceSpec.externalIPs"),
    Column::string("Port(s)", ports_cell).like("core.v1.ServiceSpec.ports"),
    Column::AGE,
    Column::string("Selector", |row| row.labels("spec.selector"))
        .like("core.v1.ServiceSpec.selector")
        .wide(),
];

/// The ranges from which Services get cluster IPs and node ports.
#[derive(Clone, Debug)]
pub struct ServiceRanges {
    /// The network from which cluster IPs are allocated.
    pub addresses: ipnet::IpNet,
    /// The range from which node ports are allocated.
    pub ports: RangeInclusive<u16>,
}

impl Default for ServiceRanges {
    fn default() -> Self {
        Self {
            addresses: ipnet::IpNet::new(Ipv4Addr::new(10, 96, 0, 0).into(), 12)
                .expect("a prefix of 12 fits IPv4"),
            ports: 30000..=32767,
        }
    }
}

pub(super) fn resource(kind: Arc<Kind>, settings: &Settings) -> Resource {
    let status = Arc::new(ServiceStatus(settings.clone()));
    Resource::stored(kind, Services(settings.clone()))
        .with_columns(COLUMNS)
        .with_name_rule(name::label)
        .with_subresource("status", Subresource::Part(FieldMask::STATUS, status))
}

struct ServiceStatus(Settings);

impl Strategy for ServiceStatus {
    fn validate(&self, write: &Write<'_>, new: &Tree) -> Vec<FieldError> {
        let old = write.old.map(Field::root);
        let mut errors = Errors::default();
        validation::validate_status(&Field::root(new), old.as_ref(), &mut errors);
        cluster_dns::validate(&self.0, write, new, &mut errors);
        errors.0
    }

    fn warnings(&self, _: &Write<'_>, new: &Tree) -> Vec<String> {
        let mut warnings = Vec::new();
        for entry in Field::root(new).dig("status.loadBalancer.ingress").items() {
            address_warnings(&entry.get("ip").reported_at(&entry), &mut warnings);
        }
        warnings
    }
}

struct Services(Settings);

impl Strategy for Services {
    fn prepare(
        &self,
        cx: &Context,
        write: &Write<'_>,
        new: &mut Tree,
        claims: &mut Claims,
    ) -> Result<()> {
        cluster_dns::prepare(write, new);
        *claims = allocation::claim(
            &Allocator {
                cx,
                settings: &self.0,
                write,
            },
            new,
        )?;
        Ok(())
    }

    fn validate(&self, write: &Write<'_>, new: &Tree) -> Vec<FieldError> {
        let old = write.old.map(Field::root);
        let mut errors = Errors::default();
        validation::validate(
            &Field::root(new),
            old.as_ref(),
            self.0.loopback.is_allowed(),
            &mut errors,
        );
        cluster_dns::validate(&self.0, write, new, &mut errors);
        errors.0
    }

    fn warnings(&self, _: &Write<'_>, new: &Tree) -> Vec<String> {
        warnings(&Field::root(new))
    }

    fn release(&self, cx: &Context, old: &Tree, claims: &mut Claims) {
        *claims = allocation::release(old);
        // The Endpoints go with their Service, unless a finalizer holds them.
        let text = |field| old.text(old.root(), &["metadata", field]);
        let key = key_of(&text("namespace"), &text("name"));
        let endpoints = cx
            .view()
            .collection("/endpoints")
            .get_key(&key)
            .map(|found| found.metadata_tree());
        if endpoints.is_some_and(|found| Field::root(&found).peek("metadata.finalizers").is_empty())
        {
            claims.free.push(store_key("/endpoints", &key));
        }
    }
}

fn warnings(service: &Field<'_>) -> Vec<String> {
    let spec = service.get("spec");
    let mut all = Vec::new();
    if service.peek("metadata.annotations").key(HINTS).exists() {
        all.push(format!(
            "annotation {HINTS} is deprecated, please use {MODE} instead"
        ));
    }
    let [external, balancer] = ["externalIPs", "loadBalancerIP"].map(|name| spec.get(name));
    for address in spec
        .get("clusterIPs")
        .items()
        .chain(external.items())
        .chain([balancer])
    {
        address_warnings(&address, &mut all);
    }
    for range in spec.get("loadBalancerSourceRanges").items() {
        range_warnings(&range, &mut all);
    }
    let is_headless = spec.get("clusterIP").is("None");
    let is_alias = spec.get("type").is("ExternalName");
    let texts = [
        (
            is_headless && !balancer.is_empty(),
            "spec.loadBalancerIP is ignored for headless services",
        ),
        (
            is_headless && !external.is_empty(),
            "spec.externalIPs is ignored for headless services",
        ),
        (
            is_headless && !spec.get("sessionAffinity").is("None"),
            "spec.SessionAffinity is ignored for headless services",
        ),
        (
            !is_headless && !is_alias && !external.is_empty(),
            "spec.externalIPs is deprecated and may no longer be implemented in some clusters",
        ),
        (
            is_alias && !external.is_empty(),
            r#"spec.externalIPs is ignored when spec.type is "ExternalName""#,
        ),
        (
            !is_alias && !spec.get("externalName").is_empty(),
            r#"spec.externalName is ignored when spec.type is not "ExternalName""#,
        ),
        (
            spec.get("trafficDistribution").is("PreferClose"),
            r#"spec.trafficDistribution: "PreferClose" is deprecated; use "PreferSameZone""#,
        ),
    ];
    all.extend(
        texts
            .into_iter()
            .filter(|(applies, _)| *applies)
            .map(|(_, text)| text.to_owned()),
    );
    all
}

fn external_cell(row: Row<'_>) -> String {
    let all = [row.load_balancers(), row.each("spec.externalIPs", "")].concat();
    match &*row.text("spec.type") {
        "ExternalName" => row.text("spec.externalName"),
        "LoadBalancer" if all.is_empty() => "<pending>".into(),
        _ => or_none(all.join(",")),
    }
}

fn ports_cell(row: Row<'_>) -> String {
    let ports = row
        .items("spec.ports")
        .into_iter()
        .map(|port| match port.number("nodePort") {
            ..=0 => format!("{}/{}", port.number("port"), port.text("protocol")),
            node_port => format!(
                "{}:{node_port}/{}",
                port.number("port"),
                port.text("protocol")
            ),
        });
    or_none(Vec::from_iter(ports).join(","))
}
