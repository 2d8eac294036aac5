//! The server over loopback sockets. Its only upstreams are mocks that the tests start.

mod customization;
mod forwarding;

use super::*;
use crate::{Endpoint, Port, Service, message::Transport, resolver::Outcome};
use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, Query, ResponseCode},
    rr::{DNSClass, Name, RecordType},
};
use proptest::prelude::*;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

const WEB: &str = "web.a.svc.cluster.local.";
const BIG: &str = "big.a.svc.cluster.local.";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

fn zone() -> Zone {
    let zone = Zone::new("cluster.local").unwrap();
    let http = || [Port::new("http", "TCP", 80)];
    let endpoints = |count: u16| {
        let addresses = (0..count).map(|n| IpAddr::from([10, 42, (n >> 8) as u8, n as u8]));
        addresses.map(|address| Endpoint::new(address, http()))
    };
    let services = [
        ("web", Service::cluster_ip([[10, 43, 0, 7].into()], http())),
        ("big", Service::headless(endpoints(3000))),
        ("seven", Service::headless(endpoints(7))),
        ("inside", Service::external_name(WEB)),
        ("dangling", Service::external_name("no.a.svc.cluster.local")),
        ("outside", Service::external_name("www.example.test")),
        ("loop", Service::external_name("loop.a.svc.cluster.local")),
    ];
    for (name, service) in services {
        zone.set("a", name, service).unwrap();
    }
    zone.set_synced();
    zone
}

fn loopback() -> Options {
    Options::new(([127, 0, 0, 1], 0).into())
}

async fn start(options: Options) -> Server {
    Server::start(&Env::real(), zone(), options).await.unwrap()
}

fn resolver(env: &Env) -> Resolver {
    let forwarder = Arc::new(Forwarder::new(env.clone()));
    let zone = zone();
    Resolver { zone, forwarder }
}

fn query(name: &str, kind: RecordType) -> Message {
    let mut query = Message::new(7, MessageType::Query, OpCode::Query);
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    query
}

fn framed(message: &Message) -> Vec<u8> {
    let packet = message.to_vec().unwrap();
    [&(packet.len() as u16).to_be_bytes(), &packet[..]].concat()
}

async fn read_framed(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Message> {
    let mut packet = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut packet).await?;
    Ok(Message::from_vec(&packet).unwrap())
}

/// Sends `packets` from one socket and returns the first response.
async fn exchange(server: &Server, packets: &[&[u8]]) -> Vec<u8> {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect(server.address()).await.unwrap();
    for packet in packets {
        socket.send(packet).await.unwrap();
    }
    let mut response = Vec::with_capacity(65_535);
    let env = Env::real();
    let received = env
        .timeout(RESPONSE_TIMEOUT, socket.recv_buf(&mut response))
        .await;
    received.expect("no response").unwrap();
    response
}

async fn send(server: &Server, query: &Message) -> Message {
    Message::from_vec(&exchange(server, &[&query.to_vec().unwrap()]).await).unwrap()
}

async fn ask(server: &Server, name: &str) -> (ResponseCode, Vec<String>) {
    let response = send(server, &query(name, RecordType::A)).await;
    let data = response.answers.iter().map(|r| r.data.to_string());
    (response.response_code, data.collect())
}

fn found(data: &[&str]) -> (ResponseCode, Vec<String>) {
    let data = data.iter().map(|d| (*d).to_owned());
    (ResponseCode::NoError, data.collect())
}

#[tokio::test]
async fn udp_response_is_truncated_to_the_size_that_the_client_accepts() {
    let server = start(loopback()).await;
    for (advertised, limit) in [(None, 512), (Some(900), 900), (Some(4096), 1232)] {
        let mut big = query(BIG, RecordType::A);
        if let Some(size) = advertised {
            big.edns.insert(Edns::new()).set_max_payload(size);
        }
        let packet = exchange(&server, &[&big.to_vec().unwrap()]).await;
        assert!((limit - 16..=limit).contains(&packet.len()));
        let response = Message::from_vec(&packet).unwrap();
        assert!(response.truncation && !response.answers.is_empty());
        assert_eq!(response.edns.is_some(), advertised.is_some());
    }
    let seven = query("_http._tcp.seven.a.svc.cluster.local.", RecordType::SRV);
    let response = send(&server, &seven).await;
    let sizes = (response.answers.len(), response.additionals.len());
    assert_eq!((response.truncation, sizes), (false, (7, 0)));
}

