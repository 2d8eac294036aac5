//! The check that a user's crate does not compile the SDK's large async functions again.

use crate::{Outcome, process::succeed};
use std::{fs, path::Path, process::Command};

/// The limit for the library of luthier-entry-points. On x86-64, its calls, destructors and one
/// decoder take about 725 kB.
const MAX_LIBRARY_BYTES: u64 = 850_000;

/// Compiles luthier-entry-points with `cargo`, and checks its size.
pub(super) fn check(mut cargo: Command, root: &Path) -> Outcome {
    cargo.args(["rustc", "--package=luthier-entry-points", "--"]);
    // Below level 2, rustc would reuse the copy of a body that any dependency has.
    succeed(cargo.args(["-Copt-level=3", "-Cdebuginfo=0", "-Ccodegen-units=1"]))?;

    let library = root.join("target/debug/libluthier_entry_points.rlib");
    let metadata = fs::metadata(&library).map_err(|e| format!("{}: {e}", library.display()))?;
    let bytes = metadata.len();
    println!("{bytes} bytes");
    if bytes > MAX_LIBRARY_BYTES {
        return Err(format!(
            "a caller compiles {bytes} bytes, over the limit of {MAX_LIBRARY_BYTES}. Find the async \
             function with `nm --demangle --size-sort {}`, and give it `#[compiled_once]`",
            library.display()
        ));
    }
    Ok(())
}
