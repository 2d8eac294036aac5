use super::*;
use hickory_proto::rr::{RData, Record, rdata::SOA};
use std::{collections::BTreeSet, sync::Mutex};

const NAME: &str = "www.example.test.";

/// An upstream that sends what a function returns for each query.
pub(super) struct Mock {
    pub(super) address: SocketAddr,
    /// The id and the source port of each UDP query.
    seen: Arc<Mutex<Vec<(u16, u16)>>>,
}

impl Mock {
    pub(super) fn start(respond: fn(&Message, Transport) -> Vec<Message>) -> Self {
        let sockets = Sockets::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = sockets.address();
        let [udp, tcp] = sockets.to_descriptors().unwrap();
        let udp = UdpSocket::from_std(udp.into()).unwrap();
        let tcp = TcpListener::from_std(tcp.into()).unwrap();
        let seen = Arc::<Mutex<Vec<_>>>::default();
        let log = seen.clone();
        let over_udp = async move {
            let mut buffer = [0; 512];
            while let Ok((length, client)) = udp.recv_from(&mut buffer).await {
                let query = Message::from_vec(&buffer[..length]).unwrap();
                log.lock().unwrap().push((query.id, client.port()));
                for response in respond(&query, Transport::Udp) {
                    let packet = response.to_vec().unwrap();
                    udp.send_to(&packet, client).await.unwrap();
                }
            }
        };
        let over_tcp = async move {
            while let Ok((mut stream, _)) = tcp.accept().await {
                let query = read_framed(&mut stream).await.unwrap();
                for response in respond(&query, Transport::Tcp) {
                    stream.write_all(&framed(&response)).await.unwrap();
                }
            }
        };
        let both = async { tokio::join!(over_udp, over_tcp) };
        Env::real().spawn("mock", both).detach();
        Self { address, seen }
    }

    pub(super) fn working() -> Self {
        Self::start(|query, _| vec![address(query, 1)])
    }

    fn silent() -> Self {
        Self::start(|_, _| vec![])
    }

    pub(super) fn queries(&self) -> usize {
        self.seen.lock().unwrap().len()
    }
}

fn reply(query: &Message, code: ResponseCode) -> Message {
    let mut response = Message::error_msg(query.id, OpCode::Query, code);
    response.queries.clone_from(&query.queries);
    response
}

pub(super) fn address(query: &Message, last: u8) -> Message {
    let mut response = reply(query, ResponseCode::NoError);
    let data = RData::from(IpAddr::from([192, 0, 2, last]));
    response.add_answer(Record::from_rdata(query.queries[0].name.clone(), 60, data));
    response
}

async fn forwarding_to(mocks: &[&Mock]) -> Server {
    start(loopback().with_upstreams(mocks.iter().map(|mock| mock.address))).await
}

#[tokio::test]
async fn forwarded_answer_is_cached_for_any_case_and_for_external_names() {
    luthier_lab::pace_clock!();
    let mock = Mock::working();
    let server = forwarding_to(&[&mock]).await;
    let outside = ask(&server, "outside.a.svc.cluster.local.").await;
    assert_eq!(outside, found(&[NAME, "192.0.2.1"]));
    let asked = mock.queries();
    let response = send(&server, &query("wWw.EXAMPLE.test.", RecordType::A)).await;
    assert_eq!(response.answers[0].name.to_ascii(), "wWw.EXAMPLE.test.");
    assert!(!response.authoritative && response.recursion_available);
    let unknown = ask(&server, "no.a.svc.cluster.local.").await;
    assert_eq!((unknown.0, mock.queries()), (ResponseCode::NXDomain, asked));
}

#[tokio::test]
async fn nxdomain_with_an_soa_is_cached() {
    luthier_lab::pace_clock!();
    let mock = Mock::start(|query, _| {
        let mut response = reply(query, ResponseCode::NXDomain);
        let soa = RData::SOA(SOA::new(Name::root(), Name::root(), 1, 1, 1, 1, 60));
        response.add_authority(Record::from_rdata(Name::root(), 60, soa));
        vec![response]
    });
    let server = forwarding_to(&[&mock]).await;
    assert_eq!(ask(&server, NAME).await.0, ResponseCode::NXDomain);
    let asked = mock.queries();
    assert_eq!(ask(&server, NAME).await.0, ResponseCode::NXDomain);
    assert_eq!(mock.queries(), asked);
}

#[tokio::test]
async fn upstream_queries_differ_in_id_and_source_port() {
    luthier_lab::pace_clock!();
    let mock = Mock::working();
    let server = forwarding_to(&[&mock]).await;
    for n in 0..20 {
        ask(&server, &format!("n{n}.test.")).await;
    }
    let seen = mock.seen.lock().unwrap().clone();
    let (ids, ports): (BTreeSet<_>, BTreeSet<_>) = seen.into_iter().unzip();
    assert!(ids.len() > 15 && ports.len() > 15, "{ids:?} {ports:?}");
}