#[tokio::test]
async fn first_address_of_a_headless_service_varies() {
    let server = start(loopback()).await;
    let mut firsts = std::collections::BTreeSet::new();
    for id in 0..7 {
        let mut query = query("seven.a.svc.cluster.local.", RecordType::A);
        query.metadata.id = id;
        firsts.insert(send(&server, &query).await.answers[0].data.to_string());
    }
    assert_eq!(firsts.len(), 7);
}

#[tokio::test]
async fn external_name_is_followed_inside_the_zone() {
    let server = start(loopback()).await;
    let inside = ask(&server, "inside.a.svc.cluster.local.").await;
    assert_eq!(inside, found(&[WEB, "10.43.0.7"]));
    let dangling = ask(&server, "dangling.a.svc.cluster.local.").await;
    assert_eq!((dangling.0, dangling.1.len()), (ResponseCode::NXDomain, 1));
    let looped = ask(&server, "loop.a.svc.cluster.local.").await;
    assert_eq!(looped, (ResponseCode::ServFail, vec![]));
    let alias = query("outside.a.svc.cluster.local.", RecordType::CNAME);
    let alias = send(&server, &alias).await;
    assert_eq!(
        (alias.response_code, alias.answers.len()),
        (ResponseCode::NoError, 1)
    );
}

#[tokio::test]
async fn unsupported_and_malformed_queries_get_their_error_code() {
    let server = start(loopback()).await;
    let changed = |change: fn(&mut Message)| {
        let mut message = query(WEB, RecordType::A);
        change(&mut message);
        message.to_vec().unwrap()
    };
    let good = changed(|_| {});
    let cases = [
        (changed(|m| m.queries.clear()), ResponseCode::FormErr),
        (good[..20].to_vec(), ResponseCode::FormErr),
        (
            [&good[..12], &[0xC0, 12, 0, 1, 0, 1]].concat(),
            ResponseCode::FormErr,
        ),
        ([&good[..], &[0; 5000]].concat(), ResponseCode::FormErr),
        (
            changed(|m| m.metadata.op_code = OpCode::Update),
            ResponseCode::NotImp,
        ),
        (
            changed(|m| m.queries[0].query_class = DNSClass::CH),
            ResponseCode::Refused,
        ),
        (
            changed(|m| m.queries[0].query_type = RecordType::AXFR),
            ResponseCode::Refused,
        ),
    ];
    for (packet, code) in cases {
        let response = Message::from_vec(&exchange(&server, &[&packet]).await).unwrap();
        assert_eq!((response.id, response.response_code), (7, code));
    }
    let response = changed(|m| m.metadata = Message::response(8, OpCode::Query).metadata);
    let first = exchange(&server, &[&[], &good[..11], &response, &good]).await;
    let first = Message::from_vec(&first).unwrap();
    assert_eq!((first.id, first.answers.len()), (7, 1));
}

#[test]
fn mutated_queries_get_a_well_formed_response_or_none() {
    let resolver = resolver(&Env::real());
    let mut good = query("_http._tcp.seven.a.svc.cluster.local.", RecordType::SRV);
    good.edns = Some(Edns::new());
    let good = good.to_vec().unwrap();
    let edits = prop::collection::vec((0..good.len(), any::<u8>()), 0..4);
    proptest!(ProptestConfig::with_cases(3000), |(edits in edits, cut in 0..good.len() * 4)| {
        let mut packet = good.clone();
        for (place, byte) in edits {
            packet[place] = byte;
        }
        packet.truncate(cut);
        if let Outcome::Respond(response) | Outcome::Stable(response) = resolver.handle(&packet, Transport::Udp) {
            prop_assert!(response.len() <= 1232 && response[..2] == packet[..2]);
            prop_assert!(Message::from_vec(&response).is_ok() || response.len() == 12);
        }
    });
}

