//! The backend for host programs.

use super::backend::{ContainerBackend, PrepareContext, PreparedContainer};
use crate::{
    ContainerConfig, ContainerUser, Error, ErrorKind, FsUsage, Image, ImageFailure, ImageReference,
    ImageService, MappedIds, Mount, PullRequest, Result,
    confine::{CapabilitySet, SeccompFilter},
    marker::MARKER_VARIABLE,
    shim::{HostMount, HostSpec},
};
use async_trait::async_trait;
use luthier_env::{Right, Rights};
use nix::unistd::{Gid, Uid, User, getegid, geteuid, getgroups};
use std::{
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Component, Path, PathBuf},
};

/// The backend for host programs: the image `host:/bin/sh` is the program `/bin/sh`.
#[derive(Debug)]
pub(super) struct HostPrograms {
    /// Whether programs can have a private mount namespace.
    pub(super) mounts: bool,
    /// Whether host programs are disabled.
    pub(super) denied: bool,
    /// The identity that programs have in place of the root of the agent's user namespace.
    pub(super) user: Option<ContainerUser>,
    /// The rights of the agent when the runtime was opened.
    pub(super) rights: Rights,
}

/// The image name prefix of host programs.
pub(super) const SCHEME: &str = ImageReference::HOST_PROGRAM_PREFIX;
pub(super) const DENIED_REASON: &str = "host programs are turned off on this node";

#[async_trait]
impl ContainerBackend for HostPrograms {
    fn takes(&self, image: &str) -> bool {
        ImageReference::is_host_program(image)
    }

    async fn prepare(&self, p: &PrepareContext<'_>) -> Result<PreparedContainer> {
        let c = p.container;
        let program = program(&c.image)?;
        if let Some(key) = c.extensions.keys().next() {
            let kind = ErrorKind::InvalidConfig(format!("unknown extension {key}"));
            return Err(Error::new(kind, "create", &c.name));
        }
        let reject = |kind| Error::new(kind, "create", &c.name);
        self.check_user(&c.user).map_err(reject)?;
        let (capabilities, seccomp) =
            restrictions(c).map_err(|why| reject(ErrorKind::InvalidConfig(why)))?;
        let entrypoint = if c.command.is_empty() {
            vec![program.display().to_string()]
        } else {
            c.command.clone()
        };
        let mut mounts = c.mounts.clone();
        if self.mounts {
            mounts.extend(resolv_conf(p).map_err(|e| Error::failed("mount for", &c.name, e))?);
        }
        // Parents are mounted before the mounts nested in them
        mounts.sort_by_key(|m| m.container_path.components().count());
        let mut env = environment(p, c.user.uid.unwrap_or_else(|| self.default_uid()));
        let own = if self.mounts {
            fs::create_dir_all(p.dir.join("scratch")).map(|()| mounts)
        } else {
            expose(&mounts, &p.dir.join("mounts"), &mut env).map(|()| Vec::new())
        };
        let own = own.map_err(|e| Error::failed("mount for", &c.name, e))?;
        let own = own.into_iter().map(|m| HostMount {
            from: m.host_path,
            to: m.container_path,
            read_only: m.read_only,
            recursive_read_only: m.recursive_read_only,
        });
        let mut spec = HostSpec {
            command: entrypoint.into_iter().chain(c.args.clone()).collect(),
            env,
            cwd: if c.working_dir.is_empty() {
                "/".into()
            } else {
                c.working_dir.clone().into()
            },
            uid: c.user.uid,
            // With a group given, the shim drops the agent's supplemental groups
            gid: c.user.gid.or(c.strict_groups.then_some(0)),
            groups: c.user.supplemental_groups.clone(),
            no_new_privileges: c.no_new_privileges,
            mounts: own.collect(),
            capabilities,
            seccomp,
            machine_ids: self.user.as_ref().map(|user| (user.uid, user.gid)),
        };
        if self.rights.is_root() && !self.rights.has(Right::OtherUsers) && self.keeps_ids(&spec) {
            // Root's shim may lack the right to set them again
            spec.uid = None;
            spec.gid = None;
            spec.groups.clear();
        }
        let is_restricted = spec.capabilities.is_some()
            || spec.seccomp.is_some()
            || spec.mounts.iter().any(|m| m.recursive_read_only);
        let user = self
            .user_of(&spec)
            .map_err(|e| Error::failed("find the user of", &c.name, e))?;
        let spec = serde_json::to_string(&spec).expect("a host spec serializes to JSON");
        let mut prepared = PreparedContainer::new("host", spec, &c.image);
        prepared.min_shim_version = if is_restricted { 3 } else { 1 };
        prepared.user = Some(user);
        Ok(prepared)
    }

