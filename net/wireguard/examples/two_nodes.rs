//! Joins two network namespaces in an encrypted mesh, without Kubernetes. Needs root, `ip` and
//! `nft`.

use luthier_env::Env;
use luthier_net::{NodeRoute, Overlay};
use luthier_net_linux::{Nft, NodeId};
use luthier_net_wireguard::{WireGuard, WireGuardOptions};
use nix::sched::{CloneFlags, setns, unshare};
use std::{
    fs::File,
    net::{TcpListener, TcpStream},
    os::fd::AsRawFd,
    path::Path,
    process::{self, Command},
    thread,
};

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

pub(crate) fn main() -> Outcome {
    let state = tempfile::tempdir()?;
    let [a, b] = two_machines()?;

    // Each node makes its key, and returns what the other must know. Any channel that the nodes
    // trust can carry that: a `NodeRoute` is serializable.
    let (mesh_a, route_a) = on(&a, async || start(1, state.path()).await)?;
    let (mesh_b, route_b) = on(&b, async || start(2, state.path()).await)?;
    on(&a, async || Ok(mesh_a.reconcile(&[route_b]).await?))?;
    on(&b, async || Ok(mesh_b.reconcile(&[route_a]).await?))?;

    // A node has the first address of its range. The others are for its containers.
    let listener = on(&b, async || Ok(TcpListener::bind("10.42.2.0:80")?))?;
    let _connection = on(&a, async || Ok(TcpStream::connect("10.42.2.0:80")?))?;
    let (_, seen) = listener.accept()?;
    assert_eq!(seen.ip().to_string(), "10.42.1.0");

    let status = on(&a, async || Ok(mesh_a.status().await?))?;
    println!("{seen} has reached 10.42.2.0:80: {status:#?}");
    on(&a, async || Ok(mesh_a.teardown().await?))?;
    on(&b, async || Ok(mesh_b.teardown().await?))
}

async fn start(number: u8, state: &Path) -> Outcome<(WireGuard, NodeRoute)> {
    let env = Env::real();
    let name = format!("node-{number}");
    let cluster = vec!["10.42.0.0/16".parse()?];
    let options = WireGuardOptions::new(NodeId::new(1), state.join(&name), cluster);
    let mesh = WireGuard::open(&env, options, Nft::find(&env)?).await?;

    let pods = vec![format!("10.42.{number}.0/24").parse()?];
    let own = NodeRoute::new(name, pods, vec![[192, 0, 2, number].into()]);
    let annotations = mesh.configure(&own).await?.into_iter();
    let published = annotations.filter_map(|(name, value)| Some((name, value?)));
    Ok((mesh, own.with_annotations(published)))
}

/// Returns two network namespaces on one link, with the addresses 192.0.2.1 and 192.0.2.2.
fn two_machines() -> Outcome<[File; 2]> {
    let [a, b] = [new_namespace()?, new_namespace()?];
    let path = format!("/proc/{}/fd/{}", process::id(), b.as_raw_fd());
    ip(
        &a,
        &format!("link add eth0 type veth peer name eth0 netns {path}"),
    )?;
    for (machine, number) in [(&a, 1), (&b, 2)] {
        ip(
            machine,
            &format!("address add 192.0.2.{number}/24 dev eth0"),
        )?;
        ip(machine, "link set eth0 up")?;
    }
    Ok([a, b])
}

/// Moves the calling thread into a new network namespace.
fn new_namespace() -> Outcome<File> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    Ok(File::open("/proc/thread-self/ns/net")?)
}

fn ip(machine: &File, arguments: &str) -> Outcome {
    let status = on(machine, async || {
        Ok(Command::new("ip").args(arguments.split(' ')).status()?)
    })?;
    if !status.success() {
        return Err(format!("ip {arguments}: {status}").into());
    }
    Ok(())
}

/// Runs `work` in a namespace. Its sockets and threads stay there.
fn on<T: Send>(machine: &File, work: impl AsyncFnOnce() -> Outcome<T> + Send) -> Outcome<T> {
    let enter = || {
        setns(machine, CloneFlags::CLONE_NEWNET)?;
        tokio::runtime::Runtime::new()?.block_on(work())
    };
    thread::scope(|scope| scope.spawn(enter).join()).map_err(|_| "the thread panicked")?
}
