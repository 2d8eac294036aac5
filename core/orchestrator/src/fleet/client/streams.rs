//! The client's call for a stream.

use super::{Client, checked};
use crate::fleet::{
    error::{Error, ErrorKind, Result},
    protocol::Request,
    stream::{self, Fault, Stream},
    work::{Spec, Work},
};
use serde_json::{Value, value::to_raw_value};

const MAX_REQUEST_BYTES: usize = 64 << 10;

impl<W: Spec> Client<W> {
    /// Opens a stream to the latest run of the work `name`, also after its exit. The run's
    /// [driver](crate::fleet::Driver::open) defines `request` and the bytes.
    ///
    /// # Guarantees
    /// The driver gets the request at most once, and it is not stored. The agent needs no open port:
    /// it connects to the advertised address of the client's server.
    ///
    /// # Errors
    /// - [`NotFound`](ErrorKind::NotFound) if there is no such work, or no agent has its latest run.
    /// - [`Failed`](ErrorKind::Failed) if the driver refuses, panics or takes 30 s, if the agent has
    ///   256 streams, and if it or its server is of a release without streams.
    /// - [`Unavailable`](ErrorKind::Unavailable) if the agent stays silent for 30 s.
    /// - [`Denied`](ErrorKind::Denied) without a client's token, since a stream may change the run.
    /// - [`Invalid`](ErrorKind::Invalid) if `request` exceeds 64 KiB, or no server has streams.
    pub async fn open(&self, name: &str, request: Value) -> Result<Stream> {
        self.open_stream(name, None, request).await
    }

    /// [Opens](Self::open) a stream to the [run](Work::run_id) that `seen` shows, and never to a later
    /// run or to later work of the same name.
    ///
    /// # Errors
    /// Those of `open`, and [`NotFound`](ErrorKind::NotFound) if `seen` has no run or that run is no
    /// longer the latest.
    pub async fn open_run(&self, seen: &Work<W>, request: Value) -> Result<Stream> {
        let Some(run_id) = seen.run_id() else {
            let why = "the work had no run when it was read";
            return Err(Error::new(
                ErrorKind::NotFound,
                "open a stream to",
                &seen.name,
                why,
            ));
        };
        self.open_stream(&seen.name, Some(run_id), request).await
    }

    async fn open_stream(
        &self,
        name: &str,
        run_id: Option<String>,
        request: Value,
    ) -> Result<Stream> {
        let open = Request::Open {
            name: checked(name)?,
            run_id,
        };
        let request = to_raw_value(&request).map_err(|e| open.error(ErrorKind::Invalid, e))?;
        let bytes = request.get().len();
        if bytes > MAX_REQUEST_BYTES {
            let why = format!(
                "the request has {bytes} bytes of JSON, and the limit is {MAX_REQUEST_BYTES}"
            );
            return Err(open.error(ErrorKind::Invalid, why));
        }

        let socket = self.link.upgrade(&open).await?;
        let connected = stream::connect(self.env(), socket, request).await;
        connected.map_err(|fault| match fault {
            Fault::Denied(cause) => open.error(ErrorKind::Denied, cause),
            Fault::Failed(cause) => open.error(ErrorKind::Failed, cause),
        })
    }
}
