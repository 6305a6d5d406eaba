//! Goal: records keep every lease and key, and stay within their bounds.

use super::*;
use crate::reserved::PROMOTION;

fn keys(n: usize, bytes: usize) -> Vec<Vec<u8>> {
    (0..n)
        .map(|i| {
            let mut key = (i as u64).to_be_bytes().to_vec();
            key.resize(bytes.max(8), 0xff);
            key
        })
        .collect()
}

fn filled(leases: Vec<(i64, Vec<Vec<u8>>)>) -> Vec<Record> {
    let mut filling = Filling::default();
    let mut records = Vec::new();
    for (id, keys) in leases {
        records.extend(filling.take((LeaseId::new(id), 10, None), keys));
    }
    records.extend(filling.finish());
    records
}

#[test]
fn a_lease_of_many_keys_goes_on_in_the_next_record() {
    let records = filled(vec![(1, keys(3, 20)), (2, keys(10_000, 20)), (3, vec![])]);
    assert!(records.len() >= 3, "{}", records.len());
    let mut seen = Vec::new();
    for record in &records {
        let in_it: usize = record.leases.iter().map(|lease| lease.keys.len()).sum();
        assert!(in_it <= RECORD_KEYS_MAX);
        for lease in record.leases.iter().filter(|lease| lease.id.get() == 2) {
            seen.extend(lease.keys.clone());
        }
    }
    assert_eq!(seen, keys(10_000, 20));
    let last = &records[records.len() - 1].leases;
    assert_eq!(last[last.len() - 1].id, LeaseId::new(3));
}

#[test]
fn long_keys_fill_a_record_by_their_bytes() {
    for record in filled(vec![(1, keys(400, 10_000))]) {
        assert!(encode(&record).len() < RECORD_BYTES_MAX / 2);
        assert!(record.leases[0].keys.len() * 20_000 < RECORD_BYTES_MAX);
    }
}

#[test]
fn a_record_is_read_as_it_was_written() {
    let records = filled(vec![(i64::MAX, keys(2, 9)), (-1, vec![])]);
    let bytes = encode(&records[0]);
    let read: Record = decode(&bytes).unwrap();
    assert_eq!(read, records[0]);
    let text = String::from_utf8(bytes).unwrap();
    assert!(text.contains("\"id\":\"7fffffffffffffff\""), "{text}");
}

#[test]
fn numbers_are_in_the_order_of_their_keys() {
    let key = |number| key(PROMOTION, number);
    assert_eq!(number(PROMOTION, &key(12)).unwrap(), 12);
    assert!(key(99) < key(100));
    assert!(all(PROMOTION).contains(&key(0)) && !all(PROMOTION).contains(PROMOTION));
    assert_eq!(number(PROMOTION, b"meridian/v1/mirror/promotion/x"), None);
}

#[test]
fn nothing_to_write_down_is_no_record() {
    assert_eq!(filled(vec![]), []);
}

#[test]
fn records_that_etcd_would_refuse_are_rejected() {
    for lease in [
        r#"{"id":"0","ttl":5,"keys":[]}"#,
        r#"{"id":"1","ttl":9000000001,"keys":[]}"#,
        r#"{"id":"1","ttl":5,"keys":[""]}"#,
        r#"{"id":"1","ttl":5,"keys":["YQ==","YQ=="]}"#,
    ] {
        let record = format!(r#"{{"leases":[{lease}]}}"#);
        assert_eq!(decode(record.as_bytes()), None, "{record}");
    }
}
