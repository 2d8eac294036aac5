//! The client's and the agent's end of a stream, which turn bytes into frames and back.
//!
//! Data is sent only against the receiver's credit. So each end can always read its connection, and
//! pings and resets arrive however slowly the data is consumed.

use super::{
    Stream,
    frames::{Fault, Frame},
    pipe,
};
use crate::fleet::machine::Socket;
use futures::FutureExt;
use luthier_core::panic_message;
use luthier_env::{CancelOnDrop, Env, error_chain};
use serde_json::value::RawValue;
use std::{convert::Infallible, future::pending, io, panic::AssertUnwindSafe, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split},
    sync::{Semaphore, mpsc, oneshot},
};

const WINDOW_BYTES: usize = 256 << 10;
/// With its header, a frame fits in one record of TLS.
const MAX_DATA_BYTES: usize = 16_000;
/// The least credit that a frame takes, which bounds their number.
const MIN_COST_BYTES: usize = 256;
const OUTBOX_FRAMES: usize = 4;
/// It is also short enough to keep a NAT's mapping.
const PING_INTERVAL: Duration = Duration::from_secs(5);
const PEER: &str = "the server";

/// Sends `request` to the driver behind `socket`, and returns the stream once that has accepted it.
pub(in crate::fleet) async fn connect(
    env: &Env,
    mut socket: Socket,
    request: Box<RawValue>,
) -> Result<Stream, Fault> {
    Frame::Request(request)
        .write(env, &mut socket, PEER)
        .await?;
    loop {
        match Frame::read(env, &mut socket, PEER).await? {
            Frame::Opened => break,
            Frame::Ping => Frame::Ping.write(env, &mut socket, PEER).await?,
            other => return Err(unexpected(other)),
        }
    }

    let (near, mut far) = pipe::pair();
    let (receipt, received) = oneshot::channel();
    let own = env.clone();
    let carry = async move {
        let (bridge, outbox) = Bridge::new(own);
        let (inbox, arrived) = mpsc::unbounded_channel();
        let (reader, writer) = split(&mut far);
        let exchange = async {
            let mut receipt = Some(receipt);
            let fault = luthier_env::select! {
                fault = bridge.exchange(socket, outbox, inbox, &mut receipt) => fault,
                never = bridge.collect(reader) => match never {},
            };
            settle(&mut receipt, Err(fault.clone()));
            fault
        };
        // The data that has arrived is delivered before the fault.
        let (fault, ()) = futures::future::join(exchange, bridge.deliver(arrived, writer)).await;
        far.fail(fault);
    };

    let guard = CancelOnDrop::default();
    let dropped = guard.0.cancelled();
    let task = async move {
        luthier_env::select! {
            () = dropped => {}
            () = carry => {}
        }
    };
    env.spawn("fleet stream", task).detach();
    Ok(Stream::new(near.bridged(received, guard)))
}

/// Joins the client behind `socket` to the stream that `open` makes for its request.
///
/// It returns only when the client has gone, because a close could discard data in transit.
pub(in crate::fleet) async fn accept<F>(
    env: &Env,
    mut socket: Socket,
    open: impl FnOnce(Box<RawValue>) -> F,
) -> Fault
where
    F: Future<Output = Result<Stream, Fault>>,
{
    let request = match Frame::read(env, &mut socket, PEER).await {
        Ok(Frame::Request(request)) => request,
        Ok(other) => return unexpected(other),
        Err(fault) => return fault,
    };

    let (bridge, outbox) = Bridge::new(env.clone());
    let (inbox, arrived) = mpsc::unbounded_channel();
    let serve = async {
        match open(request).await {
            Ok(stream) => {
                bridge.send(Frame::Opened).await;
                let (reader, writer) = split(stream);
                futures::future::join(bridge.collect(reader), bridge.deliver(arrived, writer))
                    .await
                    .0
            }
            Err(fault) => {
                bridge.send(Frame::Reset(fault)).await;
                pending().await
            }
        }
    };
    let mut receipt = None;
    luthier_env::select! {
        fault = bridge.exchange(socket, outbox, inbox, &mut receipt) => fault,
        never = serve => match never {},
    }
}

struct Bridge {
    env: Env,
    outbox: mpsc::Sender<Frame>,
    /// The bytes that this end may send.
    credit: Semaphore,
    /// The bytes that the other end may send.
    room: Semaphore,
}

/// The queue of data that has arrived, which the window bounds. `None` is its end.
type Inbox = mpsc::UnboundedSender<Option<Vec<u8>>>;
type Receipt = Option<oneshot::Sender<Result<(), Fault>>>;

