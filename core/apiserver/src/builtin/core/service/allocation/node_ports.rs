//! The node ports of a Service.
//!
//! Source: `initNodePorts` in `pkg/registry/core/service/storage/alloc.go`.

use super::{
    Allocator, PORTS, has_health_port, has_node_ports, is_on_nodes, list, node_ports_of, port,
};
use crate::{
    registry::text,
    storage::{Claims, store_key},
};
use luthier_object::{
    status::{FieldError, Result, Status},
    tree::{NodeId, Tree},
};
use std::collections::{BTreeMap, BTreeSet};

/// Allocates the node ports of a Service and of its health check. In a new Service, the protocols
/// of one port share a node port, and other ports cannot.
pub(super) fn allocate(
    allocator: &Allocator<'_>,
    new: &mut Tree,
    spec: NodeId,
    before: Option<(&Tree, NodeId)>,
    claims: &mut Claims,
) -> Result<()> {
    if !is_on_nodes(&text(new, spec, "type")) {
        return Ok(());
    }
    let held = before.filter(|(old, spec)| is_on_nodes(&text(old, *spec, "type")));
    let owned = held
        .map(|(old, spec)| node_ports_of(old, spec))
        .unwrap_or_default();
    let mut ports = Ports {
        allocator,
        owned,
        claims,
    };
    let items = list(new, spec, "ports");
    // By the port of the Service: the first node port that is requested, and that which it got.
    let requested = BTreeMap::from_iter(
        items
            .iter()
            .rev()
            .filter_map(|item| Some((port(new, *item, "port"), port(new, *item, "nodePort")?))),
    );
    let (mut given, mut used) = (BTreeMap::new(), BTreeSet::new());
    for (index, item) in items.into_iter().enumerate() {
        let (mut wanted, number) = (port(new, item, "nodePort"), port(new, item, "port"));
        if wanted.is_none() && !has_node_ports(new, spec) {
            continue;
        }
        let reused = if before.is_some() {
            wanted.filter(|wanted| ports.owned.contains(wanted))
        } else {
            wanted = wanted.or(given.get(&number).or(requested.get(&number)).copied());
            wanted.filter(|wanted| given.get(&number) == Some(wanted))
        };
        let chosen = reused
            .map_or_else(|| ports.take(wanted), Ok)
            .map_err(|why| match wanted {
                Some(wanted) => allocator.invalid(vec![FieldError::invalid(
                    format!("spec.ports[{index}].nodePort"),
                    wanted,
                    why,
                )]),
                None => Status::internal(format!("failed to allocate a nodePort: {why}")),
            })?;
        let protocol = text(new, item, "protocol");
        if before.is_some() && !used.insert((protocol.clone(), chosen)) {
            return Err(Status::new(
                500,
                "",
                format!("duplicate nodePort: {{{protocol} {chosen}}}"),
            ));
        }
        given.entry(number).or_insert(chosen);
        new.set(item, "nodePort", chosen);
    }
    if has_health_port(new, spec) && !before.is_some_and(|(old, spec)| has_health_port(old, spec)) {
        let wanted = port(new, spec, "healthCheckNodePort");
        let chosen = ports.take(wanted).map_err(|why| {
            Status::internal(match wanted {
                Some(wanted) => {
                    format!("failed to allocate requested HealthCheck NodePort {wanted}: {why}")
                }
                None => format!("failed to allocate a HealthCheck NodePort 0: {why}"),
            })
        })?;
        new.set(spec, "healthCheckNodePort", chosen);
    }
    Ok(())
}

struct Ports<'a> {
    allocator: &'a Allocator<'a>,
    /// Those that the Service held, and those that it has taken.
    owned: BTreeSet<i64>,
    claims: &'a mut Claims,
}

impl Ports<'_> {
    /// Claims the requested node port, or a free one.
    fn take(&mut self, wanted: Option<i64>) -> std::result::Result<i64, String> {
        let view = self.allocator.cx.view();
        let range = &self.allocator.settings.ranges.ports;
        let (first, last) = (i64::from(*range.start()), i64::from(*range.end()));
        let is_free = |port: &i64| {
            !self.owned.contains(port)
                && view.collection(PORTS).get_key(&port.to_string()).is_none()
        };
        let port = match wanted {
            Some(port) if !(first..=last).contains(&port) => {
                return Err(format!(
                    "provided port is not in the valid range. The range of valid ports is {first}-{last}"
                ));
            }
            Some(_) => wanted
                .filter(is_free)
                .ok_or("provided port is already allocated")?,
            None => {
                // The lower ports are left for explicit requests (KEP-3668).
                let upper = last.min(first + ((last - first + 1) / 32).clamp(16, 128));
                let start = upper + self.allocator.cx.draw((last - upper + 1) as u64) as i64;
                (start..=last)
                    .chain(upper..start)
                    .chain(first..upper)
                    .find(is_free)
                    .ok_or("range is full")?
            }
        };
        let object = format!(
            r#"{{"kind":"NodePort","apiVersion":"luthier","metadata":{{"name":"{port}"}}}}"#
        );
        self.claims
            .take
            .push((store_key(PORTS, &port.to_string()), object.into()));
        self.owned.insert(port);
        Ok(port)
    }
}
