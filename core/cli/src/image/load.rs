//! `luthier image load`: copies images from a local Docker or Podman, through its own client.

use super::print_imported;
use crate::{Context, Outcome, catalog, rootless};
use clap::ValueEnum;
use luthier_assembly::admin::Images;
use std::{
    io,
    path::Path,
    process::{Child, Command, Stdio},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Engine {
    /// The `docker` on PATH
    Docker,
    /// The `podman` on PATH
    Podman,
}

/// A running `save` command. Dropping it ends the command.
struct Export {
    description: String,
    child: Child,
}

/// Loads the images, or none if one is not found. The process must have only one thread.
pub(crate) fn run(names: &[String], from: Option<Engine>, data_dir: &Path) -> Outcome {
    if !data_dir.is_dir() {
        let dir = data_dir.display();
        return Err(format!("no cluster found: {dir} does not exist{}", catalog::hint()).into());
    }

    // In the node's namespaces, a client would take itself for root and miss the user's images.
    let exports = names.iter().map(|name| Export::start(name, from));
    let exports: Vec<Export> = exports.collect::<Outcome<_>>()?;
    rootless::for_images(data_dir)?;

    let images = Images::open(data_dir)?;
    for mut export in exports {
        export.finish(&images).context(&export.description)?;
    }
    Ok(())
}

impl Engine {
    fn program(self) -> &'static str {
        match self {
            Self::Docker => "docker",
            Self::Podman => "podman",
        }
    }

    fn image_id(self, name: &str) -> Outcome<String> {
        let arguments = ["image", "inspect", "--format", "{{.Id}}", "--", name];
        let output = match Command::new(self.program()).args(arguments).output() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err("not on PATH".into());
            }
            output => output?,
        };
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr)
                .trim()
                .to_owned()
                .into());
        }
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }
}

impl Export {
    /// Starts to save the image from the first engine that has it.
    fn start(name: &str, from: Option<Engine>) -> Outcome<Self> {
        let mut causes = Vec::new();
        for engine in from.map_or(Engine::value_variants().to_vec(), |only| vec![only]) {
            match engine.image_id(name) {
                Ok(id) => return Self::spawn(engine.program(), &with_tag(name, &id)),
                Err(why) => causes.push(format!("{}: {why}", engine.program())),
            }
        }
        Err(format!("cannot find the image {name}: {}", causes.join("; ")).into())
    }

    fn spawn(program: &str, name: &str) -> Outcome<Self> {
        let description = format!("`{program} save {name}`");
        let mut command = Command::new(program);
        command
            .args(["save", "--", name])
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        let child = command.spawn().context(&description)?;
        Ok(Self { description, child })
    }

    fn finish(&mut self, images: &Images) -> Outcome {
        let mut archive = self.child.stdout.take().ok_or("it has no output")?;
        let imported = images.import_from(&mut archive)?;
        io::copy(&mut archive, &mut io::sink())?;
        let status = self.child.wait()?;
        if !status.success() {
            return Err(status.to_string().into());
        }

        print_imported(&imported)?;
        for tag in imported.iter().flat_map(|image| &image.tags) {
            if tag.starts_with("localhost/") {
                rootless::note(&format!("a pod must name this image in full, as {tag}"));
            }
            if tag.ends_with(":latest") {
                rootless::note(&format!(
                    "a pod pulls {tag} from its registry, unless it sets `imagePullPolicy: IfNotPresent`"
                ));
            }
        }
        Ok(())
    }
}

impl Drop for Export {
    fn drop(&mut self) {
        // The caller reports the error that made it give up.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// Adds the default tag, without which Docker would save all images of the repository.
fn with_tag(name: &str, id: &str) -> String {
    let is_id =
        name.len() >= Images::SHORT_ID_DIGITS && id.trim_start_matches("sha256:").starts_with(name);
    let has_tag = name
        .rsplit('/')
        .next()
        .is_some_and(|last| last.contains(':'));
    if is_id || has_tag {
        name.to_owned()
    } else {
        format!("{name}:latest")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_without_a_tag_or_digest_gets_the_default_tag() {
        for (name, expected) in [
            ("db", "db:latest"),
            ("registry.test:5000/db", "registry.test:5000/db:latest"),
            ("db:1", "db:1"),
            ("db@sha256:12", "db@sha256:12"),
            ("db0123456789", "db0123456789"),
        ] {
            assert_eq!(with_tag(name, "sha256:db0123456789abcdef"), expected);
        }
    }
}
