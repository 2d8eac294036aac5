//! The daemon's product, configuration and capabilities.
//!
//! A daemon skips protobuf fields that it does not know. So a feature that not every daemon of
//! CRI v1 has is offered only if this one reports it.

use crate::{api, client::Client};
use luthier_runtime::{
    Capabilities, ErrorKind, Feature, NetworkOwner, Result, cgroup::CgroupDriver,
};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

/// The time after which a daemon that does not respond to `Version` or `Status` counts as down.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(6);
const CONTAINERD: &str = "containerd";
const CRI_O: &str = "cri-o";

/// The features that every daemon enforces or rejects, or that this crate adds to it.
const BASIC_FEATURES: [Feature; 11] = [
    Feature::ReadOnlyRoot,
    Feature::ReadOnlyMounts,
    Feature::BidirectionalMounts,
    Feature::AddCapabilities,
    Feature::DropCapabilities,
    Feature::NoNewPrivileges,
    Feature::Privileged,
    Feature::Seccomp,
    Feature::Devices,
    Feature::CdiDevices,
    Feature::SharedPids,
];

#[derive(Debug, Default)]
pub(crate) struct Daemon {
    pub(crate) version: api::Version,
    status: api::DaemonStatus,
    /// The configuration, in the product's own format.
    config: Value,
    reported_driver: Option<i32>,
}

/// A handler of the daemon.
#[derive(Clone, Debug)]
pub(crate) struct Handler {
    pub(crate) capabilities: Capabilities,
    /// Whether its containers' sockets are in the sandbox's network namespace, and not in a virtual
    /// machine or a kernel in user space.
    pub(crate) shares_kernel: bool,
}

impl Daemon {
    pub(crate) async fn inspect(client: &Client) -> Result<Self> {
        let call = |method| {
            client
                .runtime(method, "of the runtime")
                .within(STATUS_TIMEOUT)
        };
        let version = call("Version").send(()).await?;
        let status: api::DaemonStatus = call("Status").send(true).await?;
        let reported_driver = match call("RuntimeConfig").send::<api::One<i32>>(()).await {
            Err(e) if matches!(e.kind, ErrorKind::Unsupported(_)) => None,
            other => other?.value,
        };
        Ok(Self {
            version,
            config: api::json(&status.info, "config"),
            status,
            reported_driver,
        })
    }

    pub(crate) fn is_containerd(&self) -> bool {
        self.version.name == CONTAINERD
    }

    pub(crate) fn cgroup_driver(&self) -> CgroupDriver {
        let is_systemd = match self.reported_driver {
            Some(driver) => driver == api::DRIVER_SYSTEMD,
            None if self.version.name == CRI_O => true,
            None => {
                self.handler_config("")["options"]["SystemdCgroup"] == true
                    || self.config["systemdCgroup"] == true
            }
        };
        if is_systemd {
            CgroupDriver::Systemd
        } else {
            CgroupDriver::Cgroupfs
        }
    }

    /// Returns the name of a container's cgroup within its pod's, if the product is known.
    pub(crate) fn container_cgroup(&self, driver: CgroupDriver, id: &str) -> Option<String> {
        match (&*self.version.name, driver == CgroupDriver::Systemd) {
            (CONTAINERD, false) => Some(id.to_owned()),
            (CONTAINERD, true) => Some(format!("cri-containerd-{id}.scope")),
            (CRI_O, false) => Some(format!("crio-{id}")),
            (CRI_O, true) => Some(format!("crio-{id}.scope")),
            _ => None,
        }
    }

    pub(crate) fn has_stop_signals(&self) -> bool {
        let release = self.release();
        match &*self.version.name {
            CONTAINERD => release >= vec![2, 3],
            CRI_O => release >= vec![1, 34],
            _ => false,
        }
    }

    /// Returns whether the daemon resolves the CDI devices of a request. Others skip the field.
    pub(crate) fn has_cdi(&self) -> bool {
        let release = self.release();
        // containerd enables it by default from 2.0 on
        let is_enabled = self.config["enableCDI"]
            .as_bool()
            .unwrap_or(release >= vec![2]);
        match &*self.version.name {
            CONTAINERD => release >= vec![1, 7, 2] && is_enabled,
            CRI_O => release >= vec![1, 28],
            _ => false,
        }
    }

    /// Returns the leading numbers of a version such as `v1.7.24~ds1`.
    fn release(&self) -> Vec<u32> {
        let version = self.version.version.trim_start_matches('v');
        let parts = version.split(|c: char| !c.is_ascii_digit()).take(3);
        parts.map_while(|number| number.parse().ok()).collect()
    }

