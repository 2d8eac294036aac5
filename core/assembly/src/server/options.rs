//! The builder's methods for a real server.

use super::{Datastore, Setting};
use crate::{
    ClusterNetwork, DataDirSource, Error, ErrorKind,
    machine::check_external,
    terms::{
        DATA_DIR, DATASTORE, DATASTORE_RAFT, JOIN, LISTEN_ADDRESS, NODE_EXTERNAL_IP, RAFT_STORE,
    },
};
use luthier_env::{Message, message};
use luthier_pki::JoinToken;
use std::{
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    path::PathBuf,
};

/// The settings of a real server. There is no `Debug`, because it holds a password.
#[derive(Default)]
pub(crate) struct Options {
    pub(crate) data: Option<DataDirSource>,
    pub(crate) listen: Option<SocketAddr>,
    pub(crate) node_name: Option<String>,
    pub(crate) node_ip: Option<IpAddr>,
    pub(crate) external_ips: Vec<IpAddr>,
    pub(crate) advertise: Option<IpAddr>,
    pub(crate) tls_sans: Vec<String>,
    pub(crate) kubeconfigs: Vec<PathBuf>,
    pub(crate) kubeconfig_mode: Option<u32>,
    #[cfg(feature = "etcd")]
    pub(crate) snapshots: Option<super::SnapshotSchedule>,
    pub(crate) service_cidrs: Vec<String>,
    pub(crate) cluster_cidrs: Vec<String>,
    pub(crate) node_ports: Option<RangeInclusive<u16>>,
    pub(crate) domain: Option<String>,
    pub(crate) network: Option<ClusterNetwork>,
    pub(crate) changes: Vec<Setting>,
    pub(crate) datastore: Option<Datastore>,
    pub(crate) quota: Option<Option<u64>>,
    pub(crate) datastore_user: Option<(String, String)>,
    #[cfg(feature = "etcd")]
    pub(crate) etcd_compaction: Option<std::time::Duration>,
    pub(crate) join: Option<String>,
    pub(crate) token: Option<JoinToken>,
    pub(crate) peer_port: Option<u16>,
    pub(crate) cluster_init: bool,
    pub(crate) learner: bool,
    pub(crate) defers_vote: bool,
    pub(crate) removes_lost_voters: Option<bool>,
    /// The calls that have no effect without another.
    pub(crate) requirements: Vec<(Message, Requirement)>,
}

/// The calls on which another depends.
#[derive(Clone, Copy)]
pub(crate) enum Requirement {
    DataDir,
    Listen,
    DataDirOrListen,
    /// A Raft store in a data directory, on a server that listens.
    Peers,
    /// A data directory, and no other store than an external etcd.
    #[cfg(feature = "etcd")]
    Etcd,
    /// A data directory, and no other store than etcd or PostgreSQL.
    External,
    Join,
}

impl Options {
    /// Returns whether any of the methods in this module was called.
    pub(crate) fn is_used(&self) -> bool {
        self.data.is_some() || self.listen.is_some() || !self.requirements.is_empty()
    }

    /// Returns the IP of the API's listener, unless it listens on all.
    pub(crate) fn bound_ip(&self) -> Option<IpAddr> {
        Some(self.listen?.ip()).filter(|ip| !ip.is_unspecified())
    }

    /// Returns the IP at which pods and other machines reach the API, unless it is the machine's.
    pub(crate) fn advertised_ip(&self) -> Option<IpAddr> {
        self.advertise.or(self.bound_ip())
    }

    /// Makes the external address of the Services' IP family the default of the advertised one. An
    /// API on loopback cannot be reached there.
    pub(crate) fn advertise_external_ip(&mut self, is_ipv6: bool) {
        if self.advertise.is_none() && !self.bound_ip().is_some_and(|ip| ip.is_loopback()) {
            let mut all = self.external_ips.iter().copied();
            self.advertise = all.find(|ip| ip.is_ipv6() == is_ipv6);
        }
    }

    /// Rejects calls that contradict each other, or that would have no effect.
    pub(crate) fn check(&self, has_store: bool, has_authority: bool) -> Result<(), Error> {
        check_external(&self.external_ips, NODE_EXTERNAL_IP)
            .map_err(|why| Error::message(ErrorKind::Config, why))?;
        let conflict = |text: Message| Err(Error::message(ErrorKind::Config, text));
        let (data, listens) = (self.data.is_some(), self.listen.is_some());
        if has_store && self.datastore.is_some() {
            return conflict(message!(
                "`with_store` conflicts with {DATASTORE}: remove one of them"
            ));
        }
        if has_authority && data {
            return conflict(message!(
                "`with_authority` conflicts with {DATA_DIR}, whose CA is in pki/authority.pem: \
                 remove the call, or put the CA's certificate and key in that file"
            ));
        }
        if self.datastore == Some(Datastore::Raft) && !data {
            return conflict(message!("{DATASTORE_RAFT} requires {DATA_DIR}"));
        }
        #[cfg(feature = "etcd")]
        if matches!(self.datastore, Some(Datastore::Etcd(_))) && !data {
            return conflict(message!(
                "`Datastore::Etcd` requires {DATA_DIR}, which holds the keys"
            ));
        }
        #[cfg(feature = "postgres")]
        if matches!(self.datastore, Some(Datastore::Postgres(_))) && !data {
            return conflict(message!(
                "`Datastore::Postgres` requires {DATA_DIR}, which holds the keys: without one, \
                 pass a `PostgresStore` to `with_store`"
            ));
        }
        let may_be_external =
            !has_store && self.datastore.as_ref().is_none_or(Datastore::is_external);
        let may_be_raft = !has_store && matches!(self.datastore, None | Some(Datastore::Raft));
        #[cfg(feature = "etcd")]
        let may_be_etcd = !has_store && matches!(self.datastore, None | Some(Datastore::Etcd(_)));
        for (method, requirement) in &self.requirements {
            let missing = match requirement {
                #[cfg(feature = "etcd")]
                Requirement::Etcd if !data || !may_be_etcd => {
                    message!("{DATA_DIR} and `Datastore::Etcd`")
                }
                Requirement::External if !data || !may_be_external => {
                    message!("{DATA_DIR} and `Datastore::Etcd` or `Datastore::Postgres`")
                }
                Requirement::DataDir | Requirement::Peers if !data => DATA_DIR.into(),
                Requirement::Listen | Requirement::Peers if !listens => LISTEN_ADDRESS.into(),
                Requirement::DataDirOrListen if !data && !listens => {
                    message!("{DATA_DIR} or {LISTEN_ADDRESS}")
                }
                Requirement::Peers if !may_be_raft => {
                    let why = message!(
                        "{method} requires {RAFT_STORE}. Servers that share another store need \
                         only a copy of the first one's `pki` directory"
                    );
                    return conflict(why);
                }
                Requirement::Join if self.join.is_none() => JOIN.into(),
                _ => continue,
            };
            return conflict(message!("{method} requires {missing}"));
        }
        Ok(())
    }
}
