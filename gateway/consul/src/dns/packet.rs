//! Requests and replies as they travel.
//!
//! Owns what is read of a request, what is refused at sight, and how a reply is cut to what its reader
//! takes. Invariants: nothing makes it panic; what is not a query gets no reply, so two servers never
//! talk to each other; a reply is never longer than its limit. It does not know what an answer means.

use std::net::IpAddr;

use hickory_proto::{
    ProtoError,
    op::{
        Edns, EmitAndCount, Message, MessageType, Metadata, OpCode, Query, ResponseCode,
        emit_message_parts,
    },
    rr::{
        Name, Record, RecordType,
        rdata::opt::{EdnsCode, EdnsOption},
    },
    serialize::binary::{BinEncodable, BinEncoder},
};

/// What a header takes.
const HEADER_BYTES: usize = 12;

/// What a reader of UDP takes who says nothing.
const UDP_PLAIN_BYTES: usize = 512;

/// The largest response over UDP. It fits the minimum IPv6 MTU, so it is never fragmented.
const UDP_EDNS_BYTES_MAX: usize = 1232;

/// What a message over TCP can be, less the room Consul leaves.
const TCP_BYTES_MAX: usize = 65_523;

/// Answers over TCP, and those of SRV.
const TCP_ANSWERS_MAX: usize = 4096;
const TCP_SRV_ANSWERS_MAX: usize = 1024;

/// Answers over UDP to a reader without EDNS, whatever the configuration says.
const UDP_PLAIN_ANSWERS_MAX: usize = 8;

/// RFC 8914's option, and its code for an answer from state that is older than it should be.
const EXTENDED_ERROR: u16 = 15;
const STALE_ANSWER: u16 = 3;

/// How a request came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// In one datagram.
    Udp,
    /// On a stream.
    Tcp,
}

/// One question.
#[derive(Debug)]
pub struct Request {
    /// The head as it came.
    pub metadata: Metadata,
    /// What is asked.
    pub query: Query,
    /// What its sender says of itself, if it does.
    pub edns: Option<Edns>,
    /// How it came.
    pub transport: Transport,
    /// How many aliases have led here: those of our own domain are looked up with the name they are of.
    pub aliases: u8,
}

/// What becomes of bytes that are no request we answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParseError {
    /// Not worth a reply: too short, or a reply itself.
    Ignore,
    /// A bare reply with this code.
    Refused(u16, OpCode, ResponseCode),
}

/// One answer and what goes with it in the additional section.
#[derive(Clone, Debug)]
pub struct Answer {
    /// The record.
    pub record: Record,
    /// Addresses of what it names, and the like.
    pub extra: Vec<Record>,
}

/// A reply, not yet cut.
#[derive(Debug)]
pub struct Reply {
    /// How it went.
    pub code: ResponseCode,
    /// Whether we answer for this domain.
    pub authoritative: bool,
    /// The answers.
    pub answers: Vec<Answer>,
    /// Further records after the answers' own.
    pub extra: Vec<Record>,
    /// The SOA of a negative answer.
    pub authority: Vec<Record>,
    /// Whether the answer depends on the client's subnet.
    pub by_subnet: bool,
    /// What is known of the answer's age, if it is older than it should be.
    pub stale: Option<String>,
    /// A name of another domain that the answer ends with, whose addresses resolvers know.
    pub alias: Option<Name>,
}

/// What of the additional section goes along: what a reader can ask for again goes first when there is
/// no room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Extra {
    All,
    Addresses,
    None,
}

impl Extra {
    fn includes(self, record: &Record) -> bool {
        match self {
            Self::All => true,
            Self::Addresses => record.record_type() != RecordType::TXT,
            Self::None => false,
        }
    }
}

/// How replies are cut.
#[derive(Clone, Copy, Debug)]
pub struct ReplyOptions {
    /// Answers over UDP to a reader without EDNS.
    pub udp_answer_limit: usize,
    /// Address records of a reply; zero for any number.
    pub a_record_limit: usize,
    /// Whether a cut reply says so.
    pub truncate: bool,
    /// Whether other domains are looked up for clients.
    pub recursion: bool,
}

impl Request {
    /// Reads a request.
    ///
    /// # Errors
    /// [`ParseError`]: what is to be done instead.
    pub fn parse(bytes: &[u8], transport: Transport) -> Result<Self, ParseError> {
        let head = bytes.get(..HEADER_BYTES).ok_or(ParseError::Ignore)?;
        let word = |at: usize| u16::from_be_bytes([head[at], head[at + 1]]);
        let id = word(0);
        if head[2] & 0x80 != 0 {
            return Err(ParseError::Ignore);
        }
        let op_code = OpCode::from_u8(head[2] >> 3 & 0x0f);
        if op_code != OpCode::Query {
            return Err(ParseError::Refused(id, op_code, ResponseCode::NotImp));
        }
        let malformed = ParseError::Refused(id, op_code, ResponseCode::FormErr);
        // One question and what EDNS and signatures need; anything else would only cost memory.
        if word(4) != 1 || word(6) != 0 || word(8) != 0 || word(10) > 2 {
            return Err(malformed);
        }
        let Message {
            metadata,
            mut queries,
            edns,
            ..
        } = Message::from_vec(bytes).map_err(|_| malformed)?;
        let query = queries.pop().ok_or(malformed)?;
        Ok(Self {
            metadata,
            query,
            edns,
            transport,
            aliases: 0,
        })
    }

