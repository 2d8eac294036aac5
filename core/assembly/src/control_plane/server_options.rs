//! The builder methods of a control plane that serves on the network.

use crate::{
    Builder, ClusterNetwork, DataDirSource,
    server::{datastore::Datastore, options::Requirement, settings::Setting},
    terms::{
        ADVERTISE_ADDRESS, CLUSTER_CIDR, CLUSTER_DOMAIN, CLUSTER_INIT, DATA_DIR, DATASTORE, JOIN,
        LISTEN_ADDRESS, NODE_EXTERNAL_IP, NODE_IP, PEER_PORT, QUOTA_BYTES, SERVICE_CIDR,
        SERVICE_NODE_PORT_RANGE, TLS_SAN, TOKEN,
    },
};
use luthier_env::{Message, message};
use luthier_pki::JoinToken;
use rustls::pki_types::ServerName;
use std::{
    net::{IpAddr, ToSocketAddrs},
    ops::RangeInclusive,
    path::PathBuf,
};

/// # A real server
///
/// These methods need the feature `server`. The [`server`](crate::server) module has an overview.
impl Builder {
    /// Keeps the cluster in a directory, which is created if it is missing and locked until
    /// [`stop`](crate::ControlPlane::stop). Takes a path or a [`DataDir`](crate::DataDir).
    ///
    /// The directory holds the Raft store, the CA, and the keys that sign tokens and encrypt
    /// Secrets. With [`with_store`](Self::with_store) or an external etcd, it holds only the keys.
    /// This opens no port: see [`listen`](Self::listen). Both need `Env::real()`.
    pub fn data_dir(self, dir: impl Into<DataDirSource>) -> Self {
        self.set(DATA_DIR, |b| &mut b.server.data, dir.into())
    }

    /// Serves the API over HTTPS at `address`, such as `"0.0.0.0:6443"`. Port 0 picks a free port,
    /// and a name stands for its first address. Every caller must authenticate, as
    /// [`kubeconfig`](crate::ControlPlane::kubeconfig) does.
    ///
    /// Without [`data_dir`](Self::data_dir), the CA and the keys are new at each start, and no file
    /// is written. A CA from [`with_authority`](Self::with_authority) is kept, and the kubeconfig
    /// that it signs is then valid for up to ten years, also after this server has stopped.
    pub fn listen(self, address: impl ToSocketAddrs) -> Self {
        let why = match address.to_socket_addrs().map(|mut all| all.next()) {
            Ok(Some(address)) => {
                return self.set(LISTEN_ADDRESS, |b| &mut b.server.listen, address);
            }
            Ok(None) => "the name has no address".to_owned(),
            Err(error) => error.to_string(),
        };
        self.reject(message!(
            "invalid value for {LISTEN_ADDRESS}: {why}; expected an IP address and a port, such \
             as 127.0.0.1:6443"
        ))
    }

    /// Sets this server's name, for its certificate, the elections and the member list. The default
    /// is the name of the data directory's Node, or else the hostname.
    pub fn with_node_name(self, name: impl Into<String>) -> Self {
        let name = name.into();
        if name.contains(char::is_control) {
            return self.reject(format!("invalid node name {name:?}: expected a DNS name"));
        }
        self.requires("`with_node_name`", Requirement::DataDirOrListen)
            .set("`with_node_name`", |b| &mut b.server.node_name, name)
    }

    /// Sets the address of this machine, at which other servers reach it. By default the server starts
    /// with [the machine's](crate::machine::address), and follows its changes.
    pub fn with_node_ip(self, ip: impl Into<IpAddr>) -> Self {
        self.requires(NODE_IP, Requirement::DataDirOrListen).set(
            NODE_IP,
            |b| &mut b.server.node_ip,
            ip.into(),
        )
    }

    /// Adds an address at which other networks reach this machine, such as one that NAT forwards
    /// here. There may be one of each IP family. The API's certificate has it, and it is the default
    /// of the advertised address and of a local worker's external address.
    pub fn with_node_external_ip(mut self, ip: impl Into<IpAddr>) -> Self {
        self.server.external_ips.push(ip.into());
        self.requires(NODE_EXTERNAL_IP, Requirement::DataDirOrListen)
    }

    /// Sets the IP address at which pods and other machines reach the API. The default is the
    /// [external one](Self::with_node_external_ip) of the first Service range's family, or else
    /// that of [`listen`](Self::listen) if it is a specific one, or else the machine's.
    pub fn with_advertise_address(self, ip: impl Into<IpAddr>) -> Self {
        let method = ADVERTISE_ADDRESS;
        self.requires(method, Requirement::Listen).set(
            method,
            |b| &mut b.server.advertise,
            ip.into(),
        )
    }

