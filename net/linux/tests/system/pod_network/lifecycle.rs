//! Tests of the contracts, restarts, crashes, repair and teardown.

use super::lab::*;
use async_trait::async_trait;
use luthier_env::Env;
use luthier_net::{
    AttachRequest, AttachTarget, ErrorKind, HostPort, NetworkPlugin, NodeRanges, NodeRoute,
    Overlay, Protocol, TakenRange, testing,
};
use luthier_net_linux::{HostGateway, NodeId, Ptp};
use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader},
    net::IpAddr,
    path::Path,
    process::{Command, Stdio},
    sync::{Arc, Mutex},
    time::Duration,
};
use tempfile::TempDir;

#[derive(Debug)]
struct Kernel(TempDir, Mutex<Vec<Host>>);

#[async_trait]
impl testing::attach::Fixture for Kernel {
    async fn open(&self) -> Arc<dyn NetworkPlugin> {
        Ptp::purge(&Env::real(), &options(1, self.0.path()))
            .await
            .unwrap();
        Arc::new(node(self.0.path()).await)
    }

    async fn place(&self, _: &str) -> AttachTarget {
        let host = Host::new();
        let place = AttachTarget::Netns(host.path().into());
        self.1.lock().unwrap().push(host);
        place
    }

    async fn crash_and_reopen(&self) -> Option<Arc<dyn NetworkPlugin>> {
        let ptp = Ptp::open(&Env::real(), options(1, self.0.path())).await;
        Some(Arc::new(ptp.unwrap()))
    }
}

#[async_trait]
impl testing::overlay::Fixture for Kernel {
    async fn open(&self) -> Arc<dyn Overlay> {
        let overlay = HostGateway::new(&Env::real(), NodeId::new(1));
        overlay.teardown().await.unwrap();
        Arc::new(overlay)
    }

    async fn route(&self, pod: IpAddr) -> Option<String> {
        let route = sh(&format!("ip route show match {pod}"));
        let host = route.split_once("via 192.0.2.")?.1.split(' ').next()?;
        Some(format!("n{host}"))
    }
}

#[test]
fn ptp_and_host_gateway_keep_their_contracts() {
    isolated(async || {
        sh(
            "ip link add uplink type veth; ip address add 192.0.2.100/24 dev uplink
            ip link set uplink up",
        );
        let kernel = Kernel(tempfile::tempdir().unwrap(), Mutex::default());
        for outcome in testing::run(testing::attach::strict_test_cases(), &kernel).await {
            assert!(!outcome.is_broken(), "{outcome}");
            let result = if outcome.result.is_ok() { "yes" } else { "-" };
            eprintln!("CLAUSE NetworkPlugin | ptp | {result} | {}", outcome.name);
        }
        for outcome in testing::run(testing::overlay::test_cases(), &kernel).await {
            assert!(outcome.result.is_ok(), "{outcome}");
            eprintln!("CLAUSE Overlay | host-gw | yes | {}", outcome.name);
        }
    });
}

#[test]
fn plugin_is_not_ready_until_it_has_a_usable_range() {
    isolated(async || {
        sh("ip link add hotspot type bridge; ip address add 10.44.0.9/24 dev hotspot");
        let (dir, pod) = (tempfile::tempdir().unwrap(), Host::new());
        let ptp = Ptp::open(&Env::real(), options(1, dir.path()))
            .await
            .unwrap();
        let refused = ptp.attach(&pod.request("a")).await.unwrap_err().to_string();
        assert!(refused.contains("no pod range"), "{refused}");
        for (range, why) in [
            ("fd00::/127", "between /8 and /126"),
            ("10.42.0.0/31", "between /8 and /30"),
            ("10.44.0.0/24", "(by 10.44.0.9/24 on hotspot) is taken"),
        ] {
            let refused = ptp.configure(&ranges(range)).await.unwrap_err().to_string();
            assert!(refused.contains(why), "{refused}");
            let status = ptp.status().await.unwrap_err().to_string();
            assert!(status.contains(why), "{status}");
        }
        let status = ptp.status().await.unwrap_err();
        assert_eq!(status.taken_range(), Some(TakenRange::Pods));
        let dual = NodeRanges::new(vec![net("fd00::/127"), net("10.42.0.0/24")]);
        let refused = ptp.configure(&dual).await.unwrap_err();
        assert!(
            matches!(refused.kind, ErrorKind::Unsupported(_)),
            "{refused}"
        );
        let attachment = ptp.attach(&pod.request("a")).await.unwrap();
        assert_eq!(attachment.addresses, [net("10.42.0.2/24")]);
        assert_eq!(attachment.gateways, [ip("10.42.0.1")]);
    });
}

