//! The `docker-registry` program, as a mirror of every registry.

use crate::{Daemon, Outcome, find_program};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    process::Command,
};

/// A registry on plain HTTP that runs until it is dropped.
#[derive(Debug)]
pub struct Registry {
    address: SocketAddr,
    _daemon: Daemon,
}

impl Registry {
    /// Starts a registry in the calling thread's network namespace, with its files in `directory`.
    ///
    /// # Errors
    /// Fails if docker-registry is not installed or does not start.
    pub fn start(directory: &Path, address: SocketAddr) -> Outcome<Self> {
        Self::serve(directory, address, None)
    }

    /// Starts a registry that admits only the user `u` with the password `secret`. Its images are
    /// those that were pushed to an earlier registry in `directory`.
    ///
    /// # Errors
    /// Those of [`start`](Self::start).
    pub fn start_private(directory: &Path, address: SocketAddr) -> Outcome<Self> {
        let users = directory.join("htpasswd");
        fs::write(
            &users,
            "u:$2b$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW\n",
        )?;
        let auth = json!({ "htpasswd": { "realm": "test", "path": users } });
        Self::serve(directory, address, Some(auth))
    }

    fn serve(directory: &Path, address: SocketAddr, auth: Option<Value>) -> Outcome<Self> {
        let program = find_program("docker-registry").ok_or("docker-registry is not installed")?;
        fs::create_dir_all(directory)?;
        let mut config = json!({
            "version": "0.1",
            "log": { "accesslog": { "disabled": true } },
            "storage": { "filesystem": { "rootdirectory": directory.join("storage") } },
            "http": { "addr": address },
        });
        if let Some(auth) = auth {
            config["auth"] = auth;
        }
        let file = directory.join("config.json");
        fs::write(&file, config.to_string())?;
        let mut command = Command::new(program);
        command.arg("serve").arg(file);
        let daemon = Daemon::start(command, &directory.join("log"), "listening on")?;
        Ok(Self {
            address,
            _daemon: daemon,
        })
    }

    /// Returns the address that it listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns a `registries.yaml` that names this registry as the mirror of all, except
    /// `localhost:5000`, where Kubernetes' e2e tests run a private registry of their own.
    pub fn mirror_config(&self) -> String {
        let entry = |name: &str, endpoint: &str| {
            format!("  \"{name}\":\n    endpoint: [\"http://{endpoint}\"]\n")
        };

        let own = entry("localhost:5000", "localhost:5000");
        let others = entry("*", &self.address.to_string());
        format!("mirrors:\n{own}{others}")
    }

    /// Pushes the images of an archive in the OCI layout, each under its name without the host.
    ///
    /// # Errors
    /// Fails if the archive has another format, or the registry rejects a request.
    pub fn push(&self, archive: &[u8]) -> Outcome {
        let mut files = BTreeMap::new();
        for entry in tar::Archive::new(archive).entries()? {
            let entry = entry?;
            let start = usize::try_from(entry.raw_file_position())?;
            let content = archive.get(start..start + usize::try_from(entry.size())?);
            let path = entry.path()?.to_string_lossy().into_owned();
            files.insert(path, content.ok_or("the archive is truncated")?);
        }
        let file = |path: &str| {
            let found = files.get(path).copied();
            found.ok_or_else(|| format!("the archive has no {path}: expected an OCI layout"))
        };
        let digest = |descriptor: &Value| descriptor["digest"].as_str().unwrap_or("").to_owned();
        let blob = |part: &Value| file(&format!("blobs/{}", digest(part).replace(':', "/")));
        let index: Value = serde_json::from_slice(file("index.json")?)?;
        for image in index["manifests"].as_array().into_iter().flatten() {
            let name = image["annotations"]["io.containerd.image.name"].as_str();
            let (repository, tag) = name
                .and_then(|name| name.split_once('/')?.1.rsplit_once(':'))
                .ok_or("an image has no io.containerd.image.name of the form HOST/NAME:TAG")?;
            let text = blob(image)?;
            let manifest: Value = serde_json::from_slice(text)?;
            let layers = manifest["layers"].as_array().into_iter().flatten();
            for part in layers.chain([&manifest["config"]]) {
                let uploads = format!("/v2/{repository}/blobs/uploads/");
                let location = self.request("POST", &uploads, "", &[])?;
                let target = format!("{location}&digest={}", digest(part));
                self.request("PUT", &target, "", blob(part)?)?;
            }
            let target = format!("/v2/{repository}/manifests/{tag}");
            let media_type = image["mediaType"].as_str().unwrap_or("");
            self.request("PUT", &target, media_type, text)?;
        }
        Ok(())
    }

    /// Sends one request and returns the response's `Location`.
    fn request(
        &self,
        method: &str,
        target: &str,
        media_type: &str,
        body: &[u8],
    ) -> Outcome<String> {
        let mut stream = TcpStream::connect(self.address)?;
        let (host, length) = (self.address, body.len());
        let head = format!(
            "{method} {target} HTTP/1.0\r\nHost: {host}\r\nContent-Type: {media_type}\r\n\
             Content-Length: {length}\r\n\r\n"
        );
        stream.write_all(head.as_bytes())?;
        stream.write_all(body)?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let location = response.lines().find_map(|l| l.strip_prefix("Location: "));
        match location {
            Some(location) if response.starts_with("HTTP/1.0 2") => Ok(location.to_owned()),
            _ => Err(format!("{method} {target}: {response}").into()),
        }
    }
}
