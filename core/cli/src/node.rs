//! The node of `luthier up`, `luthier server` and `luthier agent`: flags to builder.

use crate::{
    Context, Failure, Outcome,
    args::{NetworkKind, Node, RuntimeKind, Server},
    failure::Subject,
    own_parts::OwnParts,
    progress::Progress,
    registries::{PullFlags, docker_config_files},
};
use k8s_openapi::api::core::v1::Taint;
use luthier_apimachinery::name;
use luthier_assembly::{
    ControlPlane, DataDir, Defaults, Worker, machine,
    worker::{self, Builder},
};
use luthier_env::{Cancel, Env};
use luthier_kubelet::ImageCredentials;
use std::{collections::BTreeMap, net::IpAddr, time::Duration};

/// Returns the primary and the secondary address of `--node-ip`.
pub(crate) fn addresses(args: &Node) -> Outcome<(Option<IpAddr>, Option<IpAddr>)> {
    match args.node_ip[..] {
        [] => Ok((None, None)),
        [only] => Ok((Some(only), None)),
        [first, second] if first.is_ipv6() != second.is_ipv6() => Ok((Some(first), Some(second))),
        _ => Err(Failure::of(
            &["node-ip"],
            "invalid value for --node-ip: expected at most one address of each IP family",
        )),
    }
}

/// Returns the only addresses at which a server's kubelet listens, or none for all.
pub(crate) fn kubelet_addresses(server: &Server, defaults: Defaults) -> Vec<IpAddr> {
    if let Some(own) = server.node.kubelet_address {
        return Vec::from_iter((!own.is_unspecified()).then_some(own));
    }

    let node_ip = server.node.node_ip.first().copied();
    let node_ip = node_ip.filter(|ip| !ip.is_unspecified());
    match server.bind_address.filter(|ip| !ip.is_unspecified()) {
        _ if server.node.bind_node_ip => Vec::from_iter(node_ip),
        // Scrapers and older servers may rely on another address.
        _ if defaults < Defaults::V0_1_2 => Vec::new(),
        // The user has named this as the address at which others reach the node.
        Some(bound) => [bound]
            .into_iter()
            .chain(node_ip.filter(|ip| *ip != bound))
            .collect(),
        None => Vec::new(),
    }
}

/// Returns a note if the kubelet's addresses are more than `--bind-address`, or lack the node's.
fn kubelet_note(server: &Server, addresses: &[IpAddr], own: IpAddr) -> Option<String> {
    let bound = server.bind_address.filter(|ip| !ip.is_unspecified())?;
    let remedy = format!("--kubelet-arg address={bound} restricts it to the --bind-address");
    match addresses {
        _ if server.node.kubelet_address.is_some() => None,
        [] => Some(format!(
            "the kubelet listens on all addresses, under this data directory's defaults; {remedy}"
        )),
        [only] if *only == own => None,
        [_] => Some(format!(
            "the kubelet listens only at the --bind-address {bound}; for scrapers of its metrics, \
             add --node-ip {own}"
        )),
        _ => Some(format!(
            "the kubelet listens at the node's address {own} too; {remedy}"
        )),
    }
}

/// Returns the faults of the values that [`configure`] would reject.
pub(crate) fn faults(args: &Node) -> Vec<Failure> {
    let mut faults = Vec::from_iter(addresses(args).err());
    faults.extend(
        args.node_name
            .iter()
            .filter_map(|name| check_name(name).err()),
    );
    faults.extend(check_kubelet(args).err());
    faults.extend(args.node_label.iter().filter_map(|text| label(text).err()));
    faults.extend(args.node_taint.iter().filter_map(|text| taint(text).err()));
    faults
}

fn check_kubelet(args: &Node) -> Outcome {
    let credentials = ImageCredentials::new(Env::real(), &args.kubelet.options()?);
    credentials
        .map(drop)
        .of_flag("image-credential-provider-config")
}

