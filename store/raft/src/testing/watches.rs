use super::{
    history::{History, Observation, WatchHistory, event},
    linearizable::{Linearization, Violation},
};
use luthier_store::{Changes, Event, Revision};

/// Checks that every watch received exactly the changes to its keys.
pub(super) fn check(history: &History, linearization: &Linearization) -> Result<(), Violation> {
    for w in &history.watched {
        let violation = |what: String| Violation(format!("{}: {what}", w.watcher));
        // All changes up to this revision have been delivered.
        let mut delivered = w.request.after.unwrap_or(Revision(0));
        for (at, seen) in &w.seen {
            match seen {
                Observation::Changes(c) => {
                    check_item(w, linearization, delivered, c)
                        .map_err(|e| violation(format!("at {at}, {e}")))?;
                    delivered = delivered.max(c.revision);
                }
                Observation::Compacted(oldest, again) => {
                    let asked = history.compactions.iter().filter(|(began, _)| began < at);
                    if *oldest <= delivered || !asked.into_iter().any(|(_, to)| to >= oldest) {
                        let what = format!(
                            "at {at}, the watch failed although {delivered} was not compacted"
                        );
                        return Err(violation(what));
                    }
                    delivered = *again;
                }
            }
        }
    }
    Ok(())
}

fn check_item(
    w: &WatchHistory,
    linearization: &Linearization,
    delivered: Revision,
    seen: &Changes,
) -> Result<(), String> {
    let now = seen.revision;
    if now < delivered || now == delivered && !seen.events.is_empty() {
        return Err(format!("revision {now} came after {delivered}"));
    }
    if now > linearization.model.revision() {
        return Err(format!("revision {now} does not exist"));
    }
    let expected = |revision: u64| {
        let events = linearization.model.events[revision as usize].iter();
        events.filter(|e| w.request.keys.contains(&e.kv.key))
    };
    // A progress notification also requires the changes of its own revision to have been delivered.
    let last = if seen.events.is_empty() {
        now.0 + 1
    } else {
        now.0
    };
    if let Some(missed) = (delivered.0 + 1..last).find(|r| expected(*r).next().is_some()) {
        return Err(format!("revision {missed} was skipped before {now}"));
    }
    if seen.events.is_empty() {
        return if w.request.progress {
            Ok(())
        } else {
            Err("unrequested progress notification".to_owned())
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
