use super::*;
use crate::testing::{self, ipam};
use luthier_env::{MemoryDisk, Rng};
use std::collections::BTreeMap;

fn open(disk: &Arc<MemoryDisk>, boot: &str) -> Result<DiskIpam> {
    let networks = [
        "10.9.0.0/26".parse().unwrap(),
        "fd00:9::/64".parse().unwrap(),
    ];
    DiskIpam::open(&Env::simulated(1), disk.clone(), networks, boot)
}

fn key(n: u64) -> AttachKey {
    AttachKey::new("pods", format!("s{n}"), "eth0")
}

#[derive(Debug, Default)]
struct OnDisk(Mutex<Arc<MemoryDisk>>);

#[async_trait]
impl ipam::Fixture for OnDisk {
    async fn open(&self) -> Arc<dyn Ipam> {
        let disk = Arc::new(MemoryDisk::new());
        *self.0.lock().unwrap() = disk.clone();
        let network = ipam::NETWORK.parse().unwrap();
        Arc::new(DiskIpam::open(&Env::simulated(1), disk, [network], "b").unwrap())
    }
    async fn crash_and_reopen(&self) -> Option<Arc<dyn Ipam>> {
        let disk = Arc::new(self.0.lock().unwrap().after_crash(&mut Rng::new(5)));
        let network = ipam::NETWORK.parse().unwrap();
        Some(Arc::new(
            DiskIpam::open(&Env::simulated(1), disk, [network], "b").unwrap(),
        ))
    }
}

#[tokio::test]
async fn it_keeps_the_contract() {
    for outcome in testing::run(ipam::test_cases(), &OnDisk::default()).await {
        assert!(outcome.result.is_ok(), "{outcome}");
        eprintln!("CLAUSE Ipam | disk | yes | {}", outcome.name);
    }
}

#[tokio::test]
async fn whatever_a_crash_cuts_off_returned_calls_hold() {
    for seed in 0..200 {
        let mut chance = Rng::new(seed);
        let mut disk = Arc::new(MemoryDisk::new());
        let mut held = BTreeMap::new();
        for _ in 0..4 {
            let ipam = open(&disk, "b").unwrap();
            for (key, lease) in &held {
                let again = ipam
                    .allocate(key, &AddressRequest::default())
                    .await
                    .unwrap();
                assert_eq!(again, *lease, "seed {seed}");
            }
            for _ in 0..chance.below(12) {
                let key = key(chance.below(20));
                if chance.below(3) == 0 {
                    ipam.release(&key).await.unwrap();
                    held.remove(&key);
                } else {
                    let lease = ipam
                        .allocate(&key, &AddressRequest::default())
                        .await
                        .unwrap();
                    held.insert(key, lease);
                }
            }
            // One more that nobody heard the end of
            disk.fail(Some(io::ErrorKind::StorageFull));
            let unheard = key(99);
            assert!(
                ipam.allocate(&unheard, &AddressRequest::default())
                    .await
                    .is_err()
            );
            disk = Arc::new(disk.after_crash(&mut chance));
        }
        let addresses = held
            .values()
            .flat_map(|l| l.addresses.iter().map(|a| a.addr()));
        let distinct: BTreeSet<_> = addresses.clone().collect();
        assert_eq!(distinct.len(), addresses.count(), "seed {seed}");
    }
}

#[tokio::test]
async fn a_full_disk_is_told_and_the_same_call_works_later() {
    let disk = Arc::new(MemoryDisk::new());
    let ipam = open(&disk, "b").unwrap();
    disk.fail(Some(io::ErrorKind::StorageFull));
    assert!(
        ipam.allocate(&key(1), &AddressRequest::default())
            .await
            .is_err()
    );
    disk.fail(None);
    let lease = ipam
        .allocate(&key(1), &AddressRequest::default())
        .await
        .unwrap();
    assert_eq!(lease.addresses.len(), 2);
    drop(ipam);
    let disk = Arc::new(disk.after_crash(&mut Rng::new(1)));
    let again = open(&disk, "b").unwrap();
    assert_eq!(
        again
            .allocate(&key(1), &AddressRequest::default())
            .await
            .unwrap(),
        lease
    );
}

#[tokio::test]
async fn a_reboot_ends_all_leases() {
    let disk = Arc::new(MemoryDisk::new());
    let ipam = open(&disk, "monday").unwrap();
    ipam.allocate(&key(1), &AddressRequest::default())
        .await
        .unwrap();
    drop(ipam);
    let ipam = open(&disk, "tuesday").unwrap();
    assert!(ipam.retain(&BTreeSet::new()).await.unwrap().is_empty());
}

#[tokio::test]
async fn what_is_damaged_or_newer_is_refused_and_left_alone() {
    let disk = Arc::new(MemoryDisk::new());
    let ipam = open(&disk, "b").unwrap();
    ipam.allocate(&key(1), &AddressRequest::default())
        .await
        .unwrap();
    drop(ipam);
    for at in [0, 8, 10, 14, 20, 30] {
        disk.damage(FILE, |bytes| bytes[at] ^= 0x40).unwrap();
        let refused = open(&disk, "b").unwrap_err();
        assert!(
            matches!(refused.kind, ErrorKind::Corrupt(_)),
            "byte {at}: {refused}"
        );
        disk.damage(FILE, |bytes| bytes[at] ^= 0x40).unwrap();
    }
    disk.damage(FILE, |bytes| bytes.truncate(40)).unwrap();
    assert!(open(&disk, "b").is_err());
}

#[tokio::test]
async fn two_processes_cannot_have_the_same_leases() {
    let disk = Arc::new(MemoryDisk::new());
    let first = open(&disk, "b").unwrap();
    let refused = open(&disk, "b").unwrap_err();
    assert!(matches!(refused.kind, ErrorKind::NotReady(_)), "{refused}");
    drop(first);
    open(&disk, "b").unwrap();
}
