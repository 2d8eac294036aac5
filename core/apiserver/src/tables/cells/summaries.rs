//! Cells that sum up several fields of one kind.

use super::*;

impl Row<'_> {
    pub(super) fn controller(self) -> String {
        let owners = self.items(&["metadata", "ownerReferences"]);
        let controls = |at: &NodeId| self.of(*at, &["controller"]).as_deref() == Some("true");
        let Some(owner) = owners.into_iter().find(controls) else {
            return "<none>".into();
        };
        let of = |field| self.of(owner, &[field]).unwrap_or_default();
        let group = match of("apiVersion").split_once('/') {
            Some((group, _)) => format!(".{group}"),
            None => String::new(),
        };
        format!("{}{group}/{}", of("kind").to_lowercase(), of("name"))
    }

    pub(super) fn job_status(self) -> &'static str {
        let is = |kind| self.condition(kind, "status").as_deref() == Some("True");
        match () {
            () if is("Complete") => "Complete",
            () if is("Failed") => "Failed",
            () if self.at(&["metadata", "deletionTimestamp"]).is_some() => "Terminating",
            () if is("Suspended") => "Suspended",
            () if is("FailureTarget") => "FailureTarget",
            () if is("SuccessCriteriaMet") => "SuccessCriteriaMet",
            () => "Running",
        }
    }

    pub(super) fn completions(self) -> String {
        let done = self.number(&["status", "succeeded"]);
        match (
            self.text(&["spec", "completions"]),
            self.number(&["spec", "parallelism"]),
        ) {
            (Some(wanted), _) => format!("{done}/{wanted}"),
            (None, parallel @ 2..) => format!("{done}/1 of {parallel}"),
            (None, _) => format!("{done}/1"),
        }
    }

    pub(super) fn job_duration(self) -> String {
        let time = |field| {
            self.text(&["status", field])
                .and_then(|time| time.parse::<Timestamp>().ok())
        };
        let end = time("completionTime").unwrap_or(self.now);
        time("startTime")
            .map(|start| human(end.as_second() - start.as_second()))
            .unwrap_or_default()
    }

    pub(super) fn balancer(self) -> Vec<String> {
        let ingress = self
            .items(&["status", "loadBalancer", "ingress"])
            .into_iter();
        let mut all: Vec<_> = ingress
            .filter_map(|at| self.of(at, &["ip"]).or_else(|| self.of(at, &["hostname"])))
            .collect();
        all.sort();
        all.dedup();
        all
    }

    pub(super) fn external_ip(self) -> String {
        let mut own: Vec<_> = self
            .items(&["spec", "externalIPs"])
            .into_iter()
            .map(|at| text(self.object, at))
            .collect();
        match self.text(&["spec", "type"]).as_deref() {
            Some("LoadBalancer") => {
                let mut all = self.balancer();
                all.append(&mut own);
                if all.is_empty() {
                    "<pending>".into()
                } else {
                    all.join(",")
                }
            }
            Some("ExternalName") => self.or(&["spec", "externalName"], ""),
            _ => or_none(own.join(",")),
        }
    }

    pub(super) fn service_ports(self) -> Vec<String> {
        let port = |at| {
            let of = |field| self.of(at, &[field]).unwrap_or_default();
            let node = self.of(at, &["nodePort"]).filter(|port| port != "0");
            let node = node.map(|port| format!(":{port}")).unwrap_or_default();
            format!("{}{node}/{}", of("port"), of("protocol"))
        };
        self.items(&["spec", "ports"])
            .into_iter()
            .map(port)
            .collect()
    }

    pub(super) fn hosts(self) -> String {
        let (rules, hosts) = (
            self.items(&["spec", "rules"]).len(),
            self.each(&["spec", "rules"], &["host"]),
        );
        match hosts.len() {
            0 => "*".into(),
            1..=3 if rules <= 3 => hosts.join(","),
            _ => format!(
                "{} + {} more...",
                hosts[..hosts.len().min(3)].join(","),
                rules - 3
            ),
        }
    }

    pub(super) fn default_name(self) -> String {
        let annotation =
            |name| self.text(&["metadata", "annotations", name]).as_deref() == Some("true");
        let default = [
            "storageclass.kubernetes.io/is-default-class",
            "storageclass.beta.kubernetes.io/is-default-class",
            "ingressclass.kubernetes.io/is-default-class",
        ];
        let name = self.or(&["metadata", "name"], "");
        if default.into_iter().any(annotation) {
            name + " (default)"
        } else {
            name
        }
    }

    pub(super) fn class_parameters(self) -> String {
        let Some(parameters) = self.at(&["spec", "parameters"]) else {
            return "<none>".into();
        };
        let of = |field| self.of(parameters, &[field]);
        let group = of("apiGroup")
            .map(|group| format!(".{group}"))
            .unwrap_or_default();
        format!(
            "{}{group}/{}",
            of("kind").unwrap_or_default(),
            of("name").unwrap_or_default()
        )
    }

    pub(super) fn parent(self) -> String {
        let Some(parent) = self.at(&["spec", "parentRef"]) else {
            return "<none>".into();
        };
        let of = |field| self.of(parent, &[field]);
        let group = of("group")
            .map(|group| format!(".{group}"))
            .unwrap_or_default();
        let namespace = of("namespace")
            .map(|namespace| format!("/{namespace}"))
            .unwrap_or_default();
        format!(
            "{}{group}{namespace}/{}",
            of("resource").unwrap_or_default(),
            of("name").unwrap_or_default()
        )
        .to_lowercase()
    }

    pub(super) fn endpoints(self) -> String {
        let mut all = Vec::new();
        for subset in self.items(&["subsets"]) {
            let field = |name| {
                self.object
                    .get(subset, name)
                    .map(|at| self.object.items(at).collect::<Vec<_>>())
            };
            let addresses = field("addresses").unwrap_or_default();
            let addresses: Vec<_> = addresses
                .into_iter()
                .filter_map(|at| self.of(at, &["ip"]))
                .collect();
            let ports = field("ports").unwrap_or_default();
            if ports.is_empty() {
                all.extend(addresses.iter().cloned());
            }
            for port in ports.into_iter().filter_map(|at| self.of(at, &["port"])) {
                all.extend(addresses.iter().map(|ip| match ip.contains(':') {
                    true => format!("[{ip}]:{port}"),
                    false => format!("{ip}:{port}"),
                }));
            }
        }
        match self.items(&["subsets"]).is_empty() {
            true => "<none>".into(),
            false => with_more(all, ""),
        }
    }

    pub(super) fn node_status(self) -> String {
        let ready = match self.condition("Ready", "status").as_deref() {
            Some("True") => "Ready",
            Some(_) => "NotReady",
            None => "Unknown",
        };
        let closed = self.text(&["spec", "unschedulable"]).as_deref() == Some("true");
        if closed {
            format!("{ready},SchedulingDisabled")
        } else {
            ready.into()
        }
    }

    pub(super) fn node_roles(self) -> String {
        let labels = self
            .at(&["metadata", "labels"])
            .into_iter()
            .flat_map(|at| self.object.fields(at));
        let mut roles: Vec<String> = labels
            .filter_map(
                |(name, at)| match name.strip_prefix("node-role.kubernetes.io/") {
                    Some(role) => Some(role.to_owned()),
                    None => (name == "kubernetes.io/role").then(|| text(self.object, at)),
                },
            )
            .filter(|role| !role.is_empty())
            .collect();
        roles.sort();
        roles.dedup();
        or_none(roles.join(","))
    }

    pub(super) fn node_address(self, kind: &str) -> String {
        let addresses = self.items(&["status", "addresses"]);
        let found = addresses
            .into_iter()
            .find(|at| self.of(*at, &["type"]).as_deref() == Some(kind));
        or_none(
            found
                .and_then(|at| self.of(at, &["address"]))
                .unwrap_or_default(),
        )
    }

    /// Computes a cell for an Event of either group: `involvedObject` in one is `regarding` in the
    /// other.
    pub(super) fn event(self, function: &str) -> Value {
        let either = |old: &[&str], new: &[&str]| self.text(old).or_else(|| self.text(new));
        let first = || {
            let first = either(&["firstTimestamp"], &["deprecatedFirstTimestamp"])
                .or_else(|| self.text(&["eventTime"]));
            since(first.as_deref(), self.now)
        };
        Value::Text(match function {
            "event-first" => first(),
            "event-last" => {
                let last = either(&["lastTimestamp"], &["deprecatedLastTimestamp"]);
                match self.text(&["series", "lastObservedTime"]).or(last) {
                    Some(last) => since(Some(&last), self.now),
                    None => first(),
                }
            }
            "event-object" => {
                let kind = either(&["involvedObject", "kind"], &["regarding", "kind"])
                    .unwrap_or_default()
                    .to_lowercase();
                match either(&["involvedObject", "name"], &["regarding", "name"]) {
                    Some(name) => format!("{kind}/{name}"),
                    None => kind,
                }
            }
            "event-source" => {
                let component =
                    either(&["source", "component"], &["deprecatedSource", "component"]);
                let component =
                    component.or_else(|| either(&["reportingComponent"], &["reportingController"]));
                let host = either(&["source", "host"], &["deprecatedSource", "host"]);
                match host.or_else(|| self.text(&["reportingInstance"])) {
                    Some(instance) => format!("{}, {instance}", component.unwrap_or_default()),
                    None => component.unwrap_or_default(),
                }
            }
            "event-message" => either(&["message"], &["note"])
                .unwrap_or_default()
                .trim()
                .to_owned(),
            _ => {
                let count = self
                    .number(&["count"])
                    .max(self.number(&["deprecatedCount"]))
                    .max(1);
                return Value::Number(match self.at(&["series"]) {
                    Some(_) => self.number(&["series", "count"]),
                    None => count,
                });
            }
        })
    }

    pub(super) fn quota(self, limits: bool) -> String {
        let hard = self
            .at(&["status", "hard"])
            .into_iter()
            .flat_map(|at| self.object.fields(at));
        let mut all: Vec<_> = hard
            .filter(|(name, _)| name.starts_with("limits.") == limits)
            .map(|(name, at)| {
                let used = self.or(&["status", "used", name], "0");
                format!("{name}: {used}/{}", text(self.object, at))
            })
            .collect();
        all.sort();
        all.join(", ")
    }

    pub(super) fn component(self, field: &str) -> String {
        let conditions = self.items(&["conditions"]);
        let healthy = conditions
            .into_iter()
            .find(|at| self.of(*at, &["type"]).as_deref() == Some("Healthy"));
        match (field, healthy) {
            ("status", Some(at)) if self.of(at, &["status"]).as_deref() == Some("True") => {
                "Healthy".into()
            }
            ("status", Some(_)) => "Unhealthy".into(),
            ("status", None) => "Unknown".into(),
            (field, at) => at.and_then(|at| self.of(at, &[field])).unwrap_or_default(),
        }
    }

    pub(super) fn modes(self, path: &[&str]) -> String {
        let modes: Vec<_> = self
            .items(path)
            .into_iter()
            .map(|at| text(self.object, at))
            .collect();
        let short = [
            ("ReadWriteOnce", "RWO"),
            ("ReadOnlyMany", "ROX"),
            ("ReadWriteMany", "RWX"),
            ("ReadWriteOncePod", "RWOP"),
        ];
        let known = short
            .into_iter()
            .filter(|(mode, _)| modes.iter().any(|known| known == mode));
        known.map(|(_, short)| short).collect::<Vec<_>>().join(",")
    }

    pub(super) fn metrics(self) -> String {
        const MAX_LISTED_ITEMS: usize = 2;
        let now = self.items(&["status", "currentMetrics"]);
        let metric = |(i, spec): (usize, NodeId)| {
            let kind = self.of(spec, &["type"]).unwrap_or_default();
            let key = kind[..1.min(kind.len())].to_lowercase() + kind.get(1..).unwrap_or_default();
            let wanted = |field| self.of(spec, &[&key, "target", field]);
            let current = |field| {
                now.get(i)
                    .and_then(|at| self.of(*at, &[&key, "current", field]))
            };
            let unknown = || "<unknown>".to_owned();
            let name = match &*kind {
                "Resource" | "ContainerResource" => {
                    self.of(spec, &[&key, "name"]).map(|name| name + ": ")
                }
                _ => None,
            };
            let name = name.unwrap_or_default();
            if let Some(average) = wanted("averageValue") {
                let note = if matches!(&*kind, "External" | "Object") {
                    " (avg)"
                } else {
                    ""
                };
                return format!(
                    "{name}{}/{average}{note}",
                    current("averageValue").unwrap_or_else(unknown)
                );
            }
            if name.is_empty() {
                return format!(
                    "{}/{}",
                    current("value").unwrap_or_else(unknown),
                    wanted("value").unwrap_or_default()
                );
            }
            let percent = |value: Option<String>, other: &str| {
                value.map_or(other.to_owned(), |value| value + "%")
            };
            let current = percent(current("averageUtilization"), "<unknown>");
            format!(
                "{name}{current}/{}",
                percent(wanted("averageUtilization"), "<auto>")
            )
        };
        let mut all: Vec<_> = self
            .items(&["spec", "metrics"])
            .into_iter()
            .enumerate()
            .map(metric)
            .collect();
        match all.len() {
            0 => "<none>".into(),
            count @ 1..=MAX_LISTED_ITEMS => all[..count].join(", "),
            count => {
                all.truncate(MAX_LISTED_ITEMS);
                format!("{} + {} more...", all.join(", "), count - MAX_LISTED_ITEMS)
            }
        }
    }

    pub(super) fn subjects(self, kind: &str) -> String {
        let subjects = self.items(&["subjects"]).into_iter();
        let names = subjects
            .filter(|at| self.of(*at, &["kind"]).as_deref() == Some(kind))
            .map(|at| {
                let name = self.of(at, &["name"]).unwrap_or_default();
                match kind {
                    "ServiceAccount" => {
                        format!("{}/{name}", self.of(at, &["namespace"]).unwrap_or_default())
                    }
                    _ => name,
                }
            });
        names.collect::<Vec<_>>().join(", ")
    }

    pub(super) fn request_status(self) -> String {
        let has = |kind| self.condition(kind, "type").is_some();
        let mut status = match (has("Denied"), has("Approved")) {
            (true, _) => "Denied".to_owned(),
            (false, true) => "Approved".to_owned(),
            (false, false) => "Pending".to_owned(),
        };
        if has("Failed") {
            status += ",Failed";
        }
        if self.text(&["status", "certificate"]).is_some() {
            status += ",Issued";
        }
        status
    }

    pub(super) fn claim_state(self) -> String {
        let deleted = self
            .at(&["metadata", "deletionTimestamp"])
            .map(|_| "deleted");
        let allocated = self.at(&["status", "allocation"]).map(|_| "allocated");
        let reserved = allocated
            .filter(|_| !self.items(&["status", "reservedFor"]).is_empty())
            .map(|_| "reserved");
        let states: Vec<_> = [deleted, allocated, reserved]
            .into_iter()
            .flatten()
            .collect();
        if states.is_empty() {
            "pending".into()
        } else {
            states.join(",")
        }
    }
}