    fn images(&self) -> Option<&dyn ImageService> {
        Some(self)
    }
}

/// Writes the sandbox's resolver configuration and returns its mount, unless the program is to see
/// the node's file or a volume in its place.
fn resolv_conf(p: &PrepareContext<'_>) -> io::Result<Option<Mount>> {
    let at = Path::new("/etc/resolv.conf");
    let mut mounts = p.container.mounts.iter();
    // A mount point behind a dangling link would be created on the node
    let is_dangling = at.is_symlink() && !at.exists();
    let is_free = !is_dangling && !mounts.any(|m| at.starts_with(&m.container_path));
    let Some(dns) = p.sandbox.dns.as_ref().filter(|_| is_free) else {
        return Ok(None);
    };
    let file = p.dir.join("resolv.conf");
    fs::write(&file, dns.render())?;
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644))?;
    Ok(Some(Mount::new(file, at)))
}

fn environment(p: &PrepareContext<'_>, uid: u32) -> Vec<(String, String)> {
    let path = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
    let mut env = vec![("PATH".to_owned(), path.to_owned())];
    let mut set = |name: &str, value: &str| env.push((name.to_owned(), value.to_owned()));
    set("HOSTNAME", &p.sandbox.hostname);
    let home = User::from_uid(Uid::from_raw(uid))
        .ok()
        .flatten()
        .map(|user| user.dir);
    let home = home.filter(|dir| dir.is_dir()).unwrap_or("/".into());
    set("HOME", &home.display().to_string());
    env.retain(|(_, value)| !value.is_empty());
    let own = p
        .container
        .env
        .iter()
        .filter(|(name, _)| name != MARKER_VARIABLE);
    env.extend(own.cloned());
    env
}

/// The limitation that is reported if mount namespaces cannot be created.
pub(super) const NO_MOUNTS_LIMITATION: &str = "volumes are not at their own paths but below $CONTAINER_SANDBOX_MOUNT_POINT, and are writable: mounts are not allowed here";

/// Links the volumes below `root`, for hosts on which they cannot be mounted. As with Windows
/// HostProcess containers, an environment variable names that directory.
fn expose(mounts: &[Mount], root: &Path, env: &mut Vec<(String, String)>) -> io::Result<()> {
    env.push((
        "CONTAINER_SANDBOX_MOUNT_POINT".into(),
        root.display().to_string(),
    ));
    for mount in mounts {
        let mut at = root.to_owned();
        fs::create_dir_all(&at)?;
        let parts = mount.container_path.components();
        let mut parts = parts
            .filter(|part| matches!(part, Component::Normal(_)))
            .peekable();
        while let Some(part) = parts.next() {
            at.push(part);
            // Skips a nested mount, whose link would be created inside the outer volume
            if at.is_symlink() {
                break;
            }
            match parts.peek() {
                Some(_) => fs::create_dir_all(&at)?,
                None if at.exists() => {}
                None => std::os::unix::fs::symlink(&mount.host_path, &at)?,
            }
        }
    }
    Ok(())
}

/// Returns the capabilities, if they are not the agent's, and the seccomp filter.
fn restrictions(
    c: &ContainerConfig,
) -> std::result::Result<(Option<CapabilitySet>, Option<SeccompFilter>), String> {
    let ours = CapabilitySet::effective();
    let is_changed = !c.drop_capabilities.is_empty() && !c.privileged;
    let kept = ours.changed_by(c, ours)?;
    // The default profile allows as much as in a container, although the program starts with more
    let usual = CapabilitySet::container_default().changed_by(c, ours)?;
    Ok((is_changed.then_some(kept), SeccompFilter::of(c, usual)?))
}

impl HostPrograms {
    /// Returns the identity of programs that name none.
    fn default_user(&self) -> io::Result<ContainerUser> {
        if let Some(user) = &self.user {
            return Ok(user.clone());
        }
        let groups = getgroups()?.into_iter().map(Gid::as_raw);
        Ok(ContainerUser::new(
            geteuid().as_raw(),
            getegid().as_raw(),
            groups,
        ))
    }

