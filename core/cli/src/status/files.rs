//! The sections on the certificates, snapshots and defaults in a server's data directory.

use super::screen::Section;
use crate::{
    Outcome,
    args::record::{self, Record},
    certificate,
    output::{size, timestamp},
};
use luthier_assembly::admin::{self, Snapshot};
use luthier_env::WallTime;
use std::path::Path;

const ELSEWHERE: &str = "not shown: run this command on a server, with --cluster or --data-dir";

pub(super) fn certificates(data_dir: Option<&Path>, now: WallTime) -> Outcome<Section> {
    let Some(dir) = data_dir else {
        return Ok(Section::new(ELSEWHERE));
    };
    let all = admin::certificates(dir)?;

    let mut section = Section::default();
    let mut valid = 0;
    for one in &all {
        let status = certificate::status(one, now);
        valid += usize::from(status.is_ok());
        if status != Ok("ok") {
            let status = status.unwrap_or_else(|fault| fault);
            section.details.push(format!("{} is {status}", one.file));
        }
    }

    section.summary = format!("{valid} of {} valid", all.len());
    if let Some(end) = all
        .iter()
        .filter_map(|one| one.validity)
        .map(|v| v.until)
        .min()
    {
        section.summary += &format!("; the earliest expiry is {}", timestamp(end));
    }
    Ok(section)
}

pub(super) fn snapshots(data_dir: Option<&Path>, now: WallTime) -> Outcome<Section> {
    let Some(dir) = data_dir else {
        return Ok(Section::new(ELSEWHERE));
    };
    let directory = Snapshot::directory_of(dir)?;
    let all = Snapshot::list(&directory)?;

    let directory = directory.display();
    Ok(Section::new(match all.last() {
        None => format!("none in {directory}"),
        Some(newest) => format!(
            "{}, the newest {} old ({}), in {directory}",
            all.len(),
            age(now.0.saturating_sub(newest.saved_at.0) / 1_000_000_000),
            size(newest.bytes)
        ),
    }))
}

pub(super) fn defaults(data_dir: &Path) -> Outcome<Section> {
    let mut section = Section::new(format!(
        "those of {}",
        luthier_assembly::Defaults::of(data_dir)?
    ));
    section.details = record::all_shown(&Record::read(data_dir)?.flags);
    Ok(section)
}

fn age(seconds: u64) -> String {
    match seconds / 60 {
        minutes @ 0..120 => format!("{minutes} min"),
        minutes @ 120..2880 => format!("{} hours", minutes / 60),
        minutes => format!("{} days", minutes / 1440),
    }
}
