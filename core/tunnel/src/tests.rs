use crate::{
    Destination, DialError, Duplex, Tunnel, serve,
    stream::{MAX_STREAMS, Reader, STREAM_WINDOW_BYTES, Writer},
};
use futures::FutureExt;
use luthier_env::{Env, Task};
use std::{io, net::SocketAddr, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, copy_bidirectional, duplex},
    sync::mpsc,
};

const PIPE_BYTES: usize = 16 << 10;
const REFUSING_PORT: u16 = 1;
const FORBIDDEN_PORT: u16 = 2;

/// Both ends of a tunnel, and the link between them.
struct Pair {
    env: Env,
    tunnel: Tunnel,
    server: Task<io::Error>,
    node: Task<io::Error>,
    /// Makes the link drop everything, without closing either end.
    cut: luthier_env::Cancel,
    /// The application's end of each connection that the node has opened.
    opened: mpsc::UnboundedReceiver<(Destination, DuplexStream)>,
}

impl Pair {
    async fn new() -> Self {
        let env = Env::simulated(1);
        let (at_server, mut near) = duplex(PIPE_BYTES);
        let (at_node, mut far) = duplex(PIPE_BYTES);
        let cut = luthier_env::Cancel::new();
        let is_cut = cut.cancelled();
        let link = async move {
            luthier_env::select! {
                () = is_cut => {}
                _ = copy_bidirectional(&mut near, &mut far) => return,
            }
            std::future::pending::<()>().await;
        };
        env.spawn("link", link).detach();

        let (report, opened) = mpsc::unbounded_channel();
        let node = serve(env.clone(), Box::new(at_node), move |destination| {
            let connected = match destination {
                Destination::HostPort(at) if at.port() == REFUSING_PORT => {
                    Err(DialError::Failed("connection\n refused".into()))
                }
                Destination::HostPort(at) if at.port() == FORBIDDEN_PORT => {
                    Err(DialError::NotAllowed)
                }
                _ => {
                    let (local, application) = duplex(PIPE_BYTES);
                    report.send((destination, application)).unwrap();
                    Ok(Box::new(local) as Box<dyn Duplex>)
                }
            };
            std::future::ready(connected).boxed()
        });
        let node = env.spawn("node", node);
        let (tunnel, server) = Tunnel::start(&env, Box::new(at_server)).await.unwrap();
        Self {
            server: env.spawn("server", server),
            env,
            tunnel,
            node,
            cut,
            opened,
        }
    }

    async fn open(&mut self) -> (Box<dyn Duplex>, DuplexStream) {
        let client = self.tunnel.dial(&Destination::Kubelet).await.unwrap();
        (client, self.opened.recv().await.unwrap().1)
    }

    /// Writes until the writer has to wait for a second, and returns the number of bytes.
    async fn fill(&self, writer: &mut dyn Duplex) -> usize {
        let mut total = 0;
        let chunk = [7; PIPE_BYTES];
        let patience = Duration::from_secs(1);
        while let Ok(count) = self.env.timeout(patience, writer.write(&chunk)).await {
            total += count.unwrap();
        }
        total
    }
}

fn host_port(port: u16) -> Destination {
    Destination::HostPort(SocketAddr::from(([192, 0, 2, 1], port)))
}

#[tokio::test(start_paused = true)]
async fn node_receives_each_kind_of_destination() {
    let mut pair = Pair::new().await;
    let pod = Destination::Pod {
        namespace: "shop".into(),
        name: "web-0".into(),
        address: "[fd00::7]:8443".parse().unwrap(),
    };
    for destination in [Destination::Kubelet, pod, host_port(80)] {
        drop(pair.tunnel.dial(&destination).await.unwrap());
        assert_eq!(pair.opened.recv().await.unwrap().0, destination);
    }
}

#[tokio::test(start_paused = true)]
async fn failed_connection_reports_its_cause_and_leaves_the_tunnel_open() {
    let pair = Pair::new().await;
    let refused = DialError::Failed("connection refused".into());
    for (port, error) in [
        (REFUSING_PORT, refused),
        (FORBIDDEN_PORT, DialError::NotAllowed),
    ] {
        assert_eq!(pair.tunnel.dial(&host_port(port)).await.err(), Some(error));
    }
    assert!(!pair.tunnel.is_closed());
}