#[test]
fn failed_attach_leaves_no_lease() {
    isolated(async || {
        let (dir, occupied) = (tempfile::tempdir().unwrap(), Host::new());
        let ptp = node(dir.path()).await;
        occupied.sh("ip link add eth0 type bridge");
        for (path, why) in [
            (dir.path().join("missing"), "No such file"),
            (dir.path().join("1/state"), "cannot enter"),
            (Host::path(&occupied).into(), "File exists"),
            ("/proc/thread-self/ns/net".into(), "the node's own"),
        ] {
            let request = AttachRequest::new(key("a"), AttachTarget::Netns(path));
            let refused = ptp.attach(&request).await.unwrap_err().to_string();
            assert!(refused.contains(why), "{refused}");
            assert_eq!(ptp.gc(&BTreeSet::new()).await.unwrap(), []);
        }
    });
}

#[test]
fn after_a_change_of_range_old_pods_work_until_they_are_attached_again() {
    isolated(async || {
        let dir = tempfile::tempdir().unwrap();
        let (ptp, old) = (node(dir.path()).await, Host::new());
        let first = ptp.attach(&old.request("old")).await.unwrap();
        ptp.configure(&ranges("10.42.5.0/24")).await.unwrap();
        let (new, address) = Host::pod(&ptp, "new", &[]).await;
        assert_eq!(address, ip("10.42.5.2"));
        let server = new.listen("0.0.0.0:80");
        assert_eq!(old.seen_as("10.42.5.2:80", &server), ip("10.42.0.2"));
        let checked = ptp.check(&first).await.unwrap_err();
        assert!(
            matches!(checked.kind, ErrorKind::NotAttached(_)),
            "{checked}"
        );
        ptp.attach(&old.request("old")).await.unwrap();
        assert_eq!(old.seen_as("10.42.5.2:80", &server), ip("10.42.5.3"));
        assert!(!sh("ip address; ip route").contains("10.42.0."));
    });
}

#[test]
fn resync_repairs_routes_table_forwarding_and_device() {
    isolated(async || {
        let (dir, before) = (tempfile::tempdir().unwrap(), machine_state());
        let (ptp, pod) = (node(dir.path()).await, Host::new());
        let attachment = ptp.attach(&pod.request("a")).await.unwrap();
        let show = "ip route | sed s/linkdown// | tr -d ' '; nft list ruleset
                    cat /proc/sys/net/ipv4/ip_forward";
        let whole = sh(show);
        for damage in [
            "ip route flush table main",
            "nft flush ruleset",
            "echo 0 >/proc/sys/net/ipv4/ip_forward",
            "ip link delete luthier00000001",
            "ip link set l000000012a0002 down",
        ] {
            sh(damage);
            assert_ne!(sh(show), whole, "{damage}");
            ptp.resync().await.unwrap();
            assert_eq!(sh(show), whole, "{damage}");
            ptp.check(&attachment).await.unwrap();
        }
        ptp.teardown().await.unwrap();
        assert_eq!(machine_state(), before);
    });
}

#[test]
fn last_node_to_leave_restores_the_machine_even_from_damaged_state() {
    isolated(async || {
        let (dir, _peer, env) = (tempfile::tempdir().unwrap(), Host::neighbour(), Env::real());
        sh("cd /proc/sys/net/ipv4/conf; echo 0 >all/accept_redirects; echo 1 >uplink/forwarding");
        let before = machine_state();
        let first = node(dir.path()).await;
        let _pod = Host::pod(&first, "a", &[HostPort::new(Protocol::Tcp, 80, 80)]).await;
        let peer = NodeRoute::new("peer", vec![net("10.42.9.0/24")], vec![ip("192.0.2.2")]);
        let overlay = HostGateway::new(&env, NodeId::new(1));
        overlay.reconcile(&[peer]).await.unwrap();
        let second = Ptp::open(&env, options(2, dir.path())).await.unwrap();
        second.configure(&ranges("10.42.1.0/24")).await.unwrap();

        let stranger = options(3, dir.path()).with_cluster(b"another");
        let stranger = stranger.with_service_ranges(vec![net("10.43.0.0/24")]);
        let refused = Ptp::open(&env, stranger).await.unwrap_err();
        assert!(matches!(refused.kind, ErrorKind::Taken(_)), "{refused}");
        assert_eq!(refused.taken_range(), Some(TakenRange::Services));

        drop((first, second));
        std::fs::write(dir.path().join("1/state"), "{").unwrap();
        let refused = Ptp::open(&env, options(1, dir.path())).await.unwrap_err();
        assert!(matches!(refused.kind, ErrorKind::Corrupt(_)), "{refused}");
        Ptp::purge(&env, &options(1, dir.path())).await.unwrap();
        assert_eq!(sh("cat /proc/sys/net/ipv4/ip_forward"), "1\n");
        Ptp::purge(&env, &options(2, dir.path())).await.unwrap();
        assert_eq!(machine_state(), before);
    });
}

