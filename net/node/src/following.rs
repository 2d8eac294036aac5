//! Follows the machine's address, for a network that was given none.

use crate::{
    address::{Follower, Latest, Survey},
    options::{NetworkOptions, create_private_dir},
};
use luthier_env::Env;
use luthier_net::{Error, Result};
use std::net::{IpAddr, Ipv4Addr};

/// The file in the network's directory that keeps the choice.
pub(crate) const RECORD_FILE: &str = "node-address";

/// The choice of the address. It must run on the machine's network.
#[derive(Debug)]
pub(crate) struct Following {
    follower: Follower,
    survey: Survey,
    servers: Vec<IpAddr>,
    addresses: Latest<Vec<IpAddr>>,
}

impl Following {
    /// Returns the given addresses, or else the machine's together with what follows them.
    pub(crate) fn unless_given(
        options: &NetworkOptions,
    ) -> Result<(Latest<Vec<IpAddr>>, Option<Self>)> {
        if let Some(given) = &options.addresses {
            return Ok((given.clone(), None));
        }
        let directory = &options.directory;
        create_private_dir(directory)
            .map_err(|e| Error::io("create", directory.display().to_string(), e))?;

        let is_ipv6 = options.cluster.first().is_some_and(|r| r.addr().is_ipv6());
        let mut follower = Follower::new(is_ipv6, Some(directory.join(RECORD_FILE)))
            .with_ranges(&options.cluster, &options.services);
        let survey = Survey::take(&options.servers);

        // A node that starts offline still has to run its pods.
        let first = follower.adopt(&survey).or(follower.last());
        let addresses = Latest::new(vec![first.unwrap_or(Ipv4Addr::LOCALHOST.into())]);
        let following = Self {
            follower,
            survey,
            servers: options.servers.clone(),
            addresses: addresses.clone(),
        };
        Ok((addresses, Some(following)))
    }

    /// Passes each change on, for as long as it is polled.
    pub(crate) async fn run(mut self, env: Env) {
        loop {
            self.survey = self.survey.next(&env, &self.servers).await;
            let old = self.addresses.get()[0];
            if let Some(new) = self.follower.adopt(&self.survey).filter(|new| *new != old) {
                tracing::warn!("the node's address has changed from {old} to {new}");
                self.addresses.set(vec![new]);
            }
        }
    }
}
