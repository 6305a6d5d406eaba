//! Unit tests, and a property test: every reader can decode every revision after its cursor.

use meridian_keyspace::Commit;
use proptest::prelude::*;

use super::*;
use crate::{
    Decoder, Encoder, EncoderConfig,
    sample::{commit, commits, config, encoder, group, rev},
};

const LARGE_LIMIT: usize = 1 << 20;

fn at(revision: i64) -> Position {
    Position {
        epoch: Epoch::ZERO,
        revision: rev(revision),
    }
}

fn window_at(revision: i64) -> Window {
    let mut window = Window::new(LARGE_LIMIT);
    window.reset_to(at(revision));
    window
}

fn push_all(window: &mut Window, batches: &[Batch]) {
    for batch in batches {
        assert_eq!(window.push(batch.clone()), Ok(PushOutcome::Stored));
    }
}

fn read(window: &Window, cursor: &mut Cursor) -> Vec<Batch> {
    let mut batches = Vec::new();
    window.read(cursor, usize::MAX, &mut batches).unwrap();
    batches
}

fn read_from(window: &Window, from: i64) -> Vec<Batch> {
    read(window, &mut window.seek(rev(from), None).unwrap())
}

#[test]
fn unpositioned_window_rejects_push_and_seek() {
    let mut window = Window::new(LARGE_LIMIT);
    let start = group(1, 1..=1, 1).remove(0);
    assert_eq!(window.push(start), Err(PushError::Unpositioned));
    assert_eq!(window.seek(rev(1), None), Err(SeekError::Unpositioned));
    assert_eq!(
        (window.position(), window.first(), window.tail()),
        (None, None, None)
    );
}

#[test]
fn gap_is_rejected() {
    let mut window = window_at(4);
    let wrong = group(1, 6..=6, 1).remove(0);
    let expected = rev(5);
    let first = rev(6);
    assert_eq!(window.push(wrong), Err(PushError::Gap { expected, first }));
    assert_eq!(window.position(), Some(at(4)));
}

fn of_epoch(epoch: u64, id: u64, revisions: std::ops::RangeInclusive<i64>) -> Batch {
    let config = EncoderConfig {
        epoch: Epoch::new(epoch),
        ..config(Codec::Continuous)
    };
    let commits: Vec<Commit> = revisions.map(commit).collect();
    Encoder::new(config, GroupId::new(id)).encode(&commits)
}

#[test]
fn new_epoch_continues_a_position_before_its_base() {
    let mut window = Window::new(LARGE_LIMIT);
    window.reset_to(Position {
        epoch: Epoch::new(1),
        revision: rev(4),
    });
    window.add_epoch(EpochStart {
        epoch: Epoch::new(2),
        base: rev(7),
        parent: Epoch::new(1),
    });
    push_all(&mut window, &[of_epoch(1, 1, 5..=5), of_epoch(2, 2, 6..=6)]);
    assert_eq!(window.position().unwrap().epoch, Epoch::new(2));
    // The former epoch is valid up to the base.
    let found = Epoch::new(1);
    let now = Epoch::new(2);
    let over = window.push(of_epoch(1, 3, 7..=7));
    assert_eq!(over, Err(PushError::OlderEpoch { found, now }));
    assert!(window.push(of_epoch(1, 3, 6..=6)).is_ok());
    push_all(&mut window, &[of_epoch(2, 4, 7..=8)]);
    assert_eq!(read_from(&window, 7).len(), 1);
}

#[test]
fn new_epoch_is_rejected_after_its_base() {
    let mut window = Window::new(LARGE_LIMIT);
    let at = Position {
        epoch: Epoch::new(1),
        revision: rev(7),
    };
    window.reset_to(at);
    window.add_epoch(EpochStart {
        epoch: Epoch::new(2),
        base: rev(7),
        parent: Epoch::new(1),
    });
    let found = Epoch::new(2);
    let now = Epoch::new(1);
    let newer = window.push(of_epoch(2, 2, 8..=8));
    assert_eq!(newer, Err(PushError::NewerEpoch { found, now }));
    assert_eq!(window.begin_epoch(found), Err(rev(7)));
    assert_eq!(window.position(), Some(at));
}

#[test]
fn epochs_are_never_mixed() {
    let mut window = Window::new(LARGE_LIMIT);
    let now = Epoch::new(5);
    window.reset_to(Position {
        epoch: now,
        revision: rev(1),
    });
    for number in [4, 6] {
        let found = Epoch::new(number);
        let mut encoder = Encoder::new(EncoderConfig::new(found), GroupId::new(1));
        let error = match number {
            4 => PushError::OlderEpoch { found, now },
            _ => PushError::NewerEpoch { found, now },
        };
        assert_eq!(window.push(encoder.encode(&commits(2..=2))), Err(error));
    }
}

