//! The translation of sandbox and container configurations into CRI's.

use crate::{
    api::{
        self, Map,
        record::{self, ContainerRecord, SandboxRecord},
    },
    cache::Sandbox,
    node::Node,
    paths::{absolute, text},
    security,
};
use luthier_runtime::{
    ContainerConfig, ErrorKind, Feature, ImageReference, Mount, NetworkOwner, PortMapping,
    Propagation, Resources, SandboxConfig, cgroup::page_size_name,
};
use std::path::Path;

type Result<T> = std::result::Result<T, ErrorKind>;

/// The signals of CRI's enum before the real-time ones, numbered from 1.
const SIGNALS: &str = "ABRT ALRM BUS CHLD CLD CONT FPE HUP ILL INT IO IOT KILL PIPE POLL PROF PWR \
    QUIT SEGV STKFLT STOP SYS TERM TRAP TSTP TTIN TTOU URG USR1 USR2 VTALRM WINCH XCPU XFSZ RTMIN";

impl Node {
    pub(crate) fn sandbox_request(
        &self,
        config: &SandboxConfig,
    ) -> Result<(api::RunSandbox, SandboxRecord)> {
        let daemon = &self.daemon.version.name;
        let name = &config.runtime_handler;
        let unknown = || ErrorKind::Unsupported(format!("{daemon} has no handler {name:?}"));
        let (name, handler) = self.handler(name).ok_or_else(unknown)?;
        let mut needed = config.features().into_iter();
        if let Some(missing) = needed.find(|f| !handler.capabilities.supports("", *f)) {
            return Err(ErrorKind::Unsupported(format!(
                "{missing}: {daemon} cannot enforce this on this node"
            )));
        }
        let host_network = config.host_network || self.options.network == NetworkOwner::Host;
        let is_attached_by_agent =
            self.options.network == NetworkOwner::Agent && self.shares_kernel(name);
        let or =
            |text: &str, default: &str| if text.is_empty() { default } else { text }.to_owned();
        let cgroup = or(&config.cgroup_parent, &format!("pod{}", config.pod_uid));
        let cgroup_parent = self.cgroups.as_ref().map(|all| all.cri_parent(&cgroup));
        // CRI-O would publish the ports a second time.
        let ports = config
            .port_mappings
            .iter()
            .filter(|_| !host_network && !is_attached_by_agent);
        let bare = api::SandboxConfig {
            // CRI-O rejects empty names.
            metadata: Some(api::SandboxMetadata {
                name: or(&config.name, &config.pod_uid),
                uid: config.pod_uid.clone(),
                namespace: or(&config.namespace, "default"),
                attempt: config.attempt,
            }),
            hostname: if host_network {
                String::new()
            } else {
                config.hostname.clone()
            },
            log_directory: absolute(&config.log_directory)?,
            dns: config.dns.clone().map(|dns| api::Dns {
                servers: dns.servers,
                searches: dns.searches,
                options: dns.options,
            }),
            ports: ports.map(port).collect::<Result<_>>()?,
            linux: Some(api::LinuxSandbox {
                cgroup_parent: cgroup_parent.unwrap_or_default(),
                security: Some(security::of_sandbox(config, host_network)?),
                sysctls: config.sysctls.clone(),
                resources: Some(self.resources(&config.resources)),
            }),
            ..Default::default()
        };
        let record = SandboxRecord {
            config: bare,
            cgroup,
            handler: name.to_owned(),
            is_attached_by_agent,
        };
        let config = Some(self.labelled(&record, &config.labels, &config.annotations));
        Ok((
            api::RunSandbox {
                config,
                handler: name.to_owned(),
            },
            record,
        ))
    }

    /// Rejects a container with a setting that the daemon would ignore.
    pub(crate) fn check_container(
        &self,
        sandbox: &Sandbox,
        config: &ContainerConfig,
    ) -> Result<()> {
        if let Some(key) = config.extensions.keys().next() {
            return Err(ErrorKind::InvalidConfig(format!(
                "unknown extension {key:?}"
            )));
        }
        let handler = self
            .handlers
            .get(&sandbox.record.handler)
            .unwrap_or(&self.handlers[""]);
        handler
            .capabilities
            .check(&config.image, config.features())?;
        if !config.stop_signal.is_empty() && !self.daemon.has_stop_signals() {
            let why = "lifecycle.stopSignal: it needs containerd 2.3 or CRI-O 1.34";
            return Err(ErrorKind::Unsupported(why.into()));
        }
        Ok(())
    }

