//! The user, who performs the steps, remembers what must exist, and follows the remedies.
//!
//! | a command | refuses | remedy |
//! |---|---|---|
//! | any | may, naming a foreign file in its way | move the file away |
//! | a start after a move or copy with a running pod | may | `luthier down` |
//! | a start of a copy, or else of its idle original, that share a volume | must | copy the files |
//! | `--remove-data` with a mount inside | must | unmount |
//! | `--remove-data` without a cluster | may | |
//! | a restore over a cluster | must | |
//!
//! Any other failure of a command fails the sequence.

use super::{
    foreign::ForeignFiles,
    host::{Host, Server},
    plan::{Attachment, Dir, Layout, Step},
    volume::{CLAIM, POD, Volume},
};
use std::{
    fs,
    path::{Path, PathBuf},
};

const TOKEN_KEY: &str = "pki/token-key.pem";

/// A file system that is attached inside a data directory.
#[derive(Clone)]
struct Disk {
    attachment: Attachment,
    /// The path of the mount or link, relative to the data directory.
    point: PathBuf,
    /// The directory below which the files have the same relative paths as in the data directory.
    root: PathBuf,
}

struct Cluster {
    volume: Volume,
    disk: Option<Disk>,
    has_pod: bool,
    /// Whether it was moved or copied while its pod ran, and neither started nor taken down since.
    is_displaced: bool,
}

impl Cluster {
    fn with(volume: Volume) -> Self {
        Self {
            volume,
            disk: None,
            has_pod: false,
            is_displaced: false,
        }
    }
}

pub(super) struct Session<'a> {
    host: &'a Host<'a>,
    clusters: [Option<Cluster>; 2],
    servers: [Option<Server>; 2],
    foreign: ForeignFiles,
    backup: Option<(PathBuf, Volume)>,
    /// The volumes on the disks of removed clusters.
    detached: Vec<(PathBuf, Volume)>,
}

impl<'a> Session<'a> {
    pub(super) fn new(host: &'a Host<'a>) -> Self {
        Self {
            host,
            clusters: [None, None],
            servers: [None, None],
            foreign: ForeignFiles::default(),
            backup: None,
            detached: Vec::new(),
        }
    }

    pub(super) fn perform(&mut self, dir: Dir, step: Step) {
        match step {
            Step::Plant(clashes) => self.foreign.plant(self.host, &self.host.dir(dir), &clashes),
            Step::Create(layout) => self.create(dir, layout),
            Step::Start => self.start(dir),
            Step::Kill => self.kill(dir),
            Step::Down => self.stop(dir, &["down"]).unwrap(),
            Step::MoveToOther => self.move_to(dir, 1 - dir),
            Step::CopyToOther => self.copy_to(dir, 1 - dir),
            Step::Backup => self.back_up(dir),
            Step::Restore => self.restore(dir),
            Step::Uninstall => self.uninstall(dir, &[]).unwrap(),
            Step::RemoveData => self.remove_data(dir),
        }
    }

    /// Checks all files, and that each server and pod runs which the user has not stopped.
    pub(super) fn check(&mut self) {
        self.check_files();
        for dir in 0..2 {
            if self.clusters[dir]
                .as_ref()
                .is_some_and(|cluster| cluster.has_pod)
            {
                self.write_row(dir);
            }
            let has_exited = self.servers[dir].as_mut().is_some_and(Server::has_exited);
            assert!(!has_exited, "the server of dir-{dir} has exited");
        }
        self.check_files();
    }

    fn check_files(&self) {
        self.foreign.check();
        for (dir, cluster) in self.clusters.iter().enumerate() {
            if let Some(cluster) = cluster {
                cluster.volume.check(self.host, &self.host.dir(dir));
            }
        }
        for (root, volume) in &self.detached {
            volume.check(self.host, root);
        }
    }

    /// Has a directory's pod write, while all other files must stay as they are.
    fn write_row(&mut self, dir: Dir) {
        let mut cluster = self.clusters[dir].take().unwrap();
        cluster
            .volume
            .write_row(self.host, &self.host.dir(dir), || self.check_files());
        self.clusters[dir] = Some(cluster);
    }

    fn cluster(&mut self, dir: Dir) -> &mut Cluster {
        self.clusters[dir].as_mut().unwrap()
    }

    /// Runs a command, and again each time that the user has moved a file out of its way.
    fn attempt<T>(
        &mut self,
        dir: Dir,
        command: impl Fn(&Host) -> Result<T, String>,
    ) -> Result<T, String> {
        let is_first_use = self.clusters[dir].is_none();
        loop {
            let refusal = match command(self.host) {
                Ok(value) => return Ok(value),
                Err(refusal) => refusal,
            };
            self.check_files();
            if !self
                .foreign
                .give_way(self.host, &self.host.dir(dir), &refusal, is_first_use)
            {
                return Err(refusal);
            }
        }
    }