#[tokio::test(start_paused = true)]
async fn unread_streams_hold_one_window_each_and_delay_no_other() {
    let mut pair = Pair::new().await;
    let mut stalled = vec![];
    for _ in 0..8 {
        let (mut client, mut application) = pair.open().await;
        for held in [
            pair.fill(&mut client).await,
            pair.fill(&mut application).await,
        ] {
            assert!(
                held <= STREAM_WINDOW_BYTES as usize + 3 * PIPE_BYTES,
                "{held}"
            );
        }
        stalled.push((client, application));
    }

    let (mut client, mut application) = pair.open().await;
    let sent = Vec::from_iter((0..=250_u8).cycle().take(4 * STREAM_WINDOW_BYTES as usize));
    let mut received = vec![0; sent.len()];
    let start = pair.env.now();
    let (written, read) = tokio::join!(
        application.write_all(&sent),
        client.read_exact(&mut received)
    );
    written.and(read).unwrap();
    assert!(received == sent);
    assert_eq!(pair.env.now(), start);
}

#[tokio::test(start_paused = true)]
async fn unread_frames_of_single_bytes_do_not_end_the_connection() {
    // With h2's default windows, the connection ends at 101 such frames and not at two million.
    let env = Env::simulated(1);
    let (near, far) = duplex(PIPE_BYTES);
    let (requests, client) = h2::client::handshake(near).await.unwrap();
    env.spawn("client", client).detach();
    let mut server = h2::server::handshake(far).await.unwrap();

    let mut requests = requests.ready().await.unwrap();
    let request = Destination::Kubelet.to_request().unwrap();
    let (_response, frames) = requests.send_request(request, false).unwrap();
    let (request, _respond) = server.accept().await.unwrap().unwrap();
    let serving = async move { server.accept().await.is_some() };
    env.spawn("server", serving).detach();
    let mut reader = Reader::start(&env, request.into_body(), None);
    let mut writer = Writer::new(frames);

    let sent = Vec::from_iter((0..=250_u8).cycle().take(1000));
    for byte in sent.chunks(1) {
        writer.write_all(byte).await.unwrap();
        env.sleep(Duration::from_millis(1)).await;
    }
    writer.shutdown().await.unwrap();

    let mut received = vec![];
    reader.read_to_end(&mut received).await.unwrap();
    assert_eq!(received, sent);
}

#[tokio::test(start_paused = true)]
async fn half_closed_client_gets_a_late_response() {
    let mut pair = Pair::new().await;
    let (mut client, mut application) = pair.open().await;
    client.write_all(b"question").await.unwrap();
    client.shutdown().await.unwrap();

    let mut text = String::new();
    application.read_to_string(&mut text).await.unwrap();
    pair.env.sleep(Duration::from_secs(600)).await;
    application.write_all(b", answer").await.unwrap();
    drop(application);
    client.read_to_string(&mut text).await.unwrap();
    assert_eq!(text, "question, answer");
}

#[tokio::test(start_paused = true)]
async fn slow_client_that_writes_to_a_closed_application_gets_all_output() {
    let mut pair = Pair::new().await;
    let (mut client, mut application) = pair.open().await;
    let sent = pair.fill(&mut application).await;
    drop(application);

    client.write_all(b"ping").await.unwrap();
    pair.env.sleep(Duration::from_secs(1)).await;
    assert_eq!(client.read_to_end(&mut vec![]).await.unwrap(), sent);
}

#[tokio::test(start_paused = true)]
async fn dropped_stream_closes_the_local_connection_even_if_that_is_not_read() {
    let mut pair = Pair::new().await;
    let (mut client, mut application) = pair.open().await;
    pair.fill(&mut client).await;
    drop(client);

    pair.env.sleep(Duration::from_secs(1)).await;
    let error = application.write_all(b"late").await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
}

#[tokio::test(start_paused = true)]
async fn stream_past_the_limit_is_rejected_until_another_ends() {
    let mut pair = Pair::new().await;
    let mut streams = vec![];
    for _ in 0..MAX_STREAMS {
        streams.push(pair.open().await);
    }
    let error = pair.tunnel.dial(&Destination::Kubelet).await.err();
    assert_eq!(error, Some(DialError::Full));

    streams.pop();
    assert!(pair.tunnel.dial(&Destination::Kubelet).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn silent_link_ends_the_tunnel_at_both_ends_and_breaks_its_streams() {
    let mut pair = Pair::new().await;
    let (mut client, _application) = pair.open().await;
    pair.env.sleep(Duration::from_secs(601)).await;
    assert!(!pair.tunnel.is_closed());

    pair.cut.cancel();
    let start = pair.env.now();
    for (end, limit) in [(&mut pair.node, 15), (&mut pair.server, 20)] {
        assert_eq!(end.await.unwrap().kind(), io::ErrorKind::TimedOut);
        assert!(pair.env.now() - start <= Duration::from_secs(limit));
    }
    assert!(
        client
            .read_u8()
            .await
            .unwrap_err()
            .to_string()
            .contains("tunnel has ended")
    );
    let error = pair.tunnel.dial(&Destination::Kubelet).await.err();
    assert_eq!(error, Some(DialError::Closed));
    assert!(pair.tunnel.is_closed());
}
