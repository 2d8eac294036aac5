//! The writing of a backup, one item at a time.

use super::{
    Backup, Index,
    index::{self, Bytes, Entry, INDEX_FILE, Item, Line, Summary, at},
    progress::Meter,
    tree::{
        self,
        capture::{SPOOL, capture},
        system,
    },
};
use crate::create_private_dir;
use luthier_env::Env;
use std::{fmt, fs, io, os::unix::fs::MetadataExt, path::Path};

/// A function that calls its second argument while nothing writes to the given directory.
pub type Pause = fn(&Path, &mut dyn FnMut() -> io::Result<()>) -> io::Result<()>;

/// A backup that is being written. Its directory is no backup until [`commit`](Self::commit).
///
/// # Guarantees
/// - Each item is saved as it was at one moment, or named in [`Summary::changing`].
/// - No file that the directory already has is replaced or deleted.
///
/// # Assumptions
/// No item's path is, or is inside, that of another.
///
/// # Errors
/// A method fails if a file cannot be read or written, or if an item's path leaves the backup, is
/// taken, or is `index` or `.spool`. Drop the writer then, and begin again in a new directory.
pub struct Writer {
    lines: index::Writer,
    index: Index,
    meter: Meter,
    pause: Pause,
}

impl Backup {
    /// Begins to write the backup, and creates its directory with mode 0700 if it is missing.
    ///
    /// # Errors
    /// Fails if the directory has a backup or another `index` or `.spool`, or cannot be written.
    pub fn writer(&self, env: &Env) -> io::Result<Writer> {
        create_private_dir(&self.path).map_err(at(&self.path))?;
        check_free(&self.path.join(INDEX_FILE))?;
        check_free(&self.path.join(SPOOL))?;
        Ok(Writer {
            lines: index::Writer::create(&self.path)?,
            index: Index::empty(self),
            meter: Meter::new(env, &self.observer),
            pause: |_, copy| copy(),
        })
    }
}

impl Writer {
    /// Copies the last changes of a [volume](super::Role::Volume) inside a call of `pause`.
    #[must_use]
    pub fn with_pause(self, pause: Pause) -> Self {
        Self { pause, ..self }
    }

    /// Returns the summary that the index will have.
    pub fn summary_mut(&mut self) -> &mut Summary {
        &mut self.index.summary
    }

    /// Copies the file or tree `source`, which is not followed if it is a link.
    pub fn add(&mut self, item: &Item, source: &Path) -> io::Result<()> {
        self.add_with(item, source, |_| {})
    }

    /// Copies like [`add`](Self::add), and lets `correct` change the recorded owner, mode and
    /// attributes of each file, as to those of a user namespace.
    pub fn add_with(
        &mut self,
        item: &Item,
        source: &Path,
        correct: impl Fn(&mut Entry),
    ) -> io::Result<()> {
        self.begin(item)?;
        let add = |mut entry: Entry| {
            correct(&mut entry);
            self.lines.add(&Line::Entry(entry))
        };
        let backup = &self.index.backup.path;
        check_free(&item.path.below(backup))?;
        check_free(&backup.join(SPOOL))?;
        let captured = capture(source, item, backup, self.pause, &mut self.meter, add)?;

        let name = item.path.as_path().display();
        let summary = self.summary_mut();
        if !captured.is_consistent {
            summary.changing.push(name.to_string());
        }
        if captured.left_out > 0 {
            summary.left_out += captured.left_out;
            summary.omitted.push(format!(
                "a part of {name}: paths are too long, or were renamed"
            ));
        }
        Ok(())
    }

    /// Lists a file that you have written to the item's path in the backup, such as a snapshot.
    pub fn add_written(&mut self, item: &Item) -> io::Result<()> {
        self.begin(item)?;
        let file = item.path.below(&self.index.backup.path);
        let found = fs::metadata(&file).map_err(at(&file))?;
        self.meter
            .begin("computing the digest of", item.path.as_path());

        self.lines.add(&Line::Entry(Entry {
            path: Bytes::default(),
            content: tree::describe(&file, &mut self.meter)?,
            user: 0,
            group: 0,
            mode: found.mode(),
            modified: (found.mtime(), found.mtime_nsec()),
            attributes: Vec::new(),
        }))
    }

    /// Syncs the files, and then gives the index its name.
    pub fn commit(mut self) -> io::Result<Index> {
        self.lines.add(&Line::Summary(self.index.summary.clone()))?;
        system::sync(&self.index.backup.path)?;
        check_free(&self.index.backup.path.join(INDEX_FILE))?;
        self.index.last_line = Some(self.lines.commit()?);
        Ok(self.index)
    }

    fn begin(&mut self, item: &Item) -> io::Result<()> {
        let path = item.path.as_path();
        if !item.has_valid_path() || path.starts_with(INDEX_FILE) || path.starts_with(SPOOL) {
            return Err(at(path)(io::ErrorKind::InvalidFilename.into()));
        }
        self.index.items.push(item.clone());
        self.lines.add(&Line::Item(item.clone()))
    }
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Writer").field(&self.index).finish()
    }
}

fn check_free(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(at(path)(error)),
        Ok(_) => Err(at(path)(io::Error::new(
            io::ErrorKind::AlreadyExists,
            "it exists, and a backup replaces nothing: name a new directory",
        ))),
    }
}