#[test]
fn duplicates_are_dropped() {
    let batches = group(1, 5..=9, 1);
    let mut window = window_at(4);
    push_all(&mut window, &batches[..3]);
    for batch in &batches[..3] {
        assert_eq!(window.push(batch.clone()), Ok(PushOutcome::Duplicate));
    }
    push_all(&mut window, &batches[3..]);
    assert_eq!(window.position(), Some(at(9)));
    assert_eq!(window.tail(), Some((GroupId::new(1), 5)));
}

#[test]
fn a_batch_of_another_group_never_continues_this_one() {
    let ours = group(1, 5..=9, 1);
    let theirs = group(2, 5..=9, 1);
    let mut window = window_at(4);
    push_all(&mut window, &ours[..2]);
    // The expected revision, but from another compression context.
    assert_eq!(
        window.push(theirs[2].clone()),
        Err(PushError::MissingContext)
    );
    assert_eq!(window.push(theirs[1].clone()), Ok(PushOutcome::Duplicate));
    push_all(&mut window, &ours[2..]);
}

#[test]
fn a_group_that_began_earlier_is_kept_as_context() {
    let batches = group(1, 1..=12, 1);
    let mut window = window_at(10);
    assert_eq!(window.push(batches[1].clone()), Ok(PushOutcome::Duplicate));
    push_all(&mut window, &batches[..10]);
    assert_eq!(window.position(), Some(at(10)));
    push_all(&mut window, &batches[10..]);
    assert_eq!(window.position(), Some(at(12)));
    assert_eq!(read_from(&window, 11), batches);
    assert_eq!(window.first(), Some(rev(1)));
}

#[test]
fn a_missing_batch_of_context_is_not_aligned() {
    let batches = group(1, 1..=12, 1);
    let mut window = window_at(10);
    push_all(&mut window, &batches[..3]);
    assert_eq!(
        window.push(batches[5].clone()),
        Err(PushError::MissingContext)
    );
    push_all(&mut window, &batches[3..]);
}

#[test]
fn abandoned_group_is_evicted() {
    let mut window = window_at(79);
    push_all(&mut window, &group(1, 80..=100, 3));
    push_all(&mut window, &group(2, 60..=70, 3));
    // Group 2 ends at 70 and group 3 starts at 95, so keeping group 2 would leave a gap.
    let mut inside = window.seek(rev(65), None).unwrap();
    let mut before = window.seek(rev(85), None).unwrap();
    read(&window, &mut inside);
    push_all(&mut window, &group(3, 95..=103, 3));
    assert_eq!(
        window.read(&mut inside, 1, &mut Vec::new()),
        Err(CursorEvicted)
    );
    let first = rev(80);
    assert_eq!(window.seek(rev(65), None), Err(SeekError::Before { first }));
    assert_eq!(read(&window, &mut before).last().unwrap().last(), rev(103));
}

#[test]
fn seek_prefers_the_newest_group() {
    let mut window = window_at(0);
    let first = group(1, 1..=20, 2);
    let second = group(2, 11..=30, 2);
    push_all(&mut window, &first);
    push_all(&mut window, &second);
    assert_eq!(read_from(&window, 10)[0], first[0]);
    assert_eq!(read_from(&window, 11), second);
    assert_eq!(read_from(&window, 31), second);
    assert_eq!(
        window.seek(rev(32), None),
        Err(SeekError::Ahead { expected: rev(31) })
    );
}

#[test]
fn while_a_newer_group_catches_up_the_older_one_is_read() {
    let mut window = window_at(0);
    let older = group(1, 5..=20, 2);
    let newer = group(2, 1..=30, 2);
    push_all(&mut window, &group(7, 1..=4, 4));
    push_all(&mut window, &older);
    push_all(&mut window, &newer[..3]);
    let batches = read_from(&window, 15);
    assert_eq!(batches[..8], older);
    assert_eq!(batches[8..], newer[..3]);
    // The next revision will arrive in the newer group.
    assert_eq!(read_from(&window, 21), newer[..3]);
}

#[test]
fn resume_skips_received_batches() {
    let batches = group(9, 1..=8, 1);
    let mut window = window_at(0);
    push_all(&mut window, &batches);
    let resumed = |from, count| {
        let have = Some((GroupId::new(9), count));
        read(&window, &mut window.seek(rev(from), have).unwrap())
    };
    assert_eq!(resumed(6, 5), batches[5..]);
    assert_eq!(resumed(9, 8), []);
    // An inconsistent or unknown tail falls back to the start of the group.
    assert_eq!(resumed(6, 9), batches);
    assert_eq!(resumed(3, 5), batches);
    assert_eq!(resumed(5, 5), batches);
    assert_eq!(resumed(6, 0), batches);
    let have = Some((GroupId::new(10), 5));
    assert_eq!(
        read(&window, &mut window.seek(rev(6), have).unwrap()),
        batches
    );
}