    fn create(&mut self, dir: Dir, layout: Layout) {
        let host = self.host;
        let path = host.dir(dir);

        // An unoptimized server needs seconds to generate an RSA key.
        let key = path.join(TOKEN_KEY);
        host.create_dirs(key.parent().unwrap());
        host.sudo(
            r#"openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$1""#,
            &[&key],
        );
        host.give_to_account(&key, 0o600);

        let mut disk = None;
        if let Layout::Storage(attachment) = layout {
            disk = Some(self.attach(dir, Path::new("storage"), attachment));
        }
        self.servers[dir] = Some(self.attempt(dir, |host| host.start(dir)).unwrap());

        host.create_objects(dir, CLAIM);
        host.kubectl(
            dir,
            &[
                "wait",
                "--timeout=1m",
                "--for=jsonpath={.status.phase}=Bound",
                "pvc/data",
            ],
        );
        let volume = Volume::find(&path);
        if let Layout::Volume(attachment) = layout {
            disk = Some(self.attach(dir, &volume.path, attachment));
        }

        host.create_objects(dir, POD);
        self.clusters[dir] = Some(Cluster {
            disk,
            ..Cluster::with(volume)
        });
        self.await_pod(dir);
    }

    /// Puts the directory `point` on a new disk, with what it contains.
    fn attach(&self, dir: Dir, point: &Path, attachment: Attachment) -> Disk {
        let root = self.host.new_path("disk");
        let inside = self.host.dir(dir).join(point);
        let outside = root.join(point);
        self.host.create_dirs(&inside);
        self.host.create_dirs(&outside);

        let fill = r#"mount -t tmpfs -o mode=700 disk "$2"; cp -aT "$1" "$2"; find "$1" -mindepth 1 -delete"#;
        let connect = match attachment {
            Attachment::Mount => r#"mount --bind "$2" "$1""#,
            Attachment::Link => r#"rmdir "$1"; ln -s "$2" "$1"; chown -h --reference="$2" "$1""#,
        };
        self.host
            .sudo(&format!("{fill}; {connect}"), &[&inside, &outside]);
        Disk {
            attachment,
            point: point.to_owned(),
            root,
        }
    }

    fn start(&mut self, dir: Dir) {
        let mut started = self.attempt(dir, |host| host.start(dir));
        let asks_for_down = started
            .as_ref()
            .is_err_and(|refusal| refusal.contains("luthier down"));
        if asks_for_down && self.cluster(dir).is_displaced {
            self.stop(dir, &["down"]).unwrap();
            self.check();
            started = self.attempt(dir, |host| host.start(dir));
        }
        self.servers[dir] = Some(started.unwrap());
        self.await_pod(dir);
    }

    fn await_pod(&mut self, dir: Dir) {
        let cluster = self.cluster(dir);
        if !cluster.has_pod {
            cluster.volume.expect_pod_start();
        }
        cluster.has_pod = true;
        cluster.is_displaced = false;
        self.write_row(dir);
    }