    pub(crate) fn sandbox_image(&self) -> Option<&str> {
        self.config["sandboxImage"].as_str()
    }

    pub(crate) fn cni_conf_dir(&self) -> PathBuf {
        let of_handler = path(&self.handler_config("")["cniConfDir"]);
        let configured = of_handler.or_else(|| path(&self.config["cni"]["confDir"]));
        configured.unwrap_or_else(|| "/etc/cni/net.d".into())
    }

    pub(crate) fn cni_bin_dirs(&self) -> Vec<PathBuf> {
        let cni = &self.config["cni"];
        let listed = cni["binDirs"].as_array().into_iter().flatten();
        let all = Vec::from_iter(listed.chain([&cni["binDir"]]).filter_map(path));
        if all.is_empty() {
            vec!["/opt/cni/bin".into()]
        } else {
            all
        }
    }

    /// Returns the handlers by name, with the default one under the empty name. `machine` has the
    /// features that depend on the kernel.
    pub(crate) fn handlers(
        &self,
        network: NetworkOwner,
        machine: &BTreeSet<Feature>,
    ) -> BTreeMap<String, Handler> {
        let reported = self.status.handlers.iter().map(|handler| &*handler.name);
        let configured = self.config["containerd"]["runtimes"].as_object();
        let configured = configured
            .into_iter()
            .flat_map(|all| all.keys().map(String::as_str));
        let names = reported.chain(configured).chain([""]);
        let handler = |name: &str| Handler {
            capabilities: self.capabilities(network, self.features(name, machine)),
            shares_kernel: self.shares_kernel(name),
        };
        names.map(|name| (name.to_owned(), handler(name))).collect()
    }

    fn features(&self, handler: &str, machine: &BTreeSet<Feature>) -> BTreeSet<Feature> {
        let reported = self.status.handlers.iter().find(|h| h.name == handler);
        let reported = reported
            .and_then(|h| h.features.clone())
            .unwrap_or_default();
        let is_set = |key: &str| self.config[key] == true;
        let mut features = machine.clone();
        features.retain(|feature| match feature {
            Feature::AppArmor => !is_set("disableApparmor"),
            Feature::SeLinux => is_set("enableSelinux") || self.config["crio"]["SELinux"] == true,
            Feature::HugepageLimits if is_set("disableHugetlbController") => false,
            _ => !is_set("disableCgroup"),
        });
        let optional = [
            (Feature::RecursiveReadOnly, reported.recursive_read_only),
            (Feature::UserNamespace, reported.user_namespaces),
            (
                Feature::StrictGroups,
                self.status.strict_groups == Some(true),
            ),
            (Feature::UnmaskedProc, !is_set("disableProcMount")),
        ];
        features.extend(
            optional
                .iter()
                .filter(|(_, has)| *has)
                .map(|(feature, _)| *feature),
        );
        features.extend(BASIC_FEATURES);
        features
    }

    fn capabilities(&self, network: NetworkOwner, features: BTreeSet<Feature>) -> Capabilities {
        let name = &self.version.name;
        let mut all = Capabilities::new(name, network)
            .with_shared_pids(true)
            .with_user_namespaces(features.contains(&Feature::UserNamespace));
        (all.exec, all.tty, all.port_forward) = (true, true, true);
        (all.own_root, all.adopts_after_restart) = (true, true);
        all.limits = features.contains(&Feature::MemoryLimit);
        all.resize = all.limits;
        let why = format!("{name} runs images, not host programs");
        all.refused_images.insert("host:/".into(), why);
        all.with_features("", features)
    }

    fn shares_kernel(&self, handler: &str) -> bool {
        let config = self.handler_config(handler);
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let (is_oci, program) = match &*self.version.name {
            CONTAINERD => (
                text(&config["runtimeType"]).starts_with("io.containerd.runc."),
                text(&config["options"]["BinaryName"]),
            ),
            CRI_O if config.is_null() => (["", "runc", "crun"].contains(&handler), String::new()),
            CRI_O => (config["RuntimeType"] != "vm", text(&config["RuntimePath"])),
            _ => return false,
        };
        is_oci
            && !["runsc", "krun", "kata"]
                .iter()
                .any(|other| program.contains(other))
    }