#[test]
fn stateless_codec_resends_nothing_to_a_current_reader() {
    let mut encoder = encoder(Codec::Zstd, 1);
    let mut window = window_at(0);
    push_all(&mut window, &[encoder.encode(&commits(1..=4))]);
    let mut cursor = window.seek(rev(5), None).unwrap();
    assert_eq!(read(&window, &mut cursor), []);
    let overlapping = encoder.encode(&commits(3..=6));
    push_all(&mut window, std::slice::from_ref(&overlapping));
    assert_eq!(window.push(overlapping.clone()), Ok(PushOutcome::Duplicate));
    assert_eq!(read(&window, &mut cursor), [overlapping]);
    assert_eq!(window.position(), Some(at(6)));
}

#[test]
fn empty_window_seeks_only_to_the_next_revision() {
    let mut window = window_at(4);
    let mut cursor = window.seek(rev(5), None).unwrap();
    assert_eq!(
        window.seek(rev(4), None),
        Err(SeekError::Before { first: rev(5) })
    );
    assert_eq!(
        window.seek(rev(6), None),
        Err(SeekError::Ahead { expected: rev(5) })
    );
    let batches = group(1, 5..=6, 1);
    push_all(&mut window, &batches);
    assert_eq!(read(&window, &mut cursor), batches);
    window.reset_to(at(9));
    assert_eq!(
        window.read(&mut cursor, 1, &mut Vec::new()),
        Err(CursorEvicted)
    );
}

#[test]
fn eviction_invalidates_only_unfinished_cursors() {
    let groups: Vec<_> = (0..4)
        .map(|n| group(n, n as i64 * 10 + 1..=n as i64 * 10 + 10, 2))
        .collect();
    let bytes = |batches: &[Batch]| batches.iter().map(memory_bytes).sum::<usize>();
    let mut window = Window::new(bytes(&groups[0]) + bytes(&groups[1]) + 8);
    window.reset_to(at(0));
    push_all(&mut window, &groups[0]);
    let mut slow = window.seek(rev(1), None).unwrap();
    let mut quick = slow;
    read(&window, &mut quick);
    push_all(&mut window, &groups[1]);
    push_all(&mut window, &groups[2][..1]);
    assert_eq!(window.bytes(), bytes(&groups[1]) + bytes(&groups[2][..1]));
    assert_eq!(
        window.read(&mut slow, 1, &mut Vec::new()),
        Err(CursorEvicted)
    );
    assert_eq!(
        read(&window, &mut quick),
        [&groups[1][..], &groups[2][..1]].concat()
    );
    let first = rev(11);
    assert_eq!(window.seek(rev(10), None), Err(SeekError::Before { first }));
}

#[test]
fn newest_group_is_never_evicted() {
    let mut window = Window::new(1);
    window.reset_to(at(0));
    let batches = group(1, 1..=9, 1);
    push_all(&mut window, &batches);
    assert_eq!(read_from(&window, 9), batches);
    push_all(&mut window, &group(2, 10..=10, 1));
    assert_eq!(window.first(), Some(rev(10)));
}

#[test]
fn a_read_is_bounded_in_bytes_but_never_empty() {
    let batches = group(1, 1..=4, 1);
    let mut window = window_at(0);
    push_all(&mut window, &batches);
    let mut cursor = window.seek(rev(1), None).unwrap();
    let mut into = Vec::new();
    window.read(&mut cursor, 1, &mut into).unwrap();
    assert_eq!(into.len(), 1);
    let two = batches[1].frame().len() + batches[2].frame().len();
    window.read(&mut cursor, two, &mut into).unwrap();
    assert_eq!(into, batches[..3]);
}

/// An action of one of several encoders or subscribers, identified by index.
#[derive(Clone, Debug)]
enum Step {
    /// The encoder pushes a batch with this many commits.
    Push(usize, i64),
    /// The same, but the batch is lost.
    Lose(usize, i64),
    /// The encoder starts a group this many revisions before the window's position.
    Rewind(usize, i64),
    /// A subscriber joins this many revisions behind.
    Join(i64),
    /// The subscriber reads this many bytes.
    Read(usize, usize),
    /// The subscriber reconnects with its window's tail.
    Resume(usize),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        8 => (0..3_usize, 1..4_i64).prop_map(|(e, n)| Step::Push(e, n)),
        1 => (0..3_usize, 1..4_i64).prop_map(|(e, n)| Step::Lose(e, n)),
        2 => (0..3_usize, -1..12_i64).prop_map(|(e, n)| Step::Rewind(e, n)),
        2 => (0..20_i64).prop_map(Step::Join),
        6 => (0..6_usize, 1..900_usize).prop_map(|(r, n)| Step::Read(r, n)),
        1 => (0..6_usize).prop_map(Step::Resume),
    ];
    proptest::collection::vec(step, 1..120)
}