    pub(crate) fn container_request(
        &self,
        sandbox: &Sandbox,
        config: &ContainerConfig,
        image: &api::Image,
    ) -> Result<api::CreateContainer> {
        let Sandbox {
            status,
            record: pod,
            ..
        } = sandbox;
        let record = ContainerRecord {
            image: config.image.clone(),
            image_id: repo_digest(&config.image, image),
            stdin: config.stdin,
            stdin_once: config.stdin_once,
            tty: config.tty,
            pids_limit: config.resources.pids_limit.filter(|limit| *limit > 0),
        };
        let mut labels = self.labels(pod, &config.labels);
        labels.insert(record::CONTAINER_NAME_LABEL.into(), config.name.clone());
        let ids = pod.namespaces().user.unwrap_or_default().uids;
        let mounts = config.mounts.iter().map(|mount| self.mount(mount, &ids));
        let devices = config.devices.iter().map(|device| {
            Ok(api::Device {
                container_path: text(&device.container_path)?,
                host_path: absolute(&device.host_path)?,
                permissions: device.permissions.clone(),
            })
        });
        let env = config.env.iter().cloned();
        let cdi_devices = config.cdi_devices.iter().cloned();
        let container = api::ContainerConfig {
            metadata: Some(api::ContainerMetadata {
                name: config.name.clone(),
                attempt: config.attempt,
            }),
            image: Some(api::ImageName {
                image: image.id.clone(),
                as_written: config.image.clone(),
            }),
            command: config.command.clone(),
            args: config.args.clone(),
            working_dir: config.working_dir.clone(),
            env: env
                .map(|(name, value)| api::Variable { name, value })
                .collect(),
            mounts: mounts.collect::<Result<_>>()?,
            devices: devices.collect::<Result<_>>()?,
            labels,
            annotations: record::store(&config.annotations, &record),
            log_path: text(&config.log_path)?,
            stdin: config.stdin,
            stdin_once: config.stdin_once,
            tty: config.tty,
            linux: Some(api::LinuxContainer {
                resources: Some(self.resources(&config.resources)),
                security: Some(security::of_container(config, pod.namespaces(), image)?),
            }),
            cdi_devices: cdi_devices.map(|name| api::CdiDevice { name }).collect(),
            stop_signal: signal(&config.stop_signal)?,
        };
        Ok(api::CreateContainer {
            sandbox_id: status.id.0.clone(),
            config: Some(container),
            sandbox: Some(self.labelled(pod, &status.labels, &status.annotations)),
        })
    }

    pub(crate) fn resources(&self, resources: &Resources) -> api::Resources {
        let signed = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        let pids = |limit: i64| {
            if limit > 0 {
                limit.to_string()
            } else {
                "max".into()
            }
        };
        let swap = resources
            .swap_limit
            .filter(|_| self.supports(Feature::Swap));
        let files = [
            ("pids.max", resources.pids_limit.map(pids)),
            ("memory.swap.max", swap.map(|bytes| bytes.to_string())),
            ("memory.oom.group", resources.oom_group.then(|| "1".into())),
        ];
        let files = files.into_iter().filter(|_| self.has_cgroup_v2());
        let hugepages = resources
            .hugepage_limits
            .iter()
            .filter(|_| self.supports(Feature::HugepageLimits));
        let period = resources
            .cpu_period
            .or(resources.cpu_quota.map(|_| 100_000));
        api::Resources {
            cpu_period: period.map_or(0, signed),
            cpu_quota: resources.cpu_quota.unwrap_or(0),
            cpu_shares: resources.cpu_shares.map_or(0, signed),
            memory_limit: resources.memory_limit.map_or(0, signed),
            oom_score_adj: resources.oom_score_adj.unwrap_or(0).into(),
            hugepages: hugepages
                .map(|(&size, &bytes)| api::HugepageLimit {
                    page_size: page_size_name(size),
                    bytes,
                })
                .collect(),
            unified: files
                .filter_map(|(file, value)| Some((file.to_owned(), value?)))
                .collect(),
        }
    }

    fn supports(&self, feature: Feature) -> bool {
        self.handlers[""].capabilities.supports("", feature)
    }

    fn labelled(&self, pod: &SandboxRecord, labels: &Map, annotations: &Map) -> api::SandboxConfig {
        api::SandboxConfig {
            labels: self.labels(pod, labels),
            annotations: record::store(annotations, pod),
            ..pod.config.clone()
        }
    }

