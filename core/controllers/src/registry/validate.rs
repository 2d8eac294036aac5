//! Checks the options against the registered controllers.

use crate::{
    aliases::{is_absent, refers_to},
    error::{Error, Result},
    options::Options,
};

impl Options {
    /// Checks that every entry of [`controllers`](Self::controllers) names a controller. The short
    /// names of kube-controller-manager, such as `deployment`, are accepted too.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if a name is unknown, or enables a
    /// Kubernetes controller that Luthier does not implement. Also if the autoscaler's period is
    /// zero or its tolerance negative.
    pub fn validate(&self) -> Result<()> {
        if self.autoscaler_sync_period.is_zero() {
            return Err(Error::invalid(
                "set the autoscaler's sync period to",
                "0s",
                "it must be positive",
            ));
        }
        if !(0.0..f64::INFINITY).contains(&self.autoscaler_tolerance) {
            return Err(Error::invalid(
                "set the autoscaler's tolerance to",
                self.autoscaler_tolerance,
                "expected a number from 0, such as 0.1",
            ));
        }
        for entry in self.controllers.iter().filter(|entry| *entry != "*") {
            let word = entry.strip_prefix('-').unwrap_or(entry);
            let cause = if crate::names().any(|name| refers_to(word, name)) {
                continue;
            } else if !is_absent(word) {
                let mut known = Vec::from_iter(crate::names());
                known.sort_unstable();
                format!("it is not one of {}", known.join(", "))
            } else if word == entry {
                "it is not implemented".to_owned()
            } else {
                continue;
            };
            return Err(Error::invalid(
                "select the controller",
                format_args!("{word:?}"),
                cause,
            ));
        }
        Ok(())
    }
}
