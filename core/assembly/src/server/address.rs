//! A server's address: its choice at the start, and what changes with it while the server runs.

use super::{Options, settings::Settings};
use crate::{
    DataDir,
    https::ChangingIdentity,
    join::server_list,
    machine::{Follower, Latest, RECORD_FILE, Survey, write_record},
    terms::{JOIN_URL, OTHER_LISTEN_ADDRESS},
};
use k8s_openapi::api::core::v1::Endpoints;
use kube::Api;
use luthier_apiserver::{ApiServer, Identity};
use luthier_env::{Env, Impact};
use std::{
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
    time::Duration,
};

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// The time limit for reading the list of servers. A store without a quorum does not respond.
const SERVER_LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// The address of a server's machine, given or followed.
pub(crate) struct ServerAddress {
    current: Latest<IpAddr>,
    /// `None` if the address never changes.
    follower: Option<Follower>,
    record: Option<PathBuf>,
    /// The addresses that the server was given, and those of the server that it joins.
    destinations: Vec<IpAddr>,
}

/// The parts of a running server that depend on its address.
pub(crate) struct Dependents {
    pub(crate) api: ApiServer,
    /// The API's certificate, if the server listens.
    pub(crate) certificate: Option<ChangingIdentity>,
    /// The one address that the API listens on, if it is not all.
    pub(crate) bound: Option<IpAddr>,
    /// Whether the advertised address is the machine's.
    pub(crate) is_advertised: bool,
}

impl ServerAddress {
    /// Makes a first choice, before the cluster's settings are known.
    pub(crate) fn new(options: &Options, data: Option<&DataDir>) -> Self {
        let is_new = !data.is_some_and(DataDir::has_store);
        let joined = options.join.iter().filter(|_| is_new);
        let joined = joined.flat_map(|urls| server_list::resolve(urls));
        let given = options.bound_ip().into_iter().chain(options.advertise);
        let mut address = Self {
            current: Latest::new(options.node_ip.unwrap_or(LOOPBACK)),
            follower: None,
            record: data.map(|data| data.join(RECORD_FILE)),
            destinations: given.chain(joined).collect(),
        };
        let first_range = options.service_cidrs.first();
        address.choose(options, first_range.is_some_and(|r| r.contains(':')), None);
        address
    }

    /// Chooses again, in the family of the cluster's first Service range.
    pub(crate) fn apply_settings(&mut self, options: &Options, settings: &Settings) {
        let is_ipv6 = settings.services[0].addr().is_ipv6();
        self.choose(options, is_ipv6, Some(settings));
    }

    fn choose(&mut self, options: &Options, is_ipv6: bool, settings: Option<&Settings>) {
        if options.node_ip.is_some() {
            return;
        }
        let survey = Survey::take(&self.destinations);
        if options.bound_ip().is_some_and(|ip| ip.is_loopback()) && !survey.has_route() {
            // Pods reach an API on loopback only while their node is there too.
            self.follower = None;
            return self.current.set(LOOPBACK);
        }

        let follower = |is_ipv6| {
            let follower = Follower::new(is_ipv6, self.record.clone()).with_writer(write_record);
            match settings {
                Some(settings) => follower.with_ranges(&settings.pods, &settings.services),
                None => follower,
            }
        };
        // IPv6 has no loopback that pods can reach, so an offline server keeps its last address.
        let ipv6 = is_ipv6.then(|| follower(true));
        let ipv6 = ipv6.and_then(|f| Some((f.choose(&survey).or(f.last())?, f)));
        let (ip, follower) = ipv6.unwrap_or_else(|| {
            let follower = follower(false);
            (follower.choose(&survey).unwrap_or(LOOPBACK), follower)
        });
        self.current.set(ip);
        self.follower = Some(follower);
    }

    pub(crate) fn get(&self) -> IpAddr {
        self.current.get()
    }

    pub(crate) fn latest(&self) -> Latest<IpAddr> {
        self.current.clone()
    }

    #[cfg(feature = "worker")]
    pub(crate) fn is_followed(&self) -> bool {
        self.follower.is_some()
    }

