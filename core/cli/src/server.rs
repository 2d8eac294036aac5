//! The control plane of `luthier up` and `luthier server`: flags to builder.

use crate::{
    Context, Outcome, agent,
    args::{Clustering, Component, Server, StoreKind},
    components, node,
    own_parts::OwnParts,
    registries::PullFlags,
};
use luthier_assembly::{
    Builder, ClusterNetwork, ControlPlane, DataDir,
    server::{Datastore, ExternalEtcd},
};
use luthier_env::Env;
use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    ops::RangeInclusive,
};

pub(crate) fn builder(
    env: &Env,
    args: &Server,
    data: &DataDir,
    parts: &OwnParts,
) -> Outcome<Builder> {
    if let Some(defaults) = args.node.defaults {
        data.set_defaults(defaults)?;
    }
    if !args.disable_agent {
        // The node reads the file only once the control plane runs.
        PullFlags::of(&args.node).registries(data.path())?;
    }

    let proxies = if args.proxy_webhooks.unwrap_or(true) {
        components::proxies()
    } else {
        luthier_outbound::Proxies::default()
    };

    let (_, profiles) = components::scheduler_config_with(
        args.scheduler_config.as_deref(),
        proxies.clone(),
        parts,
    )?;
    let access = args.access.to_access(&args.enable_admission_plugins);
    let b = ControlPlane::builder(env.clone())
        .data_dir(data)
        .with_scheduler(profiles.with_pod_groups(args.enable_pod_groups))
        .with_api(|api| api.with_access(access).with_proxies(proxies));
    // The node may yet fail to start.
    let b = if args.disable_agent {
        b
    } else {
        b.with_deferred_vote()
    };
    with_token(with_values(b, args, parts)?, &args.clustering, data)
}

/// Applies the flags that need neither the data directory nor another file.
pub(crate) fn with_values(builder: Builder, args: &Server, parts: &OwnParts) -> Outcome<Builder> {
    let local_storage = !args.disable.contains(&Component::LocalStorage);
    let not_ready = args.default_not_ready_toleration_seconds;
    let unreachable = args.default_unreachable_toleration_seconds;
    let mut b = builder
        .listen((bind_address(args), args.https_listen_port))
        .with_cluster_network(cluster_network(args))
        .with_controllers(args.loops.options().with_local_storage(local_storage))
        .with_api(move |api| api.with_default_toleration_seconds(not_ready, unreachable));
    if let Some(seats) = args.max_requests_inflight {
        b = b.with_api(move |api| api.with_max_requests_inflight(seats.get()));
    }
    if args.enable_pod_groups {
        b = b.with_api(|api| api.with_pod_groups()); // an external scheduler needs them too
    }
    if args.disable_controller_manager {
        // Controllers in another process create the ServiceAccounts.
        b = b.without_controllers();
        b = b.with_api(|api| api.with_optional_service_accounts(false));
    }
    if args.disable.contains(&Component::MetricsServer) {
        b = b.with_api(|api| api.with_resource_metrics(false));
    }
    if args.disable_scheduler {
        b = b.without_scheduler();
    }
    let ports = args.service_node_port_range.as_deref().map(node_ports);
    let changes = args.change_setting.iter().map(|&setting| setting.into());
    b = each(b, &args.node.node_name, Builder::with_node_name);
    b = each(b, node::addresses(&args.node)?.0, Builder::with_node_ip);
    let external = args.node.node_external_ip.iter().copied();
    b = each(b, external, Builder::with_node_external_ip);
    b = each(b, args.advertise_address, Builder::with_advertise_address);
    b = each(b, &args.tls_san, Builder::with_tls_san);
    b = each(b, &args.write_kubeconfig, Builder::with_kubeconfig);
    b = each(b, &args.service_cidr, Builder::with_service_cidr);
    b = each(b, &args.loops.cluster_cidr, Builder::with_cluster_cidr);
    b = each(b, ports.transpose()?, Builder::with_service_node_port_range);
    b = each(
        b,
        &args.node.network.cluster_domain,
        Builder::with_cluster_domain,
    );
    b = args.files.configure(b);
    b = each(b, changes, Builder::with_changed_setting);
    if args.clustering.cluster_init {
        b = b.with_cluster_init();
    }
    if let Some(server) = &args.clustering.server {
        b = b.join(server);
        if args.clustering.learner {
            b = b.with_learner();
        }
    }
    if parts.store.is_some() {
        return Ok(b);
    }
    datastore(b, args)
}

/// Describes where the API listens. `local` is its address for clients on this machine.
pub(crate) fn listening_message(args: &Server, local: SocketAddr) -> String {
    if bind_address(args).is_unspecified() {
        format!(
            "the API server is listening on all addresses, at port {}",
            local.port()
        )
    } else {
        format!("the API server is listening at https://{local}")
    }
}

