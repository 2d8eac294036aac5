//! Upstream responses, kept for their TTL.

use super::{Question, exchange::Response};
use crate::message::Answer;
use hickory_proto::{
    op::{Message, ResponseCode},
    rr::{RData, RecordType},
};
use luthier_env::MonotonicTime;
use std::{collections::BTreeMap, time::Duration};

const MAX_BYTES: usize = 4 << 20;
/// An estimate of an entry's keys and tree nodes.
const ENTRY_OVERHEAD_BYTES: usize = 512;
const MAX_TTL_SECONDS: u32 = 3600;
const MAX_NEGATIVE_TTL_SECONDS: u32 = 30;

#[derive(Debug, Default)]
pub(super) struct Cache {
    entries: BTreeMap<Question, Entry>,
    /// By sequence number, for eviction.
    order: BTreeMap<u64, Question>,
    next_sequence: u64,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    /// Kept encoded, which is a tenth of the size and makes the bound exact.
    packet: Vec<u8>,
    received: MonotonicTime,
    expires: MonotonicTime,
    sequence: u64,
}

impl Cache {
    /// Returns an answer whose TTLs are reduced by its age.
    pub(super) fn get(&self, question: &Question, now: MonotonicTime) -> Option<Answer> {
        let entry = self.entries.get(question).filter(|e| now < e.expires)?;
        let message = Message::from_vec(&entry.packet).ok()?;
        let age = (now - entry.received).as_secs() as u32;
        Some(answer(question, message, age).0)
    }

    /// Stores a response if it may be cached, and returns its answer.
    pub(super) fn insert(
        &mut self,
        question: &Question,
        response: Response,
        now: MonotonicTime,
    ) -> Answer {
        let (answer, ttl) = answer(question, response.message, 0);
        self.remove(question);
        if ttl == 0 {
            return answer;
        }
        let entry = Entry {
            packet: response.packet,
            received: now,
            expires: now + Duration::from_secs(ttl.into()),
            sequence: self.next_sequence,
        };
        self.next_sequence += 1;
        self.bytes += entry.packet.len() + ENTRY_OVERHEAD_BYTES;
        self.order.insert(entry.sequence, question.clone());
        self.entries.insert(question.clone(), entry);
        while self.bytes > MAX_BYTES
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.remove(&oldest);
        }
        answer
    }

    fn remove(&mut self, question: &Question) {
        if let Some(entry) = self.entries.remove(question) {
            self.order.remove(&entry.sequence);
            self.bytes -= entry.packet.len() + ENTRY_OVERHEAD_BYTES;
        }
    }
}

/// Returns a response's answer at `age` seconds, and for how many more seconds it may be cached.
fn answer(question: &Question, message: Message, age: u32) -> (Answer, u32) {
    let mut answer = Answer {
        code: message.metadata.response_code,
        authoritative: false,
        authentic: message.metadata.authentic_data,
        answers: message.answers,
        authorities: message.authorities,
        additionals: message.additionals,
    };
    let asked = |kind| kind == question.kind || question.kind == RecordType::ANY;
    let negative = answer.code == ResponseCode::NXDomain
        || !answer.answers.iter().any(|r| asked(r.record_type()));
    // RFC 2308, section 5: only an SOA gives a negative answer a lifetime.
    let mut cacheable = !negative;
    let max_ttl = question.route.max_ttl_seconds.unwrap_or(u32::MAX);
    let max_ttl = max_ttl.min(MAX_TTL_SECONDS);
    let mut lifetime = max_ttl;
    let sections = [
        (&mut answer.answers, false),
        (&mut answer.authorities, negative),
        (&mut answer.additionals, false),
    ];
    for (records, proves_absence) in sections {
        for record in records {
            // RFC 2181, section 8: a TTL with its top bit set counts as zero.
            let mut ttl = if record.ttl >> 31 == 0 { record.ttl } else { 0 };
            if let (RData::SOA(soa), true) = (&record.data, proves_absence) {
                ttl = ttl.min(soa.minimum).min(MAX_NEGATIVE_TTL_SECONDS);
                cacheable = true;
            }
            record.ttl = ttl.min(max_ttl).saturating_sub(age);
            lifetime = lifetime.min(record.ttl);
        }
    }
    (answer, if cacheable { lifetime } else { 0 })
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_proto::{
        op::OpCode,
        rr::{Name, Record, rdata::SOA},
    };
    use std::net::IpAddr;

    fn question(name: &str) -> Question {
        Question {
            name: Name::from_ascii(name).unwrap(),
            kind: RecordType::A,
            dnssec_ok: false,
            checking_disabled: false,
            route: Default::default(),
        }
    }

    /// A response with an A record for each of `ttls`, and an SOA with `(ttl, minimum)`.
    fn response(ttls: &[u32], soa: Option<(u32, u32)>) -> Response {
        let mut message = Message::response(1, OpCode::Query);
        for ttl in ttls {
            let data = RData::from(IpAddr::from([192, 0, 2, 1]));
            message.add_answer(Record::from_rdata(Name::root(), *ttl, data));
        }
        if let Some((ttl, minimum)) = soa {
            let soa = SOA::new(Name::root(), Name::root(), 1, 1, 1, 1, minimum);
            message.add_authority(Record::from_rdata(Name::root(), ttl, RData::SOA(soa)));
        }
        let packet = message.to_vec().unwrap();
        Response { message, packet }
    }

    fn at(seconds: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_secs(seconds))
    }

    #[test]
    fn entry_lives_for_its_shortest_ttl() {
        let cases: [(&[u32], _, u64); 9] = [
            (&[60, 20], None, 20),
            (&[86_400], None, 3600),
            (&[0], None, 0),
            (&[1 << 31], None, 0),
            (&[60], Some((100, 1)), 60),
            (&[], None, 0),
            (&[], Some((20, 10)), 10),
            (&[], Some((7, 10)), 7),
            (&[], Some((900, 900)), 30),
        ];
        for (ttls, soa, lifetime) in cases {
            let mut cache = Cache::default();
            let asked = question("a.test.");
            cache.insert(&asked, response(ttls, soa), at(0));
            let expiry = (0..).find(|s| cache.get(&asked, at(*s)).is_none());
            assert_eq!(expiry, Some(lifetime), "{ttls:?} {soa:?}");
        }
    }

    #[test]
    fn ttls_count_down_while_cached() {
        let mut cache = Cache::default();
        let asked = question("a.test.");
        cache.insert(&asked, response(&[60, 20], None), at(100));
        let answers = cache.get(&asked, at(115)).unwrap().answers;
        assert_eq!([answers[0].ttl, answers[1].ttl], [45, 5]);
    }

    #[test]
    fn full_cache_evicts_the_oldest_entry() {
        let mut cache = Cache::default();
        let name = |n: usize| question(&format!("n{n}.test."));
        for n in 0..100 {
            let mut large = response(&[60], None);
            large.packet.resize(60_000, 0);
            cache.insert(&name(n), large, at(0));
        }
        assert!(cache.bytes <= MAX_BYTES);
        assert_eq!((cache.entries.len(), cache.order.len()), (69, 69));
        assert!(cache.get(&name(30), at(1)).is_none());
        assert!(cache.get(&name(31), at(1)).is_some());
    }
}
