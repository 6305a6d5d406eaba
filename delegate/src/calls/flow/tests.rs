//! Goal: credit is neither lost nor made.

use super::*;

#[test]
fn read_bytes_return_as_credit() {
    let (sender, receiver) = (FlowControl::new(), FlowControl::new());
    let mut random = fastrand::Rng::with_seed(5);
    let mut in_flight = std::collections::VecDeque::new();
    let mut delivered = 0_u64;
    for _ in 0..100_000 {
        if sender.may_send() && random.bool() {
            let len = random.usize(..200_000);
            sender.on_sent(len);
            receiver.on_received(len)
                .expect("an honest sender keeps to its credit");
            in_flight.push_back(len);
        } else if let Some(len) = in_flight.pop_front() {
            receiver.on_read(len);
            delivered += 1;
        }
        if let Some(credit) = receiver.take_credit() {
            sender.add_credit(credit);
        }
        assert!(
            sender.may_send() || !in_flight.is_empty(),
            "it has come to a halt"
        );
    }
    assert!(delivered > 10_000);
}

#[test]
fn sender_that_exceeds_its_credit_is_detected() {
    let flow = FlowControl::new();
    let sends = (0..).take_while(|_| flow.on_received(1 << 10).is_ok()).count();
    assert!(sends <= 1_024);
    let empty = FlowControl::new();
    let sends = (0..).take_while(|_| empty.on_received(0).is_ok()).count();
    assert!(sends <= 20_000, "empty messages are bounded too");
}

#[test]
fn excess_credit_does_not_raise_the_limit() {
    let flow = FlowControl::new();
    for credit in [1, u64::MAX, i64::MAX as u64] {
        flow.add_credit(credit);
    }
    flow.on_sent(CREDIT_BYTES as usize);
    assert!(!flow.may_send());
}
