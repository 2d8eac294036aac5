//! The scheduler beside an API server in one process; under virtual time, unless a socket or a thread is part of the case.

mod extenders;
mod faults;
mod gangs;
mod placing;
mod world;