    /// Adds a DNS name, a wildcard such as `*.example.com`, or an IP address to the API's
    /// certificate.
    pub fn with_tls_san(mut self, name: impl Into<String>) -> Self {
        let name = name.into();
        if ServerName::try_from(name.strip_prefix("*.").unwrap_or(&name)).is_err() {
            return self.reject(message!(
                "invalid value `{name}` for {TLS_SAN}: expected a DNS name or an IP address"
            ));
        }
        self.server.tls_sans.push(name);
        self.requires(TLS_SAN, Requirement::Listen)
    }

    /// Also writes the administrator's kubeconfig to `file`, with mode 0600. Calls add up.
    ///
    /// Other contexts in the file are kept, and this cluster's becomes the current one.
    pub fn with_kubeconfig(mut self, file: impl Into<PathBuf>) -> Self {
        self.server.kubeconfigs.push(file.into());
        self.requires("`with_kubeconfig`", Requirement::Listen)
    }

    /// Sets the permission bits of the kubeconfig files, such as `0o640`. Whoever can read one has
    /// full control of the cluster.
    pub fn with_kubeconfig_mode(self, mode: u32) -> Self {
        let method = "`with_kubeconfig_mode`";
        if mode > 0o777 {
            return self.reject(format!(
                "invalid value {mode:#o} for {method}: expected at most 0o777"
            ));
        }
        self.requires(method, Requirement::Listen).set(
            method,
            |b| &mut b.server.kubeconfig_mode,
            mode,
        )
    }

    /// Saves [snapshots](crate::admin::Snapshot) of the Raft store on a schedule. With another
    /// store, the default schedule has no effect and any other is rejected.
    #[cfg(feature = "etcd")]
    pub fn with_snapshots(self, schedule: crate::server::SnapshotSchedule) -> Self {
        let method = "`with_snapshots`";
        self.requires(method, Requirement::DataDir).set(
            method,
            |b| &mut b.server.snapshots,
            schedule,
        )
    }

    /// Adds a range of Service addresses, one for each IP family. The first is of the default
    /// family. A new cluster's default is `10.43.0.0/16`. The cluster
    /// [records](crate::server#recorded-settings) it.
    pub fn with_service_cidr(mut self, cidr: impl ToString) -> Self {
        self.server.service_cidrs.push(cidr.to_string());
        self.requires(SERVICE_CIDR, Requirement::DataDirOrListen)
    }

    /// Adds a range of pod addresses, one for each IP family. A new cluster's default is
    /// `10.42.0.0/16`. The cluster [records](crate::server#recorded-settings) it.
    pub fn with_cluster_cidr(mut self, cidr: impl ToString) -> Self {
        self.server.cluster_cidrs.push(cidr.to_string());
        self.requires(CLUSTER_CIDR, Requirement::DataDirOrListen)
    }

    /// Sets the ports of NodePort Services. A new cluster's default is `30000..=32767`. The cluster
    /// [records](crate::server#recorded-settings) it.
    pub fn with_service_node_port_range(self, ports: RangeInclusive<u16>) -> Self {
        let method = SERVICE_NODE_PORT_RANGE;
        self.requires(method, Requirement::DataDirOrListen).set(
            method,
            |b| &mut b.server.node_ports,
            ports,
        )
    }

    /// Sets the cluster's DNS domain. A new cluster's default is `cluster.local`. The cluster
    /// [records](crate::server#recorded-settings) it.
    pub fn with_cluster_domain(self, domain: impl AsRef<str>) -> Self {
        let (method, text) = (CLUSTER_DOMAIN, domain.as_ref());
        let domain = text.trim_end_matches('.').to_ascii_lowercase();
        if ServerName::try_from(format!("kubernetes.default.svc.{domain}")).is_err()
            || domain.is_empty()
        {
            return self.reject(message!(
                "invalid value `{text}` for {method}: expected a DNS name, such as cluster.local"
            ));
        }
        self.requires(method, Requirement::DataDirOrListen).set(
            method,
            |b| &mut b.server.domain,
            domain,
        )
    }

    /// Sets the network settings of all nodes. The cluster
    /// [records](crate::server#recorded-settings) them.
    ///
    /// LoadBalancer Services get their addresses from the server that holds the Lease
    /// `luthier-load-balancers`. A server without controllers is a candidate only after this call.
    /// After it, the holder also records a warning event for each Ingress and load balancer that
    /// nothing serves.
    pub fn with_cluster_network(self, network: ClusterNetwork) -> Self {
        let method = "`with_cluster_network`";
        self.requires(method, Requirement::DataDirOrListen).set(
            method,
            |b| &mut b.server.network,
            network,
        )
    }

    /// Overwrites a [recorded](crate::server#recorded-settings) setting with the value given now.
    /// Restart the other servers afterwards. Calls add up.
    ///
    /// A server that [joins](Self::join) does so only once it has its vote, and cannot change the
    /// Service ranges, the address of the DNS or the keys.
    pub fn with_changed_setting(mut self, setting: Setting) -> Self {
        self.server.changes.push(setting);
        self.requires("`with_changed_setting`", Requirement::DataDir)
    }

