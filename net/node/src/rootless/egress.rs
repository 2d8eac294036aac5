//! Keeps the pods' gateway to other machines running.

use luthier_env::Env;
use luthier_rootless::{Gateway, Namespaces};
use std::time::Duration;

/// The interval at which a gateway that has exited or failed is started again.
const GATEWAY_INTERVAL: Duration = Duration::from_secs(10);

/// The pods' way to other machines, through a [`Gateway`].
#[derive(Debug)]
pub struct Egress {
    env: Env,
    /// `None` once a panic has taken it.
    gateway: Option<Gateway>,
    fault: Option<String>,
}

impl Egress {
    /// Makes the first attempt to start the gateway.
    pub async fn open(env: &Env, namespaces: &'static Namespaces) -> Self {
        let mut egress = Self {
            env: env.clone(),
            gateway: Some(Gateway::new(namespaces)),
            fault: None,
        };
        egress.ensure().await;
        egress
    }

    /// Returns the reason, with its remedy, why the last attempt has failed.
    pub fn fault(&self) -> Option<String> {
        self.fault.clone()
    }

    /// Starts the gateway again whenever it has exited, and passes each outcome to `report`.
    pub async fn keep(mut self, mut report: impl FnMut(Option<String>)) {
        while self.gateway.is_some() {
            self.env.sleep(GATEWAY_INTERVAL).await;
            self.ensure().await;
            report(self.fault());
        }
    }

    async fn ensure(&mut self) {
        let Some(mut gateway) = self.gateway.take() else {
            return;
        };
        match self
            .env
            .blocking(move || (gateway.ensure().err(), gateway))
            .await
        {
            Ok((fault, gateway)) => {
                self.gateway = Some(gateway);
                self.fault = fault.map(|fault| fault.to_string());
            }
            Err(error) => tracing::error!("the pods' gateway is no longer kept running: {error}"),
        }
    }
}