    fn kill(&mut self, dir: Dir) {
        self.servers[dir] = None;
        // A child that has not yet called `exec` shares the lock.
        self.host
            .sudo(r#"flock --wait=60 "$1/lock" true"#, &[&self.host.dir(dir)]);
    }

    /// Runs a command that ends the server and the pod.
    fn stop(&mut self, dir: Dir, args: &[&str]) -> Result<(), String> {
        self.attempt(dir, |host| host.luthier(dir, args))?;
        self.servers[dir] = None;
        if let Some(cluster) = &mut self.clusters[dir] {
            cluster.has_pod = false;
            cluster.is_displaced = false;
        }
        Ok(())
    }

    fn uninstall(&mut self, dir: Dir, flags: &[&str]) -> Result<(), String> {
        let units = self.host.new_path("units");
        self.host.create_dirs(&units);
        let args = [
            "uninstall",
            "--no-systemctl",
            "--unit-dir",
            units.to_str().unwrap(),
        ];
        self.stop(dir, &[&args, flags].concat())
    }

    fn remove_data(&mut self, dir: Dir) {
        let path = self.host.dir(dir);
        let mut outcome = self.uninstall(dir, &["--remove-data"]);
        let Some(Cluster { volume, disk, .. }) = self.clusters[dir].take() else {
            return;
        };

        if let Some(disk) = disk {
            let point = path.join(&disk.point);
            self.foreign.note_move(&point, &disk.root.join(&disk.point));
            self.detached.push((disk.root, volume.clone()));
            match disk.attachment {
                Attachment::Link => self.host.sudo(r#"rm -f "$1""#, &[&point]),
                Attachment::Mount => {
                    let refusal = outcome.expect_err("a mount should prevent the removal");
                    assert!(refusal.contains(point.to_str().unwrap()), "{refusal}");
                    self.host.sudo(r#"umount "$1""#, &[&point]);
                    outcome = self.uninstall(dir, &["--remove-data"]);
                }
            }
        }
        outcome.unwrap();
        assert!(
            !path.join(&volume.path).exists(),
            "{:?} was not removed",
            volume.path
        );

        // The key came from the user, so it may have stayed.
        let _ = fs::remove_file(path.join(TOKEN_KEY));
    }

    fn rename(&mut self, from: &Path, to: &Path) {
        self.host.sudo(r#"mv -T "$1" "$2""#, &[from, to]);
        self.foreign.note_move(from, to);
    }

    /// Moves a directory without a cluster aside, and returns its former path.
    fn vacate(&mut self, dir: Dir) -> PathBuf {
        let path = self.host.dir(dir);
        if path.exists() {
            self.rename(&path, &self.host.new_path("aside"));
        }
        path
    }

    fn move_to(&mut self, from: Dir, to: Dir) {
        let target = self.vacate(to);
        self.rename(&self.host.dir(from), &target);
        self.clusters.swap(from, to);

        let cluster = self.cluster(to);
        cluster.is_displaced |= cluster.has_pod;
    }

    fn copy_to(&mut self, from: Dir, to: Dir) {
        let source = self.host.dir(from);
        let target = self.vacate(to);
        let copy = || self.host.sudo(r#"cp -aT "$1" "$2""#, &[&source, &target]);
        match &self.servers[from] {
            Some(server) => server.while_suspended(copy),
            None => copy(),
        }
        self.foreign.note_copy(&source, &target);

        let original = self.cluster(from);
        let linked = original
            .disk
            .clone()
            .filter(|disk| disk.attachment == Attachment::Link);
        self.clusters[to] = Some(Cluster {
            is_displaced: original.is_displaced || original.has_pod,
            ..Cluster::with(original.volume.clone())
        });

        if let Some(disk) = linked {
            self.expect_one_refusal(from, to);
            self.host.sudo(
                r#"rm "$2"; cp -aT "$1" "$2""#,
                &[&disk.root.join(&disk.point), &target.join(&disk.point)],
            );
        }
    }

    /// Checks that only one of two directories can start on the volume that they share. A copy at
    /// the path from which its idle original was moved takes itself for the original.
    fn expect_one_refusal(&mut self, from: Dir, to: Dir) {
        let Some(server) = self.start_unless_shared(to) else {
            return;
        };
        self.servers[to] = Some(server);
        let mut original = self.clusters[from].take().unwrap();
        assert!(!original.has_pod, "a copy has started on a volume in use");

        self.await_pod(to);
        original.volume = self.cluster(to).volume.clone();
        self.clusters[from] = Some(original);
        let second = self.start_unless_shared(from);
        assert!(second.is_none(), "two servers have started on one volume");
        self.stop(to, &["down"]).unwrap();
    }

    fn start_unless_shared(&mut self, dir: Dir) -> Option<Server> {
        let start = |host: &Host| match host.start(dir) {
            Err(refusal) if refusal.contains("leads to the original's files") => Ok(None),
            started => started.map(Some),
        };
        self.attempt(dir, start).unwrap()
    }

    fn back_up(&mut self, dir: Dir) {
        let path = self.host.new_path("backup");
        let args = ["backup", "save", path.to_str().unwrap()];
        self.attempt(dir, |host| host.luthier(dir, &args)).unwrap();
        self.backup = Some((path, self.cluster(dir).volume.clone()));
    }

    fn restore(&mut self, dir: Dir) {
        let (path, volume) = self.backup.clone().unwrap();
        let args = ["backup", "restore", path.to_str().unwrap()];
        if self.clusters[dir].is_some() {
            self.host
                .luthier(dir, &args)
                .expect_err("a restore should not replace a cluster");
            return;
        }
        self.attempt(dir, |host| host.luthier(dir, &args)).unwrap();
        self.clusters[dir] = Some(Cluster::with(volume));
    }
}

impl Drop for Session<'_> {
    /// Removes the pods. The disks end with the host's mount namespace.
    fn drop(&mut self) {
        self.foreign.discard();
        let has_failed = std::thread::panicking();
        let mut errors = Vec::new();
        for (dir, cluster) in self.clusters.iter().enumerate() {
            if has_failed && self.servers[dir].is_some() {
                self.host.print_events(dir);
            }
            if has_failed || cluster.is_some() {
                errors.extend(self.host.luthier(dir, &["down"]).err());
            }
        }

        if !errors.is_empty() {
            eprintln!("the final `luthier down`: {errors:?}");
            assert!(has_failed, "the clean-up failed");
        }
    }
}
