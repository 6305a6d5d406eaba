//! How many states go at once.

use super::*;

#[test]
fn the_one_state_that_the_home_refuses_is_found() {
    let mut batch = BatchSize(BATCH_MAX);
    let mut tries = 1;
    while !batch.refused(batch.0) {
        tries += 1;
    }
    assert_eq!(tries, 6, "by halves");
    batch.written();
    assert_eq!(batch.0, 2);
}
