//! Startup progress: one line per completed step with the elapsed time, and a spinner on a
//! terminal.

use crate::{
    Failure,
    logging::{PROGRESS_TARGET, is_structured},
    output::remark,
};
use indicatif::{ProgressBar, ProgressStyle};
use luthier_assembly::worker::Event;
use luthier_env::{Env, MonotonicTime};
use std::{io::IsTerminal, time::Duration};

/// Clones print to the same place. The spinner is cleared when the last one is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Progress {
    env: Env,
    started: MonotonicTime,
    bar: Option<ProgressBar>,
}

impl Progress {
    pub(crate) fn new(env: &Env) -> Self {
        let bar = (std::io::stderr().is_terminal() && !is_structured()).then(|| {
            let bar = ProgressBar::new_spinner();
            bar.set_style(
                ProgressStyle::with_template("{spinner} {msg}")
                    .expect("the spinner template is valid"),
            );
            bar.enable_steady_tick(Duration::from_millis(100));
            bar
        });
        Self {
            env: env.clone(),
            started: env.now(),
            bar,
        }
    }

    /// Shows the current step next to the spinner.
    pub(crate) fn begin(&self, message: impl Into<String>) {
        if let Some(bar) = &self.bar {
            bar.set_message(message.into());
        }
    }

    /// Prints a completed step with the time since startup.
    pub(crate) fn done(&self, message: &str) {
        let seconds = (self.env.now() - self.started).as_secs_f64();
        self.print(&format!("{seconds:.3} s"), message);
    }

    /// Prints a note for the user.
    pub(crate) fn note(&self, message: &str) {
        self.print("note", message);
    }

    /// Shows or prints a step of a node's start.
    pub(crate) fn report(&self, event: Event) {
        match event {
            Event::Joining { .. } => self.begin(event.to_string()),
            Event::Note(text) => self.note(&text),
            done => self.done(&done.to_string()),
        }
    }

    fn print(&self, label: &str, message: &str) {
        let line = format!("{label:>9}  {message}");
        match &self.bar {
            _ if is_structured() => tracing::info!(target: PROGRESS_TARGET, "{message}"),
            Some(bar) => bar.println(line),
            None => remark(&line),
        }
    }
}

/// Prints the error with which a command ends.
pub(crate) fn print_failure(why: &Failure) {
    if is_structured() {
        tracing::error!(target: PROGRESS_TARGET, "{why}");
    } else {
        remark(&format!("luthier: {why}"));
    }
}
