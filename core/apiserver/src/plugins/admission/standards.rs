//! The checks of the Pod Security Standards `baseline` and `restricted`.
//!
//! Source: `k8s.io/pod-security-admission/policy`.

use crate::builtin::core::pod::host_programs::is_host_program;
use luthier_object::{
    status::go_quote,
    tree::{NodeId, Tree},
};
use std::collections::BTreeSet;

/// A Pod Security level.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    Privileged,
    Baseline,
    Restricted,
}

/// The Kubernetes minor version whose rules apply. `latest` is greater than every real version.
pub(super) type Version = u32;
pub(super) const LATEST: Version = Version::MAX;

const CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];
/// The sysctls that affect only the pod, each with the first version that allows it.
const SAFE_SYSCTLS: [(&str, Version); 12] = [
    ("kernel.shm_rmid_forced", 0),
    ("net.ipv4.ip_local_port_range", 0),
    ("net.ipv4.tcp_syncookies", 0),
    ("net.ipv4.ping_group_range", 0),
    ("net.ipv4.ip_unprivileged_port_start", 0),
    ("net.ipv4.ip_local_reserved_ports", 27),
    ("net.ipv4.tcp_keepalive_time", 29),
    ("net.ipv4.tcp_fin_timeout", 29),
    ("net.ipv4.tcp_keepalive_intvl", 29),
    ("net.ipv4.tcp_keepalive_probes", 29),
    ("net.ipv4.tcp_rmem", 32),
    ("net.ipv4.tcp_wmem", 32),
];
const VOLUMES: [&str; 9] = [
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];
const SECCOMP_POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
const SECCOMP_CONTAINER: &str = "container.seccomp.security.alpha.kubernetes.io/";
const APPARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";

/// A failed check: a short reason and its detail.
pub(super) type Violation = (&'static str, String);

/// A pod, or the template of one.
struct Pod<'a> {
    tree: &'a Tree,
    metadata: Option<NodeId>,
    spec: NodeId,
    containers: Vec<NodeId>,
    version: Version,
}

/// Returns the checks of `level` that `pod` (an object with `metadata` and `spec`) fails.
pub(super) fn violations(
    tree: &Tree,
    pod: NodeId,
    level: Level,
    version: Version,
) -> Vec<Violation> {
    let Some(spec) = tree.get(pod, "spec") else {
        return Vec::new();
    };
    let lists = ["initContainers", "containers", "ephemeralContainers"];
    let lists = lists.iter().filter_map(|list| tree.get(spec, list));
    let pod = Pod {
        tree,
        metadata: tree.get(pod, "metadata"),
        spec,
        containers: lists.flat_map(|list| tree.items(list)).collect(),
        version,
    };
    let baseline = [
        Pod::app_armor,
        Pod::capabilities,
        Pod::host_namespaces,
        Pod::host_volumes,
        Pod::host_ports,
        Pod::host_probes,
        Pod::privileged,
        Pod::proc_mount,
        Pod::selinux,
        Pod::seccomp,
        Pod::settings,
        Pod::windows_host,
        Pod::host_programs,
    ];
    let restricted = [
        Pod::escalation,
        Pod::all_capabilities,
        Pod::strict_proc_mount,
        Pod::volumes,
        Pod::root,
        Pod::root_user,
        Pod::strict_seccomp,
    ];
    // A stricter check replaces the weaker one on the same subject.
    let overridden: &[usize] = match version {
        _ if level != Level::Restricted => &[],
        0..19 => &[3],
        19..22 => &[3, 9],
        22..35 => &[1, 3, 9],
        35.. => &[1, 3, 7, 9],
    };
    let kept = baseline.iter().enumerate();
    let kept = kept
        .filter(|(i, _)| !overridden.contains(i))
        .map(|(_, c)| c);
    let strict = restricted.iter().filter(|_| level == Level::Restricted);
    match level {
        Level::Privileged => Vec::new(),
        _ => kept.chain(strict).filter_map(|check| check(&pod)).collect(),
    }
}

fn quoted<S: AsRef<str>>(items: impl IntoIterator<Item = S>) -> String {
    let all: Vec<String> = items
        .into_iter()
        .map(|i| format!("\"{}\"", i.as_ref()))
        .collect();
    all.join(", ")
}