    /// Returns the task that follows the machine's address for as long as it is polled.
    pub(crate) fn follow(
        &mut self,
        env: Env,
        dependents: Dependents,
    ) -> impl Future<Output = ()> + use<> {
        let destinations = self.destinations.clone();
        let survey = Survey::take(&destinations);
        let mut follower = self.follower.take();
        // Records the first choice now, before a VPN can take the default route.
        if let Some(follower) = &mut follower {
            follower.adopt(&survey);
        }
        let task = Following {
            env,
            current: self.latest(),
            follower,
            destinations,
            dependents,
        };
        task.run(survey)
    }
}

struct Following {
    env: Env,
    current: Latest<IpAddr>,
    follower: Option<Follower>,
    destinations: Vec<IpAddr>,
    dependents: Dependents,
}

impl Following {
    async fn run(mut self, mut survey: Survey) {
        let bound = self.dependents.bound.filter(|ip| !ip.is_loopback());
        if self.follower.is_none() && bound.is_none() {
            return;
        }
        let env = self.env.clone();
        let listener = env.check("address", "the API's listener", Impact::Advisory);
        let subject = "the API's certificate for a new address";
        let certificate = env.check("certificates", subject, Impact::Unhealthy);

        loop {
            survey = survey.next(&env, &self.destinations).await;
            match bound.filter(|ip| !survey.has(*ip)) {
                Some(ip) => listener.failed(format!(
                    "{ip} is no longer an address of this machine: restore it, or restart the \
                     server with {OTHER_LISTEN_ADDRESS}"
                )),
                None => listener.passed(),
            }

            let old = self.current.get();
            let new = self.next_address(&survey).await.unwrap_or(old);
            // First, so that no client is sent to an address that the certificate lacks.
            let identity = self.dependents.certificate.as_mut();
            match identity.map(|identity| identity.set_addresses(&[new])) {
                Some(Err(error)) => certificate.failed(luthier_env::error_chain(&error)),
                _ => certificate.passed(),
            }
            if new != old {
                self.move_to(old, new);
            }
        }
    }

    async fn next_address(&mut self, survey: &Survey) -> Option<IpAddr> {
        if let Some(ip) = self.follower.as_mut()?.adopt(survey) {
            return Some(ip);
        }
        let old = self.current.get();
        let may_go_offline = old.is_ipv4() && !old.is_loopback();
        (may_go_offline && self.is_only_machine_with_a_server(old).await).then_some(LOOPBACK)
    }

    /// Returns whether no server is at another address than `own`. Otherwise this one must not
    /// publish loopback, which the others would pass on to their nodes.
    async fn is_only_machine_with_a_server(&mut self, own: IpAddr) -> bool {
        let user = Identity::service_account("kube-system", "luthier-address-follower");
        let client = self.dependents.api.client(user.component());
        let all = Api::<Endpoints>::namespaced(client, "default");
        let read = self.env.timeout(SERVER_LIST_TIMEOUT, all.get("kubernetes"));
        let Ok(Ok(endpoints)) = read.await else {
            return false;
        };
        let subsets = endpoints.subsets.into_iter().flatten();
        let addresses = subsets.flat_map(|subset| subset.addresses.unwrap_or_default());
        let mut ips = addresses.filter_map(|address| address.ip.parse::<IpAddr>().ok());
        ips.all(|ip| ip == own || ip.is_loopback() || self.destinations.contains(&ip))
    }

    fn move_to(&self, old: IpAddr, new: IpAddr) {
        let api = &self.dependents.api;
        if old.is_loopback() != new.is_loopback() {
            api.set_loopback_endpoints(new.is_loopback());
        }
        if self.dependents.is_advertised {
            api.set_advertised_ip(new);
        }
        self.current.set(new);

        if new.is_loopback() {
            warn!(
                "this machine has lost {old} and has no other address: the server serves its own \
                 pods at {new} until it has one"
            );
        } else if old.is_loopback() || !self.dependents.is_advertised {
            warn!("the server's address has changed from {old} to {new}");
        } else {
            warn!(
                "the server's address has changed from {old} to {new}: an agent that knows no \
                 other server and has {old} in its {JOIN_URL} needs a restart with the new \
                 address"
            );
        }
    }
}
