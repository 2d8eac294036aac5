//! Queries from clients and responses to them, on the wire.

use hickory_proto::{
    ProtoError,
    op::{Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode},
    rr::{DNSClass, Name, Record, RecordType},
    serialize::binary::{BinDecodable, BinEncodable, BinEncoder},
};

pub(crate) const MAX_QUERY_BYTES: usize = 4096;
/// The largest UDP payload that no common path fragments.
pub(crate) const MAX_UDP_BYTES: u16 = 1232;
const HEADER_BYTES: usize = 12;
const OPT_BYTES: usize = 11;
/// A compression pointer to the question's name, which always follows the header.
const QUESTION_POINTER: u16 = 0xC000 | HEADER_BYTES as u16;

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    Tcp,
}

/// The content of a response, independent of the client and the transport.
#[derive(Clone, Debug, Default)]
pub(crate) struct Answer {
    pub(crate) code: ResponseCode,
    pub(crate) authoritative: bool,
    pub(crate) authentic: bool,
    pub(crate) answers: Vec<Record>,
    pub(crate) authorities: Vec<Record>,
    pub(crate) additionals: Vec<Record>,
}

impl Answer {
    pub(crate) fn error(code: ResponseCode) -> Self {
        Self {
            code,
            ..Self::default()
        }
    }
}

/// A query from a client.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) metadata: Metadata,
    pub(crate) query: Query,
    pub(crate) dnssec_ok: bool,
    edns: bool,
    max_response_bytes: usize,
}

impl Request {
    /// Decodes a packet. The error is the response to send, if the packet gets one.
    pub(crate) fn decode(packet: &[u8], transport: Transport) -> Result<Self, Option<Vec<u8>>> {
        let header = Header::from_bytes(packet).map_err(|_| None)?;
        // Responding to a response would let two servers bounce a packet forever.
        if header.metadata.message_type != MessageType::Query {
            return Err(None);
        }
        if header.metadata.op_code != OpCode::Query {
            return Err(Some(header_only(packet, ResponseCode::NotImp)));
        }
        let malformed = || Some(header_only(packet, ResponseCode::FormErr));
        if header.counts.queries != 1 || packet.len() > MAX_QUERY_BYTES {
            return Err(malformed());
        }
        let mut message = Message::from_vec(packet).map_err(|_| malformed())?;
        let edns = message.edns.as_ref();
        let request = Self {
            metadata: header.metadata,
            dnssec_ok: edns.is_some_and(|edns| edns.flags().dnssec_ok),
            edns: edns.is_some(),
            max_response_bytes: usize::from(match transport {
                Transport::Udp => message.max_payload().min(MAX_UDP_BYTES),
                Transport::Tcp => u16::MAX,
            }),
            query: message.queries.pop().ok_or_else(malformed)?,
        };
        let transfer = matches!(
            request.query.query_type,
            RecordType::AXFR | RecordType::IXFR
        );
        let rejection = if message.version() != 0 {
            ResponseCode::BADVERS
        } else if transfer || request.query.query_class != DNSClass::IN {
            ResponseCode::Refused
        } else {
            return Ok(request);
        };
        Err(Some(request.respond(&Answer::error(rejection))))
    }

    /// Encodes a response that fits the client's limit.
    ///
    /// A truncated response keeps the records that fit, for clients that cannot retry over TCP.
    /// Additional records are dropped without setting TC (RFC 2181, section 9).
    pub(crate) fn respond(&self, answer: &Answer) -> Vec<u8> {
        let limit = self.max_response_bytes - if self.edns { OPT_BYTES } else { 0 };
        let mut packet = Vec::with_capacity(512);
        let mut encoder = BinEncoder::new(&mut packet);
        let started = encoder
            .emit_vec(&[0; HEADER_BYTES])
            .and_then(|()| self.query.emit(&mut encoder));
        debug_assert!(started.is_ok(), "a decoded question can be encoded");

        let mut end = encoder.offset();
        let mut counts = [1, 0, 0, 0];
        let mut truncated = false;
        let sections = [&answer.answers, &answer.authorities, &answer.additionals];
        'sections: for (section, records) in (1..).zip(sections) {
            let start = end;
            for record in records {
                let emitted = emit_record(record, &self.query.name, &mut encoder);
                if emitted.is_err() || encoder.offset() > limit {
                    if section == 3 {
                        (end, counts[section]) = (start, 0);
                    } else {
                        truncated = true;
                    }
                    break 'sections;
                }
                end = encoder.offset();
                counts[section] += 1;
            }
        }
        packet.truncate(end);

        if self.edns {
            let [size_high, size_low] = MAX_UDP_BYTES.to_be_bytes();
            let code = answer.code.high();
            let flags = u8::from(self.dnssec_ok) << 7;
            packet.extend([0, 0, 41, size_high, size_low, code, 0, flags, 0, 0, 0]);
            counts[3] += 1;
        }
        let asked = &self.metadata;
        let authentic = answer.authentic && (self.dnssec_ok || asked.authentic_data);
        packet[..2].copy_from_slice(&asked.id.to_be_bytes());
        packet[2] = 0x80
            | u8::from(answer.authoritative) << 2
            | u8::from(truncated) << 1
            | u8::from(asked.recursion_desired);
        packet[3] = 0x80
            | u8::from(authentic) << 5
            | u8::from(asked.checking_disabled) << 4
            | answer.code.low();
        for (place, count) in packet[4..HEADER_BYTES].chunks_mut(2).zip(counts) {
            place.copy_from_slice(&u16::to_be_bytes(count));
        }
        packet
    }
}

/// hickory stops compressing after 120 names, which would cut the records that fit a TCP response
/// to a third. A record that the question owns needs no search for its pointer either.
fn emit_record(record: &Record, question: &Name, to: &mut BinEncoder) -> Result<(), ProtoError> {
    if record.name != *question || question.is_root() {
        return record.emit(to);
    }
    to.emit_u16(QUESTION_POINTER)?;
    record.record_type().emit(to)?;
    record.dns_class.emit(to)?;
    to.emit_u32(record.ttl)?;
    let length = to.place::<u16>()?;
    record.data.emit(to)?;
    let bytes = to.len_since_place(&length) as u16;
    length.replace(to, bytes)
}

/// Returns an error response that repeats only the id, the opcode and RD of `query`.
fn header_only(query: &[u8], code: ResponseCode) -> Vec<u8> {
    let mut packet = vec![0; HEADER_BYTES];
    packet[..2].copy_from_slice(&query[..2]);
    packet[2] = 0x80 | (query[2] & 0x79);
    packet[3] = 0x80 | code.low();
    packet
}