    fn labels(&self, pod: &SandboxRecord, given: &Map) -> Map {
        let metadata = pod.config.metadata.clone().unwrap_or_default();
        let mut labels = given.clone();
        labels.extend(self.selector(Some(&metadata.uid)));
        labels.insert(record::POD_NAME_LABEL.into(), metadata.name);
        labels.insert(record::POD_NAMESPACE_LABEL.into(), metadata.namespace);
        labels
    }

    fn mount(&self, mount: &Mount, ids: &[api::IdMapping]) -> Result<api::Mount> {
        // The daemon would create a missing source as a directory.
        let missing = |e| {
            ErrorKind::InvalidConfig(format!(
                "the mount source {}: {e}",
                mount.host_path.display()
            ))
        };
        mount.host_path.metadata().map_err(missing)?;
        Ok(api::Mount {
            container_path: text(&mount.container_path)?,
            host_path: absolute(&mount.host_path)?,
            read_only: mount.read_only || mount.recursive_read_only,
            relabel: self.supports(Feature::SeLinux)
                && needs_label(mount, self.options.relabel_dir.as_deref()),
            propagation: match mount.propagation {
                Propagation::Private => 0,
                Propagation::HostToContainer => 1,
                Propagation::Bidirectional => 2,
            },
            uids: ids.to_vec(),
            gids: ids.to_vec(),
            recursive_read_only: mount.recursive_read_only,
        })
    }
}

/// Returns whether a mount gets its container's SELinux label: on request, or if its files exist for
/// the pod alone. A bind mount below `pods_dir` may show the host's files, whose labels must stay.
fn needs_label(mount: &Mount, pods_dir: Option<&Path>) -> bool {
    let path = &mount.host_path;
    let is_own =
        || crate::mounts::find(path).is_ok_and(|found| found.is_none_or(|m| m.is_whole_tmpfs));
    mount.relabel
        || mount.generated
        || pods_dir.is_some_and(|own| path.starts_with(own)) && is_own()
}

fn port(port: &PortMapping) -> Result<api::Port> {
    let protocol = match &*port.protocol {
        "TCP" | "" => 0,
        "UDP" => 1,
        "SCTP" => 2,
        other => {
            return Err(ErrorKind::InvalidConfig(format!(
                "the protocol {other:?} must be TCP, UDP or SCTP"
            )));
        }
    };
    Ok(api::Port {
        protocol,
        container_port: port.container_port.into(),
        host_port: port.host_port.into(),
        host_ip: port.host_ip.map(|ip| ip.to_string()).unwrap_or_default(),
    })
}

fn signal(name: &str) -> Result<i32> {
    if name.is_empty() {
        return Ok(0);
    }
    let all = SIGNALS.split(' ').map(str::to_owned);
    let all = all.chain((1..=15).map(|n| format!("RTMIN+{n}")));
    let all = all.chain((1..=14).rev().map(|n| format!("RTMAX-{n}")));
    let mut all = all.chain(["RTMAX".to_owned()]).zip(1..);
    let found = all.find(|(known, _)| known == name.trim_start_matches("SIG"));
    let unknown = || ErrorKind::InvalidConfig(format!("unknown stop signal {name:?}"));
    found.map(|(_, number)| number).ok_or_else(unknown)
}

/// Returns the image's digest in the repository of `name`, or else its ID.
fn repo_digest(name: &str, image: &api::Image) -> String {
    let wanted = name
        .parse::<ImageReference>()
        .map(|r| format!("{}@{}", r.name(), r.digest.unwrap_or_default()));
    let matches = |digest: &&String| {
        wanted
            .as_ref()
            .is_ok_and(|prefix| digest.starts_with(prefix))
    };
    image
        .digests
        .iter()
        .find(matches)
        .unwrap_or(&image.id)
        .clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_outside_the_pods_directory_is_relabelled_only_on_request() {
        let pods_dir = Some(Path::new("/nonexistent/pods"));
        assert!(needs_label(
            &Mount::new("/nonexistent/pods/uid/v", "/v"),
            pods_dir
        ));

        let outside = Mount::new("/srv/data", "/v");
        assert!(!needs_label(&outside, pods_dir));
        assert!(needs_label(&outside.with_relabel(true), pods_dir));
    }

    #[test]
    fn stop_signals_have_the_numbers_of_the_cri_enum() {
        let names = [
            "",
            "SIGABRT",
            "SIGQUIT",
            "SIGRTMIN+3",
            "SIGRTMAX-14",
            "SIGRTMAX",
        ];
        assert_eq!(
            names.map(|name| signal(name).unwrap()),
            [0, 1, 18, 38, 51, 65]
        );
        assert!(signal("SIGNOPE").is_err());
    }
}