    /// The same question about the name that an alias names.
    pub fn follow(&self, alias: &Name) -> Self {
        Self {
            metadata: self.metadata,
            query: Query::query(alias.clone(), self.query.query_type()),
            edns: self.edns.clone(),
            transport: self.transport,
            aliases: self.aliases + 1,
        }
    }

    /// The client's own address, if a resolver has passed on a part of it.
    pub fn subnet(&self) -> Option<IpAddr> {
        match self.edns.as_ref()?.option(EdnsCode::Subnet)? {
            EdnsOption::Subnet(subnet) => Some(subnet.addr()),
            _ => None,
        }
    }

    /// Bytes that its sender takes.
    pub(super) fn bytes_max(&self) -> usize {
        match (self.transport, &self.edns) {
            (Transport::Tcp, _) => TCP_BYTES_MAX,
            (Transport::Udp, None) => UDP_PLAIN_BYTES,
            (Transport::Udp, Some(edns)) => {
                usize::from(edns.max_payload()).clamp(UDP_PLAIN_BYTES, UDP_EDNS_BYTES_MAX)
            }
        }
    }

    fn answers_max(&self, options: ReplyOptions) -> usize {
        match (self.transport, &self.edns) {
            (Transport::Tcp, _) => match self.query.query_type() {
                RecordType::SRV => TCP_SRV_ANSWERS_MAX,
                _ => TCP_ANSWERS_MAX,
            },
            (Transport::Udp, None) => options.udp_answer_limit.min(UDP_PLAIN_ANSWERS_MAX),
            (Transport::Udp, Some(_)) => usize::MAX,
        }
    }
}

impl Reply {
    /// An answer that is still to be filled.
    pub fn new(code: ResponseCode) -> Self {
        Self {
            code,
            authoritative: true,
            answers: Vec::new(),
            extra: Vec::new(),
            authority: Vec::new(),
            by_subnet: false,
            stale: None,
            alias: None,
        }
    }

    /// Writes it as `request` can take it, instead of what is in `into`.
    pub fn write(&self, request: &Request, options: ReplyOptions, into: &mut Vec<u8>) {
        let asks_address = matches!(
            request.query.query_type(),
            RecordType::A | RecordType::AAAA | RecordType::ANY
        );
        let mut count = self.answers.len();
        if asks_address && options.a_record_limit > 0 {
            count = count.min(options.a_record_limit);
        }
        count = count.min(request.answers_max(options));
        let limit = request.bytes_max();
        if self.emit(request, options, count, Extra::All, into) <= limit {
            return;
        }
        if self.write_truncated(request, options, count, into) {
            return;
        }
        write_error(
            request.metadata.id,
            OpCode::Query,
            ResponseCode::ServFail,
            into,
        );
    }

    /// Writes what fits of the first `fits` answers: text that goes with them is left out first, then
    /// answers, and addresses that go with them if there is no room for a single answer else.
    fn write_truncated(&self, request: &Request, options: ReplyOptions, count: usize, into: &mut Vec<u8>) -> bool {
        let limit = request.bytes_max();
        for extra in [Extra::Addresses, Extra::None] {
            // The most that fit, found by halving: a length only grows with what is in it.
            let (mut low, mut high) = (0, count);
            while low < high {
                let middle = (low + high).div_ceil(2);
                match self.emit(request, options, middle, extra, into) <= limit {
                    true => low = middle,
                    false => high = middle - 1,
                }
            }
            let is_last = extra == Extra::None;
            if low > 0 || is_last {
                return self.emit(request, options, low, extra, into) <= limit;
            }
        }
        false
    }

