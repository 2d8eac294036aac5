//! The translation of k3s's settings to Luthier's flags, by the table in [`crate::k3s`].

use super::{KUBELET_ARG, Settings, interface, kubelet_file};
use crate::{
    cli::Root,
    config::{Setting, boolean, find},
    envtest::flags as envtest,
    k3s::{self, Flag, Treatment},
    kube_apiserver::features,
    usage_error::suggestion,
};
use clap::{Arg, Command, CommandFactory};
use luthier_kubelet::KubeletOptions;
use luthier_pki as pki;
use std::{collections::BTreeSet, net::IpAddr};

const KUBELET: &str = "kubelet";
const ONLY_SERVERS: &str = "it applies only to a server";

impl Settings<'_> {
    /// Translates a key of the file, or a flag of k3s.
    pub(super) fn translate(&mut self, setting: &Setting) {
        let is_agent = self.command.get_name() == "agent";
        match Flag::of_k3s(&setting.name) {
            Some(flag) if is_agent && flag.program == k3s::SERVER => {
                self.skip(setting, ONLY_SERVERS);
            }
            Some(flag) => self.apply(flag, setting),
            None if setting.name == KUBELET_ARG => self.unwrap_argument(KUBELET, setting),
            // On an agent, k3s passes it to the kubelet.
            None if is_agent && setting.name == "bind-address" => {
                self.honour(setting, "kubelet-address", &setting.value);
            }
            None if setting.name == "container-runtime-endpoint"
                && self.is_on("docker")
                && !setting.value.is_empty() =>
            {
                self.honour(setting, "docker-endpoint", &setting.value);
            }
            None => self.honour(setting, &setting.name, &setting.value),
        }
    }

    /// Gives `value` to Luthier's flag `name`.
    fn honour(&mut self, setting: &Setting, name: &str, value: &str) {
        if let Some(long) = find(self.command, name).and_then(Arg::get_long) {
            self.keep(setting.translated(long, value));
        } else if is_flag_of_server(name) {
            self.skip(setting, ONLY_SERVERS);
        } else {
            let command = self.command.get_name();
            let hint = suggestion(self.command.clone(), name);
            self.refuse(
                setting,
                format!("is not a flag that `luthier {command}` reads from a file{hint}"),
            );
        }
    }

    fn apply(&mut self, flag: &Flag, setting: &Setting) {
        let value = match boolean(&setting.value) {
            _ if !flag.is_boolean => setting.value.clone(),
            Some(is_on) => is_on.to_string(),
            None => return self.refuse(setting, "is invalid: expected true or false"),
        };
        match flag.treatment {
            Treatment::Honoured => {
                self.honour(setting, flag.detail.unwrap_or(&setting.name), &value);
            }
            _ if flag.holds(&value) => {}
            Treatment::Special => self.apply_special(setting, &value),
            Treatment::Harmless(reason) => self.skip(setting, reason),
            Treatment::Refused(reason) => self.lack(setting, reason),
        }
    }

    fn apply_special(&mut self, setting: &Setting, value: &str) {
        match setting.name.as_str() {
            interface::FLAG => match interface::node_addresses(value, &self.values("node-ip")) {
                Ok(addresses) => {
                    for address in addresses {
                        self.honour(setting, "node-ip", &address.to_string());
                    }
                }
                Err(why) => self.refuse(setting, format!("cannot be used: {why}")),
            },
            "config" => match kubelet_file::read(setting) {
                Ok(fields) => {
                    for field in &fields {
                        self.translate_for(KUBELET, field);
                    }
                }
                Err(why) => self.refuse(setting, format!("is invalid: {why}")),
            },
            // k3s passes its bind-address as a flag, which overrides a KubeletConfiguration.
            "address" if setting.is_fallback && !self.values("bind-address").is_empty() => {
                self.skip(setting, "bind-address takes precedence");
            }
            "address" => self.honour(setting, "kubelet-address", value),
            "advertise-port" | "apiserver-port" | "supervisor-port" => {
                let own = self.values("https-listen-port");
                if value != "0" && value != own.first().map_or("6443", String::as_str) {
                    self.lack(
                        setting,
                        "Luthier has no port for the API but --https-listen-port",
                    );
                }
            }
            "disable-servicelb" if value == "false" => {}
            "disable-servicelb" => self.honour(setting, "disable", "servicelb"),
            "feature-gates" => {
                for gate in value.split(',').filter(|gate| !gate.trim().is_empty()) {
                    let (name, value) = gate.split_once('=').unwrap_or((gate, ""));
                    self.translate_gate(&setting.inner(name.trim(), value.trim()));
                }
            }
            "node-cidr-mask-size" => {
                let ranges = self.values("cluster-cidr").concat();
                let version = if ranges.contains(':') && !ranges.contains('.') {
                    6
                } else {
                    4
                };
                self.honour(setting, &format!("node-cidr-mask-size-ipv{version}"), value);
            }
            "node-ip" if value.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) => {
                self.skip(
                    setting,
                    "the node has the addresses of --node-ip, or else the machine's",
                );
            }
            "node-ip" => self.honour(setting, "node-ip", value),
            "tls-cipher-suites" => {
                let excluded = suites_outside(value).join(", ");
                if !excluded.is_empty() {
                    self.lack(
                        setting,
                        &format!(
                            "Luthier has no choice of cipher suites, and also offers {excluded}"
                        ),
                    );
                }
            }
            "kube-controller-arg" => self.unwrap_argument("kube-controller-manager", setting),
            name => self.unwrap_argument(name.trim_end_matches("-arg"), setting),
        }
    }

    /// Translates `[--]NAME[=VALUE]`, a flag that k3s would pass to `program`.
    fn unwrap_argument(&mut self, program: &str, setting: &Setting) {
        let text = setting.value.trim();
        let (name, value) = text.split_once(['=', ' ']).unwrap_or((text, "true"));

        // With `NAME+=` and `NAME-=`, k3s adds to its own value.
        let name = name.trim_matches(['-', '+']).replace('_', "-");
        if !text.is_empty() {
            self.translate_for(program, &setting.inner(&name, value));
        }
    }

    fn translate_for(&mut self, program: &str, setting: &Setting) {
        let Setting { name, value, .. } = setting;
        // For the kubelet, an empty path turns the machine's resolvers off.
        if program == KUBELET && name == "resolv-conf" && value.is_empty() {
            return self.honour(setting, name, "/dev/null");
        }
        if program == KUBELET && KubeletOptions::FLAGS.iter().any(|flag| flag.name == name) {
            return self.honour(setting, name, value);
        }
        if let Some(flag) = Flag::find(program, name).or_else(|| Flag::find("every", name)) {
            return self.apply(flag, setting);
        }

        let table = match program {
            "kube-apiserver" => envtest::API_SERVER,
            "etcd" => envtest::ETCD,
            _ => "",
        };
        match envtest::sort(table, &[format!("--{name}={value}").into()]) {
            Ok(sorted) if sorted.words.is_empty() => {
                for reason in sorted.ignored.values() {
                    self.skip(setting, reason);
                }
            }
            Ok(_) => self.lack(
                setting,
                &format!(
                    "Luthier has no such setting of {program}{}",
                    similar_setting(program, name)
                ),
            ),
            Err(why) => self.refuse(setting, format!("is refused: {why}")),
        }
    }

    fn translate_gate(&mut self, gate: &Setting) {
        if let Some(flag) = Flag::find("gate", &gate.name) {
            return self.apply(flag, gate);
        }
        match boolean(&gate.value).map(|is_on| features::refusal(&gate.name, is_on)) {
            Some(Some(reason)) => self.lack(gate, reason),
            Some(None) => self.skip(gate, "Luthier's features do not depend on gates"),
            None => self.refuse(gate, "is invalid: expected true or false"),
        }
    }

    fn lack(&mut self, setting: &Setting, reason: &str) {
        self.refuse(setting, format!("is not supported: {reason}"));
    }
}

