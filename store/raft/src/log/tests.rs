use super::*;
use luthier_env::{MemoryDisk, Rng};

const SEGMENT_BYTES: u64 = 64 << 10;

fn open(disk: &MemoryDisk) -> Result<(Wal, Vec<Record>)> {
    let mut found = vec![];
    let log = Wal::open(Arc::new(disk.clone()), 7, SEGMENT_BYTES, |_, r| {
        found.push(r);
        Ok(Some(found.len() as u64))
    })?;
    Ok((log, found))
}

fn body(i: u64) -> Vec<u8> {
    let length = [3, 490, 491, 492, 5000, 0][i as usize % 6];
    vec![i as u8; length]
}

/// Appends records `from..to`. Record `i` has revision `i`.
fn fill(log: &mut Wal, from: u64, to: u64) {
    for i in from..to {
        let body = body(i);
        if !log.fits(body.len()) {
            let next = log.next(SEGMENT_BYTES, body.len())(&true.into()).expect("write failed");
            log.advance(next).expect("write failed");
        }
        log.append(Revision(i), &body, Some(i))
            .expect("write failed");
    }
}

fn check(found: &[Record], count: u64) {
    let expected: Vec<_> = (1..=count).map(|i| (Revision(i), body(i))).collect();
    let found: Vec<_> = found.iter().map(|r| (r.revision, r.body.clone())).collect();
    assert!(found == expected, "{} of {count}", found.len());
}

#[test]
fn records_are_read_back_across_segments_and_released() {
    let disk = MemoryDisk::new();
    let (mut log, none) = open(&disk).expect("failed to create the WAL");
    check(&none, 0);
    fill(&mut log, 1, 200);
    assert!(log.full.len() > 2);
    let preallocated = log.next(SEGMENT_BYTES, 0)(&true.into()).expect("write failed");
    drop(preallocated); // never used
    let (mut again, found) = open(&disk).expect("failed to read back what was written");
    check(&found, 199);
    assert_eq!(
        (again.length(), again.full.clone()),
        (log.length(), log.full.clone())
    );
    fill(&mut again, 200, 300);
    check(
        &open(&disk).expect("failed to read back what was written").1,
        299,
    );
    again.release(150);
    remove_before(&disk, again.oldest()).expect("the file is missing");
    let first = open(&disk).expect("failed to read back what was written").1[0]
        .revision
        .0;
    assert!((50..=151).contains(&first), "{first}");
}

#[test]
fn oversized_record_gets_its_own_segment() {
    let disk = MemoryDisk::new();
    let mut log = open(&disk).expect("failed to create the WAL").0;
    let large = vec![1; 3 * SEGMENT_BYTES as usize];
    assert!(!log.fits(large.len()));
    let next = log.next(SEGMENT_BYTES, large.len())(&true.into()).expect("write failed");
    log.advance(next).expect("write failed");
    assert!(log.fits(large.len()));
    log.append(Revision(1), &large, Some(1))
        .expect("write failed");
    assert!(open(&disk).expect("failed to read back what was written").1[1].body == large);
}

#[test]
fn padded_records_of_one_size_never_span_two_pages() {
    for length in [100, 700, 1200, 1700] {
        let (mut log, _) = open(&MemoryDisk::new()).expect("failed to create the WAL");
        for i in 1..=6 {
            let first_page = log.active.at / PAGE_BYTES as u64;
            let body = vec![9; length + log.padding(length)];
            assert!(log.fits(body.len()));
            log.append(Revision(i), &body, Some(i))
                .expect("append failed");
            assert_eq!((log.active.at - 1) / PAGE_BYTES as u64, first_page);
        }
    }
}

#[test]
fn crash_keeps_synced_records_and_discards_the_torn_one() {
    for seed in 0..300 {
        let mut rng = Rng::new(seed);
        let disk = MemoryDisk::new();
        let (mut log, _) = open(&disk).expect("failed to create the WAL");
        let count = 1 + rng.below(60);
        fill(&mut log, 1, count + 1);
        // One record is being written when the power fails.
        let body = vec![9; rng.below(9000) as usize];
        let mut sectors = Vec::new();
        frame(Revision(count + 1), &body, &mut sectors);
        if log.active.at + sectors.len() as u64 <= log.active.end {
            log.active
                .file
                .write(log.active.at, &sectors)
                .expect("write failed");
        }
        let disk = disk.after_crash(&mut rng);
        let (mut log, found) = open(&disk).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        let kept = found.len() as u64;
        assert!(
            kept == count || kept == count + 1,
            "seed {seed}: {kept} of {count}"
        );
        check(&found[..count as usize], count);
        if kept == count {
            fill(&mut log, count + 1, count + 4);
            check(
                &open(&disk).expect("failed to read back what was written").1,
                count + 3,
            );
        }
    }
}

