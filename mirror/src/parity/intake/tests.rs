//! What is let through of a batch.

use super::*;

fn batch(revisions: &[i64]) -> Vec<Commit> {
    let commit = |revision: &i64| Commit {
        revision: Revision::new(*revision),
        records: Vec::new(),
    };
    revisions.iter().map(commit).collect()
}

fn told(continuity: &mut Continuity, revisions: &[i64]) -> Result<Vec<i64>, LogError> {
    let new = unseen(continuity, batch(revisions))?;
    Ok(new.iter().map(|commit| commit.revision.get()).collect())
}

#[test]
fn what_a_log_repeats_is_dropped_and_what_it_skips_is_an_error() {
    let mut continuity = Continuity::at(Revision::new(7300));
    assert_eq!(told(&mut continuity, &[7301, 7302]).unwrap(), [7301, 7302]);
    assert_eq!(told(&mut continuity, &[7302]).unwrap(), [0; 0]);
    assert_eq!(told(&mut continuity, &[7302, 7303]).unwrap(), [7303]);
    assert!(told(&mut continuity, &[7305]).is_err());
}
