use super::*;
use crate::{ApplyResult, State};
use luthier_fuzz::fuzz;

fn every_command() -> Vec<Command> {
    let txn = Txn::new()
        .when(Compare::modified("a", Revision(3)))
        .when(Compare::version("a", 1))
        .when(Compare::value("a", "x"))
        .when(Compare::new(
            KeyRange::prefix("p"),
            CompareOp::Less,
            CompareTarget::Created(Revision(9)),
        ))
        .when(Compare::new(
            KeyRange::all(),
            CompareOp::NotEqual,
            CompareTarget::Lease(LeaseId(-4)),
        ))
        .then(Put::new("a", "b").with_lease(LeaseId(5)).with_prev())
        .then(Put::new("b", "").with_ignore_value().with_ignore_lease())
        .then(Delete::new(KeyRange::prefix("c")).with_prev())
        .otherwise(
            RangeRequest::new("a")
                .with_revision(Revision(2))
                .with_limit(3)
                .with_total(),
        )
        .otherwise(
            Txn::new().then(
                RangeRequest::new(KeyRange::all())
                    .with_keys_only()
                    .with_count_only(),
            ),
        );
    vec![
        Command::Txn(txn),
        Command::Compact(Revision(8)),
        Command::Grant(LeaseId(1), 30, 4),
        Command::Revoke(LeaseId(1)),
        Command::Renew(LeaseId(1)),
        Command::Expire(vec![(LeaseId(1), 0), (LeaseId(2), 7)]),
        Command::Expire(vec![]),
        Command::Alarm(true),
        Command::Alarm(false),
    ]
}

#[test]
fn commands_round_trip() {
    for c in every_command() {
        assert_eq!(
            Command::decode(c.encode()).expect("failed to read back what was written"),
            c
        );
    }
    let none = KeyRange::Between("".into(), "".into());
    let written = Command::Txn(Txn::new().then(Delete::new(none)));
    let Ok(Command::Txn(read)) = Command::decode(written.encode()) else {
        panic!("expected a transaction")
    };
    assert!(
        matches!(&read.then[0], Op::Delete(d) if !d.keys.contains(b"a")),
        "an empty range became non-empty"
    );
}

#[test]
fn state_round_trips_with_history_and_leases() {
    let mut state = State::new();
    let mut rng = luthier_env::Rng::new(2);
    state
        .apply(&Command::Grant(LeaseId(1), 30, 4))
        .expect("lease grant failed");
    for i in 0..2000 {
        let key = format!("k{}", rng.below(50));
        let op = match rng.below(3) {
            0 => Op::from(Delete::new(KeyRange::one(key))),
            1 => Put::new(key, i.to_string()).with_lease(LeaseId(1)).into(),
            _ => Put::new(key, i.to_string()).into(),
        };
        let done = state
            .apply(&Command::Txn(Txn::new().then(op)))
            .expect("the command was rejected");
        assert!(matches!(done, ApplyResult::Txn(_)));
        if i == 1000 {
            state
                .apply(&Command::Compact(Revision(400)))
                .expect("compaction failed");
            state.prune(100); // prune only a part
        }
    }
    let mut loaded = State::load(state.save().map(Ok)).expect("failed to load the state");
    for at in 400..=state.status().revision.0 {
        let r = RangeRequest::new(KeyRange::all()).with_revision(Revision(at));
        assert_eq!(
            loaded.range(&r).expect("the revision is not readable"),
            state.range(&r).expect("the revision is not readable")
        );
    }
    assert_eq!(
        loaded.leased_keys(LeaseId(1)),
        state.leased_keys(LeaseId(1))
    );
    while state.prune(100) {}
    assert_eq!(loaded.status(), state.status());
    for s in [&mut loaded, &mut state] {
        s.apply(&Command::Compact(s.status().revision))
            .expect("compaction failed");
        while s.prune(100) {}
        assert_eq!(s.history_bytes(), 0);
    }
    assert_eq!(loaded.status(), state.status());
    let short = state.save().take(1).map(Ok);
    State::load(short).expect_err("a snapshot without its keys was loaded");
}

/// Returns a small state with a lease, a compaction and a deletion.
fn sample_state() -> State {
    let put = |key| Command::Txn(Txn::new().then(Put::new(key, "x").with_lease(LeaseId(5))));
    let delete = Command::Txn(Txn::new().then(Delete::new("c")));
    let mut state = State::new();
    for command in [
        Command::Grant(LeaseId(5), 9, 4),
        put("b"),
        put("a"),
        Command::Compact(Revision(3)),
        put("c"),
        put("b"),
        delete,
    ] {
        state.apply(&command).expect("the command was rejected");
    }
    state
}

#[test]
fn fuzz_commands() {
    let state = sample_state();
    let seeds = every_command().iter().map(|c| c.encode().into()).collect();
    fuzz("command", seeds, |bytes| -> Result<_> {
        let command = Command::decode(Bytes::copy_from_slice(bytes))?;
        assert_eq!(
            Command::decode(command.encode()).expect("failed to read back what was written"),
            command
        );
        let mut state = state.clone();
        let rejected = state.apply(&command).err().map(|e| e.kind().clone());
        State::load(state.save().map(Ok)).expect("the resulting state cannot be loaded");
        Ok(format!("{rejected:?}"))
    });
}

#[test]
fn fuzz_states() {
    // Concatenated protobuf messages form one message, which serves as both the header chunk and
    // the key chunk.
    let seed = sample_state().save().flatten().collect();
    fuzz("state", vec![seed], |bytes| -> Result<_> {
        let chunk = Bytes::copy_from_slice(bytes);
        let mut state = State::load([Ok(chunk.clone()), Ok(chunk)])?;
        let leases: Vec<_> = state.leases.keys().copied().collect();
        let lease_commands = leases
            .into_iter()
            .flat_map(|id| [Command::Renew(id), Command::Revoke(id)]);
        for command in every_command().into_iter().chain(lease_commands) {
            let _ = state.apply(&command);
        }
        state.skip(0);
        while state.prune(100) {}
        assert_eq!(state.history_bytes(), 0);
        Ok("loaded".to_owned())
    });
}
