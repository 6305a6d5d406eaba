//! Goal: messages come out of a body whole, however it was cut, and faults are told as by grpc-go.

use std::collections::VecDeque;

use http_body::Frame;
use proptest::prelude::*;

use super::*;

/// A body that arrives in these pieces.
struct Chunks(VecDeque<Bytes>);

impl Body for Chunks {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        std::task::Poll::Ready(self.0.pop_front().map(|chunk| Ok(Frame::data(chunk))))
    }
}

fn framed(messages: &[Vec<u8>]) -> Vec<u8> {
    messages
        .iter()
        .flat_map(|message| crate::wire::framed_bytes(message).to_vec())
        .collect()
}

fn reader(bytes: &[u8], chunk_len: usize) -> Messages<Chunks> {
    let chunks = bytes
        .chunks(chunk_len)
        .map(Bytes::copy_from_slice)
        .collect();
    Messages::new(Chunks(chunks), Encoding::Identity)
}

fn now<T>(future: impl Future<Output = T>) -> T {
    futures_util::FutureExt::now_or_never(future).expect("the body never waits")
}

fn error_for(bytes: &[u8]) -> (Code, String) {
    let failure = now(reader(bytes, 7).single()).unwrap_err();
    (failure.code, failure.message.into_owned())
}

proptest! {
    #[test]
    fn messages_are_reassembled_from_any_chunking(
        messages in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..40), 0..6),
        chunk_len in 1_usize..50,
    ) {
        let mut reader = reader(&framed(&messages), chunk_len);
        for message in &messages {
            let read = now(reader.next()).unwrap().unwrap();
            prop_assert_eq!(&read[..], &message[..]);
        }
        prop_assert!(now(reader.next()).unwrap().is_none());
    }
}

#[test]
fn unary_call_discards_extra_messages() {
    let bytes = framed(&[b"one".to_vec(), b"two".to_vec()]);
    assert_eq!(&now(reader(&bytes, 5).single()).unwrap()[..], b"one");
}

#[test]
fn framing_errors_match_grpc_go() {
    assert_eq!(error_for(b""), (Code::Unknown, "EOF".to_owned()));
    assert_eq!(error_for(b"\0\0\0"), (Code::Unknown, "EOF".to_owned()));
    assert_eq!(
        error_for(b"\0\0\0\0\x09foo"),
        (Code::Unknown, "unexpected EOF".to_owned())
    );
    let flagged = "grpc: compressed flag set with identity or empty encoding";
    assert_eq!(
        error_for(b"\x01\0\0\0\0"),
        (Code::Internal, flagged.to_owned())
    );
    let odd = "grpc: received unexpected payload format 2";
    assert_eq!(error_for(b"\x02\0\0\0\0"), (Code::Internal, odd.to_owned()));
}

#[test]
fn a_message_over_the_limit_is_refused_before_it_arrives() {
    let len = (MESSAGE_BYTES_MAX as u32 + 1).to_be_bytes();
    let prefix = [&[0], &len[..]].concat();
    let text = "grpc: received message larger than max (2097153 vs. 2097152)";
    assert_eq!(error_for(&prefix), (Code::ResourceExhausted, text.to_owned()));
}

#[test]
fn nothing_is_read_after_an_error() {
    let bytes = [b"\x02\0\0\0\0".to_vec(), framed(&[b"ok".to_vec()])].concat();
    let mut reader = reader(&bytes, 64);
    assert!(now(reader.next()).is_err());
    assert!(now(reader.next()).unwrap().is_none());
}

#[test]
fn gzip_is_decompressed_up_to_the_limit() {
    let read = |len: usize, cut: usize| {
        let (plain, mut packed) = (vec![7; len], Vec::new());
        let mut encoder = flate2::read::GzEncoder::new(&plain[..], flate2::Compression::fast());
        encoder.read_to_end(&mut packed).unwrap();
        packed.truncate(packed.len() - cut);
        let mut bytes = framed(&[packed]);
        bytes[0] = 1;
        let mut reader = reader(&bytes, 7);
        reader.encoding = Encoding::Gzip;
        reader.set_limit(10_000);
        now(reader.single())
    };
    assert_eq!(read(10_000, 0).unwrap(), vec![7; 10_000]);
    let bomb = read(500_000, 0).unwrap_err();
    assert_eq!(bomb.code, Code::ResourceExhausted);
    assert!(bomb.message.ends_with("(10001 vs. 10000)"), "{bomb:?}");
    assert_eq!(read(100, 3).unwrap_err().code, Code::Internal);
}
