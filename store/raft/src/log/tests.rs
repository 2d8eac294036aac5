use super::*;
use luthier_env::{MemoryDisk, Rng};

const SIZE: u64 = 64 << 10;

fn open(disk: &MemoryDisk) -> Result<(Log, Vec<Record>)> {
    let mut found = vec![];
    let log = Log::open(Arc::new(disk.clone()), 7, SIZE, |_, r| {
        found.push(r);
        Ok(Some(found.len() as u64))
    })?;
    Ok((log, found))
}

fn body(i: u64) -> Vec<u8> {
    let length = [3, 490, 491, 492, 5000, 0][i as usize % 6];
    vec![i as u8; length]
}

/// Adds records `from..to`; record `i` is written at revision `i`.
fn fill(log: &mut Log, from: u64, to: u64) {
    for i in from..to {
        let body = body(i);
        if !log.fits(body.len()) {
            let next = log.next(SIZE, body.len())(&true.into()).expect("space");
            log.advance(next).expect("space");
        }
        log.append(Revision(i), &body, Some(i)).expect("space");
    }
}

fn check(found: &[Record], count: u64) {
    let expected: Vec<_> = (1..=count).map(|i| (Revision(i), body(i))).collect();
    let found: Vec<_> = found.iter().map(|r| (r.revision, r.body.clone())).collect();
    assert!(found == expected, "{} of {count}", found.len());
}

#[test]
fn records_are_read_back_over_segments_and_forgotten() {
    let disk = MemoryDisk::new();
    let (mut log, none) = open(&disk).expect("new");
    check(&none, 0);
    fill(&mut log, 1, 200);
    assert!(log.full.len() > 2);
    let ahead = log.next(SIZE, 0)(&true.into()).expect("space");
    drop(ahead); // never used
    let (mut again, found) = open(&disk).expect("its own");
    check(&found, 199);
    assert_eq!(
        (again.length(), again.full.clone()),
        (log.length(), log.full.clone())
    );
    fill(&mut again, 200, 300);
    check(&open(&disk).expect("its own").1, 299);
    again.forget(150);
    remove_before(&disk, again.oldest()).expect("there");
    let first = open(&disk).expect("its own").1[0].revision.0;
    assert!((50..=151).contains(&first), "{first}");
}

#[test]
fn a_record_larger_than_a_segment_gets_its_own() {
    let disk = MemoryDisk::new();
    let mut log = open(&disk).expect("new").0;
    let large = vec![1; 3 * SIZE as usize];
    assert!(!log.fits(large.len()));
    let next = log.next(SIZE, large.len())(&true.into()).expect("space");
    log.advance(next).expect("space");
    assert!(log.fits(large.len()));
    log.append(Revision(1), &large, Some(1)).expect("space");
    assert!(open(&disk).expect("its own").1[1].body == large);
}

#[test]
fn a_crash_loses_nothing_that_was_synced_and_leaves_no_remains() {
    for seed in 0..300 {
        let mut chance = Rng::new(seed);
        let disk = MemoryDisk::new();
        let (mut log, _) = open(&disk).expect("new");
        let count = 1 + chance.below(60);
        fill(&mut log, 1, count + 1);
        // one record was being written when the power went
        let sectors = frame(Revision(count + 1), &vec![9; chance.below(9000) as usize]);
        if log.now.at + sectors.len() as u64 <= log.now.end {
            log.now.file.write(log.now.at, &sectors).expect("space");
        }
        let disk = disk.after_crash(&mut chance);
        let (mut log, found) = open(&disk).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        let kept = found.len() as u64;
        assert!(
            kept == count || kept == count + 1,
            "seed {seed}: {kept} of {count}"
        );
        check(&found[..count as usize], count);
        if kept == count {
            fill(&mut log, count + 1, count + 4);
            check(&open(&disk).expect("its own").1, count + 3);
        }
    }
}

/// One bit flips anywhere in what was written: the log is refused, or the flip was where nothing is said.
#[test]
fn a_flipped_bit_is_noticed_and_names_what_is_at_stake() {
    let disk = MemoryDisk::new();
    fill(&mut open(&disk).expect("new").0, 1, 40);
    let names = disk.list().expect("lists");
    let mut refused = 0;
    for seed in 0..400 {
        let mut chance = Rng::new(seed);
        let disk = disk.after_crash(&mut chance); // a copy: all was synced
        let name = &names[chance.below(names.len() as u64) as usize];
        let mut at = 0;
        let flip = |data: &mut Vec<u8>| {
            let used = data.iter().rposition(|b| *b != 0).expect("used") as u64 + 1;
            at = chance.below(used) as usize;
            data[at] ^= 1 << chance.below(8);
        };
        disk.damage(name, flip).expect("there");
        match open(&disk) {
            Ok((_, found)) => check(&found, 39),
            Err(e) => {
                refused += 1;
                let told = e.to_string();
                assert!(told.contains("at stake") || at < SECTOR, "{told}");
            }
        }
    }
    assert!(refused > 300, "{refused}");
}

#[test]
fn an_acknowledged_record_that_became_zeros_is_damage() {
    let disk = MemoryDisk::new();
    fill(&mut open(&disk).expect("new").0, 1, 10);
    let erase = |data: &mut Vec<u8>| data[2 * SECTOR..3 * SECTOR].fill(0);
    disk.damage(&name(1), erase).expect("there");
    let e = open(&disk).expect_err("a hole");
    assert_eq!(e.kind(), &ErrorKind::Corrupt);
    assert!(e.subject().contains("revisions 2 to 3 are at stake"), "{e}");
}

#[test]
fn a_segment_that_was_left_unused_is_no_gap() {
    let disk = MemoryDisk::new();
    let mut log = open(&disk).expect("new").0;
    fill(&mut log, 1, 2);
    for _ in 0..2 {
        log.advance(log.next(SIZE, 0)(&true.into()).expect("space"))
            .expect("space");
    }
    fill(&mut log, 2, 3);
    let mut found = open(&disk).expect("its own").1;
    found.retain(|r| !r.body.is_empty());
    check(&found, 2);
}

#[test]
fn a_missing_segment_is_damage() {
    let disk = MemoryDisk::new();
    fill(&mut open(&disk).expect("new").0, 1, 200);
    disk.remove(&name(2)).expect("there");
    assert_eq!(open(&disk).expect_err("a gap").kind(), &ErrorKind::Corrupt);
}

#[test]
fn another_clusters_log_and_a_newer_one_are_refused() {
    let disk = MemoryDisk::new();
    open(&disk).expect("new");
    let e = Log::open(Arc::new(disk.clone()), 8, SIZE, |_, _| Ok(None)).expect_err("of cluster 7");
    assert_eq!(e.kind(), &ErrorKind::Foreign);
    disk.damage(&name(1), |data| data[9] = 2).expect("there");
    assert_eq!(
        open(&disk).expect_err("version 2").kind(),
        &ErrorKind::Unsupported
    );
}
