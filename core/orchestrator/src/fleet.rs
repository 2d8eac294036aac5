//! A whole orchestrator for work of your own type: servers, agents and a client.
//!
//! | Part | Job |
//! |---|---|
//! | [`Spec`] | describes your work to the scheduler |
//! | [`Policy`] | sets its restarts, deadline and expiry, and gives it a kept place, a lease, a gang or a queue |
//! | [`Server`] | stores the work on Raft or a [store of yours](ServerBuilder::with_store), binds it to agents, and runs [your loops](ServerBuilder::with_loop) |
//! | [`Agent`] | joins by token, and runs its work through a [`Driver`] |
//! | [`Containers`] | is the driver for any container runtime and network plugin |
//! | [`NetworkSettings`] | lets containers reach each other by name, with an `AgentNetwork` on each agent |
//! | [`Service`] | gives several works one name, and ports on every agent |
//! | [`Client`] | creates, reads, updates and deletes work, and has a [store](Client::store) for your objects |
//! | [`Grant`] | limits a token to some capabilities, and to the work of one tenant |
//! | [`Watch`] | follows the work or the agents, as a source for a control loop |
//! | [`Stream`] | joins a client to a run's driver, for logs, commands and the like |
//! | [`Machine`] | gives each of them a directory and sockets, real or simulated |
//!
//! `docs/sdk/fleet-drivers.md` has a program, and `examples/fleet` runs real containers.
//!
//! # Guarantees
//! - All connections use TLS. A token pins the CA by hash, and is sent to no other server.
//! - An agent makes its own key. Its certificate lets it read and report on the work that is bound
//!   to it, serve that work's streams, follow the fleet's network if there is one, and nothing else.
//!   Only servers reach the fleet's keys in the store.
//! - A *run* is one execution of a work. It is recorded before it starts, and stays recorded until
//!   its agent has confirmed that [`Driver::stop`] has returned, also after an exit. So
//!   [`Work::runs`] counts every repetition, and [`Work::unconfirmed`] names every agent that has
//!   yet to stop a run.
//! - Two runs of [exclusive](Spec::is_exclusive) work never overlap. This relies on no clock,
//!   unless the work has a [lease](Policy::with_lease).
//! - Work keeps running while its agent restarts, and while no server is reachable. No run moves
//!   while most agents are silent, and an agent that returns keeps those that nobody has replaced.
//! - A run takes its room until it is stopped. Waiting work is tried by priority, then by
//!   the share of its [queue](WorkQueue), and then by age, under any leader.
//! - An agent on which different works fail gets only [trials](AgentStatus::health) until one passes.
//!   At most a third of the agents, or one of two, is restrained for that.
//! - A recorded exit is final. Of the updates that name one revision of a work, at most one succeeds.
//! - A spec is stored and passed on byte for byte. One that does not decode, or whose code panics,
//!   affects only its own work.
//! - A server that has lost data stops no work, unless it is [restored](Server::restore) or its
//!   [`Loss`] is accepted.
//!
//! # Caveats
//! - An [update](Client::update) that changes requests or constraints takes a new run, unless
//!   the work has a [kept place](Policy::with_kept_place).
//! - While a server of the release without policies is a member, even a stopped one, updates and new
//!   work with a policy are refused. An agent that returns then keeps a run that was given up only
//!   if it is of a later release and has not restarted. Such a server re-encodes the specs it writes.
//! - A client token allows all calls for work, objects and machines, and a [reader's](Role::Reader) all
//!   reads. A [`Grant`] allows less. Only the server token issues tokens and asks for backups.
//! - For the bounds below, a *caller* is one token at one IP address, or all tokens of one scope.
//!   Issue a token to each program that must not share them.
//! - A restore forgets the runs and exits since its backup, so exclusive work then waits for
//!   [`Client::confirm_restore`]. An agent of a release without that call may exceed its capacity
//!   while it stops those runs.
//! - Specs are stored unencrypted. An agent declares its own labels and capacity.
//! - Work that fits goes ahead of earlier work that does not, unless that can preempt.
//!
//! # Health checks
//!
//! | Check | Fails while | Impact |
//! |---|---|---|
//! | `servers` | an agent or a joining server reaches no server | unready |
//! | `driver` | the driver cannot list its runs. The agent then gets no new work. | unhealthy |
//! | `agents` | the leader finds most agents silent | advisory |
//! | `run` | a run cannot be started, updated, stopped or reported | advisory |
//! | `deadlines` | an agent cannot save the deadlines of its runs | advisory |
//! | `leases` | an agent cannot renew the leases of its runs | advisory |
//! | `network` | an agent cannot start or follow the fleet's network | unready |
//! | `logs`, `probe` | [`Containers`] cannot rotate or list logs, or cannot run a probe | advisory |
//! | `watch` | a [`Watch`] reaches no server, or has ended | unhealthy |
//! | `control-loop` | a loop of yours cannot be made, or a panic has stopped it | unhealthy |
//! | `store` | a server cannot start on your store; later, cannot list itself there | unready; advisory |
//! | `compaction` | a server cannot compact your store | advisory |
//! | `space` | the store is full, or its size cannot be read | advisory |
//! | `accept` | a server cannot accept connections | advisory |
//! | `snapshots` | a server cannot save its scheduled backup | advisory |
//! | `certificates` | an agent cannot renew its key, or join again | advisory |
//! | `cluster-position` | a server or an agent cannot save the newest revision that it has seen | advisory |
//!
//! # Bounds
//!
//! | Resource | Bound | At the bound |
//! |---|---|---|
//! | A spec as JSON | 64 KiB | It is rejected |
//! | A greeting; a request; a response | 1 KiB; 128 KiB, or 2 MiB from a client; 16 MiB | The connection is closed |
//! | Handshakes of a server | An eighth of its file descriptors, from 128 to 4,096, for 5 s each | From 128, new ones wait while others succeed, and the newest goes first; at the bound the oldest of the address that has most is closed |
//! | Authenticated connections of a server | 65,536 of agents; 16,384 of clients, or 3/4 of the limit on open files; idle for 60 s | A new one is refused |
//! | Connections of one caller | 7/8 of those that other clients leave | A new one is refused |
//! | Clients' requests that a server handles; those above 128 KiB | 512, and 128 of one caller; 64 and 8 | It waits for 2 s, and is refused as unavailable |
//! | Works in one request of [`Client::create_all`] | 128, and 128 KiB | The next request follows |
//! | Requests in flight from a client | 4 | Further ones wait |
//! | Reports in flight from an agent | One batch of 120 | Further ones form the next |
//! | Lists of a driver | One in 2 ms plus 50 µs for each run, after a burst of 500 ms' worth | Changes share the next |
//! | Reported changes of a run's detail or addresses | One in 50 ms | Only the latest is reported |
//! | Resolving and connecting to one server; its response | 3 s, and up to 9 s while all servers are too slow to greet; 5 s | The next server is tried |
//! | A response to a client, except to a wait | 250 ms | The next call tries the next server. The pause between such moves doubles from 1 s to a minute. |
//! | An exchange that makes progress | Each 10 KiB adds 1 s, up to 5 s ahead for a caller and 60 s for a server | The connection is closed |
//! | A page of a list, or of the verdicts on reports; of changed work; of [`Client::store`] | 256 KiB; 256 KiB and one revision; 1 MiB and one key | The next page is requested |
//! | Calls of [`Client::until`] that wait on a server, for one client | 64 | Further ones share a feed of changed names |
//! | A client's call | 30 s | It fails as unavailable |
//! | Agents; work bound to one; its labels and extended resources | 16,384; 1,024; 64 | It is refused |
//! | Work without an agent | None, or [`ServerBuilder::with_backlog_limit`] | `create` waits, and fails as unavailable |
//! | Members of a gang; their specs | 64; 512 KiB divided by their number | The work is refused |
//! | Updates that a work remembers; unanswered ones that a client does | 16; 256 | Repeating an older one fails |
//! | A run's addresses; its message | 16; 1 KiB | The rest is dropped |
//! | A run's [detail](Driver::detail) | 16 KiB of JSON, 32 levels | It is null, and the message says why |
//! | Starts on an agent that are in their first 30 s | 8 | Further ones wait |
//! | A driver's `start` or `stop`; its `list` or `update` | 10 min, or [`Agent::with_start_timeout`]; 1 min | It is dropped, and retried within 30 s. The work's message names a `start` or `stop` that has taken 1 min. |
//! | Calls of a driver that block their threads | 64, and as many of `open` | Further calls fail |
//! | Streams of a server; of an agent | 1,024, and 512 of one caller; 256 | The next server is tried; it is refused |
//! | A stream's request; its unread bytes in one direction | 64 KiB; about 300 KiB | It is rejected; the writer waits |
//! | A driver's `open`; the silence of a stream's peer | 30 s; 20 s | The client gets an error |
//! | An agent's advertisement to its peers | 2 addresses, 4 KiB | It is refused |
//! | Removed names and agents that a server remembers | 4,096 | An agent that missed more reads all again |
//! | A run's log; ended runs with a log | 5 files of 10 MiB; 32, by [`LogSettings`] | The oldest is removed; they are checked every 10 s |
//! | A transaction of [`Client::store`] | 1.25 MiB, 127 operations | It is rejected |
//! | The store | 2.5 GiB, or [`ServerBuilder::with_quota`] | From 80% the callers that add most are refused, from 90% all, and from 95% reports; deletions work |

