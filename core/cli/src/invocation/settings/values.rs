//! The checks of single values, which find at once what clap and a start would find one by one.

use super::Settings;
use crate::{
    Context, Outcome, agent,
    args::{JoinToken, scope::Scope},
    config::{Setting, boolean, find, has_value_name},
    node, server, usage_error,
};
use clap::{Arg, Command};
use luthier_kubelet::{self as kubelet, KubeletOptions};
use nix::unistd::{AccessFlags, access};
use std::{io, path::Path};

/// The value names of the flags that take a whole list as one value.
pub(super) const LISTS: [&str; 5] = ["AMOUNTS", "CIDRS", "PERIODS", "RESOURCES", "THRESHOLDS"];

/// The flags of k3s that an empty value leaves unset, as templates write it. None restricts access.
const UNSET_IF_EMPTY: &[&str] = &[
    "advertise-address",
    "cluster-cidr",
    "cluster-dns",
    "cluster-domain",
    "container-runtime-endpoint",
    "datastore-endpoint",
    "default-local-storage-path",
    "disable",
    "etcd-snapshot-dir",
    "node-external-ip",
    "node-ip",
    "node-label",
    "node-name",
    "node-taint",
    "pause-image",
    "resolv-conf",
    "server",
    "service-cidr",
    "tls-san",
    "token",
    "token-file",
    "write-kubeconfig",
    "write-kubeconfig-mode",
];

/// The flags that name a file without which a server does not start.
const INPUT_FILES: [&str; 7] = [
    "audit-policy-file",
    "authentication-config",
    "authentication-token-webhook-config-file",
    "authorization-webhook-config-file",
    "oidc-ca-file",
    "requestheader-client-ca-file",
    "scheduler-config",
];

impl Settings<'_> {
    /// Refuses invalid values, and gives the others the form that clap reads.
    pub(super) fn check_values(&mut self) {
        let has_node = !self.is_on("disable-agent");
        for mut setting in std::mem::take(&mut self.own).into_values().flatten() {
            match self.checked(&setting, has_node) {
                Ok(Some(value)) => {
                    setting.value = value;
                    self.keep(setting);
                }
                // A switch has no word for `false`, and without a word the kept one would apply.
                Ok(None) if Scope::is_kept(&setting.name) && !setting.value.is_empty() => {
                    self.keep(setting.translated("forget-flags", &setting.name));
                }
                Ok(None) => {}
                Err(why) => self.refuse(&setting, format!("is refused: {why}")),
            }
        }
    }

    /// Notes each setting that has another effect than in k3s.
    pub(super) fn note_differences(&mut self) {
        let all = self.own.values().flatten();
        let notes = Vec::from_iter(all.filter_map(|one| Some(one.remark(self.difference(one)?))));
        self.notes.extend(notes);
    }

    fn difference(&self, setting: &Setting) -> Option<&'static str> {
        match (setting.name.as_str(), setting.value.as_str()) {
            ("disable", "coredns") => Some(
                "names coredns, but each node serves DNS until the Service kube-dns selects your pods",
            ),
            ("disable", "flannel" | "kube-proxy" | "network-policy") => Some(
                "does not affect the network, as in k3s: see flannel-backend, disable-kube-proxy and \
             disable-network-policy",
            ),
            ("flannel-backend", "none") if self.values("network").is_empty() => {
                Some("is none, but a CNI plugin attaches pods only with `network: cni`")
            }
            _ => None,
        }
    }

    /// Returns the value for clap, or `None` if the flag stays unset.
    fn checked(&self, setting: &Setting, has_node: bool) -> Outcome<Option<String>> {
        let name = setting.name.as_str();
        let mut value = setting.value.clone();
        let arg = find(self.command, name).ok_or("there is no such flag")?;

        let is_switch = !arg.get_action().takes_values();
        if is_switch || has_value_name(arg, &["BOOL"]) {
            let is_on = boolean(&value).ok_or("expected true or false")?;
            return Ok((is_on || !is_switch).then(|| is_on.to_string()));
        }
        if value.is_empty() && UNSET_IF_EMPTY.contains(&name) {
            return Ok(None);
        }
        if has_node && name == "node-name" {
            // As k3s and the kubelet do.
            value.make_ascii_lowercase();
        }

        parse_alone(arg, &value)?;
        check_for_server(name, &value)?;
        if has_node {
            check_for_node(name, &value)?;
        }
        // A service may be installed before its files.
        if find(self.command, "no-start").is_none() {
            self.check_input(name, &value, has_node)?;
        }
        Ok(Some(value))
    }

    fn check_input(&self, name: &str, value: &str, has_node: bool) -> Outcome {
        let is_agent = self.command.get_name() == "agent";
        if is_agent && name == "token" {
            agent::token(&JoinToken {
                token: Some(value.to_owned()),
                token_file: None,
            })?;
        }

        let is_needed = match name {
            "token-file" => is_agent,
            "private-registry" => has_node,
            _ => INPUT_FILES.contains(&name),
        };
        if is_needed {
            access(value, AccessFlags::R_OK)
                .map_err(io::Error::from)
                .context(value)?;
        }
        Ok(())
    }
}

