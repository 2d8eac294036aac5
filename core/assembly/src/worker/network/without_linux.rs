//! The replacement of `linux.rs` in a build without the feature `net-linux`.

use super::{Context, DIRECTORY, NetworkKind, PodNetwork};
use crate::{DataDir, Error, ErrorKind};
use luthier_core::Runner;
use luthier_env::Env;
use luthier_net_kube::{NodeConditions, Reservations};
use std::net::IpAddr;

pub(super) async fn start(
    _: &Context,
    _: NetworkKind,
    _: &[IpAddr],
    _: &NodeConditions,
    _: &mut Runner,
) -> Result<Result<PodNetwork, String>, Error> {
    Ok(Err("it is not compiled in".to_owned()))
}

pub(super) fn close_machine_ports(
    _: &Context,
    _: Option<&PodNetwork>,
    reservations: Reservations,
) -> Reservations {
    reservations
}

/// Fails if another program has left a pod network, which this one cannot remove.
pub(in crate::worker) async fn purge(_: &Env, data: &DataDir) -> Result<(), Error> {
    let directory = data.join(DIRECTORY);
    if !directory.exists() {
        return Ok(());
    }
    let message = format!(
        "removing the pod network of {} requires the feature `net-linux` of luthier",
        directory.display()
    );
    Err(Error::message(ErrorKind::Network, message))
}
