//! The output of the processes of one cluster.

use crate::TestCluster;
use luthier_env::{Env, lock};
use std::{
    cell::RefCell,
    collections::VecDeque,
    fmt::{self, Write},
    sync::{Arc, LazyLock, Mutex},
};
use tracing::{
    Dispatch, Event, Level, Metadata, Subscriber,
    dispatcher::{self, DefaultGuard},
    field::Field,
    level_filters::LevelFilter,
    span,
    subscriber::NoSubscriber,
};

const MAX_LINES: usize = 10_000;
/// A report shows a line this many times in a row.
const MAX_REPEATS: usize = 2;
const ESCAPE: char = '\x1b';
const BELL: char = '\x07';

/// While only one subscriber exists, tracing lets the first thread to reach a callsite decide for
/// all, even a thread without a subscriber (tracing-core, src/callsite.rs). Hence the second.
static CAPTURE: LazyLock<[Dispatch; 2]> =
    LazyLock::new(|| [(); 2].map(|()| Dispatch::new(Capture(push_captured))));

thread_local! {
    /// The log of the run on this thread, which ends with the run.
    static CAPTURED: RefCell<Option<(Arc<Log>, DefaultGuard)>> = const { RefCell::new(None) };
}

pub(crate) struct Log {
    env: Env,
    lines: Mutex<VecDeque<String>>,
}

impl TestCluster {
    /// Returns the latest 10,000 lines that processes have logged, each with its time and source.
    ///
    /// It has the standard output and error of [`process_main`](Self::process_main). In virtual
    /// time it also has the `tracing` events of other processes from the level `INFO`, and
    /// Luthier's own from `WARN`, unless the test has a subscriber or `RUST_LOG` is set. Colors
    /// and other control sequences are removed.
    pub fn log(&self) -> Vec<String> {
        self.shared().log.last(MAX_LINES)
    }
}

impl Log {
    pub(crate) fn new(env: Env) -> Arc<Self> {
        Arc::new(Self {
            env,
            lines: Mutex::default(),
        })
    }

    /// Returns the latest `count` lines.
    pub(crate) fn last(&self, count: usize) -> Vec<String> {
        let lines = lock(&self.lines);
        let latest = lines.range(lines.len().saturating_sub(count)..);
        latest.cloned().collect()
    }

    /// Returns the latest `count` lines, with one for each series that differs only in its times.
    pub(crate) fn last_folded(&self, count: usize) -> Vec<String> {
        let lines = self.last(count);
        let mut folded = vec![];
        for series in lines.chunk_by(|a, b| a.split(' ').skip(1).eq(b.split(' ').skip(1))) {
            match series {
                [.., last] if series.len() > MAX_REPEATS => {
                    folded.push(format!("{last} ({} times)", series.len()));
                }
                _ => folded.extend_from_slice(series),
            }
        }
        folded
    }

    pub(super) fn push(&self, source: &str, text: &str) {
        self.replace(None, source, text);
    }

    /// Removes the entry `earlier`, appends one for `text`, and returns the new entry.
    pub(super) fn replace(&self, earlier: Option<String>, source: &str, text: &str) -> String {
        let seconds = self.env.now().0.as_secs_f64();
        let line = format!("{seconds:.3}s {source}: {}", plain_text(text));

        let mut lines = lock(&self.lines);
        if let Some(earlier) = earlier
            && let Some(index) = lines.iter().rposition(|it| *it == earlier)
        {
            lines.remove(index);
        }
        if lines.len() == MAX_LINES {
            lines.pop_front();
        }
        lines.push_back(line.clone());
        line
    }

    /// Collects the events of this thread, and so those of every task that a process spawns.
    pub(super) fn capture_events(self: &Arc<Self>) {
        // With the variable, the test may be about to install a subscriber, which this would hide.
        let is_wanted_elsewhere = std::env::var_os("RUST_LOG").is_some()
            || dispatcher::get_default(|current| !current.is::<NoSubscriber>());
        if self.env.is_simulated() && !is_wanted_elsewhere {
            let guard = dispatcher::set_default(&CAPTURE[0]);
            CAPTURED.set(Some((self.clone(), guard)));
        }
    }
}

/// Removes the escape sequences of ECMA-48, and all control characters but tabs and line feeds.
pub(super) fn plain_text(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut rest = text.trim_end_matches('\r');
    while let Some((index, control)) = rest.char_indices().find(|(_, it)| it.is_control()) {
        plain.push_str(&rest[..index]);
        rest = &rest[index + control.len_utf8()..];
        match control {
            ESCAPE => rest = skip_sequence(rest),
            '\t' | '\n' => plain.push(control),
            '\r' => plain.push(' '),
            _ => {}
        }
    }
    plain + rest
}

/// Returns the text after an escape sequence. `text` starts just after the escape character.
fn skip_sequence(text: &str) -> &str {
    // A control string, such as a hyperlink's address, ends with a bell or another sequence.
    if text.starts_with([']', 'P', 'X', '^', '_']) {
        return text.trim_start_matches(|it| !matches!(it, BELL | ESCAPE | '\n'));
    }
    let end = match text.strip_prefix('[') {
        Some(parameters) => parameters.trim_start_matches(|it| matches!(it, ' '..='?')),
        None => text.trim_start_matches(|it| matches!(it, ' '..='/')),
    };
    end.strip_prefix(|it| matches!(it, '0'..='~'))
        .unwrap_or(end)
}

/// Writes the events of this process, which belongs to a node, to its standard error.
#[cfg(feature = "containers")]
pub(crate) fn log_to_stderr() {
    let print = |target: &str, text: &str| eprintln!("{target}: {text}");
    // It fails only if there is a subscriber already.
    drop(dispatcher::set_global_default(Dispatch::new(Capture(
        print,
    ))));
}

/// Adds a line to the log of the current thread.
fn push_captured(target: &str, text: &str) {
    // The thread may be ending.
    let _ = CAPTURED.try_with(|captured| {
        if let Some((log, _)) = &*captured.borrow() {
            log.push(target, text);
        }
    });
}

/// A subscriber that passes the target and text of each event to a function, and ignores spans.
struct Capture(fn(&str, &str));

impl Subscriber for Capture {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let name = metadata.target().split("::").next().unwrap_or_default();
        let is_own = name == "luthier" || name.starts_with("luthier_");
        let least = if is_own { Level::WARN } else { Level::INFO };
        metadata.is_event() && *metadata.level() <= least
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let mut text = event.metadata().level().to_string();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            // Only a faulty `Debug` fails, and then the line is short.
            let _ = match field.name() {
                "message" => write!(text, " {value:?}"),
                name => write!(text, " {name}={value:?}"),
            };
        });
        (self.0)(event.metadata().target(), &text);
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