    fn default_uid(&self) -> u32 {
        self.user
            .as_ref()
            .map_or_else(|| geteuid().as_raw(), |user| user.uid)
    }

    /// Returns whether programs can have other IDs than the default ones.
    fn can_switch_user(&self) -> bool {
        self.user.is_none() && self.rights.require(Right::OtherUsers).is_ok()
    }

    /// Returns whether the shim would neither change the agent's group nor drop one of its others.
    fn keeps_ids(&self, spec: &HostSpec) -> bool {
        self.default_user().is_ok_and(|own| {
            let is_kept = |group: &u32| *group == own.gid || spec.groups.contains(group);
            spec.gid.unwrap_or(0) == own.gid && own.supplemental_groups.iter().all(is_kept)
        })
    }

    /// Returns the identity that the shim gives a program.
    fn user_of(&self, spec: &HostSpec) -> io::Result<ContainerUser> {
        let names_any = spec.uid.is_some() || spec.gid.is_some() || !spec.groups.is_empty();
        if names_any && self.user.is_none() && self.rights.is_root() {
            let uid = spec.uid.unwrap_or(0);
            let gid = spec.gid.unwrap_or(0);
            return Ok(ContainerUser::new(uid, gid, spec.groups.iter().copied()));
        }
        self.default_user()
    }

    /// Rejects a user or group that programs cannot have.
    fn check_user(&self, user: &crate::User) -> std::result::Result<(), ErrorKind> {
        if self.can_switch_user() {
            return MappedIds::of_namespace_root().map_or(Ok(()), |ids| ids.check(user));
        }

        let own = self.default_user();
        let own =
            own.map_err(|e| ErrorKind::Unsupported(format!("read the agent's groups: {e}")))?;
        let mut groups = user.supplemental_groups.iter().copied();
        let foreign = groups.find(|g| *g != own.gid && !own.supplemental_groups.contains(g));
        let missing = match self.rights.require(Right::OtherUsers) {
            Err(missing) => missing.to_string(),
            // The agent is only the root of its user's namespace
            Ok(()) => "root".to_owned(),
        };
        for (field, id) in [
            ("runAsUser", user.uid.filter(|id| *id != own.uid)),
            ("runAsGroup", user.gid.filter(|id| *id != own.gid)),
            ("supplementalGroups or fsGroup", foreign),
        ] {
            if let Some(id) = id {
                return Err(ErrorKind::Unsupported(format!(
                    "{field} {id}: without {missing}, programs run as the agent's user {} and \
                     its groups",
                    own.uid
                )));
            }
        }
        Ok(())
    }
}

/// Returns the path of the executable that a `host:` image names.
fn program(image: &str) -> Result<PathBuf> {
    let fail =
        |failure, why: String| Err(Error::new(ErrorKind::Image(failure, why), "find", image));
    let path = PathBuf::from(image.strip_prefix(SCHEME).unwrap_or(image));
    if !path.is_absolute() {
        let why = "expected host: followed by an absolute path".into();
        return fail(ImageFailure::InvalidName, why);
    }
    match fs::metadata(&path) {
        Ok(m) if m.is_file() && m.permissions().mode() & 0o111 != 0 => Ok(path),
        Ok(_) => fail(ImageFailure::Invalid, "not an executable file".into()),
        Err(e) => fail(ImageFailure::NotFound, e.to_string()),
    }
}

/// Nothing is downloaded: an image is present if its executable exists.
#[async_trait]
impl ImageService for HostPrograms {
    async fn pull(&self, request: &PullRequest) -> Result<String> {
        if self.denied {
            let kind = ErrorKind::Unsupported(DENIED_REASON.into());
            return Err(Error::new(kind, "pull", &request.image));
        }
        program(&request.image).map(|_| request.image.clone())
    }
    async fn status(&self, image: &str) -> Result<Option<Image>> {
        let found = program(image).ok().filter(|_| !self.denied);
        let described = Image::new(image).with_tags([image.to_owned()]);
        // Without a user of its own, a program runs as the agent
        Ok(found.map(|_| described.with_user(self.default_uid().to_string())))
    }
    async fn list(&self) -> Result<Vec<Image>> {
        Ok(Vec::new())
    }
    async fn remove(&self, _: &str) -> Result<()> {
        Ok(())
    }
    async fn usage(&self) -> Result<Vec<FsUsage>> {
        Ok(Vec::new())
    }
}
