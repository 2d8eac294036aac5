//! Connects two network namespaces and a service, in a namespace of its own. Needs root and `nft`.

use luthier_env::Env;
use luthier_net::*;
use luthier_net_linux::{Nft, NftServices, NodeId, PodNetwork, PodNetworkOptions};
use nix::sched::{CloneFlags, setns, unshare};
use std::{fs::File, net::TcpListener, net::TcpStream, os::fd::AsRawFd, thread};

type Outcome<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

pub(crate) fn main() -> Outcome {
    let [web, client, _node] = [new_namespace()?, new_namespace()?, new_namespace()?];
    tokio::runtime::Runtime::new()?.block_on(connect(&web, &client))
}

async fn connect(web: &File, client: &File) -> Outcome {
    let (env, id, state) = (Env::real(), NodeId::new(1), tempfile::tempdir()?);
    let nft = Nft::find(&env)?;
    let (pods, services) = (vec!["10.42.0.0/24".parse()?], vec!["10.43.0.0/16".parse()?]);
    let options = PodNetworkOptions::new(id, state.path()).with_nft(nft.clone());
    let network = PodNetwork::open(&env, options).await?;
    let ranges = NodeRanges::new(pods.clone()).with_services(services.clone());
    network.configure(&ranges).await?;
    let attach = async |name: &str, namespace: &File| -> Result<_> {
        let target = AttachTarget::Netns(format!("/proc/self/fd/{}", namespace.as_raw_fd()).into());
        let request = AttachRequest::new(AttachKey::new("pods", name, "eth0"), target);
        Ok(network.attach(&request).await?.addresses[0].addr())
    };
    let (web_ip, client_ip) = (attach("web", web).await?, attach("client", client).await?);

    let proxy = NftServices::open(&env, nft, id, [])?;
    proxy.set_ranges(pods, services).await?;
    let frontend = Frontend::address("10.43.0.80".parse()?, Protocol::Tcp, 80);
    let service = Service::new("web", [(web_ip, 8080).into()]);
    let all = ServiceState::new(1, [(frontend, service)]);
    proxy.resync(&all).await?;

    let listener = inside(web, || Ok(TcpListener::bind((web_ip, 8080))?))?;
    let _connection = inside(client, || Ok(TcpStream::connect("10.43.0.80:80")?))?;
    let (_, seen) = listener.accept()?;
    println!("{web_ip} accepted a connection from {seen} through 10.43.0.80:80");
    assert_eq!(seen.ip(), client_ip, "the client keeps its address");
    Ok(network.teardown().await?)
}

/// Moves the calling thread into a new network namespace.
fn new_namespace() -> Outcome<File> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    Ok(File::open("/proc/thread-self/ns/net")?)
}

/// Runs `work` on a thread in `namespace`. Its sockets stay there.
fn inside<T: Send>(namespace: &File, work: impl FnOnce() -> Outcome<T> + Send) -> Outcome<T> {
    let enter = || setns(namespace, CloneFlags::CLONE_NEWNET).map(|()| work())?;
    thread::scope(|scope| scope.spawn(enter).join()).map_err(|_| "the thread panicked")?
}
