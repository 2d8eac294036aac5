//! The node's agent: a `Worker` that serves the requests of the test.

use super::{
    cache::Cache,
    keeper::Layout,
    node::NODE_ADDRESS,
    node_images::{CachedImages, Library},
    protocol::{NODE_API_SOCKET, NodeDir, RemoteError, Request, Response, Settings, receive, send},
};
use crate::{Result, node::pod_range, process::log_to_stderr, relay::join, report::described};
use kube::{Client, client::Body};
use luthier_assembly::{
    Worker,
    kit::{GivenCluster, connect_to_kubelet, image_store_in},
    worker::{NetworkKind, RuntimeKind},
};
use luthier_env::{Env, select};
use luthier_kubelet::{KubeletOptions, Machine};
use luthier_outbound::Http1;
use luthier_rootless::{Namespaces, Transport};
use luthier_runtime_oci::Registries;
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
    sys::{prctl, signal::Signal},
};
use std::{io, net::SocketAddr, path::Path, sync::Arc};
use tokio::{
    io::AsyncReadExt,
    net::{TcpSocket, TcpStream, UnixListener, UnixStream},
};

/// Several clusters run at once, so none takes a thread for each core.
const THREADS: usize = 2;
const NONE: Option<&str> = None;

struct Agent {
    env: Env,
    worker: Worker,
    library: Arc<Library>,
}

/// Runs the agent in the first process of a new PID namespace, until the test kills the node.
pub(super) fn run(listener: std::os::unix::net::UnixListener, layout: &Layout) -> io::Result<()> {
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    prctl::set_name(c"luthier-agent")?;
    mount_own_directories(&layout.run())
        .map_err(|errno| io::Error::other(format!("cannot mount /proc and a tmpfs: {errno}")))?;
    log_to_stderr();

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(THREADS)
        .enable_all()
        .build()?;
    let served = runtime.block_on(async { serve(UnixListener::from_std(listener)?, layout).await });
    // As in a power cut, nothing is waited for.
    runtime.shutdown_background();
    served
}

/// Gives this run of the node a mount namespace, so that its pods' mounts end with it.
fn mount_own_directories(run_dir: &Path) -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    for propagation in [MsFlags::MS_SLAVE, MsFlags::MS_SHARED] {
        mount(NONE, "/", NONE, MsFlags::MS_REC | propagation, NONE)?;
    }

    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("proc"), "/proc", Some("proc"), flags, NONE)?;
    let tmpfs = Some("tmpfs");
    mount(tmpfs, run_dir, tmpfs, MsFlags::empty(), Some("mode=700"))
}

async fn serve(listener: UnixListener, layout: &Layout) -> io::Result<()> {
    let (mut power, _) = listener.accept().await?;
    let Request::Start(settings) = receive(&mut power).await? else {
        return Err(io::Error::other("the first request must start the node"));
    };
    let started = select! {
        _ = power.read_u8() => return Ok(()),
        started = Box::pin(Agent::start(*settings, layout)) => started,
    };
    let agent = match started {
        Ok(agent) => Arc::new(agent),
        Err(error) => {
            let failed: Response = Err(RemoteError::new(described(&*error)));
            return send(&mut power, &failed).await;
        }
    };
    send(&mut power, &Response::Ok(())).await?;

    loop {
        let (connection, _) = select! {
            _ = power.read_u8() => return Ok(()),
            accepted = listener.accept() => accepted?,
        };
        // An error means that the test has given up the request.
        let answer = agent.clone().answer(connection);
        agent.env.spawn("request of the test", answer).detach();
    }
}

impl Agent {
    async fn start(settings: Settings, layout: &Layout) -> Result<Self> {
        let env = Env::real();
        let data = layout.node().join("data");

        // Its links of an earlier run lead to entries that nothing keeps from eviction.
        luthier_fstree::remove(image_store_in(&data))?;
        let cache = Cache::new(layout.images(), settings.max_cache_bytes);
        cache.evict()?;
        let library = Arc::new(Library::open(&image_store_in(&data), cache)?);
        for source in &settings.images {
            library.load(source)?;
        }
        let registries = settings.registries_file.as_ref().map(Registries::load);
        let registries = registries.transpose()?.unwrap_or_default();
        let registries = registries.with_environment();

        let node = settings.node();
        let mut machine = node.machine()?;
        machine.info = Machine::detect(&data).info;
        // A test must not depend on how full the developer's disk and memory are.
        let options = KubeletOptions::default()
            .with_flag("eviction-hard", "")?
            .with_flag("image-gc-high-threshold", "100")?;

        let cluster = GivenCluster {
            client: client(&env, NodeDir::open(&layout.node())?),
            authority_pem: settings.authority_pem,
            api: settings.api,
            services: settings.services,
            pods: pod_range(0).into(),
        };
        let wrap = {
            let env = env.clone();
            let library = library.clone();
            move |own| CachedImages {
                env: env.clone(),
                own,
                library: library.clone(),
                registries: registries.clone(),
            }
        };
        let builder = Worker::builder(env.clone())
            .in_given_cluster(cluster)
            .data_dir(data)
            .with_name(&node.name)
            .with_address(NODE_ADDRESS)
            .with_built_in_runtime(RuntimeKind::Oci.into())
            .without_host_programs()
            .with_image_wrapper(wrap)
            .with_network_kind(NetworkKind::Ptp)
            .without_published_ports()
            .without_firewall_rules()
            .with_kubelet(move |kubelet| {
                let kubelet = kubelet.labels(node.own_labels()).taints(node.taints);
                kubelet.machine(machine).options(options)
            });

        Ok(Self {
            worker: builder.start().await?,
            env,
            library,
        })
    }

    async fn answer(self: Arc<Self>, mut test: UnixStream) -> io::Result<()> {
        let done: Response = Ok(());
        match receive(&mut test).await? {
            Request::Start(_) => return Err(io::Error::other("the node runs already")),
            Request::Load(source) => {
                let library = self.library.clone();
                let loaded = self.env.blocking(move || library.load(&source)).await;
                let loaded = loaded.unwrap_or_else(|error| Err(io::Error::other(error)));
                send(&mut test, &loaded.map_err(RemoteError::new)).await?;
            }
            Request::Kubelet => {
                send(&mut test, &done).await?;
                join(test, connect_to_kubelet(&self.worker)).await;
            }
            Request::Connect(address) => {
                // The test sends nothing before the response, unless it gives up.
                let connected = select! {
                    _ = test.read_u8() => return Ok(()),
                    connected = connect(address) => connected,
                };
                match connected {
                    Ok(stream) => {
                        send(&mut test, &done).await?;
                        join(test, stream).await;
                    }
                    Err(error) => {
                        send(&mut test, &Response::<()>::Err(RemoteError::new(error))).await?;
                    }
                }
            }
        }
        Ok(())
    }
}

/// Connects from the node's network namespace.
async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let namespaces = Namespaces::current().ok_or(io::ErrorKind::NetworkDown)?;
    let socket = namespaces.socket(address, Transport::Tcp)?;
    let stream = TcpSocket::from_std_stream(socket.into());
    let stream = stream.connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Returns a client whose requests the test passes on as those of the node.
fn client(env: &Env, dir: NodeDir) -> Client {
    let env = env.clone();
    let dir = Arc::new(dir);
    let service = tower::service_fn(move |request: http::Request<Body>| {
        let env = env.clone();
        let dir = dir.clone();
        async move {
            let socket = UnixStream::connect(dir.socket(NODE_API_SOCKET)).await?;
            Ok::<_, crate::Error>(Http1::new(&env).send(socket, request).await?)
        }
    });
    Client::new(service, "default")
}
