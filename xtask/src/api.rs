//! `cargo xtask api`: compares each published crate's public API with its file in `api/`.
//!
//! The source is rustdoc's JSON, because macros generate many of the items. The crate `public-api`
//! renders that too, but it reads a single version of the format, marks no hidden items, and names
//! a foreign type by its private modules, which change in a sibling crate and between toolchains.
//!
//! The format is unstable, and the files must be the same with every toolchain. So no version
//! number is trusted: each run first lists a [`sample`] whose listing is known. A toolchain
//! that gets it wrong can neither pass the check nor write the files.
//!
//! The files describe Linux with glibc and all features. They leave out which feature an item
//! needs, the values of constants, the names of parameters, and the auto traits and blanket
//! implementations that the compiler infers. Rustdoc's JSON also lacks the methods and foreign
//! traits that are implemented for `dyn Trait`.

mod files;
mod items;
mod names;
mod rustdoc;
mod sample;
mod syntax;
#[cfg(test)]
mod tests;

use crate::{
    Outcome,
    process::{LINTS_DIR, root},
};
use files::Listings;
use names::{Exports, Names};
use rustdoc::{Failure, Library};
use rustdoc_types::Crate;

/// The directory of the files. It is outside the packages, so that none is published with one.
const DIRECTORY: &str = "api";

pub(crate) fn run(args: &[String]) -> Outcome {
    let act = match args {
        [] => files::compare,
        [flag] if flag == "--write" => files::write,
        _ => return Err("usage: cargo xtask api [--write]".to_owned()),
    };
    match list_workspace() {
        Ok(listings) => act(&root().join(DIRECTORY), &listings),
        Err(Failure::Build(why) | Failure::Unsupported(why)) => Err(why),
    }
}

/// Runs the comparison as a step of `cargo xtask test`.
pub(crate) fn check(skipped: &mut Vec<String>) -> Outcome {
    match list_workspace() {
        Ok(listings) => files::compare(&root().join(DIRECTORY), &listings),
        Err(Failure::Build(why)) => Err(why),
        Err(Failure::Unsupported(why)) => {
            skipped.push(format!("the public API's files: {why}"));
            Ok(())
        }
    }
}

fn list_workspace() -> Result<Listings, Failure> {
    if !cfg!(all(target_os = "linux", target_env = "gnu")) {
        let why = "the API can be listed only on Linux with glibc";
        return Err(Failure::Unsupported(why.to_owned()));
    }
    sample::probe().map_err(|why| {
        eprintln!("{why}");
        Failure::unreadable("the sample does not give its known listing")
    })?;

    let mut cargo = rustdoc::cargo_with_lints();
    cargo.arg("--package=luthier-features");
    let libraries = rustdoc::document(cargo, &root(), &root().join(LINTS_DIR))?;
    Ok(list(&libraries))
}

fn list(libraries: &[Library]) -> Listings {
    let exports = Vec::from_iter(libraries.iter().map(|it| exports(&it.description)));
    let listings = libraries.iter().zip(&exports).map(|(library, own)| {
        let features = library.features.iter().map(|(name, enabled)| {
            if enabled.is_empty() {
                format!("feature {name}")
            } else {
                format!("feature {name} = {}", enabled.join(", "))
            }
        });
        let items = items::list(&Names::new(own, &exports));
        (library.package.clone(), features.chain(items).collect())
    });
    listings.collect()
}

/// Returns a crate's paths, and a made-up one for each type or trait that only a signature exposes.
fn exports(description: &Crate) -> Exports<'_> {
    let mut exports = Exports::of(description);
    loop {
        let names = Names::new(&exports, &[]);
        items::list(&names);

        let exposed = names.into_exposed();
        if exposed.is_empty() {
            return exports;
        }
        exposed.into_iter().for_each(|id| exports.add_exposed(id));
    }
}
