//! The interface between an agent and what runs its work.

use super::{run::Run, stream::Stream, work::State};
use async_trait::async_trait;
use futures::{StreamExt, stream::BoxStream};
use serde_json::Value;
use std::collections::BTreeMap;

/// The error of a [`Driver`].
pub type DriverError = Box<dyn std::error::Error + Send + Sync>;

/// A way to run work of the type `W` on one machine. [`Containers`](super::Containers) makes one of
/// any container runtime.
///
/// # Expected flow
/// The agent lists the runs at each of the driver's [`changes`](Self::changes), or else every second.
/// It calls `start` until a run is listed as running or
/// exited, and `stop` once the run is unwanted or its exit is recorded. A run's ID is unique in the
/// fleet, and consists of at most 105 lowercase letters, digits and hyphens.
///
/// # Guarantees
/// Calls of `start`, `update` and `stop` for one run do not overlap. Those for different runs do, and so
/// does `list`. A call that fails or panics is repeated after 1 to 30 s. After three failed starts,
/// or one that has timed out, the work moves if another agent has room.
///
/// # Assumptions
/// - Dropping the future of `start` ends the start, or `stop` ends what is left of it. It is dropped
///   at its [timeout](super::Agent::with_start_timeout), and 10 s after the run became unwanted.
/// - Only the async methods may block their thread, and not while they hold a lock that the others
///   take. The agent polls them on threads of its own, so up to 63 blocked calls delay no heartbeat
///   and no other run. A blocked call cannot be dropped: it counts as failed at its timeout, and so
///   do further calls for its run until it returns. The other methods, the driver's streams
///   and tasks, and all code in the simulator must not block.
/// - Only one agent uses the driver: it stops every listed run that the servers do not know.
#[async_trait]
pub trait Driver<W>: Send + Sync + 'static {
    /// Starts the run `id`, or completes a start that was interrupted. It must not start a run
    /// again that is alive or has exited. An error becomes the work's message.
    async fn start(&self, id: &str, spec: &W) -> Result<(), DriverError>;

    /// Starts a run with its fence, place, lease and peers, under the rules of
    /// [`start`](Self::start). The agent calls only this method, and by default it calls that one.
    ///
    /// A driver that wraps another must pass on this call and [`release`](Self::release).
    async fn start_run(&self, run: &Run, spec: &W) -> Result<(), DriverError>
    where
        W: Sync,
    {
        self.start(run.id(), spec).await
    }

    /// Deletes all that belongs to the kept place with this [ID](Run::place), such as its disk. It
    /// must succeed if there is nothing. By default it does nothing.
    ///
    /// It is called after the place's last run has stopped, and only once the servers have stored
    /// the work's deletion or relocation. Until it has succeeded, the place keeps its room and the
    /// name of its work. An error becomes the work's message, and the call is repeated.
    async fn release(&self, place: &str) -> Result<(), DriverError> {
        let _ = place;
        Ok(())
    }

    /// Ends the run `id`, removes all that `start` made of it apart from its kept place, and only
    /// then returns. It must succeed if there is no such run. Until it has succeeded, the run keeps its room, the name of
    /// its work and its exclusivity, also after an exit.
    async fn stop(&self, id: &str) -> Result<(), DriverError>;

    /// Returns the state of each run by ID, from its start until it is stopped. That includes the
    /// runs of an earlier agent process that are still alive.
    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError>;

    /// Applies an [updated](super::Client::update) spec to the run `id`, which was last listed as
    /// running. Returns `true` once the run follows it. After `false`, which is the default, the
    /// agent stops the run and starts a new one.
    ///
    /// The spec has the same requests and constraints as before, unless the work has a
    /// [kept place](super::Policy::with_kept_place) on which the new ones fit. Specs in between may
    /// be skipped, and one may come twice, also to the driver of a later agent process. The call must not start
    /// a run that has exited or is absent.
    ///
    /// An error becomes the work's message. The run then stays, and the call is repeated. It is
    /// dropped after a minute, and at the run's deadline.
    ///
    /// A run never goes back to the spec of a [restored](super::Server::restore) backup. If it has
    /// had this call with a later spec, the agent stops it.
    async fn update(&self, id: &str, spec: &W) -> Result<bool, DriverError>
    where
        W: Sync,
    {
        let _ = (id, spec);
        Ok(false)
    }

    /// Serves a client's [`open`](super::Client::open) for the run `id`, which may be starting or may
    /// have been stopped. The driver defines `request` and the bytes. By default it refuses.
    ///
    /// An error goes to the client, and the call is not repeated. It may overlap with any other, and
    /// is dropped after 30 s. The stream is dropped when the client has gone, which must not end the
    /// run. It must not hold up `stop`, and must end after it.
    async fn open(&self, id: &str, request: Value) -> Result<Stream, DriverError> {
        let _ = (id, request);
        Err("the driver has no streams".into())
    }

    /// Returns the reason why the run `id`, which is listed as exited, has ended. It becomes the
    /// work's message. By default there is none.
    fn exit_message(&self, id: &str) -> Option<String> {
        let _ = id;
        None
    }

    /// Returns whether the machine has caused the failure of the run `id`, which is listed as exited,
    /// as by lacking a program. The default is `false`.
    ///
    /// The work is then queued again, whatever its restart policy, and prefers another agent. That
    /// happens once for each work, and not beyond its [run limit](super::Policy::with_run_limit).
    /// If the run has failed within 30 s, the agent becomes [suspect](super::AgentStatus::health).
    fn blames_machine(&self, id: &str) -> bool {
        let _ = id;
        false
    }

    /// Returns a stream that yields whenever a run's state or detail may have changed. The agent then
    /// lists at once, unless changes flood it. By default the stream is empty.
    ///
    /// It is called once, before the first list. While the stream is open, a change without a notice
    /// may go unseen for 30 s. Once it has ended or panicked, the agent lists every second.
    fn changes(&self) -> BoxStream<'static, ()> {
        futures::stream::empty().boxed()
    }

    /// Returns what clients should know of the run `id`, such as its readiness or its result. It
    /// becomes [`Work::detail`](super::Work::detail). The default is null.
    ///
    /// It is called after each list for each run that is running or has exited, so it must be cheap.
    /// Each change is a write to the store. The value that is recorded with the exit is final.
    ///
    /// # Bounds
    /// Beyond 16 KiB of JSON or 32 levels, or after a panic, the work's detail is null and its
    /// message says why. The run's state is recorded all the same.
    fn detail(&self, id: &str) -> Value {
        let _ = id;
        Value::Null
    }
}