#[tokio::test(start_paused = true)]
async fn pipelined_queries_are_answered_however_the_stream_is_cut() {
    let (env, (mut client, server)) = (Env::simulated(1), tokio::io::duplex(7));
    let resolver = resolver(&env);
    let (mut reader, mut writer) = tokio::io::split(&mut client);
    let write = async {
        let queries = framed(&query(WEB, RecordType::A)).repeat(100);
        writer.write_all(&queries).await.unwrap();
        writer.shutdown().await.unwrap();
    };
    let read = async {
        let mut answers = 0;
        while let Ok(response) = read_framed(&mut reader).await {
            answers += response.answers.len();
        }
        answers
    };
    let (served, (), answers) = tokio::join!(tcp::connection(&env, server, &resolver), write, read);
    served.unwrap();
    assert_eq!(answers, 100);
}

#[tokio::test(start_paused = true)]
async fn connection_that_is_idle_or_does_not_read_is_closed_after_ten_seconds() {
    let env = Env::simulated(1);
    let resolver = resolver(&env);
    for sent in [vec![], vec![0, 40, 1], framed(&query(BIG, RecordType::A))] {
        let (mut client, server) = tokio::io::duplex(1024);
        client.write_all(&sent).await.unwrap();
        let begun = env.now();
        let _closed = tcp::connection(&env, server, &resolver).await;
        assert_eq!((env.now() - begun).as_secs(), 10);
    }
}

#[tokio::test]
async fn connection_beyond_a_clients_limit_is_closed() {
    luthier_lab::pace_clock!();
    let server = start(loopback()).await;
    let mut open = vec![];
    for _ in 0..=tcp::MAX_CONNECTIONS_PER_CLIENT {
        open.push(TcpStream::connect(server.address()).await.unwrap());
    }
    assert!(read_framed(&mut open.pop().unwrap()).await.is_err());
    let web = framed(&query(WEB, RecordType::A));
    open[0].write_all(&web).await.unwrap();
    assert_eq!(read_framed(&mut open[0]).await.unwrap().answers.len(), 1);
}

#[tokio::test]
async fn address_that_no_interface_has_can_be_bound() {
    let server = start(Options::new(([192, 0, 2, 77], 0).into())).await;
    assert_ne!(server.port(), 0);
}

#[tokio::test]
async fn taken_port_is_an_error_that_names_the_address() {
    let first = start(loopback()).await;
    let second = Server::start(&Env::real(), zone(), Options::new(first.address())).await;
    let error = second.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Bind);
    assert!(error.to_string().contains(&first.address().to_string()));
}

#[tokio::test]
async fn query_sent_between_two_servers_is_answered_by_the_second() {
    let env = Env::real();
    let sockets = Sockets::bind(loopback().address).unwrap();
    let empty = Zone::new("cluster.local").unwrap();
    let first = Server::start_on(&env, empty, loopback(), &sockets).await;
    first.unwrap().drain().await;
    let mut stream = TcpStream::connect(sockets.address()).await.unwrap();
    let packet = framed(&query(WEB, RecordType::A));
    stream.write_all(&packet).await.unwrap();

    let _second = Server::start_on(&env, zone(), loopback(), &sockets)
        .await
        .unwrap();

    assert_eq!(read_framed(&mut stream).await.unwrap().answers.len(), 1);
}

#[tokio::test]
async fn draining_server_responds_to_a_query_that_waits_for_an_upstream() {
    luthier_lab::pace_clock!();
    let upstream = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let server = start(loopback().with_upstreams([upstream.local_addr().unwrap()])).await;
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let packet = query("www.example.test.", RecordType::A).to_vec().unwrap();
    client.send_to(&packet, server.address()).await.unwrap();
    let mut buffer = [0; 512];
    let (length, forwarder) = upstream.recv_from(&mut buffer).await.unwrap();

    buffer[2] |= 0x80; // makes the query an empty response
    let respond = async {
        upstream
            .send_to(&buffer[..length], forwarder)
            .await
            .unwrap()
    };
    futures::future::join(server.drain(), respond).await;

    let env = Env::real();
    let received = env.timeout(DRAIN_TIMEOUT, client.recv(&mut buffer)).await;
    let response = Message::from_vec(&buffer[..received.unwrap().unwrap()]).unwrap();
    assert_eq!(response.response_code, ResponseCode::NoError);
}
