//! `luthier image`: adds, lists and removes the images of a running or stopped node.

pub(crate) mod load;

use crate::{
    Outcome, args::DataDir, failure::Context, output::print, progress::Progress,
    registries::PullFlags,
};
use clap::Subcommand;
use luthier_assembly::admin::Images;
use luthier_env::Env;
use luthier_kubelet::ImageCredentials;
use luthier_runtime::{self as runtime, Image, ImageReference, OnProgress, PullRequest};
use std::{
    io::{self, IsTerminal},
    path::{Path, PathBuf},
};

const SHORT_ID_DIGITS: usize = Images::SHORT_ID_DIGITS;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Pull images from their registries, with the node's mirrors and credentials
    Pull {
        /// Image reference, such as nginx:1.27
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
        #[command(flatten)]
        flags: PullFlags,
        #[command(flatten)]
        data: DataDir,
    },
    /// Load images by name from the Docker or Podman on this machine
    Load {
        /// Name of an image there, such as web:1
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
        /// Program to take them from [default: the first that has the image]
        #[arg(long, value_name = "PROGRAM", value_enum)]
        from: Option<load::Engine>,
        #[command(flatten)]
        data: DataDir,
    },
    /// Import images from a `docker save` or OCI layout archive (plain, gzip or zstd)
    Import {
        /// Path to the archive; `-` reads standard input
        #[arg(value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        data: DataDir,
    },
    /// List the images of this node
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        data: DataDir,
    },
    /// Remove image references; an image is deleted with its last one. Running containers keep
    /// their files
    Rm {
        /// Image reference with a tag or digest, or an ID as shown by `luthier image list`
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
        #[command(flatten)]
        data: DataDir,
    },
}

impl Command {
    pub(crate) fn data_dir(&self) -> &Path {
        match self {
            Self::Pull { data, .. }
            | Self::Load { data, .. }
            | Self::Import { data, .. }
            | Self::List { data }
            | Self::Rm { data, .. } => &data.data_dir,
        }
    }
}

pub(crate) async fn run(command: Command) -> Outcome {
    match command {
        Command::Pull { names, flags, data } => pull(&names, flags, &data.data_dir).await,
        Command::Load { .. } => unreachable!("`main` runs it, outside the async runtime"),
        Command::Import { file, data } => import(&file, &data.data_dir),
        Command::List { data } => print(&table(&Images::open(data.data_dir)?.list()?)),
        Command::Rm { names, data } => {
            let images = Images::open(data.data_dir)?;
            let remove = |name| print(&format!("removed {}\n", images.remove(name)?));
            let failed = names.iter().filter_map(|name| remove(name).err());
            match Vec::from_iter(failed.map(|why| why.to_string())) {
                none if none.is_empty() => Ok(()),
                failed => Err(failed.join("; ").into()),
            }
        }
    }
}

/// Pulls each image, also after another has failed.
async fn pull(names: &[String], flags: PullFlags, data_dir: &Path) -> Outcome {
    let references = names.iter().map(|name| name.parse::<ImageReference>());
    let references: Vec<_> = references.collect::<Result<_, _>>()?;
    let env = Env::real();
    let flags = flags.or_recorded(data_dir)?;
    let registries = flags.registries(data_dir)?;
    let credentials = ImageCredentials::new(env.clone(), &flags.kubelet_options(data_dir)?)?;
    let images = Images::create(data_dir)?.service(env.clone(), registries)?;

    let mut failed = Vec::new();
    for name in references.iter().map(ToString::to_string) {
        let request = PullRequest::new(&name).with_progress(spinner(&env, &name));
        match credentials.pull(&images, request).await {
            Ok(id) => print(&format!("pulled {name} ({id})\n"))?,
            Err(error) => failed.push(luthier_env::error_chain(&error)),
        }
    }
    if failed.is_empty() {
        Ok(())
    } else {
        Err(failed.join("; ").into())
    }
}

/// Shows a pull's progress on a terminal, until the result is dropped.
fn spinner(env: &Env, name: &str) -> OnProgress {
    let progress = Progress::new(env);
    let step = format!("pulling {name}");
    progress.begin(&step);
    OnProgress::new(move |runtime::Progress { done, total }| {
        let [done, total] = [done, total].map(|bytes| bytes as f64 / 1e6);
        progress.begin(format!("{step}: {done:.1} of {total:.1} MB"));
    })
}

fn import(file: &Path, data_dir: &Path) -> Outcome {
    let images = if file != Path::new("-") {
        file.metadata().context(file.display())?;
        Images::create(data_dir)?.import(file)?
    } else if io::stdin().is_terminal() {
        return Err("standard input is a terminal: pipe an archive in, or name a file".into());
    } else {
        Images::create(data_dir)?.import_from(io::stdin().lock())?
    };
    print_imported(&images)
}

fn print_imported(images: &[Image]) -> Outcome {
    images.iter().try_for_each(|image| {
        let names = if image.tags.is_empty() {
            "an image without a tag".into()
        } else {
            image.tags.join(", ")
        };
        print(&format!("imported {names} ({})\n", image.id))
    })
}

/// Returns a row for each tag. An image without tags has one for each digest.
fn table(images: &[Image]) -> String {
    let mut rows = Vec::new();
    for image in images {
        let unnamed = vec!["<none>".to_owned()];
        let mut lists = [&image.tags, &image.digests].into_iter();
        let hex = image.id.split_once(':').map_or(&*image.id, |(_, hex)| hex);
        let id = format!("{hex:.SHORT_ID_DIGITS$}");
        let size = format!("{:.1} MB", image.size as f64 / 1e6);
        for name in lists.find(|list| !list.is_empty()).unwrap_or(&unnamed) {
            rows.push([name.clone(), id.clone(), size.clone()]);
        }
    }
    rows.sort();
    rows.insert(0, ["NAME", "ID", "SIZE"].map(Into::into));
    let width = rows.iter().map(|[name, ..]| name.len()).max().unwrap_or(0);
    let line =
        |[name, id, size]: [String; 3]| format!("{name:width$}   {id:SHORT_ID_DIGITS$}   {size}\n");
    rows.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_a_row_for_each_tag_and_for_images_without_one() {
        let image = |digit: &str| Image::new(format!("sha256:{}", digit.repeat(64)));
        let images = [
            (image("a").with_tags(["r/b:1".into(), "r/a:1".into()]))
                .with_digests(["r/a@d".into()])
                .with_size(2_540_000u64),
            image("b").with_digests(["r/c@d".into()]),
            image("c"),
        ];
        let expected = "\
NAME     ID             SIZE
<none>   cccccccccccc   0.0 MB
r/a:1    aaaaaaaaaaaa   2.5 MB
r/b:1    aaaaaaaaaaaa   2.5 MB
r/c@d    bbbbbbbbbbbb   0.0 MB
";
        assert_eq!(table(&images), expected);
    }
}
