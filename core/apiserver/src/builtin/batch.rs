//! The group `batch`.

mod cron_job;
mod indexes;
mod job;
mod job_spec;
mod job_status;

use crate::extend::Extensions;

pub(super) fn install(extensions: &mut Extensions) {
    extensions.add_builtin("batch", "cronjobs", &cron_job::resource);
    extensions.add_builtin("batch", "jobs", &job::resource);
}
