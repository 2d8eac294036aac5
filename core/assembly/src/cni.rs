//! The built-in pod network as a CNI plugin, for any container runtime.
//!
//! ```no_run
//! use luthier::{cni, env::Env, net_cni::Invocation};
//!
//! fn main() -> std::io::Result<std::process::ExitCode> {
//!     let invocation = Invocation::from_process();
//!     let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
//!     Ok(runtime.block_on(cni::serve(&Env::real(), &invocation)).print())
//! }
//! ```

use luthier_env::Env;
use luthier_macros::compiled_once;
use luthier_net::{Error, ErrorKind, NetworkPlugin, Result};
use luthier_net_cni::{Invocation, NetworkConfig, Response};
use luthier_net_linux::{Mode, Nft, NodeId, PodNetwork, PodNetworkOptions};
use std::{
    collections::BTreeMap, net::IpAddr, ops::RangeInclusive, path::Path, process::ExitCode,
    sync::Arc,
};

/// The name under which a CRI daemon runs the worker's program as its CNI plugin.
pub(crate) const FORWARDER: &str = "luthier-cni-relay";
const MODES: [Mode; 3] = [Mode::Ptp, Mode::Bridge, Mode::Macvlan];
const MTU_BYTES: RangeInclusive<u32> = 576..=65_535;

/// Runs one CNI command on a [`PodNetwork`].
///
/// Besides the fields of [`NetworkConfig`], it reads `mode` (`ptp`, `bridge` or `macvlan`), `mtu`
/// and `nodeAddresses`. It needs `nft`, and rejects an `ipam` plugin.
#[compiled_once]
pub async fn serve(env: &Env, invocation: &Invocation) -> Response {
    luthier_net_cni::serve(env, invocation, async |config: &NetworkConfig| {
        let network = PodNetwork::open(env, options(env, config)?).await?;
        Ok(Arc::new(network) as Arc<dyn NetworkPlugin>)
    })
    .await
}

/// Forwards one command to the worker and exits, if this process was started as [`FORWARDER`].
pub(crate) fn forward_if_asked() {
    let name = std::env::args_os().next().unwrap_or_default();
    if Path::new(&name).ends_with(FORWARDER) {
        let code = luthier_net_cni::forward(&Invocation::from_process()).print();
        std::process::exit((code != ExitCode::SUCCESS).into());
    }
}

fn options(env: &Env, config: &NetworkConfig) -> Result<PodNetworkOptions> {
    let refuse = |why: String| {
        let subject = format!("CNI network {}", config.name());
        Error::new(ErrorKind::Unsupported(why), "open", subject)
    };
    let ipam = config.field::<BTreeMap<String, String>>("ipam");
    if !ipam.is_ok_and(|ipam| ipam.is_none_or(|fields| fields.is_empty())) {
        let why = "the plugin allocates addresses itself; replace ipam with subnets";
        return Err(refuse(why.into()));
    }
    let name: String = config.field("mode")?.unwrap_or_else(|| "ptp".into());
    let mode = MODES.into_iter().find(|mode| mode.to_string() == name);
    let unknown = || refuse(format!("mode {name:?} must be ptp, bridge or macvlan"));
    let mode = mode.ok_or_else(unknown)?;
    let mut options = PodNetworkOptions::new(node_id(config.name()), config.state_dir())
        .with_mode(mode)
        .with_cluster(config.name().as_bytes())
        .with_nft(Nft::find(env)?);
    let addresses: Vec<IpAddr> = config.field("nodeAddresses")?.unwrap_or_default();
    if !addresses.is_empty() {
        options = options.with_node_addresses(addresses);
    } else if mode == Mode::Macvlan {
        return Err(refuse(
            "macvlan needs nodeAddresses to find its link".into(),
        ));
    }
    match config.field("mtu")? {
        Some(mtu) if MTU_BYTES.contains(&mtu) => Ok(options.with_mtu(mtu)),
        Some(mtu) => Err(refuse(format!("mtu {mtu} must be in {MTU_BYTES:?}"))),
        None => Ok(options),
    }
}

/// Hashes the name with FNV-1a. Interfaces are named after it, so it must never change.
fn node_id(network: &str) -> NodeId {
    let step = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
    NodeId::new(network.bytes().fold(0x811c_9dc5, step))
}