mod address;
mod agent;
mod client;
mod connection;
mod containers;
mod detail;
mod driver;
mod error;
mod grant;
#[doc(hidden)]
pub mod kit;
mod lease;
mod machine;
mod names;
mod network;
mod policy;
mod protocol;
mod queue;
mod run;
mod server;
mod service;
#[cfg(feature = "simulated")]
mod simulated;
mod spec;
mod status;
mod stream;
pub mod terms;
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(test)]
mod tests;
mod unknown;
mod work;

pub use agent::Agent;
#[cfg(feature = "network")]
pub use agent::AgentNetwork;
pub use client::{AgentStatus, Client, Watch};
pub use containers::{ContainerSpec, Containers, LogSettings, RunRequest};
pub use driver::{Driver, DriverError};
pub use error::{Error, ErrorKind, Result};
pub use grant::{Capability, Grant, TokenStatus};
pub use lease::RunLease;
pub use luthier_membership::{
    Backup, Backups, Loss, MachineHealth, MachineReason, MachineState, Role,
};
pub use machine::Machine;
pub use network::NetworkSettings;
pub use policy::{Policy, Restart};
pub use protocol::{Availability, ServerStatus};
pub use queue::WorkQueue;
pub use run::{GangMember, Run};
pub use server::{Server, ServerBuilder};
pub use service::Service;
#[cfg(feature = "simulated")]
pub use simulated::{Sickness, SimulatedMachines};
pub use stream::Stream;
pub use work::{Exit, Spec, State, Work};
