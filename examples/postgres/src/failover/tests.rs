use super::*;

const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);
const ELECTION: Term = Term {
    number: 9,
    primary: None,
};

/// Returns the term `number`, whose primary is member 0, and was elected at `term` and `lsn`.
fn reign(number: u64, term: u64, lsn: u64) -> Term {
    let primary = Some(Primary {
        index: 0,
        address: ADDRESS,
        start: Position { term, lsn },
    });
    Term { number, primary }
}

fn member(term: u64, vote: Option<(u64, u64)>) -> Observed {
    let mut member = Observed {
        address: Some(ADDRESS),
        ..Observed::default()
    };
    member.report.term = term;
    member.report.vote = vote.map(|(term, lsn)| Position { term, lsn });
    member
}

fn winner(members: [Observed; 3]) -> Option<usize> {
    Some(ELECTION.next(&members)?.primary.unwrap().index)
}

#[test]
fn later_term_beats_a_longer_wal_and_a_longer_wal_wins_within_a_term() {
    let deposed = member(9, Some((3, 900)));
    let behind = member(9, Some((5, 100)));
    let ahead = member(9, Some((5, 200)));
    assert_eq!(winner([deposed, behind, Observed::default()]), Some(1));
    assert_eq!(winner([ahead, behind, deposed]), Some(0));
}

#[test]
fn empty_disks_and_votes_of_an_earlier_election_make_no_quorum() {
    let voter = member(9, Some((5, 100)));
    let earlier = member(7, Some((5, 100)));
    assert_eq!(winner([voter, member(9, None), earlier]), None);
}

#[test]
fn term_outlasts_one_exit_of_its_primary_but_not_two_nor_a_lost_agent() {
    let term = reign(8, 5, 100);
    let healthy = member(8, None);
    let lost = Observed::default();
    let exited = |restarts| Observed {
        restarts,
        ..healthy
    };

    assert_eq!(term.next(&[exited(1), lost, lost]), None);
    assert_eq!(term.next(&[exited(2), healthy, healthy]), Some(ELECTION));
    assert_eq!(term.next(&[lost, healthy, healthy]), Some(ELECTION));
}

#[test]
fn restored_term_gives_way_to_an_election_above_all_terms_and_fences() {
    let mut members = [member(3, None), member(20, None), member(3, None)];
    members[0].fence = 50;
    for restored in [reign(3, 0, 100), ELECTION] {
        let next = restored.next(&members).unwrap();
        assert_eq!((next.number, next.primary), (51, None));
    }
}

#[test]
fn standby_that_has_no_wal_of_its_term_yet_votes_with_the_term_before() {
    let term = reign(8, 5, 100);
    assert_eq!(term.position(100), Position { term: 5, lsn: 100 });
    assert_eq!(term.position(101), Position { term: 8, lsn: 101 });
}

#[test]
fn primary_continues_only_a_prefix_of_its_own_wal() {
    let primary = reign(8, 5, 100).primary.unwrap();
    assert!(primary.continues(&reign(5, 3, 10), 100));
    assert!(!primary.continues(&reign(5, 3, 10), 101));
    assert!(!primary.continues(&reign(3, 0, 5), 50));

    let first = reign(3, 0, 100).primary.unwrap();
    assert!(!first.continues(&Term::default(), 100));
}