/// A flipped bit must make the WAL fail to open, unless it is in padding.
#[test]
fn flipped_bit_is_detected_and_the_error_names_the_revisions() {
    let disk = MemoryDisk::new();
    fill(&mut open(&disk).expect("failed to create the WAL").0, 1, 40);
    let names = disk.list().expect("list failed");
    let mut rejected = 0;
    for seed in 0..400 {
        let mut rng = Rng::new(seed);
        let disk = disk.after_crash(&mut rng); // a copy, as all is synced
        let name = &names[rng.below(names.len() as u64) as usize];
        let mut at = 0;
        let flip = |data: &mut Vec<u8>| {
            let used = data
                .iter()
                .rposition(|b| *b != 0)
                .expect("the segment is empty") as u64
                + 1;
            at = rng.below(used) as usize;
            data[at] ^= 1 << rng.below(8);
        };
        disk.damage(name, flip).expect("the file is missing");
        match open(&disk) {
            Ok((_, found)) => check(&found, 39),
            Err(e) => {
                rejected += 1;
                let text = e.to_string();
                assert!(text.contains("may be lost") || at < SECTOR_BYTES, "{text}");
            }
        }
    }
    assert!(rejected > 300, "{rejected}");
}

#[test]
fn lost_revisions_are_never_a_range_that_runs_backwards() {
    let lost = |after, next| lost_revisions(Revision(after), Some(Revision(next)));

    assert_eq!(lost(355, 355), "revisions from 356 on may be lost");
    assert_eq!(lost(355, 357), "revisions 356 to 357 may be lost");
}

#[test]
fn zeroed_acknowledged_record_is_corruption() {
    let disk = MemoryDisk::new();
    fill(&mut open(&disk).expect("failed to create the WAL").0, 1, 10);
    let erase = |data: &mut Vec<u8>| data[2 * SECTOR_BYTES..3 * SECTOR_BYTES].fill(0);
    disk.damage(&name(1), erase).expect("the file is missing");
    let e = open(&disk).expect_err("a WAL with a hole was opened");
    assert_eq!(e.kind(), &ErrorKind::Corrupt);
    assert!(e.subject().contains("revisions 2 to 3 may be lost"), "{e}");
}

#[test]
fn unused_segment_is_not_a_gap() {
    let disk = MemoryDisk::new();
    let mut log = open(&disk).expect("failed to create the WAL").0;
    fill(&mut log, 1, 2);
    for _ in 0..2 {
        log.advance(log.next(SEGMENT_BYTES, 0)(&true.into()).expect("write failed"))
            .expect("write failed");
    }
    fill(&mut log, 2, 3);
    let mut found = open(&disk).expect("failed to read back what was written").1;
    found.retain(|r| !r.body.is_empty());
    check(&found, 2);
}

#[test]
fn missing_segment_is_corruption() {
    let disk = MemoryDisk::new();
    fill(
        &mut open(&disk).expect("failed to create the WAL").0,
        1,
        200,
    );
    disk.remove(&name(2)).expect("the file is missing");
    assert_eq!(
        open(&disk).expect_err("a WAL with a gap was opened").kind(),
        &ErrorKind::Corrupt
    );
}

#[test]
fn wal_of_another_cluster_or_a_newer_version_is_rejected() {
    let disk = MemoryDisk::new();
    open(&disk).expect("failed to create the WAL");
    let e = Wal::open(Arc::new(disk.clone()), 8, SEGMENT_BYTES, |_, _| Ok(None))
        .expect_err("the WAL of another cluster was opened");
    assert_eq!(e.kind(), &ErrorKind::Foreign);
    disk.damage(&name(1), |data| data[9] = 2)
        .expect("the file is missing");
    assert_eq!(
        open(&disk)
            .expect_err("a WAL of a newer version was opened")
            .kind(),
        &ErrorKind::Unsupported
    );
}
