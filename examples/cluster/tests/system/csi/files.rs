//! The directory that a test and its driver share: volumes, logs of calls, and faults.

use std::{
    fs::{self, File},
    io::Write,
    path::PathBuf,
    time::Duration,
};

/// The logs `begun` and `done` have a line `METHOD VOLUME` for each call, and `violations` one for
/// each call that came out of order.
#[derive(Clone, Debug)]
pub(super) struct Files(pub(super) PathBuf);

impl Files {
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Returns the directory with a volume's data.
    pub(super) fn volume(&self, volume: &str) -> PathBuf {
        self.path("volumes").join(volume)
    }

    /// Returns the text of a file, which is empty if the file does not exist.
    pub(super) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Appends a line in one write, which a kill cannot tear.
    pub(super) fn append(&self, name: &str, line: &str) {
        let mut options = File::options();
        let file = options.create(true).append(true).open(self.path(name));
        let line = format!("{line}\n");
        file.unwrap().write_all(line.as_bytes()).unwrap();
    }

    /// Returns the number of calls of a method for a volume in a log.
    pub(super) fn count(&self, log: &str, method: &str, volume: &str) -> usize {
        let call = format!("{method} {volume}");
        self.read(log).lines().filter(|line| *line == call).count()
    }

    pub(super) fn is_attached(&self, volume: &str) -> bool {
        self.read(&format!("attached-{volume}")) == "true"
    }

    pub(super) fn set_attached(&self, volume: &str, is_attached: bool) {
        let path = self.path(&format!("attached-{volume}"));
        fs::write(path, is_attached.to_string()).unwrap();
    }

    pub(super) fn fault(&self, method: &str, volume: &str) -> String {
        self.read(&format!("fault-{method}-{volume}"))
    }

    /// Makes a method `hang` or `fail` for a volume. An empty text ends that.
    pub(super) fn set_fault(&self, method: &str, volume: &str, fault: &str) {
        fs::write(self.path(&format!("fault-{method}-{volume}")), fault).unwrap();
    }

    pub(super) fn delay(&self) -> Duration {
        Duration::from_millis(self.read("delay").parse().unwrap_or(0))
    }

    /// Makes each call wait before its operation, and again before its response.
    pub(super) fn set_delay(&self, millis: u64) {
        fs::write(self.path("delay"), millis.to_string()).unwrap();
    }
}
