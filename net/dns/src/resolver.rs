//! The route of a query: the zone, then the cache, then the upstreams.

use crate::{
    Zone,
    forward::{Forwarder, Question},
    message::{Answer, Request, Transport},
};
use hickory_proto::{
    op::ResponseCode,
    rr::{RData, Record, RecordType},
};
use std::sync::Arc;

const MAX_CNAME_CHAIN: usize = 8;

#[derive(Debug)]
pub(crate) struct Resolver {
    pub(crate) zone: Zone,
    pub(crate) forwarder: Arc<Forwarder>,
}

pub(crate) enum Outcome {
    Ignore,
    Respond(Vec<u8>),
    /// A response that is the same for every id, until the zone's serial number changes.
    Stable(Vec<u8>),
    Forward(Box<Pending>),
}

/// A query that needs an upstream.
pub(crate) struct Pending {
    request: Request,
    /// The zone's CNAME records that lead to `question`.
    aliases: Vec<Record>,
    question: Question,
}

impl Resolver {
    /// Resolves a query as far as possible without waiting for an upstream.
    pub(crate) fn handle(&self, packet: &[u8], transport: Transport) -> Outcome {
        let request = match Request::decode(packet, transport) {
            Ok(request) => request,
            Err(response) => return response.map_or(Outcome::Ignore, Outcome::Respond),
        };
        let kind = request.query.query_type;
        let follow = !matches!(kind, RecordType::CNAME | RecordType::ANY);
        let mut name = request.query.name.clone();
        let mut aliases = vec![];
        while let Some(mut answer) = self.zone.lookup(&name, kind, request.metadata.id.into()) {
            match answer.answers.first().map(|record| &record.data) {
                Some(RData::CNAME(target)) if follow => name = target.0.clone(),
                // Several addresses are rotated by the id, and SERVFAIL ends with the first sync.
                _ if answer.answers.len() > 1 || answer.code == ResponseCode::ServFail => {
                    return Outcome::Respond(request.respond(&after(aliases, answer)));
                }
                _ => return Outcome::Stable(request.respond(&after(aliases, answer))),
            }
            aliases.append(&mut answer.answers);
            if aliases.len() > MAX_CNAME_CHAIN {
                return Outcome::Respond(request.respond(&Answer::error(ResponseCode::ServFail)));
            }
        }
        let question = Question {
            name: name.to_lowercase(),
            kind,
            dnssec_ok: request.dnssec_ok,
            checking_disabled: request.metadata.checking_disabled,
        };
        match self.forwarder.cached(&question) {
            Some(answer) => Outcome::Respond(request.respond(&after(aliases, answer))),
            None => Outcome::Forward(Box::new(Pending {
                request,
                aliases,
                question,
            })),
        }
    }

    /// Asks the upstreams and returns the response for the client.
    pub(crate) async fn forward(&self, pending: Box<Pending>) -> Vec<u8> {
        let answer = self.forwarder.lookup(pending.question).await;
        pending.request.respond(&after(pending.aliases, answer))
    }
}

impl Pending {
    /// Returns the response for a query that exceeds the forwarding limits.
    pub(crate) fn reject(&self) -> Vec<u8> {
        self.request.respond(&Answer::error(ResponseCode::ServFail))
    }
}

/// Puts the CNAME records that led to an answer in front of it. The response code is that of the
/// last name in the chain (RFC 6604).
fn after(mut aliases: Vec<Record>, mut answer: Answer) -> Answer {
    if !aliases.is_empty() {
        aliases.append(&mut answer.answers);
        answer.answers = aliases;
        answer.authoritative = true;
        answer.authentic = false;
    }
    answer
}