/// Starts a server's node, finishes the server's join, and waits until the node is ready. Returns
/// `None` if its start is interrupted.
pub(crate) async fn start_local(
    env: &Env,
    cluster: &ControlPlane,
    server: &Server,
    data: &DataDir,
    progress: &Progress,
    shutdown: &Cancel,
    parts: &OwnParts,
) -> Outcome<Option<Worker>> {
    let args = &server.node;
    let name = args.node_name.clone();
    let name = name.unwrap_or_else(|| machine::name_in(data.path()));
    progress.begin(format!("starting node {name}"));
    let builder = configure(cluster.local_worker(&name), args, data, progress)?;
    let bound = kubelet_addresses(server, Defaults::of(data.path())?);
    let builder = bound
        .iter()
        .copied()
        .fold(builder, Builder::with_kubelet_address);
    let worker = luthier_env::select! {
        () = shutdown.cancelled() => return Ok(None),
        worker = start(builder, env, data, parts) => worker?,
    };
    args.record.save(data.path());
    if let Some(note) = kubelet_note(server, &bound, worker.address()) {
        progress.note(&note);
    }

    // Nothing can fail after this: a node that does not become ready keeps running.
    luthier_env::select! {
        () = shutdown.cancelled() => return Ok(Some(worker)),
        joined = cluster.finish_joining() => joined?,
    }
    luthier_env::select! {
        () = shutdown.cancelled() => {}
        ready = env.timeout(Duration::from_secs(60), worker.ready()) => match ready {
            Ok(Ok(())) => progress.done(&format!("node {name} is ready")),
            _ => progress.note("the node is not ready after 60 s: see `kubectl describe node`"),
        },
    }
    Ok(Some(worker))
}

/// Adds the program's own parts, and starts the worker.
pub(crate) async fn start(
    builder: Builder,
    env: &Env,
    data: &DataDir,
    parts: &OwnParts,
) -> Outcome<Worker> {
    let builder = parts.add_to_worker(builder, env, data).await?;
    Ok(builder.start().await?)
}

/// Applies every flag but the node's name.
pub(crate) fn configure(
    builder: Builder,
    args: &Node,
    data: &DataDir,
    progress: &Progress,
) -> Outcome<Builder> {
    let registries = PullFlags::of(args).registries(data.path())?;
    if args.registry.private_registry.is_some() && args.runtimes.daemon().is_some() {
        progress.note(
            "--private-registry applies only to the oci runtime: a daemon has its own settings",
        );
    }

    let options = args.kubelet.options()?;
    let options = options.with_docker_config(docker_config_files(data.path()));
    let progress = progress.clone();
    Ok(with_values(builder, args)?
        .with_kubelet(|kubelet| kubelet.options(options))
        .with_registries(registries)
        .with_progress(move |event| progress.report(event)))
}