pub(crate) fn bind_address(args: &Server) -> IpAddr {
    let mut addresses = args.node.node_ip.iter().chain(&args.node.node_external_ip);
    let has_ipv6 =
        addresses.any(IpAddr::is_ipv6) || args.service_cidr.iter().any(|range| range.contains(':'));
    args.bind_address.unwrap_or(if has_ipv6 {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    })
}

fn cluster_network(args: &Server) -> ClusterNetwork {
    let (pool, shared) = (args.load_balancer_pool.iter(), args.node.network.shared());
    let mut network = pool.fold(shared, ClusterNetwork::with_load_balancer_pool);
    if let Some(ip) = args.virtual_ip {
        network = network.with_virtual_ip(ip);
    }

    if args.disable.contains(&Component::Servicelb) {
        network.without_load_balancers()
    } else {
        network
    }
}

fn each<T>(
    b: Builder,
    values: impl IntoIterator<Item = T>,
    set: fn(Builder, T) -> Builder,
) -> Builder {
    values.into_iter().fold(b, set)
}

fn datastore(mut b: Builder, args: &Server) -> Outcome<Builder> {
    let flags = &args.datastore;
    if let Some(database) = crate::postgres::of_server(flags).of_flag("datastore-endpoint")? {
        return with_user(b.with_datastore(Datastore::Postgres(database)), args);
    }

    let mut etcd = ExternalEtcd::new(&flags.datastore_endpoint);
    let client = flags
        .datastore_certfile
        .clone()
        .zip(flags.datastore_keyfile.clone());
    match (&flags.datastore_cafile, client) {
        (Some(ca), Some((cert, key))) => {
            etcd = etcd.with_ca_file(ca).with_client_certificate(cert, key);
        }
        (Some(ca), None) => etcd = etcd.with_ca_file(ca),
        (None, Some(_)) if !flags.datastore_endpoint.is_empty() => warn!(
            "--datastore-certfile has no effect, and the connection to etcd is not encrypted: pass \
             --datastore-cafile and https endpoints"
        ),
        (None, _) => {}
    }
    b = match args.store {
        _ if !flags.datastore_endpoint.is_empty() => b.with_datastore(Datastore::Etcd(etcd)),
        Some(StoreKind::Memory) => b.with_datastore(Datastore::Memory),
        Some(StoreKind::Raft) => b.with_datastore(Datastore::Raft),
        None => b,
    };
    if args.clustering.keep_lost_voters {
        b = b.with_lost_voter_removal(false);
    }
    if args.quota.quota_backend_bytes != 0 {
        b = b.with_quota_bytes(args.quota.limits().quota);
    }
    if args.store != Some(StoreKind::Memory) && flags.datastore_endpoint.is_empty() {
        b = b.with_peer_port(args.clustering.peer_port);
    }
    if args.store.is_some() {
        return Ok(b); // the flags for etcd have no effect
    }
    Ok(with_user(b, args)?.with_etcd_compaction_interval(args.etcd_compaction_interval))
}

fn with_user(b: Builder, args: &Server) -> Outcome<Builder> {
    let user = args.datastore.datastore_user.as_ref();
    let Some(user) = user.filter(|user| !user.is_empty()) else {
        return Ok(b);
    };
    let invalid = "invalid value for --datastore-user: expected name:password";
    let (name, password) = user
        .split_once(':')
        .ok_or(invalid)
        .of_flag("datastore-user")?;
    Ok(b.with_datastore_user(name, password))
}

fn with_token(b: Builder, args: &Clustering, data: &DataDir) -> Outcome<Builder> {
    if args.server.is_none() {
        if args.token.token.is_some() || args.token.token_file.is_some() {
            warn!(
                "a token has no effect without --server: `luthier token create` issues the tokens \
                 of this cluster"
            );
        }
        return Ok(b);
    }
    let token = match agent::token(&args.token) {
        Err(_) if data.has_store() => None, // a member needs none
        token => token?,
    };
    Ok(each(b, token, Builder::with_token))
}

pub(crate) fn node_ports(text: &str) -> Outcome<RangeInclusive<u16>> {
    let parse = |(from, to): (&str, &str)| {
        // Kubernetes lets a range begin at 0, which is no port.
        let from = from.trim().parse::<u16>().ok()?.max(1);
        Some(from..=to.trim().parse().ok()?).filter(|range| !range.is_empty())
    };
    let range = text.split_once('-').and_then(parse).ok_or_else(|| {
        format!(
            "invalid value `{text}` for --service-node-port-range: expected a port range, such as \
             30000-32767"
        )
    });
    range.of_flag("service-node-port-range")
}