#[tokio::test]
async fn responses_that_do_not_match_the_query_are_ignored() {
    luthier_lab::pace_clock!();
    let mock = Mock::start(|query, _| {
        let mut wrong = vec![address(query, 66); 5];
        wrong[0].metadata.id ^= 1;
        wrong[1].queries[0].name = Name::from_ascii("other.test.").unwrap();
        wrong[2].queries[0].query_type = RecordType::AAAA;
        wrong[3].metadata.message_type = MessageType::Query;
        wrong[4].queries.clear();
        [wrong, vec![address(query, 1)]].concat()
    });
    let server = forwarding_to(&[&mock]).await;
    assert_eq!(ask(&server, NAME).await, found(&["192.0.2.1"]));
}

#[tokio::test]
async fn truncated_response_is_fetched_again_over_tcp() {
    luthier_lab::pace_clock!();
    let mock = Mock::start(|query, transport| {
        let mut response = address(query, if transport == Transport::Tcp { 2 } else { 1 });
        response.metadata.truncation = transport == Transport::Udp;
        vec![response]
    });
    let server = forwarding_to(&[&mock]).await;
    assert_eq!(ask(&server, NAME).await, found(&["192.0.2.2"]));
}

#[tokio::test]
async fn upstream_that_rejects_edns_is_asked_without() {
    luthier_lab::pace_clock!();
    let mock = Mock::start(|query, _| match query.edns {
        Some(_) => vec![Message::error_msg(
            query.id,
            OpCode::Query,
            ResponseCode::FormErr,
        )],
        None => vec![address(query, 1)],
    });
    let server = forwarding_to(&[&mock]).await;
    assert_eq!(ask(&server, NAME).await, found(&["192.0.2.1"]));
}

#[tokio::test]
async fn failing_upstreams_are_passed_over_and_a_silent_one_is_demoted() {
    luthier_lab::pace_clock!();
    let refusing = Mock::start(|query, _| vec![reply(query, ResponseCode::Refused)]);
    let (silent, working) = (Mock::silent(), Mock::working());
    let server = forwarding_to(&[&refusing, &silent, &working]).await;
    assert_eq!(ask(&server, NAME).await, found(&["192.0.2.1"]));
    assert_eq!(ask(&server, "other.test.").await, found(&["192.0.2.1"]));
    assert_eq!((refusing.queries(), silent.queries()), (2, 1));
}

#[tokio::test]
async fn waiting_queries_share_a_lookup_and_do_not_hold_up_the_zone() {
    luthier_lab::pace_clock!();
    let silent = Mock::silent();
    let server = forwarding_to(&[&silent]).await;
    let mut stream = TcpStream::connect(server.address()).await.unwrap();
    let mut queries = framed(&query(NAME, RecordType::A)).repeat(20);
    queries.extend(framed(&query(WEB, RecordType::A)));
    stream.write_all(&queries).await.unwrap();
    stream.shutdown().await.unwrap();
    let mut codes = vec![];
    while let Ok(response) = read_framed(&mut stream).await {
        codes.push(response.response_code);
    }
    assert_eq!(codes[0], ResponseCode::NoError);
    assert_eq!(codes[1..], [ResponseCode::ServFail; 20]);
    assert!(silent.queries() <= 4, "{}", silent.queries());
}

#[test]
fn query_without_an_upstream_is_servfail_without_waiting() {
    let packet = query(NAME, RecordType::A).to_vec().unwrap();
    let Outcome::Respond(response) = resolver(&Env::real()).handle(&packet, Transport::Udp) else {
        panic!("the query waits");
    };
    let response = Message::from_vec(&response).unwrap();
    assert_eq!(response.response_code, ResponseCode::ServFail);
}

#[test]
fn own_addresses_are_not_upstreams() {
    let at = |text: &str| text.parse::<SocketAddr>().unwrap();
    let given = ["127.0.0.1:5300", "10.43.0.10:53", "127.0.0.1:5301"].map(at);
    for own in ["127.0.0.1:5300", "0.0.0.0:5300"] {
        let options = Options::new(at(own)).with_aliases([given[1].ip()]);
        let loaded = options.with_upstreams(given).load();
        assert_eq!(loaded.name_servers, [given[2]]);
        assert_eq!(loaded.problems[1], "10.43.0.10:53 is this server itself");
    }
}

#[tokio::test]
async fn changed_resolv_conf_replaces_the_upstreams_and_the_cache() {
    luthier_lab::pace_clock!();
    let first = Mock::working();
    let second = Mock::start(|query, _| vec![address(query, 2)]);
    let env = Env::real();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("resolv.conf");
    let write = |mock: &Mock| std::fs::write(&path, format!("nameserver {}\n", mock.address));
    write(&first).unwrap();
    let server = start(loopback().with_resolv_conf(&path)).await;
    assert_eq!(ask(&server, NAME).await, found(&["192.0.2.1"]));
    write(&second).unwrap();
    tokio::time::advance(RELOAD_INTERVAL).await;
    let switched = async {
        while ask(&server, NAME).await != found(&["192.0.2.2"]) {
            env.sleep(Duration::from_millis(100)).await;
        }
    };
    env.timeout(RELOAD_INTERVAL * 3, switched).await.unwrap();
}
