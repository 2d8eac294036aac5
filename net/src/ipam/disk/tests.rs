use super::*;
use crate::testing::{self, ipam};
use luthier_env::{MemoryDisk, Rng, contract::Status};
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
struct DiskFixture(Mutex<Arc<MemoryDisk>>);

#[async_trait]
impl ipam::Fixture for DiskFixture {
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
async fn disk_ipam_passes_the_contract() {
    let report = testing::verify(ipam::test_cases(), &DiskFixture::default()).await;
    for (name, status) in report.results() {
        assert_eq!(*status, Status::Passed, "{name}");
        eprintln!("CLAUSE Ipam | disk | yes | {name}");
    }
}

#[tokio::test]
async fn acknowledged_leases_survive_a_crash() {
    for seed in 0..200 {
        let mut rng = Rng::new(seed);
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
            for _ in 0..rng.below(12) {
                let key = key(rng.below(20));
                if rng.below(3) == 0 {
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
            // One more allocation, which is never acknowledged.
            disk.fail(Some(io::ErrorKind::StorageFull));
            let unacknowledged = key(99);
            assert!(
                ipam.allocate(&unacknowledged, &AddressRequest::default())
                    .await
                    .is_err()
            );
            disk = Arc::new(disk.after_crash(&mut rng));
        }
        let addresses = held
            .values()
            .flat_map(|l| l.addresses.iter().map(|a| a.addr()));
        let distinct: BTreeSet<_> = addresses.clone().collect();
        assert_eq!(distinct.len(), addresses.count(), "seed {seed}");
    }
}

#[tokio::test]
async fn allocate_fails_on_a_full_disk_and_succeeds_on_retry() {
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
async fn new_boot_id_discards_all_leases() {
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
async fn corrupt_or_newer_lease_file_is_rejected_and_left_untouched() {
    let disk = Arc::new(MemoryDisk::new());
    let ipam = open(&disk, "b").unwrap();
    ipam.allocate(&key(1), &AddressRequest::default())
        .await
        .unwrap();
    drop(ipam);
    for at in [0, 8, 10, 14, 20, 30] {
        disk.damage(LEASE_FILE, |bytes| bytes[at] ^= 0x40).unwrap();
        let error = open(&disk, "b").unwrap_err();
        assert!(
            matches!(error.kind, ErrorKind::Corrupt(_)),
            "byte {at}: {error}"
        );
        disk.damage(LEASE_FILE, |bytes| bytes[at] ^= 0x40).unwrap();
    }
    disk.damage(LEASE_FILE, |bytes| bytes.truncate(40)).unwrap();
    assert!(open(&disk, "b").is_err());
}

#[tokio::test]
async fn second_open_fails_while_the_directory_is_locked() {
    let disk = Arc::new(MemoryDisk::new());
    let first = open(&disk, "b").unwrap();
    let error = open(&disk, "b").unwrap_err();
    assert!(matches!(error.kind, ErrorKind::NotReady(_)), "{error}");
    drop(first);
    open(&disk, "b").unwrap();
}