/// Returns a question that names the honoured setting of `program` closest to `name`, if any is.
fn similar_setting(program: &str, name: &str) -> String {
    let of_program = k3s::FLAGS.iter().filter(|flag| flag.program == program);
    let honoured = of_program.filter(|flag| flag.treatment == Treatment::Honoured);
    let mut names = BTreeSet::from_iter(honoured.map(|flag| flag.name));
    if program == KUBELET {
        names.extend(KubeletOptions::FLAGS.iter().map(|flag| flag.name));
    }

    let flags = names.into_iter().map(|name| Arg::new(name).long(name));
    suggestion(
        Command::new("luthier").disable_help_flag(true).args(flags),
        name,
    )
}

fn is_flag_of_server(name: &str) -> bool {
    let root = Root::command();
    root.find_subcommand("server")
        .is_some_and(|server| find(server, name).is_some())
}

/// Returns the offered suites that the list `allowed` lacks. As in Go, it does not cover TLS 1.3.
fn suites_outside(allowed: &str) -> Vec<String> {
    // Go has two names for each suite with ChaCha20.
    let allowed = Vec::from_iter(
        allowed
            .split(',')
            .map(|name| name.trim().trim_end_matches("_SHA256")),
    );
    let provider = pki::provider();
    let offered = provider
        .cipher_suites
        .iter()
        .map(|suite| format!("{:?}", suite.suite()));
    offered
        .filter(|name| {
            name.contains("_WITH_") && !allowed.contains(&name.trim_end_matches("_SHA256"))
        })
        .collect()
}