/// Applies the flags that need no data directory.
pub(crate) fn with_values(builder: Builder, args: &Node) -> Outcome<Builder> {
    fn with<T>(builder: Builder, value: Option<T>, set: fn(Builder, T) -> Builder) -> Builder {
        value.into_iter().fold(builder, set)
    }
    let labels = args.node_label.iter().map(|text| label(text));
    let labels: BTreeMap<_, _> = labels.collect::<Outcome<_>>()?;
    let mut b = (labels.into_iter()).fold(builder, |b, (key, value)| b.with_label(key, value));
    for text in &args.node_taint {
        b = b.with_taint(taint(text)?);
    }
    if !args.host_programs {
        b = b.without_host_programs();
    }
    if args.standard_paths {
        b = b.with_standard_paths();
    }
    let runtime = args.runtime.map(|kind| match kind {
        RuntimeKind::Process => worker::RuntimeKind::Process,
        RuntimeKind::Oci => worker::RuntimeKind::Oci,
    });
    let net = args.network.clone();
    let network = net.network.map(|kind| match kind {
        NetworkKind::Ptp => worker::NetworkKind::Ptp,
        NetworkKind::Bridge => worker::NetworkKind::Bridge,
        NetworkKind::Macvlan => worker::NetworkKind::Macvlan,
        NetworkKind::Cni => worker::NetworkKind::Cni,
        NetworkKind::None => worker::NetworkKind::Host,
    });
    let storage = args.storage.default_local_storage_path.clone();
    b = with(b, runtime.map(Into::into), Builder::with_built_in_runtime);
    b = with(b, args.runtimes.daemon(), Builder::with_built_in_runtime);
    b = with(
        b,
        args.runtimes.pause_image.clone(),
        Builder::with_pause_image,
    );
    for (name, runtime) in &args.runtimes.runtime_handler {
        b = b.with_built_in_handler(name, runtime.clone());
    }
    b = with(b, args.inherit_limits, Builder::with_inherit_limits);
    b = with(b, args.kubelet_port, Builder::with_kubelet_port);
    let kubelet_address = args.kubelet_address.filter(|ip| !ip.is_unspecified());
    b = with(b, kubelet_address, Builder::with_kubelet_address);
    b = with(b, network, Builder::with_network_kind);
    let (primary, secondary) = addresses(args)?;
    b = with(b, primary, Builder::with_address);
    b = with(
        b,
        primary.filter(|_| args.bind_node_ip),
        Builder::with_bind_address,
    );
    b = with(b, secondary, Builder::with_secondary_address);
    let external = args.node_external_ip.iter().copied();
    b = external.fold(b, Builder::with_external_address);
    b = b.with_cluster_network(net.shared());
    b = with(b, net.mtu, Builder::with_mtu);
    b = with(b, net.nodeport_addresses, Builder::with_node_port_addresses);
    if net.disable_firewall_rules {
        b = b.without_firewall_rules();
    }
    b = with(b, net.cni_conf_dir, Builder::with_cni_conf_dir);
    b = with(b, net.cni_timeout, Builder::with_cni_timeout);
    b = net.cni_bin_dir.iter().fold(b, Builder::with_cni_bin_dir);
    b = with(b, net.cluster_domain, Builder::with_cluster_domain);
    b = with(b, net.resolv_conf, Builder::with_resolv_conf);
    b = with(b, storage, Builder::with_local_storage_path);
    Ok(b.for_command_line()
        .with_max_pods(args.max_pods)
        .with_allowed_unsafe_sysctls(&args.allowed_unsafe_sysctls))
}

pub(crate) fn check_name(text: &str) -> Outcome {
    if name::is_subdomain(text) {
        return Ok(());
    }
    let expected = "a DNS name of lowercase ASCII letters, digits, `-` and `.`";
    Err(format!(
        "invalid value `{text}` for --node-name: expected {expected}"
    ))
    .of_flag("node-name")
}

/// Checks the key and the value of a label or a taint, as the API server would.
fn check_pair(flag: &str, key: &str, value: &str) -> Outcome {
    for (text, faults) in [
        (key, name::qualified(key)),
        (value, name::label_value(value)),
    ] {
        if let Some(fault) = faults.first() {
            return Err(format!("invalid `{text}` in {flag}: {fault}").into());
        }
    }
    Ok(())
}

pub(crate) fn label(text: &str) -> Outcome<(&str, &str)> {
    parse_label(text).map_err(|why| why.about(Subject::item("node-label", text)))
}

pub(crate) fn taint(text: &str) -> Outcome<Taint> {
    parse_taint(text).map_err(|why| why.about(Subject::item("node-taint", text)))
}

fn parse_label(text: &str) -> Outcome<(&str, &str)> {
    let invalid = || format!("invalid value `{text}` for --node-label: expected key=value");
    let (key, value) = text.split_once('=').ok_or_else(invalid)?;
    check_pair("--node-label", key, value)?;
    Ok((key, value))
}

fn parse_taint(text: &str) -> Outcome<Taint> {
    let is_known = |effect| matches!(effect, "NoSchedule" | "PreferNoSchedule" | "NoExecute");
    let parts = text
        .rsplit_once(':')
        .filter(|(_, effect)| is_known(*effect));
    let (pair, effect) = parts.ok_or_else(|| {
        format!(
            "invalid value `{text}` for --node-taint: expected key=value:effect, where effect is \
             NoSchedule, PreferNoSchedule or NoExecute"
        )
    })?;

    let (key, value) = pair.split_once('=').unzip();
    let key = key.unwrap_or(pair);
    check_pair("--node-taint", key, value.unwrap_or_default())?;
    Ok(Taint {
        key: key.to_owned(),
        value: value.map(str::to_owned),
        effect: effect.to_owned(),
        time_added: None,
    })
}