    fn handler_config(&self, name: &str) -> &Value {
        let (section, all, default) = if self.is_containerd() {
            (&self.config["containerd"], "runtimes", "defaultRuntimeName")
        } else {
            (&self.config["crio"], "Runtimes", "DefaultRuntime")
        };
        let default = section[default].as_str().filter(|_| name.is_empty());
        &section[all][default.unwrap_or(name)]
    }
}

/// Returns the features of the kernel's active security modules.
pub(crate) fn security_modules() -> impl Iterator<Item = Feature> {
    let app_armor = fs::read("/sys/module/apparmor/parameters/enabled");
    let app_armor = app_armor.is_ok_and(|text| text.starts_with(b"Y"))
        && Path::new("/sbin/apparmor_parser").exists();
    let se_linux = Path::new("/sys/fs/selinux/enforce").exists();
    let all = [
        app_armor.then_some(Feature::AppArmor),
        se_linux.then_some(Feature::SeLinux),
    ];
    all.into_iter().flatten()
}

fn path(value: &Value) -> Option<PathBuf> {
    value
        .as_str()
        .filter(|text| !text.is_empty())
        .map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn daemon(name: &str, version: &str, config: Value) -> Daemon {
        let (name, version) = (name.to_owned(), version.to_owned());
        Daemon {
            version: api::Version { name, version },
            config,
            ..Daemon::default()
        }
    }

    #[test]
    fn handler_has_only_the_features_that_it_reports() {
        let runtimes = json!({
            "runc": {"runtimeType": "io.containerd.runc.v2", "options": {"SystemdCgroup": true}},
            "kata": {"runtimeType": "io.containerd.kata.v2"},
        });
        let config = json!({
            "containerd": {"defaultRuntimeName": "runc", "runtimes": runtimes},
            "cni": {"binDir": "", "binDirs": ["/a", "/b"]},
            "disableHugetlbController": true,
        });
        let mut daemon = daemon(CONTAINERD, "v2.1.4", config);
        let features = Some(api::HandlerFeatures {
            recursive_read_only: true,
            user_namespaces: true,
        });
        daemon.status.handlers = vec![api::Handler {
            name: String::new(),
            features,
        }];
        let machine = [Feature::HugepageLimits, Feature::SeLinux, Feature::CpuLimit].into();
        let handlers = daemon.handlers(NetworkOwner::Runtime, &machine);
        let has = |name: &str, feature| handlers[name].capabilities.supports("nginx", feature);
        assert!(has("", Feature::UserNamespace) && has("", Feature::CpuLimit));
        assert!(!has("kata", Feature::UserNamespace) && !has("kata", Feature::RecursiveReadOnly));
        for feature in [
            Feature::HugepageLimits,
            Feature::SeLinux,
            Feature::StrictGroups,
        ] {
            assert!(!has("", feature), "{feature}");
        }
        assert!(handlers[""].shares_kernel && !handlers["kata"].shares_kernel);
        assert_eq!(daemon.cgroup_driver(), CgroupDriver::Systemd);
        assert_eq!(daemon.cni_bin_dirs(), [Path::new("/a"), Path::new("/b")]);
        assert!(!daemon.has_stop_signals());
    }

    #[test]
    fn cdi_devices_are_left_only_to_a_daemon_that_resolves_them() {
        for (name, version, enabled, has_cdi) in [
            (CONTAINERD, "1.6.20~ds1", None, false),
            (CONTAINERD, "v1.7.1", Some(true), false),
            (CONTAINERD, "1.7.24~ds1", Some(true), true),
            (CONTAINERD, "v1.7.24", None, false),
            (CONTAINERD, "v2.1.4", Some(false), false),
            (CONTAINERD, "v2.3.0", None, true),
            (CRI_O, "1.35.0", None, true),
            ("other", "9.0.0", None, false),
        ] {
            let daemon = daemon(name, version, json!({"enableCDI": enabled}));
            assert_eq!(daemon.has_cdi(), has_cdi, "{name} {version}");
        }
    }

    #[test]
    fn cri_o_without_a_configuration_has_its_defaults() {
        let mut daemon = daemon(CRI_O, "1.35.0", Value::Null);
        assert_eq!(daemon.cgroup_driver(), CgroupDriver::Systemd);
        assert_eq!(daemon.cni_conf_dir(), Path::new("/etc/cni/net.d"));
        assert!(daemon.shares_kernel("") && !daemon.shares_kernel("kata"));
        assert!(daemon.has_stop_signals());
        daemon.reported_driver = Some(1);
        assert_eq!(daemon.cgroup_driver(), CgroupDriver::Cgroupfs);
    }
}