fn many(one: &str, count: usize) -> String {
    match count {
        1 => one.to_owned(),
        _ => format!("{one}s"),
    }
}

/// Formats names as `containers "a", "b"`.
fn named(what: &str, names: &[String]) -> String {
    format!("{} {}", many(what, names.len()), quoted(names))
}

impl Pod<'_> {
    fn text(&self, at: NodeId, path: &[&str]) -> String {
        self.tree.text(at, path).into_owned()
    }

    fn flag(&self, at: NodeId, path: &[&str]) -> Option<bool> {
        self.tree
            .path_from(at, path)
            .and_then(|f| self.tree.bool(f))
    }

    fn number(&self, at: NodeId, path: &[&str]) -> Option<i64> {
        self.tree.path_from(at, path).and_then(|f| self.tree.i64(f))
    }

    fn texts(&self, at: NodeId, path: &[&str]) -> Vec<String> {
        let list = self.tree.path_from(at, path).into_iter();
        let items = list.flat_map(|l| self.tree.items(l));
        items
            .filter_map(|i| Some(self.tree.str(i)?.into_owned()))
            .collect()
    }

    /// Returns the names of the containers for which `bad` is true.
    fn containers(&self, bad: impl Fn(NodeId) -> bool) -> Vec<String> {
        let found = self.containers.iter().filter(|c| bad(**c));
        found.map(|c| self.text(*c, &["name"])).collect()
    }

    /// Names the pod and those of its containers for which `bad` is true, for use in a message.
    fn setters(&self, bad: impl Fn(NodeId) -> bool) -> Option<String> {
        let pod = bad(self.spec).then(|| "pod".to_owned());
        let names = self.containers(bad);
        let containers = (!names.is_empty()).then(|| named("container", &names));
        let all: Vec<String> = pod.into_iter().chain(containers).collect();
        (!all.is_empty()).then(|| all.join(" and "))
    }

    /// Returns the values of a security context field that are not in `good`.
    fn other_values(&self, field: &[&str], good: &[&str]) -> BTreeSet<String> {
        let all = self.containers.iter().chain([&self.spec]);
        let set = all.filter(|c| self.tree.path_from(**c, field).is_some());
        let values = set.map(|c| self.text(*c, field));
        values.filter(|v| !good.contains(&&**v)).collect()
    }

    fn annotations(&self) -> Vec<(String, String)> {
        let found = self.metadata.and_then(|m| self.tree.get(m, "annotations"));
        let entries = found.into_iter().flat_map(|a| self.tree.fields(a));
        entries
            .filter_map(|(k, v)| Some((k.to_owned(), self.tree.str(v)?.into_owned())))
            .collect()
    }

    /// Returns whether the pod has a user namespace, in which root is unprivileged on the host.
    fn has_own_users(&self) -> bool {
        self.version >= 35 && self.flag(self.spec, &["hostUsers"]) == Some(false)
    }

    fn is_windows(&self) -> bool {
        self.version >= 25 && self.text(self.spec, &["os", "name"]) == "windows"
    }

    fn app_armor(&self) -> Option<Violation> {
        let field = ["securityContext", "appArmorProfile", "type"];
        let good = ["RuntimeDefault", "Localhost"];
        let bad = |at| {
            self.tree.path_from(at, &field[..2]).is_some()
                && !good.contains(&&*self.text(at, &field))
        };
        let mut setters: Vec<String> = self.setters(bad).into_iter().collect();
        let mut values: Vec<String> = self.other_values(&field, &good).into_iter().collect();
        let fits = |v: &str| v.is_empty() || v == "runtime/default" || v.starts_with("localhost/");
        let annotations = self.annotations().into_iter();
        let mut noted: Vec<String> = annotations
            .filter(|(k, v)| k.starts_with(APPARMOR) && !fits(v))
            .map(|(k, v)| format!("{k}={}", go_quote(&v)))
            .collect();
        if !noted.is_empty() {
            noted.sort();
            setters.push(many("annotation", noted.len()));
            values.append(&mut noted);
        }
        let reason = match values.len() {
            1 => "forbidden AppArmor profile",
            _ => "forbidden AppArmor profiles",
        };
        let detail = format!(
            "{} must not set AppArmor profile type to {}",
            setters.join(" and "),
            quoted(&values)
        );
        (!setters.is_empty()).then_some((reason, detail))
    }

    fn added(&self, at: NodeId) -> Vec<String> {
        self.texts(at, &["securityContext", "capabilities", "add"])
    }

    fn adds_other_than(&self, good: &[&str]) -> Option<String> {
        let other = |at| {
            let mut all = self.added(at);
            all.retain(|c| !good.contains(&&**c));
            all
        };
        let names = self.containers(|at| !other(at).is_empty());
        let all: BTreeSet<String> = self.containers.iter().flat_map(|c| other(*c)).collect();
        (!names.is_empty()).then(|| {
            let who = named("container", &names);
            let what = quoted(&all);
            format!("{who} must not include {what} in securityContext.capabilities.add")
        })
    }

    fn capabilities(&self) -> Option<Violation> {
        let detail = self.adds_other_than(&CAPABILITIES)?;
        Some(("non-default capabilities", detail))
    }

    fn all_capabilities(&self) -> Option<Violation> {
        if self.version < 22 || self.is_windows() {
            return None;
        }
        let dropped = ["securityContext", "capabilities", "drop"];
        let names = self.containers(|at| !self.texts(at, &dropped).iter().any(|c| c == "ALL"));
        let mut details = Vec::new();
        if !names.is_empty() {
            let who = named("container", &names);
            details.push(format!(
                "{who} must set securityContext.capabilities.drop=[\"ALL\"]"
            ));
        }
        details.extend(self.adds_other_than(&["NET_BIND_SERVICE"]));
        (!details.is_empty()).then(|| ("unrestricted capabilities", details.join("; ")))
    }

    /// Reports `host:` images, which run a program of the node with the node's files. Like a
    /// Windows `hostProcess` container, they are rejected from `baseline` up, in every version.
    fn host_programs(&self) -> Option<Violation> {
        let names = self.containers(|at| is_host_program(&self.text(at, &["image"])));
        (!names.is_empty()).then(|| {
            let who = named("container", &names);
            (
                "host programs",
                format!("{who} must not use an image that starts with \"host:\""),
            )
        })
    }

    fn host_namespaces(&self) -> Option<Violation> {
        let fields = ["hostNetwork", "hostPID", "hostIPC"].into_iter();
        let set = fields.filter(|f| self.flag(self.spec, &[f]) == Some(true));
        let all: Vec<String> = set.map(|f| format!("{f}=true")).collect();
        (!all.is_empty()).then(|| ("host namespaces", all.join(", ")))
    }

    /// Returns the name and type of each of the pod's volumes.
    fn volume_kinds(&self) -> Vec<(String, String)> {
        let list = self.tree.get(self.spec, "volumes").into_iter();
        let volumes = list.flat_map(|l| self.tree.items(l));
        let kind = |v| {
            let mut fields = self.tree.fields(v).map(|(name, _)| name);
            fields
                .find(|name| *name != "name")
                .unwrap_or("unknown")
                .to_owned()
        };
        volumes
            .map(|v| (self.text(v, &["name"]), kind(v)))
            .collect()
    }

    fn host_volumes(&self) -> Option<Violation> {
        let volumes = self.volume_kinds().into_iter();
        let names: Vec<String> = volumes.filter(|v| v.1 == "hostPath").map(|v| v.0).collect();
        (!names.is_empty()).then(|| ("hostPath volumes", named("volume", &names)))
    }

    fn volumes(&self) -> Option<Violation> {
        let mut bad = self.volume_kinds();
        bad.retain(|v| !VOLUMES.contains(&&*v.1));
        let names: Vec<String> = bad.iter().map(|v| v.0.clone()).collect();
        let kinds: BTreeSet<&String> = bad.iter().map(|v| &v.1).collect();
        (!bad.is_empty()).then(|| {
            let detail = format!(
                "{} {} {} {}",
                named("volume", &names),
                if names.len() == 1 { "uses" } else { "use" },
                many("restricted volume type", kinds.len()),
                quoted(&kinds)
            );
            ("restricted volume types", detail)
        })
    }

    /// Reports the containers that use a resource of the host.
    fn uses(&self, what: &str, quote: bool, of: impl Fn(NodeId) -> Vec<String>) -> Option<String> {
        let names = self.containers(|at| !of(at).is_empty());
        let all: BTreeSet<String> = self.containers.iter().flat_map(|c| of(*c)).collect();
        let list = if quote {
            quoted(&all)
        } else {
            all.iter()
                .map(String::as_str)
                .collect::<Vec<_>>()
                .join(", ")
        };
        (!names.is_empty()).then(|| {
            format!(
                "{} {} {} {list}",
                named("container", &names),
                if names.len() == 1 { "uses" } else { "use" },
                many(what, all.len())
            )
        })
    }

    fn host_ports(&self) -> Option<Violation> {
        let ports = |at| {
            let list = self.tree.get(at, "ports").into_iter();
            let ports = list.flat_map(|l| self.tree.items(l));
            let ports = ports.filter_map(|p| self.number(p, &["hostPort"]));
            ports.filter(|p| *p != 0).map(|p| p.to_string()).collect()
        };
        Some(("hostPort", self.uses("hostPort", false, ports)?))
    }

    fn host_probes(&self) -> Option<Violation> {
        let hosts = |at| {
            let handlers: [&[&str]; 5] = [
                &["livenessProbe"],
                &["readinessProbe"],
                &["startupProbe"],
                &["lifecycle", "postStart"],
                &["lifecycle", "preStop"],
            ];
            let found = handlers.iter().filter_map(|h| self.tree.path_from(at, h));
            let hosts = found
                .flat_map(|h| ["httpGet", "tcpSocket"].map(|kind| self.text(h, &[kind, "host"])));
            hosts.filter(|h| !h.is_empty()).collect()
        };
        let what = "probe or lifecycle host";
        if self.version >= 34 {
            Some((what, self.uses(what, true, hosts)?))
        } else {
            None
        }
    }

    /// Reports privileged containers.
    fn privileged(&self) -> Option<Violation> {
        let field = ["securityContext", "privileged"];
        let names = self.containers(|at| self.flag(at, &field) == Some(true));
        let who = named("container", &names);
        let detail = format!("{who} must not set securityContext.privileged=true");
        (!names.is_empty()).then_some(("privileged", detail))
    }

    fn proc_mount(&self) -> Option<Violation> {
        if self.has_own_users() {
            None
        } else {
            self.changed_proc()
        }
    }

    fn strict_proc_mount(&self) -> Option<Violation> {
        if self.version >= 35 {
            self.changed_proc()
        } else {
            None
        }
    }

    fn changed_proc(&self) -> Option<Violation> {
        let field = ["securityContext", "procMount"];
        let bad = |at| !matches!(&*self.text(at, &field), "" | "Default");
        let names = self.containers(bad);
        let values = self.other_values(&field, &["", "Default"]);
        (!names.is_empty()).then(|| {
            let who = named("container", &names);
            let what = quoted(&values);
            let detail = format!("{who} must not set securityContext.procMount to {what}");
            ("procMount", detail)
        })
    }

    fn selinux(&self) -> Option<Violation> {
        let option = |name| ["securityContext", "seLinuxOptions", name];
        let mut good = vec!["", "container_t", "container_init_t", "container_kvm_t"];
        if self.version >= 31 {
            good.push("container_engine_t");
        }
        let has = |at, name| !self.text(at, &option(name)).is_empty();
        let bad = |at| {
            !good.contains(&&*self.text(at, &option("type"))) || has(at, "user") || has(at, "role")
        };
        let setters = self.setters(bad)?;
        let types = self.other_values(&option("type"), &good);
        let mut what = Vec::new();
        if !types.is_empty() {
            what.push(format!("{} {}", many("type", types.len()), quoted(&types)));
        }
        for name in ["user", "role"] {
            if has(self.spec, name) || self.containers.iter().any(|c| has(*c, name)) {
                what.push(format!("{name} may not be set"));
            }
        }
        let what = what.join("; ");
        let detail = format!("{setters} set forbidden securityContext.seLinuxOptions: {what}");
        Some(("seLinuxOptions", detail))
    }

    /// Reports the pod and containers that set a forbidden seccomp profile.
    fn bad_seccomp(&self) -> Option<Violation> {
        let field = ["securityContext", "seccompProfile", "type"];
        let good = ["Localhost", "RuntimeDefault"];
        let bad = |at| {
            self.tree.path_from(at, &field[..2]).is_some()
                && !good.contains(&&*self.text(at, &field))
        };
        let setters = self.setters(bad)?;
        let values = quoted(self.other_values(&field, &good));
        let detail =
            format!("{setters} must not set securityContext.seccompProfile.type to {values}");
        Some(("seccompProfile", detail))
    }

    fn seccomp(&self) -> Option<Violation> {
        if self.version >= 19 {
            return self.bad_seccomp();
        }
        let good = |v: &str| {
            matches!(v, "runtime/default" | "docker/default") || v.starts_with("localhost/")
        };
        let own = self.containers(|_| true);
        let is_ours = |key: &str| {
            let container = key.strip_prefix(SECCOMP_CONTAINER);
            key == SECCOMP_POD || container.is_some_and(|c| own.iter().any(|o| o == c))
        };
        let annotations = self.annotations().into_iter();
        let bad: BTreeSet<String> = annotations
            .filter(|(k, v)| is_ours(k) && !good(v))
            .map(|(k, v)| format!("{k}={}", go_quote(&v)))
            .collect();
        (!bad.is_empty()).then(|| {
            let all: Vec<String> = bad.into_iter().collect();
            let what = many("annotation", all.len());
            (
                "seccompProfile",
                format!("forbidden {what} {}", all.join(", ")),
            )
        })
    }

    fn strict_seccomp(&self) -> Option<Violation> {
        if self.version < 19 || self.is_windows() {
            return None;
        }
        if let Some(bad) = self.bad_seccomp() {
            return Some(bad);
        }
        let unset = |at| {
            let field = ["securityContext", "seccompProfile"];
            self.tree.path_from(at, &field).is_none()
        };
        let names = self.containers(unset);
        (unset(self.spec) && !names.is_empty()).then(|| {
            let who = named("container", &names);
            let detail = format!(
                "pod or {who} must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\""
            );
            ("seccompProfile", detail)
        })
    }

    fn settings(&self) -> Option<Violation> {
        let list = self
            .tree
            .path_from(self.spec, &["securityContext", "sysctls"]);
        let items = list.into_iter().flat_map(|l| self.tree.items(l));
        let known = |name: &str| {
            let found = SAFE_SYSCTLS.iter().find(|(s, _)| *s == name);
            found.is_some_and(|(_, since)| *since <= self.version)
        };
        let names = items.map(|i| self.text(i, &["name"]));
        let bad: Vec<String> = names.filter(|n| !known(n)).collect();
        (!bad.is_empty()).then(|| ("forbidden sysctls", bad.join(", ")))
    }

    fn windows_host(&self) -> Option<Violation> {
        let field = ["securityContext", "windowsOptions", "hostProcess"];
        let setters = self.setters(|at| self.flag(at, &field) == Some(true))?;
        let detail =
            format!("{setters} must not set securityContext.windowsOptions.hostProcess=true");
        Some(("hostProcess", detail))
    }

    fn escalation(&self) -> Option<Violation> {
        if self.version < 8 || self.is_windows() {
            return None;
        }
        let field = ["securityContext", "allowPrivilegeEscalation"];
        let names = self.containers(|at| self.flag(at, &field) != Some(false));
        let who = named("container", &names);
        let detail = format!("{who} must set securityContext.allowPrivilegeEscalation=false");
        (!names.is_empty()).then_some(("allowPrivilegeEscalation != false", detail))
    }

    fn root(&self) -> Option<Violation> {
        if self.has_own_users() {
            return None;
        }
        let field = ["securityContext", "runAsNonRoot"];
        let reason = "runAsNonRoot != true";
        if let Some(setters) = self.setters(|at| self.flag(at, &field) == Some(false)) {
            let detail = format!("{setters} must not set securityContext.runAsNonRoot=false");
            return Some((reason, detail));
        }
        let names = self.containers(|at| self.flag(at, &field).is_none());
        let unset = self.flag(self.spec, &field).is_none() && !names.is_empty();
        unset.then(|| {
            let who = named("container", &names);
            let detail = format!("pod or {who} must set securityContext.runAsNonRoot=true");
            (reason, detail)
        })
    }

    fn root_user(&self) -> Option<Violation> {
        if self.version < 23 || self.has_own_users() {
            return None;
        }
        let field = ["securityContext", "runAsUser"];
        let setters = self.setters(|at| self.number(at, &field) == Some(0))?;
        Some(("runAsUser=0", format!("{setters} must not set runAsUser=0")))
    }
}
