//! The tests of limits that change while a container runs, of handlers and of image mounts.

use super::{
    CaseResult, EarlyExit, Fixture, Script,
    isolation::{MEMORY_LIMIT_BYTES, Probe, USE_MEMORY},
};
use crate::{ErrorKind, Feature, PullRequest, Resources, SandboxConfig};
use std::{fs, path::Path, process::Command};

/// The cgroup that an update applies to.
#[derive(Copy, Clone, PartialEq)]
enum Scope {
    Container,
    Pod,
    Parent,
}

pub(super) async fn container_update(f: &dyn Fixture) -> CaseResult {
    update(f, Scope::Container).await
}

pub(super) async fn sandbox_update(f: &dyn Fixture) -> CaseResult {
    update(f, Scope::Pod).await
}

pub(super) async fn parent_update(f: &dyn Fixture) -> CaseResult {
    update(f, Scope::Parent).await
}

/// Sets a memory limit, then only a CPU weight, which must leave the limit in force.
async fn update(f: &dyn Fixture, scope: Scope) -> CaseResult {
    let (runtime, mut probe) = (f.runtime(), Probe::new(f, USE_MEMORY)?);
    if scope == Scope::Parent {
        probe.sandbox.cgroup_parent = "burstable/podp".into();
    }
    let (sandbox, id) = probe.start_idle().await?;
    f.begun("p", "idle").await;
    let capabilities = runtime.capabilities();
    let supports = |feature| capabilities.supports(&probe.container.image, feature);
    let is_declared = supports(Feature::MemoryLimit)
        && match scope {
            Scope::Container => capabilities.resize,
            _ => supports(Feature::PodLimits),
        };
    let [mut limit, mut weight] = <[Resources; 2]>::default();
    (limit.memory_limit, weight.cpu_shares) = (Some(MEMORY_LIMIT_BYTES), Some(512));
    for resources in [&limit, &weight] {
        let result = match scope {
            Scope::Container => runtime.update(&id, resources).await,
            Scope::Pod => runtime.update_sandbox(&sandbox, resources).await,
            Scope::Parent => runtime.update_parent("burstable", resources).await,
        };
        if capabilities.waived.contains(&Feature::MemoryLimit) && result.is_ok() {
            if scope == Scope::Container {
                probe.has_notice(&id).await?;
            }
            return Ok(runtime.remove_sandbox(&sandbox).await?);
        }
        // Only the update of a container is promised by a capability
        let is_optional = matches!(&result, Err(e) if matches!(e.kind, ErrorKind::Unsupported(_)))
            && scope != Scope::Container;
        if !is_declared || is_optional {
            ensure!(result.is_err(), "a limit that is not declared was accepted");
            return Ok(runtime.remove_sandbox(&sandbox).await?);
        }
        result?;
    }
    if !capabilities.exec {
        return Err(EarlyExit::NotClaimed);
    }
    probe.holds_under_exec(&id).await?;
    Ok(runtime.remove_sandbox(&sandbox).await?)
}

pub(super) async fn handlers(f: &dyn Fixture) -> CaseResult {
    const UNKNOWN: &str = "no-such-handler";
    let runtime = f.runtime();
    let listed = runtime.status().await?.handlers;
    for name in listed.iter().map(String::as_str).chain([""]) {
        ensure!(
            runtime.handler(name).is_some(),
            "the handler {name:?} is missing"
        );
    }
    // A runtime that cannot list its handlers finds out when it creates the sandbox
    let config = SandboxConfig::new("p", 0u32)
        .with_name("p")
        .with_runtime_handler(UNKNOWN);
    let is_rejected =
        runtime.handler(UNKNOWN).is_none() || runtime.create_sandbox(&config).await.is_err();
    ensure!(is_rejected, "a sandbox was created with an unknown handler");
    Ok(())
}

pub(super) async fn image_mount(f: &dyn Fixture) -> CaseResult {
    let runtime = f.runtime();
    let images = runtime.images().ok_or(EarlyExit::NotClaimed)?;
    let target = f.logs().ok_or(EarlyExit::NotClaimed)?.join("image");
    let image = f.container("main", Script::Serve).image;
    let is_real = runtime.memory_disk().is_none();
    if is_real {
        fs::create_dir_all(&target)?;
    }
    if !images.can_mount() {
        let result = images.mount(&image, &target).await;
        let refused = matches!(&result, Err(e) if matches!(e.kind, ErrorKind::Unsupported(_)));
        ensure!(refused, "can_mount is false, and mount returned {result:?}");
        return Ok(());
    }
    let missing = images.mount("missing.test/image:1", &target).await;
    ensure!(missing.is_err(), "an image that is not present was mounted");
    if images.status(&image).await?.is_none() {
        images.pull(&PullRequest::new(&image)).await?;
    }
    images.mount(&image, &target).await?;
    let again = images.mount(&image, &target).await;
    if is_real {
        check_and_unmount(&target)?;
    }
    Ok(again?)
}

fn check_and_unmount(target: &Path) -> CaseResult {
    let has_files = || target.join("bin").symlink_metadata().is_ok();
    let (was_mounted, is_writable) = (has_files(), fs::write(target.join("new"), "").is_ok());
    Command::new("umount").arg("-l").arg(target).status()?;
    ensure!(was_mounted, "the mount lacks the image's files");
    ensure!(!is_writable, "the mount is writable");
    ensure!(!has_files(), "the files remain after one unmount");
    Ok(())
}