struct Source {
    encoder: Encoder,
    expected: i64,
}

/// A downstream node with its own window and decoder.
struct Subscriber {
    cursor: Cursor,
    window: Window,
    decoder: Decoder,
    applied: i64,
}

impl Subscriber {
    fn join(upstream: &Window, applied: i64) -> Option<Self> {
        let cursor = upstream.seek(rev(applied + 1), None).ok()?;
        let window = window_at(applied);
        Some(Self {
            cursor,
            window,
            decoder: Decoder::new(),
            applied,
        })
    }

    fn read(&mut self, upstream: &Window, bytes_max: usize) {
        let mut batches = Vec::new();
        if upstream
            .read(&mut self.cursor, bytes_max, &mut batches)
            .is_err()
        {
            match Self::join(upstream, self.applied) {
                Some(again) => *self = again,
                None => return,
            }
        }
        for batch in batches {
            self.window.push(batch.clone()).unwrap();
            let decoded = self.decoder.decode(&batch).unwrap();
            self.apply(decoded);
        }
        assert_eq!(self.window.position(), Some(at(self.applied)));
    }

    fn apply(&mut self, commits: Vec<Commit>) {
        for found in commits {
            assert_eq!(found, commit(found.revision.get()));
            assert!(found.revision.get() <= self.applied + 1, "a gap");
            self.applied = self.applied.max(found.revision.get());
        }
    }
}

struct Simulator {
    window: Window,
    sources: Vec<Source>,
    subscribers: Vec<Subscriber>,
}

impl Simulator {
    fn new(limit_bytes: usize, group_raw_bytes: usize, codec: Codec) -> Self {
        let source = |number: u64| {
            let config = EncoderConfig {
                group_raw_bytes,
                ..config(codec)
            };
            let encoder = Encoder::new(config, GroupId::new(number << 32 | number << 8));
            Source {
                encoder,
                expected: 31,
            }
        };
        let mut window = Window::new(limit_bytes);
        window.reset_to(at(30));
        Self {
            window,
            sources: (0..3).map(source).collect(),
            subscribers: Vec::new(),
        }
    }

    fn now(&self) -> i64 {
        self.window.position().map_or(0, |at| at.revision.get())
    }

    fn encode(&mut self, source: usize, count: i64) -> Batch {
        let Source { encoder, expected } = &mut self.sources[source];
        let batch = encoder.encode(&commits(*expected..=*expected + count - 1));
        *expected += count;
        batch
    }

    fn step(&mut self, step: Step) {
        let before = self.now();
        match step {
            Step::Push(source, count) => {
                let batch = self.encode(source, count);
                if self.window.push(batch.clone()) == Ok(PushOutcome::Duplicate) {
                    assert!(batch.last().get() <= before);
                }
            }
            Step::Lose(source, count) => {
                self.encode(source, count);
            }
            Step::Rewind(source, back) => {
                self.sources[source].encoder.restart();
                self.sources[source].expected = (before + 1 - back).max(1);
            }
            Step::Join(back) => self
                .subscribers
                .extend(Subscriber::join(&self.window, before - back)),
            Step::Read(subscriber, bytes) => {
                if let Some(subscriber) = self.subscribers.get_mut(subscriber) {
                    subscriber.read(&self.window, bytes);
                }
            }
            Step::Resume(subscriber) => {
                if let Some(subscriber) = self.subscribers.get_mut(subscriber) {
                    let have = subscriber.window.tail();
                    if let Ok(cursor) = self.window.seek(rev(subscriber.applied + 1), have) {
                        subscriber.cursor = cursor;
                    }
                }
            }
        }
        assert!(self.now() >= before, "the position decreased");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    #[test]
    fn every_reader_gets_every_revision_and_can_decode_it(
        steps in steps(),
        limit_bytes in 500..8000_usize,
        group_raw_bytes in 100..1500_usize,
        codec in crate::sample::codecs(),
    ) {
        let mut simulator = Simulator::new(limit_bytes, group_raw_bytes, codec);
        for step in steps {
            simulator.step(step);
        }
        // A reader may only have access to a group that has not caught up yet.
        let caught_up = simulator.window.groups.back().is_none_or(|group| group.last() == rev(simulator.now()));
        let now = simulator.now();
        let Simulator { window, subscribers, .. } = &mut simulator;
        for subscriber in subscribers {
            let reachable = window.seek(rev(subscriber.applied + 1), None).is_ok();
            // One batch per read.
            (0..1000).for_each(|_| subscriber.read(window, 1));
            prop_assert!(!(reachable && caught_up) || subscriber.applied == now);
        }
    }
}
