//! The reading of text files that people write.

use crate::{Context, Outcome};
use luthier_env::decode_text;
use std::{fs, path::Path};

/// Reads UTF-8 or UTF-16, without a byte order mark. An error names the file.
pub(crate) fn read(path: &Path) -> Outcome<String> {
    let text = fs::read(path).and_then(|bytes| decode_text(&bytes));
    text.context(path.display())
}
