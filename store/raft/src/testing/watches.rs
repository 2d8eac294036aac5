use super::{
    history::{History, Observation, WatchHistory, event},
    linearizable::{Linearization, Violation},
};
use luthier_store::{Changes, Event, Revision};

/// Every watch saw what happened to its keys.
pub(super) fn check(history: &History, right: &Linearization) -> Result<(), Violation> {
    for w in &history.watched {
        let wrong = |what: String| Violation(format!("{}: {what}", w.watcher));
        // nothing up to here is to come any more
        let mut told = w.request.after.unwrap_or(Revision(0));
        for (at, seen) in &w.seen {
            match seen {
                Observation::Changes(c) => {
                    item(w, right, told, c).map_err(|e| wrong(format!("at {at}, {e}")))?;
                    told = told.max(c.revision);
                }
                Observation::Compacted(oldest, again) => {
                    let asked = history.compactions.iter().filter(|(began, _)| began < at);
                    if *oldest <= told || !asked.into_iter().any(|(_, to)| to >= oldest) {
                        let what = format!("at {at}, refused though {told} was not compacted");
                        return Err(wrong(what));
                    }
                    told = *again;
                }
            }
        }
    }
    Ok(())
}

fn item(
    w: &WatchHistory,
    right: &Linearization,
    told: Revision,
    seen: &Changes,
) -> Result<(), String> {
    let now = seen.revision;
    if now < told || now == told && !seen.events.is_empty() {
        return Err(format!("revision {now} came after {told}"));
    }
    if now > right.model.revision() {
        return Err(format!("revision {now} never was"));
    }
    let expected = |revision: u64| {
        let events = right.model.events[revision as usize].iter();
        events.filter(|e| w.request.keys.contains(&e.kv.key))
    };
    // of progress, the revision itself was told before
    let last = if seen.events.is_empty() {
        now.0 + 1
    } else {
        now.0
    };
    if let Some(missed) = (told.0 + 1..last).find(|r| expected(*r).next().is_some()) {
        return Err(format!("revision {missed} was left out before {now}"));
    }
    if seen.events.is_empty() {
        return match w.request.progress {
            true => Ok(()),
            false => Err("nobody asked for progress".to_owned()),
        };
    }
    let prev = |e: &Event| {
        let mut e = e.clone();
        e.prev = e.prev.filter(|_| w.request.prev);
        e
    };
    let expected: Vec<_> = expected(now.0).map(prev).collect();
    if expected != seen.events {
        let text = |events: &[Event]| events.iter().map(event).collect::<Vec<_>>().join(", ");
        return Err(format!(
            "revision {now} was {} and should have been {}",
            text(&seen.events),
            text(&expected)
        ));
    }
    Ok(())
}