    /// Writes the first `count` answers and what goes with them; returns the length.
    fn emit(
        &self,
        request: &Request,
        options: ReplyOptions,
        count: usize,
        extra: Extra,
        into: &mut Vec<u8>,
    ) -> usize {
        let truncated = count < self.answers.len();
        into.clear();
        let mut metadata = Metadata::response_from_request(&request.metadata);
        metadata.authoritative = self.authoritative;
        metadata.recursion_available = options.recursion;
        metadata.response_code = self.code;
        // A client that offered more room than we use gets the rest over TCP.
        let offered = request.edns.as_ref().map_or(0, Edns::max_payload);
        let capped = request.transport == Transport::Udp
            && usize::from(offered) > UDP_EDNS_BYTES_MAX
            && count != options.a_record_limit;
        // An answer of nothing would say that there is nothing.
        metadata.truncation = truncated && (options.truncate || count == 0 || capped);
        let answers = &self.answers[..count];
        let additional = if truncated { &[][..] } else { &self.extra[..] };
        let edns = self.edns(request);
        let mut encoder = BinEncoder::new(into);
        let emitted = emit_message_parts(
            &metadata,
            &mut std::iter::once(&request.query),
            &mut Section {
                records: answers.iter().map(|answer| &answer.record),
                question: request.query.name(),
            },
            &mut self.authority.iter(),
            &mut answers
                .iter()
                .flat_map(|answer| &answer.extra)
                .chain(additional)
                .filter(|record| extra.includes(record)),
            edns.as_ref(),
            None,
            &mut encoder,
        );
        match emitted {
            Ok(_) => into.len(),
            // Too long for the format itself.
            Err(_) => usize::MAX,
        }
    }

    /// The OPT of the reply: there if there is one in the request.
    fn edns(&self, request: &Request) -> Option<Edns> {
        let offered = request.edns.as_ref()?;
        let mut edns = Edns::new();
        edns.set_max_payload(offered.max_payload().min(UDP_EDNS_BYTES_MAX as u16));
        edns.set_dnssec_ok(offered.flags().dnssec_ok);
        if let Some(EdnsOption::Subnet(subnet)) = offered.option(EdnsCode::Subnet) {
            let mut subnet = *subnet;
            let scope = if self.by_subnet {
                subnet.source_prefix()
            } else {
                0
            };
            subnet.set_scope_prefix(scope);
            edns.options_mut().insert(EdnsOption::Subnet(subnet));
        }
        if let Some(stale) = &self.stale {
            let mut data = STALE_ANSWER.to_be_bytes().to_vec();
            data.extend_from_slice(stale.as_bytes());
            let options = edns.options_mut();
            options.insert(EdnsOption::Unknown(EXTENDED_ERROR, data));
        }
        Some(edns)
    }
}

/// Where the question's name begins in every reply of ours.
const QUESTION_POINTER: u16 = 0xc000 | HEADER_BYTES as u16;

/// Records that as a rule have the name that was asked for, which each says by pointing to it: the
/// encoder itself points to no more than a hundred names.
struct Section<'a, I> {
    records: I,
    question: &'a Name,
}

impl<'a, I: Iterator<Item = &'a Record>> EmitAndCount for Section<'a, I> {
    fn emit(&mut self, encoder: &mut BinEncoder<'_>) -> Result<usize, ProtoError> {
        let mut count = 0;
        for record in self.records.by_ref() {
            if record.name == *self.question {
                encoder.emit_u16(QUESTION_POINTER)?;
                record.record_type().emit(encoder)?;
                record.dns_class.emit(encoder)?;
                encoder.emit_u32(record.ttl)?;
                let place = encoder.place::<u16>()?;
                record.data.emit(encoder)?;
                let length = u16::try_from(encoder.len_since_place(&place));
                place.replace(
                    encoder,
                    length.map_err(|_| ProtoError::Message("too long"))?,
                )?;
            } else {
                record.emit(encoder)?;
            }
            count += 1;
        }
        Ok(count)
    }
}

/// A response to `packet` with its question and no records. `NoError` sets the TC bit, which makes the
/// client retry over TCP.
pub(super) fn without_records(packet: &[u8], code: ResponseCode) -> Option<Vec<u8>> {
    let request = Request::parse(packet, Transport::Udp).ok()?;
    let mut message = Message::query();
    message.metadata = Metadata::response_from_request(&request.metadata);
    message.metadata.response_code = code;
    message.metadata.truncation = code == ResponseCode::NoError;
    // Stub resolvers take an empty response without this bit for a referral.
    message.metadata.recursion_available = true;
    message.edns = Reply::new(code).edns(&request);
    message.add_query(request.query);
    message.to_vec().ok()
}

/// Writes a reply that is nothing but a code.
pub fn write_error(id: u16, op_code: OpCode, code: ResponseCode, into: &mut Vec<u8>) {
    into.clear();
    let mut metadata = Metadata::new(id, MessageType::Response, op_code);
    metadata.response_code = code;
    let none = || std::iter::empty::<&Record>();
    let mut encoder = BinEncoder::new(into);
    let emitted = emit_message_parts(
        &metadata,
        &mut std::iter::empty::<&Query>(),
        &mut none(),
        &mut none(),
        &mut none(),
        None,
        None,
        &mut encoder,
    );
    if emitted.is_err() {
        into.clear();
    }
}

#[cfg(test)]
mod tests;
