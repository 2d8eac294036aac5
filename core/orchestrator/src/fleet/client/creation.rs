//! The calls that create work.

use super::{Client, checked};
use crate::{
    fleet::{
        error::{Error, ErrorKind, Result},
        policy::Policy,
        protocol::{Creation, MAX_BATCH_CREATIONS, MAX_REQUEST_BYTES, Request, check_spec},
        work::Spec,
    },
    panics::guarded,
};

/// An upper bound on the JSON of a creation's name and policy.
const CREATION_OVERHEAD_BYTES: usize = 512;

impl<W: Spec> Client<W> {
    /// Creates work, unless it exists with the same spec. A name has 1 to 63 lowercase letters,
    /// digits and inner hyphens.
    ///
    /// # Errors
    /// [`Exists`](ErrorKind::Exists) if work of this name has another spec or is being deleted, and
    /// [`Unavailable`](ErrorKind::Unavailable) while the
    /// [backlog](crate::fleet::ServerBuilder::with_backlog_limit) stays full.
    /// [`Invalid`](ErrorKind::Invalid) if a request is negative, if its [`Policy`] is out of bounds or names an unknown queue,
    /// and while a server of a release without that policy's settings is a member of the fleet.
    pub async fn create(&self, name: &str, spec: &W) -> Result<()> {
        self.create_one(creation(name, spec)?).await
    }

    /// [Creates](Self::create) many works with few requests, and returns the result of each, in the
    /// same order. It is not atomic: a work that is refused does not affect the others. The works
    /// are created concurrently, so only their priorities decide which of them is scheduled first.
    ///
    /// # Errors
    /// Those of `create`, for each work. After a request has failed as a whole, as without a
    /// majority or for the token, no more are sent, and all remaining works get its error. Repeating the call is safe.
    pub async fn create_all<N: AsRef<str>>(&self, works: &[(N, W)]) -> Vec<Result<()>> {
        let mut results = Vec::with_capacity(works.len());
        let mut batches = vec![];
        for (position, (name, spec)) in works.iter().enumerate() {
            match creation(name.as_ref(), spec) {
                Ok(creation) => {
                    results.push(Ok(()));
                    add(&mut batches, position, creation);
                }
                Err(error) => results.push(Err(error)),
            }
        }

        let mut failure = None;
        for batch in batches {
            let outcomes = match failure.take() {
                Some(error) => Err(error),
                None => self.create_batch(batch.creations).await,
            };
            let outcomes = outcomes.unwrap_or_else(|error| {
                vec![Err(failure.insert(error).clone()); batch.positions.len()]
            });
            for (position, outcome) in batch.positions.into_iter().zip(outcomes) {
                results[position] = outcome;
            }
        }
        results
    }

    async fn create_batch(&self, creations: Vec<Creation>) -> Result<Vec<Result<()>>> {
        type Outcomes = Vec<Result<(), (ErrorKind, String)>>;
        match self
            .call::<Outcomes>(Request::CreateAll(creations.clone()))
            .await
        {
            Ok(outcomes) => {
                let results = creations.iter().zip(outcomes).map(|(creation, outcome)| {
                    outcome.map_err(|(kind, why)| Error::new(kind, "create", &creation.name, why))
                });
                Ok(results.collect())
            }
            Err(error) if error.is_unknown_request() => {
                let mut results = vec![];
                for creation in creations {
                    match self.create_one(creation).await {
                        Err(error) if *error.kind() == ErrorKind::Unavailable => return Err(error),
                        result => results.push(result),
                    }
                }
                Ok(results)
            }
            Err(error) => Err(error),
        }
    }

    async fn create_one(&self, creation: Creation) -> Result<()> {
        let policy = creation.policy.as_ref();
        let (request, lacking) = if policy.is_some_and(|it| it.has_fixed_settings()) {
            let lacking = "kept places, leases, gangs or queues";
            (Request::CreateWithFixedSettings(creation), lacking)
        } else {
            (creation.into(), "policies")
        };
        match self.call(request).await {
            Err(error) if error.is_unknown_request() => {
                let why = format!("the server's release has no {lacking}; upgrade all servers");
                Err(Error::new(
                    ErrorKind::Invalid,
                    "create",
                    error.subject(),
                    why,
                ))
            }
            result => result,
        }
    }
}

/// The creations of one request, each with its position among all of the call.
#[derive(Default)]
struct Batch {
    positions: Vec<usize>,
    creations: Vec<Creation>,
    bytes: usize,
}

/// Adds `creation` to the last batch, or to a new one if that is full.
fn add(batches: &mut Vec<Batch>, position: usize, creation: Creation) {
    let bytes = creation.spec.get().len() + CREATION_OVERHEAD_BYTES;
    let has_room = |it: &mut Batch| {
        it.creations.len() < MAX_BATCH_CREATIONS && it.bytes + bytes <= MAX_REQUEST_BYTES
    };
    let mut batch = batches.pop_if(has_room).unwrap_or_default();
    batch.positions.push(position);
    batch.creations.push(creation);
    batch.bytes += bytes;
    batches.push(batch);
}

fn creation(name: &str, spec: &impl Spec) -> Result<Creation> {
    spec.service().map_or(Ok(()), |service| service.check())?;
    // The servers meet the same panic, and make it the work's message.
    let policy = guarded("the spec", || spec.policy()).unwrap_or_default();
    let spec = serde_json::value::to_raw_value(spec);
    let spec = spec.map_err(|e| Error::new(ErrorKind::Invalid, "create", name, e))?;
    check_spec("create", name, &spec)?;
    Ok(Creation {
        name: checked(name)?,
        spec,
        policy: (policy != Policy::new()).then(|| Box::new(policy)),
    })
}