    /// Selects a built-in store. The default is the one that the data directory last used, and
    /// [`Datastore::Raft`] for a new one.
    pub fn with_datastore(self, datastore: Datastore) -> Self {
        self.requires(DATASTORE, Requirement::DataDirOrListen).set(
            DATASTORE,
            |b| &mut b.server.datastore,
            datastore,
        )
    }

    /// Sets the size of the Raft store, including history, above which it accepts only reads and
    /// deletions. The default is 2 GiB, and `None` is no limit.
    pub fn with_quota_bytes(self, bytes: impl Into<Option<u64>>) -> Self {
        match bytes.into() {
            Some(0) => self.reject(message!("{QUOTA_BYTES} is 0: pass `None` for no limit")),
            bytes => self.requires(QUOTA_BYTES, Requirement::DataDir).set(
                QUOTA_BYTES,
                |b| &mut b.server.quota,
                bytes,
            ),
        }
    }

    /// Sets whether the Raft store removes a server that has been silent for five minutes and has a
    /// successor, as it does by default. Give all servers the same value. Other stores have no votes,
    /// and remove nothing.
    pub fn with_lost_voter_removal(self, removes: bool) -> Self {
        self.set(
            "`with_lost_voter_removal`",
            |b| &mut b.server.removes_lost_voters,
            removes,
        )
    }

    /// Sets the user as which this server connects, if its store is an external etcd.
    #[cfg(feature = "etcd")]
    pub fn with_etcd_user(self, name: impl Into<String>, password: impl Into<String>) -> Self {
        let user = (name.into(), password.into());
        self.requires("`with_etcd_user`", Requirement::Etcd).set(
            "`with_etcd_user`",
            |b| &mut b.server.datastore_user,
            user,
        )
    }

    /// Sets the user as which this server connects, if its store is in etcd or in PostgreSQL. It
    /// replaces the login of a URL, and is not recorded.
    pub fn with_datastore_user(self, name: impl Into<String>, password: impl Into<String>) -> Self {
        const METHOD: &str = "`with_datastore_user`";
        let user = (name.into(), password.into());
        let builder = self.requires(METHOD, Requirement::External);
        builder.set(METHOD, |b| &mut b.server.datastore_user, user)
    }

    /// Sets the interval between compactions, if the store is an external etcd. The default is
    /// 5 minutes, and zero disables them.
    #[cfg(feature = "etcd")]
    pub fn with_etcd_compaction_interval(self, interval: std::time::Duration) -> Self {
        let method = "`with_etcd_compaction_interval`";
        self.requires(method, Requirement::Etcd).set(
            method,
            |b| &mut b.server.etcd_compaction,
            interval,
        )
    }

    /// Joins the cluster at `url` (`https://host:port`) as a further server, which replicates the
    /// Raft store. The first start also needs [`with_token`](Self::with_token); later ones need
    /// neither. `url` may list several servers, with commas between them.
    ///
    /// The server asks for its vote as the last step of [`start`](Self::start), or
    /// [later](Self::with_deferred_vote), so a start that fails does not change the quorum.
    pub fn join(self, url: impl Into<String>) -> Self {
        self.requires(JOIN, Requirement::Peers)
            .set(JOIN, |b| &mut b.server.join, url.into())
    }

    /// Sets the token for [`join`](Self::join), from
    /// [`invite_server`](crate::ControlPlane::invite_server) or `luthier member add`.
    pub fn with_token(self, token: JoinToken) -> Self {
        self.requires(TOKEN, Requirement::Join)
            .set(TOKEN, |b| &mut b.server.token, token)
    }

    /// Joins as a Raft learner, which does not vote until it is promoted.
    pub fn with_learner(mut self) -> Self {
        self.server.learner = true;
        self.requires("`with_learner`", Requirement::Join)
    }

    /// Sets the port for Raft traffic between servers, on the IP of [`listen`](Self::listen). The
    /// default is that of the previous run, or 2380. Port 0 picks a free port, and keeps it at
    /// later starts while it is free.
    ///
    /// The port stays closed until this server joins a cluster or invites another.
    pub fn with_peer_port(self, port: u16) -> Self {
        self.requires(PEER_PORT, Requirement::Peers).set(
            PEER_PORT,
            |b| &mut b.server.peer_port,
            port,
        )
    }

    /// Opens the peer port at once, instead of when the first server is invited.
    pub fn with_cluster_init(mut self) -> Self {
        self.server.cluster_init = true;
        self.requires(CLUSTER_INIT, Requirement::Peers)
    }

    /// Has no effect.
    #[deprecated(since = "0.1.1", note = "use `luthier::env::set_term_texts`")]
    #[doc(hidden)]
    pub fn with_wording(self, _reword: fn(String) -> String) -> Self {
        self
    }

    fn requires(mut self, method: impl Into<Message>, requirement: Requirement) -> Self {
        self.server.requirements.push((method.into(), requirement));
        self
    }
}