impl Bridge {
    fn new(env: Env) -> (Self, mpsc::Receiver<Frame>) {
        let (outbox, queued) = mpsc::channel(OUTBOX_FRAMES);
        let bridge = Self {
            env,
            outbox,
            credit: Semaphore::new(WINDOW_BYTES),
            room: Semaphore::new(WINDOW_BYTES),
        };
        (bridge, queued)
    }

    /// Reads and writes the connection until it ends.
    async fn exchange(
        &self,
        socket: Socket,
        mut outbox: mpsc::Receiver<Frame>,
        inbox: Inbox,
        receipt: &mut Receipt,
    ) -> Fault {
        let (reader, mut writer) = split(socket);
        let transmit = async {
            loop {
                let next = self.env.timeout(PING_INTERVAL, outbox.recv()).await;
                let frame = next.ok().flatten().unwrap_or(Frame::Ping);
                if let Err(fault) = frame.write(&self.env, &mut writer, PEER).await {
                    return fault;
                }
            }
        };
        luthier_env::select! {
            Err(fault) = self.receive(reader, inbox, receipt) => fault,
            fault = transmit => fault,
        }
    }

    async fn receive(
        &self,
        mut reader: impl AsyncRead + Unpin,
        inbox: Inbox,
        receipt: &mut Receipt,
    ) -> Result<Infallible, Fault> {
        let mut has_ended = false;
        loop {
            // The inbox is closed after a failed delivery, which the receipt has reported.
            match Frame::read(&self.env, &mut reader, PEER).await? {
                Frame::Data(data) if !has_ended => {
                    let room = self.room.try_acquire_many(cost(&data));
                    room.map_err(|_| Fault::new("the peer has exceeded its credit"))?
                        .forget();
                    let _ = inbox.send(Some(data));
                }
                Frame::End if !has_ended => {
                    has_ended = true;
                    let _ = inbox.send(None);
                }
                Frame::Credit(bytes)
                    if bytes as usize <= WINDOW_BYTES - self.credit.available_permits() =>
                {
                    self.credit.add_permits(bytes as usize);
                }
                Frame::Receipt(result) => settle(receipt, result),
                Frame::Ping => {}
                other => return Err(unexpected(other)),
            }
        }
    }

    /// Sends what the local stream yields, and then its end or its error.
    async fn collect(&self, mut reader: impl AsyncRead + Unpin) -> Infallible {
        let copy = async {
            let mut buffer = vec![0; MAX_DATA_BYTES];
            while let length @ 1.. = reader.read(&mut buffer).await? {
                let data = buffer[..length].to_vec();
                let credit = self.credit.acquire_many(cost(&data)).await;
                credit.map_err(io::Error::other)?.forget();
                self.send(Frame::Data(data)).await;
            }
            Ok(())
        };
        let last = guarded(copy)
            .await
            .map_or_else(Frame::Reset, |()| Frame::End);
        self.send(last).await;
        pending().await
    }

    /// Writes what arrives to the local stream. A failure leaves the other direction open, because a
    /// process that has closed its input may still have output.
    async fn deliver(
        &self,
        mut arrived: mpsc::UnboundedReceiver<Option<Vec<u8>>>,
        mut writer: impl AsyncWrite + Unpin,
    ) {
        let copy = async {
            while let Some(data) = arrived
                .recv()
                .await
                .ok_or(io::ErrorKind::ConnectionAborted)?
            {
                writer.write_all(&data).await?;
                writer.flush().await?;
                self.room.add_permits(cost(&data) as usize);
                self.send(Frame::Credit(cost(&data))).await;
            }
            writer.shutdown().await
        };
        self.send(Frame::Receipt(guarded(copy).await)).await;
    }

    async fn send(&self, frame: Frame) {
        // `exchange` reports the end of the connection.
        let _ = self.outbox.send(frame).await;
    }
}

/// Runs I/O on a local stream. Only a driver's can fail while the other end still listens.
async fn guarded(io: impl Future<Output = io::Result<()>>) -> Result<(), Fault> {
    let cause = match AssertUnwindSafe(io).catch_unwind().await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => format!("failed: {}", error_chain(&error)),
        Err(panic) => format!("panicked: {}", panic_message(&*panic)),
    };
    Err(Fault::new(format!("the driver's stream {cause}")))
}

fn settle(receipt: &mut Receipt, result: Result<(), Fault>) {
    if let Some(receipt) = receipt.take() {
        let _ = receipt.send(result);
    }
}

fn cost(data: &[u8]) -> u32 {
    data.len().max(MIN_COST_BYTES) as u32
}

fn unexpected(frame: Frame) -> Fault {
    match frame {
        Frame::Reset(fault) => fault,
        _ => Fault::new("the peer has sent a frame out of order"),
    }
}
