//! The refusal of a virtual IP, in a build without the feature `net-linux`.

use super::served::Resources;
use crate::{Error, ErrorKind};
use luthier_apiserver::Builder;
use luthier_env::Env;
use luthier_store::Store;
use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};
use tokio::net::TcpListener;

pub(crate) fn check(_: &Env, ip: IpAddr, _: Option<SocketAddr>) -> Result<(), Error> {
    Err(refusal(ip))
}

pub(crate) fn listener(_: SocketAddr, shared: SocketAddr) -> Result<Option<TcpListener>, Error> {
    Err(refusal(shared.ip()))
}

pub(crate) fn add_report(api: Builder, _: &Env, _: IpAddr, _: Arc<dyn Store>) -> Builder {
    api
}

pub(crate) async fn start(
    _: &Env,
    ip: IpAddr,
    _: &str,
    _: Arc<dyn Store>,
    _: &mut Resources,
) -> Result<(), Error> {
    Err(refusal(ip))
}

fn refusal(ip: IpAddr) -> Error {
    let text = format!("the virtual IP {ip} needs the feature `net-linux` of luthier");
    Error::message(ErrorKind::Config, text)
}