#[test]
fn service_range_or_dns_address_in_use_on_the_machine_is_refused() {
    isolated(async || {
        let (dir, env, _router) = (tempfile::tempdir().unwrap(), Env::real(), Host::neighbour());
        sh("ip route add default via 192.0.2.2");
        let before = machine_state();
        let range = |text| options(1, dir.path()).with_service_ranges(vec![net(text)]);
        let dns = |address: [u8; 4]| range("10.43.0.0/16").with_dns_address(address.into());
        for (options, why) in [
            (
                range("192.0.0.0/16"),
                "range 192.0.0.0/16 (by 192.0.2.1/24 on uplink)",
            ),
            (
                dns([192, 0, 2, 2]),
                "DNS address 192.0.2.2 (by the default gateway",
            ),
            (
                dns([127, 0, 0, 53]),
                "DNS address 127.0.0.53 (by 127.0.0.1/8 on lo)",
            ),
        ] {
            let refused = Ptp::open(&env, options).await.unwrap_err().to_string();
            assert!(refused.contains(why), "{refused}");
            assert_eq!(machine_state(), before);
        }
        // Neither a wider network around the range nor a /32 inside it is a conflict.
        sh("ip address add 192.0.2.138/32 dev lo");
        Ptp::open(&env, range("192.0.2.128/25")).await.unwrap();
    });
}

#[test]
fn saved_ranges_that_are_taken_are_forgotten_unless_a_pod_is_attached() {
    isolated(async || {
        let (dir, env) = (tempfile::tempdir().unwrap(), Env::real());
        let ptp = node(dir.path()).await;
        let _pod = Host::pod(&ptp, "a", &[]).await;
        drop(ptp);
        sh("ip link add hotspot type bridge; ip address add 10.43.0.9/24 dev hotspot");
        let refused = Ptp::open(&env, options(1, dir.path())).await.unwrap_err();
        assert!(matches!(refused.kind, ErrorKind::Taken(_)), "{refused}");

        let services = vec![net("10.96.0.0/16")];
        let moved = options(1, dir.path()).with_service_ranges(services.clone());
        Ptp::purge(&env, &moved).await.unwrap();
        sh("ip address add 10.42.0.9/24 dev hotspot");
        let ptp = Ptp::open(&env, moved).await.unwrap();
        assert_eq!(ptp.ranges(), NodeRanges::default().with_services(services));
    });
}

#[test]
fn further_service_range_is_routed_unless_the_machine_uses_it() {
    isolated(async || {
        let (dir, env, _router) = (tempfile::tempdir().unwrap(), Env::real(), Host::neighbour());
        let [own, free, taken] = ["10.43.0.0/16", "10.44.0.0/24", "192.0.2.0/25"].map(net);
        let options = || options(1, dir.path()).with_service_ranges(vec![own]);
        let ptp = Ptp::open(&env, options()).await.unwrap();

        let all = ranges("10.42.0.0/24").with_services(vec![own, free, taken]);
        ptp.configure(&all).await.unwrap();
        let _pod = Host::pod(&ptp, "a", &[]).await;
        drop(ptp);
        let ptp = Ptp::open(&env, options()).await.unwrap();

        ptp.status().await.unwrap();
        assert_eq!(ptp.ranges().services, [own, free]);
        assert_ne!(sh("ip route show 10.44.0.0/24"), "");
        assert_eq!(sh("ip route show 192.0.2.0/25"), "");
    });
}

#[test]
fn parallel_attaches_get_distinct_addresses() {
    isolated(async || {
        let (dir, env) = (tempfile::tempdir().unwrap(), Env::real());
        let ptp = node(dir.path()).await;
        let pods = Vec::from_iter((0..40).map(|_| Host::new()));
        let requests = pods.iter().enumerate();
        let requests = Vec::from_iter(requests.map(|(n, pod)| pod.request(&n.to_string())));
        let mut times = vec![];
        for request in &requests[..20] {
            let start = env.now();
            ptp.attach(request).await.unwrap();
            times.push(env.now() - start);
        }
        times.sort();
        eprintln!("attach: fastest {:?}, median {:?}", times[0], times[10]);
        let twice = requests.iter().chain(&requests).map(|r| ptp.attach(r));
        let (attached, resynced) =
            futures::join!(futures::future::try_join_all(twice), ptp.resync());
        resynced.unwrap();
        let attached = attached.unwrap();
        assert_eq!(attached[..40], attached[40..]);
        assert_eq!(
            BTreeSet::from_iter(attached.iter().map(|a| a.addresses[0])).len(),
            40
        );
    });
}

