//! Revisions that write a key twice, in the two ways that etcd takes.

use meridian_keyspace::{LeaseId, Revision, record::Fields};

use super::*;

fn put(key: &str) -> Record {
    Record::new(Fields {
        key: key.as_bytes(),
        value: b"v",
        create_revision: Revision::new(5),
        mod_revision: Revision::new(5),
        version: 1,
        lease: LeaseId::NONE,
    })
}

fn delete(key: &str) -> Record {
    Record::tombstone(key.as_bytes(), Revision::new(5))
}

/// `+key` for a put, `-key` for a delete, `-key..` for one without bound.
fn told(records: &[Record]) -> String {
    let ops = ops(records).into_iter().map(|op| {
        let key = op.key().escape_ascii().to_string();
        match op {
            WriteOp::Put { .. } => format!("+{key}"),
            WriteOp::Delete { .. } => format!("-{key}"),
            WriteOp::DeleteRange { end, .. } => {
                assert_eq!(end, UNBOUNDED);
                format!("-{key}..")
            }
        }
    });
    ops.collect::<Vec<_>>().join(" ")
}

#[test]
fn a_key_that_is_put_and_deleted_is_written_so() {
    let records = [put("a"), put("b"), delete("a")];
    assert!(writes_again(&records));
    assert_eq!(told(&records), "+a +b -a");
    assert_eq!(emptied_from(&records), None);
}

#[test]
fn a_key_that_is_put_after_its_delete_was_deleted_with_all_behind_it() {
    let records = [delete("a"), delete("b"), delete("c"), put("d"), put("b")];
    assert_eq!(told(&records), "-a -b.. +d +b");
    assert_eq!(emptied_from(&records), Some(b"b".as_slice()));
}

#[test]
fn what_another_operation_deletes_is_not_part_of_the_range() {
    let records = [delete("c"), delete("d"), delete("a"), put("c"), delete("c")];
    assert_eq!(told(&records), "-c.. -a +c -c");
}

#[test]
fn revisions_that_write_each_key_once_are_none_of_these() {
    assert!(!writes_again(&[put("a")]));
    assert!(!writes_again(&[put("a"), delete("b")]));
    assert_eq!(emptied_from(&[delete("a"), put("b")]), None);
}
