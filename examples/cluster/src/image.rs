//! `luthier image`: imports, lists and removes the images of a running or stopped node.

use crate::{Outcome, args::DataDir, data_dir::explain};
use clap::Subcommand;
use luthier_runtime::Image;
use luthier_runtime_oci::ImageStore;
use std::{
    fs,
    io::{self, IsTerminal, Write},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

/// Number of hex digits of an image ID that `list` shows, and the minimum that `rm` accepts.
const SHORT_ID_DIGITS: usize = 12;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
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

pub(crate) fn run(command: Command) -> Outcome {
    match command {
        Command::Import { file, data } => import(&file, &data.data_dir),
        Command::List { data } => {
            let images = open(&data.data_dir)?.list().map_err(|e| e.to_string())?;
            print(&table(&images))
        }
        Command::Rm { names, data } => {
            let store = open(&data.data_dir)?;
            let failed = names.iter().filter_map(|name| remove(&store, name).err());
            match failed.collect::<Vec<_>>() {
                none if none.is_empty() => Ok(()),
                failed => Err(failed.join("; ")),
            }
        }
    }
}

fn open(data_dir: &Path) -> Outcome<ImageStore> {
    if !data_dir.is_dir() {
        let path = data_dir.display();
        return Err(format!(
            "{path} is not a directory: set --data-dir to the node's data directory"
        ));
    }
    ImageStore::open(data_dir.join("containers")).map_err(|e| e.to_string())
}

fn import(file: &Path, data_dir: &Path) -> Outcome {
    let from_stdin = file == Path::new("-");
    if from_stdin && io::stdin().is_terminal() {
        return Err("standard input is a terminal: pipe an archive in, or name a file".into());
    }
    if !from_stdin {
        fs::metadata(file).map_err(|e| format!("{}: {e}", file.display()))?;
    }
    // Create the data directory, so that images can be imported before the node's first start.
    let mut builder = fs::DirBuilder::new();
    (builder.recursive(true).mode(0o700).create(data_dir)).map_err(|e| explain(data_dir, &e))?;
    let store = open(data_dir)?;
    let images = match from_stdin {
        true => store.import_from(io::stdin().lock()),
        false => store.import(file),
    };
    let mut text = String::new();
    for image in images.map_err(|e| e.to_string())? {
        let names = match image.tags.is_empty() {
            true => "an image without a tag".into(),
            false => image.tags.join(", "),
        };
        text += &format!("imported {names} ({})\n", image.id);
    }
    print(&text)
}

fn remove(store: &ImageStore, name: &str) -> Outcome {
    let digits = name.strip_prefix("sha256:").unwrap_or(name);
    let images = store.list().map_err(|e| e.to_string())?;
    let mut by_id = (images.iter().map(|image| image.id.as_str()))
        .filter(|id| digits.len() >= SHORT_ID_DIGITS && hex(id).starts_with(digits));
    let target = match (by_id.next(), by_id.next()) {
        (Some(_), Some(_)) => {
            return Err(format!("image ID {digits} is ambiguous: give more digits"));
        }
        (id, _) => id.unwrap_or(name),
    };
    match store.remove(target).map_err(|e| e.to_string())? {
        true => print(&format!("removed {target}\n")),
        false => Err(format!("no image {name}: see `luthier image list`")),
    }
}

/// Returns a row for each tag. An image without tags has one for each digest.
fn table(images: &[Image]) -> String {
    let mut rows = Vec::new();
    for image in images {
        let unnamed = vec!["<none>".to_owned()];
        let mut lists = [&image.tags, &image.digests].into_iter();
        let id = format!("{:.SHORT_ID_DIGITS$}", hex(&image.id));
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

fn hex(id: &str) -> &str {
    id.split_once(':').map_or(id, |(_, hex)| hex)
}

fn print(text: &str) -> Outcome {
    match io::stdout().write_all(text.as_bytes()) {
        Err(e) if e.kind() != io::ErrorKind::BrokenPipe => Err(format!("standard output: {e}")),
        _ => Ok(()),
    }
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
