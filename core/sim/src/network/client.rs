//! A Kubernetes client behind the simulated network.

use super::Network;
use futures::TryStreamExt;
use http::Request;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use kube::{Client, client::Body};
use tower::{BoxError, service_fn};

impl Network {
    /// Wraps `client` so that its traffic crosses the links between node `from` and the server on
    /// node `to`.
    ///
    /// ```
    /// use kube::{Client, client::Body};
    ///
    /// luthier_sim::run(1, async |sim| {
    ///     let server = tower::service_fn(async |_: http::Request<Body>| {
    ///         Ok::<_, std::convert::Infallible>(http::Response::new(Body::empty()))
    ///     });
    ///     let client = sim.network.client("a", "b", Client::new(server, "default"));
    ///     let get = || http::Request::get("/").body(vec![]).unwrap();
    ///     sim.network.partition("a", "b");
    ///     assert!(client.request_text(get()).await.is_err());
    ///     sim.network.heal();
    ///     assert!(client.request_text(get()).await.is_ok());
    /// });
    /// ```
    pub fn client(&self, from: &str, to: &str, client: Client) -> Client {
        let namespace = client.default_namespace().to_owned();
        let outbound = self.new_route(from, to);
        let inbound = self.new_route(to, from);
        let service = service_fn(move |request: Request<Body>| {
            let (client, outbound, inbound) = (client.clone(), outbound.clone(), inbound.clone());
            async move {
                outbound.transmit(true).await?;
                let response = client.send(request).await.map_err(BoxError::from)?;
                inbound.transmit(true).await?;
                Ok::<_, BoxError>(response.map(|body| {
                    let frames = body.into_data_stream().map_err(BoxError::from);
                    StreamBody::new(Box::pin(frames.and_then(move |bytes| {
                        let inbound = inbound.clone();
                        async move {
                            inbound.transmit(false).await?;
                            Ok(Frame::data(bytes))
                        }
                    })))
                }))
            }
        });
        Client::new(service, namespace)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{network::PARTITION_TIMEOUT, run};
    use std::{convert::Infallible, time::Duration};

    fn echo() -> Client {
        let service = service_fn(async |_: Request<Body>| {
            Ok::<_, Infallible>(http::Response::new(Body::from(b"{}".to_vec())))
        });
        Client::new(service, "default")
    }

    async fn get_root(client: &Client) -> Result<(), kube::Error> {
        client
            .request_text(
                Request::get("/")
                    .body(vec![])
                    .expect("the request should be valid"),
            )
            .await
            .map(drop)
    }

    #[test]
    fn partition_blocks_requests_until_heal_or_timeout() {
        run(3, async |sim| {
            let (net, env) = (sim.network, sim.env);
            let client = net.client("a", "b", echo());
            get_root(&client)
                .await
                .expect("a request on a healthy link should succeed");
            net.set("b", "a", |link| link.cut = true);
            let started_at = env.now();
            assert!(get_root(&client).await.is_err());
            assert!(env.now() - started_at >= PARTITION_TIMEOUT);
            let healed = net.clone();
            let later = env.sleep(Duration::from_secs(5));
            env.spawn("heal", async move {
                later.await;
                healed.heal();
            })
            .detach();
            get_root(&client)
                .await
                .expect("a blocked request should succeed once the link heals");
        });
    }

    #[test]
    fn losses_are_determined_by_seed() {
        let losses = |seed| {
            run(seed, async |sim| {
                sim.network.set("a", "b", |link| link.loss = 0.5);
                let client = sim.network.client("a", "b", echo());
                let mut lost = vec![];
                for _ in 0..32 {
                    lost.push(get_root(&client).await.is_err());
                }
                lost
            })
        };
        assert_eq!(losses(1), losses(1));
        assert_ne!(losses(1), losses(2));
    }
}