/// Runs the flag's parser without the rules between flags.
fn parse_alone(arg: &Arg, value: &str) -> Outcome {
    let alone = Arg::new("value").value_parser(arg.get_value_parser().clone());
    let command = Command::new("luthier").arg(alone);
    let Err(error) = command.try_get_matches_from(["luthier", "--", value]) else {
        return Ok(());
    };

    Err(usage_error::cause(&error)
        .replace(" for '[value]'", "")
        .into())
}

fn check_for_server(name: &str, value: &str) -> Outcome {
    match name {
        "cluster-cidr" | "service-cidr" if value.parse::<ipnet::IpNet>().is_err() => {
            Err(format!("invalid value `{value}`: expected a CIDR, such as 10.42.0.0/16").into())
        }
        "service-node-port-range" => server::node_ports(value).map(drop),
        "etcd-snapshot-schedule-cron" => {
            value.parse::<luthier_apimachinery::cron::Schedule>()?;
            Ok(())
        }
        // Only the scheme is quoted, because the rest holds a password.
        "datastore-endpoint" => match value.split_once("://") {
            Some(("postgres" | "postgresql", _)) => crate::postgres::options(value).map(drop),
            Some((scheme @ ("mysql" | "nats" | "sqlite"), _)) => Err(format!(
                "Luthier has no {scheme} datastore; use the built-in store, PostgreSQL or etcd"
            )
            .into()),
            Some(("unix", _)) => Ok(()),
            _ => match value.parse::<http::Uri>() {
                Ok(url) if matches!(url.scheme_str(), Some("http" | "https")) => Ok(()),
                _ => Err(
                    "expected a URL of etcd, such as https://HOST:2379, or of PostgreSQL".into(),
                ),
            },
        },
        "service-cidr"
            if value
                .parse()
                .is_ok_and(|net: ipnet::IpNet| net.prefix_len() == net.max_prefix_len()) =>
        {
            Err(format!("{value} has no address for a Service").into())
        }
        "write-kubeconfig" if Path::new(value).is_dir() => {
            Err(format!("{value} is a directory").into())
        }
        "etcd-snapshot-dir" if Path::new(value).is_file() => {
            Err(format!("{value} is not a directory").into())
        }
        _ => Ok(()),
    }
}

fn check_for_node(name: &str, value: &str) -> Outcome {
    match name {
        "node-name" => node::check_name(value),
        "allowed-unsafe-sysctls" => {
            Ok(kubelet::Builder::check_unsafe_sysctls(&[value.to_owned()])?)
        }
        "container-runtime-endpoint" if !value.trim_start_matches("unix://").starts_with('/') => {
            Err("expected a socket, such as unix:///run/containerd/containerd.sock".into())
        }
        "node-label" => node::label(value).map(drop),
        "node-taint" => node::taint(value).map(drop),
        _ if KubeletOptions::FLAGS.iter().any(|flag| flag.name == name) => {
            KubeletOptions::default().with_flag(name, value)?;
            Ok(())
        }
        _ => Ok(()),
    }
}
