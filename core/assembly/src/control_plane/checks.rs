//! The checks of a server's settings that need neither its store nor its ports.

use crate::{
    Builder, Error, ErrorKind,
    join::server_list,
    server::{datastore::Choice, options::Options, settings::Request, virtual_ip},
    terms::{LISTEN_ON_IPV6, QUOTA_BYTES, RAFT_STORE},
};
use luthier_env::message;
use std::net::IpAddr;

impl Builder {
    /// Fails as [`start`](Self::start) would for the settings alone, and creates nothing. `is_new`
    /// is whether the data directory has no store yet. For the command line only.
    #[doc(hidden)]
    #[cfg_attr(not(feature = "etcd"), allow(unused_variables))]
    pub fn check(mut self, is_new: bool, reads_files: bool) -> Result<(), Error> {
        if let Some(problem) = self.problem.take() {
            return Err(problem);
        }
        #[cfg(feature = "controllers")]
        self.components.prepare_controllers()?;

        let options = &self.server;
        let (request, choice) = requested(&self, options)?;
        let choice = choice.unwrap_or(Choice::Raft);
        quota(options, &choice)?;
        if let Some(ip) = options.node_ip.filter(|_| options.external_ips.is_empty()) {
            listen_family(options, ip)?;
        }
        #[cfg(feature = "etcd")]
        {
            if let Some(schedule) = &options.snapshots
                && choice != Choice::Raft
            {
                schedule.check_unused()?;
            }
            if let Choice::Etcd(etcd) = &choice
                && reads_files
            {
                etcd.client_options(&self.env)?;
            }
        }

        // In any other case, the cluster's record has the settings that were not given.
        match &options.join {
            Some(urls) if is_new => server_list::check(urls),
            None if is_new && matches!(choice, Choice::Raft | Choice::Memory) => {
                request.check_for_new_cluster()
            }
            _ => Ok(()),
        }
    }
}

/// Returns the cluster's settings and the datastore that `options` ask for.
pub(super) fn requested(
    builder: &Builder,
    options: &Options,
) -> Result<(Request, Option<Choice>), Error> {
    options.check(builder.store.is_some(), builder.authority.is_some())?;
    #[cfg_attr(not(feature = "controllers"), allow(unused_mut))]
    let mut request = Request::of(options)?;
    #[cfg(feature = "controllers")]
    if let Some(controllers) = &builder.components.controllers.given {
        request.adopt(controllers)?;
    }
    if let Some(ip) = options.network.as_ref().and_then(|given| given.virtual_ip) {
        virtual_ip::check(&builder.env, ip, options.listen)?;
    }
    let requested = Choice::requested(options, builder.store.is_some())?;
    Ok((request, requested))
}

pub(super) fn quota(options: &Options, choice: &Choice) -> Result<(), Error> {
    if *choice != Choice::Raft && options.quota.flatten().is_some() {
        let message = message!("{QUOTA_BYTES} requires {RAFT_STORE}");
        return Err(Error::message(ErrorKind::Config, message));
    }
    Ok(())
}

/// Rejects a listener that cannot serve `own_ip`, if that is the advertised address.
pub(super) fn listen_family(options: &Options, own_ip: IpAddr) -> Result<(), Error> {
    let is_advertised = options.advertised_ip().is_none();
    if own_ip.is_ipv6() && is_advertised && options.listen.is_some_and(|at| at.is_ipv4()) {
        let message = message!(
            "pods and agents would use the API at {own_ip}, but it listens on IPv4 only: \
             {LISTEN_ON_IPV6}"
        );
        return Err(Error::message(ErrorKind::Config, message));
    }
    Ok(())
}