/// Set in the process that gets killed: its directory, and the namespaces that it churns.
const VICTIM: &str = "LUTHIER_TEST_PTP_VICTIM";

#[test]
fn kill_at_random_moments_neither_leaks_nor_duplicates_an_address() {
    if let Ok(arguments) = std::env::var(VICTIM) {
        return runtime().block_on(churn(&Vec::from_iter(arguments.split(','))));
    }
    isolated(async || {
        let (dir, env) = (tempfile::tempdir().unwrap(), Env::real());
        let (steady, pods) = (Host::new(), [(); 4].map(|()| Host::new()));
        let ptp = Ptp::open(&env, options(1, dir.path())).await.unwrap();
        // Five addresses for five pods: a leak exhausts the range.
        ptp.configure(&ranges("10.42.0.0/29")).await.unwrap();
        let kept = ptp.attach(&steady.request("steady")).await.unwrap();
        drop(ptp);
        let paths = pods.each_ref().map(Host::path).join(",");
        let name = "pod_network::lifecycle::kill_at_random_moments";
        let mut random = env.rng("kill");
        for _ in 0..20 {
            let mut victim = Command::new(std::env::current_exe().unwrap())
                .args([name, "--nocapture"])
                .env(VICTIM, format!("{},{paths}", dir.path().display()))
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            let mut lines = BufReader::new(victim.stdout.take().unwrap()).lines();
            assert!(lines.any(|line| line.unwrap().ends_with("churning")));
            env.sleep(Duration::from_micros(random.below(120_000)))
                .await;
            assert_eq!(victim.try_wait().unwrap(), None);
            victim.kill().unwrap();
            victim.wait().unwrap();
            // A child that the victim has just forked shares its lock until it executes nft.
            let lock = std::fs::File::open(dir.path().join("1/ipam/lock")).unwrap();
            lock.lock().unwrap();
            lock.unlock().unwrap();

            let ptp = Ptp::open(&env, options(1, dir.path())).await.unwrap();
            ptp.check(&kept).await.unwrap();
            let live = [key("steady"), key("0"), key("1")];
            ptp.gc(&live.into()).await.unwrap();
            let mut addresses = BTreeSet::from([kept.addresses[0]]);
            for (name, pod) in ["0", "1", "new 2", "new 3"].into_iter().zip(&pods) {
                let attachment = ptp.attach(&pod.request(name)).await.unwrap();
                ptp.check(&attachment).await.unwrap();
                assert!(addresses.insert(attachment.addresses[0]));
            }
            ptp.gc(&[key("steady")].into()).await.unwrap();
            assert_eq!(sh("ip -br link show type veth | wc -l").trim(), "1");
        }
    });
}

async fn churn(arguments: &[&str]) {
    let options = options(1, Path::new(arguments[0]));
    let ptp = &Ptp::open(&Env::real(), options).await.unwrap();
    println!("churning");
    let pods = arguments[1..].iter().enumerate().map(async |(n, path)| {
        let mut request = AttachRequest::new(key(&n.to_string()), AttachTarget::Netns(path.into()));
        if n == 3 {
            request = request.with_host_port(HostPort::new(Protocol::Udp, 53, 53));
        }
        loop {
            ptp.attach(&request).await.unwrap();
            ptp.detach(&request.key, None, None).await.unwrap();
        }
    });
    let _: Vec<()> = futures::future::join_all(pods).await;
}

#[test]
fn resized_pods_get_the_new_mtu_and_those_of_an_earlier_process_when_attached_again() {
    isolated(async || {
        let directory = tempfile::tempdir().unwrap();
        let mtu_of = |pod: &Host| pod.sh("ip -o link show eth0 | cut -d' ' -f5");
        let first = node(directory.path()).await;
        let (earlier, _) = Host::pod(&first, "earlier", &[]).await;
        drop(first);
        let second = node(directory.path()).await;
        let (later, _) = Host::pod(&second, "later", &[]).await;

        second.set_uplink(vec![], 1400).await.unwrap();
        assert_eq!(mtu_of(&later), "1500\n");
        second.resize_pods().await.unwrap();
        assert_eq!(mtu_of(&later), "1400\n");

        second.attach(&earlier.request("earlier")).await.unwrap();
        assert_eq!(mtu_of(&earlier), "1400\n");
        assert_eq!(sh("ip -o link show type veth | grep -c 'mtu 1400'"), "2\n");
    });
}
