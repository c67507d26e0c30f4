//! Which requests of an overdue call use the server queue, and which holders they name.

use super::*;

const MS: Duration = Duration::from_millis(1);

/// A multi-key call on a simulated clock.
struct Call {
    overdue: Overdue,
    span: WaitSpan,
    now: Instant,
}

impl Call {
    fn new(wait_ms: u32) -> Self {
        let (began, wait) = (Instant::now(), MS * wait_ms);
        Self {
            overdue: Overdue::default(),
            span: WaitSpan { began, wait },
            now: began,
        }
    }

    fn refuse(&mut self, refusal: Refusal<'_>) {
        self.overdue
            .on_held(due_at(self.span), self.span.wait, refusal, self.now);
    }

    /// Refuses an ordinary request.
    fn held_by(&mut self, holder: &str) {
        self.refuse(Refusal {
            blocker: Some(holder.as_bytes()),
            ..Refusal::default()
        });
    }

    /// Refuses a request that has read all keys.
    fn behind(&mut self, holders: &[&str], is_queued: bool) {
        let holders: Vec<_> = holders.iter().map(|it| it.as_bytes().to_vec()).collect();
        self.refuse(Refusal {
            holders: &holders,
            blocker: None,
            is_queued,
        });
    }

    fn send(&mut self, is_poll: bool) -> Option<SlowHolders> {
        self.overdue.on_send(due_at(self.span), is_poll, self.now)
    }

    /// Returns the slow and the long holders of a request that is sent now.
    fn named(&mut self) -> [String; 2] {
        let mut holders = self.send(false).unwrap();
        holders.sort();
        ["slow", "long"].map(|wanted| {
            let values = holders.iter().filter(|(kind, _)| *kind == wanted);
            values
                .map(|(_, value)| str::from_utf8(value).unwrap())
                .collect()
        })
    }

    fn next_request(&self) -> Option<Instant> {
        self.overdue.next_request(due_at(self.span), self.now)
    }
}

/// Guarantee 10: reserved keys are idle while the call waits for a holder.
#[test]
fn patience_with_a_new_holder_grows_with_the_wait() {
    for (overdue_for, patience) in [(0, 300), (1_000, 500), (5_000, 900)] {
        let mut call = Call::new(30_000);
        call.now += MS * (1_000 + overdue_for);
        call.refuse(Refusal::default());
        assert_eq!(call.named(), ["", ""]);
        call.behind(&["F"], true);
        assert_eq!(call.next_request(), None);
        assert_eq!(call.named(), ["F", ""], "its age is unknown");

        call.behind(&["G"], true);
        let slow_at = call.now + MS * patience;
        call.now += MS * (patience - 1);
        assert_eq!(call.named(), ["", ""]);
        // This reply arrives after the holder has become slow.
        call.now += MS;
        call.behind(&["G"], true);
        assert_eq!(call.next_request(), Some(slow_at));
        assert_eq!(call.named()[0], "G");
        call.behind(&["G"], true);
        assert_eq!(call.next_request(), None);
    }
}

/// Guarantee 10: an entry costs a request every second, and the queue script several ordinary ones.
#[test]
fn holder_is_long_after_900_ms_or_nearly_half_of_the_wait() {
    for (wait, long_after) in [(30_000, 900), (1_000, 450)] {
        for has_queued in [false, true] {
            let mut call = Call::new(wait);
            call.now = due_at(call.span).unwrap() - MS * (long_after - 1);
            call.held_by("F kept");
            call.now += MS * (long_after - 1);
            if has_queued {
                assert_eq!(call.named(), ["F kept", ""]);
                call.now += MS;
                assert_eq!(call.named(), ["F kept", "F kept"]);
            } else {
                call.now += MS;
                assert_eq!((call.send(false), call.next_request()), (None, None));
            }
            call.held_by("G");
            assert_eq!(call.named(), ["G", ""]);
        }
    }
}

/// Guarantee 10: only an entry keeps new readers out, but each costs a request every second.
#[test]
fn one_of_many_calls_queues_only_once_its_key_has_changed() {
    let queues = |keys: usize, meanwhile: fn(&mut Call)| {
        let mut call = Call::new(30_000);
        call.now = due_at(call.span).unwrap();
        call.refuse(Refusal::default());
        meanwhile(&mut call);
        call.overdue.note_overdue_keys(keys);
        call.send(false).is_some()
    };
    assert!(!queues(65, |_| {}));
    assert!(!queues(65, |call| call.held_by("F")));
    assert!(queues(64, |_| {}));
    assert!(queues(65, |call| call.overdue.on_key_change()));
    let has_queued_before = |call: &mut Call| {
        call.send(false).unwrap();
        call.behind(&["F"], true);
    };
    assert!(queues(65, has_queued_before));
}

/// Guarantee 10: a call that a rival keeps out of the queues polls many times for each holder.
#[test]
fn overdue_call_without_an_entry_polls_with_ordinary_requests() {
    let mut call = Call::new(30_000);
    call.now += MS * 1_000;
    call.held_by("F");
    assert!(call.send(true).is_some(), "the first request joins");
    call.behind(&["F", "G"], false);
    assert_eq!(call.send(true), None);
    call.held_by("F");
    assert_eq!(call.next_request(), None);
    assert_eq!(call.named(), ["FG", ""], "a poll forgets no holder");
    call.behind(&["F", "G"], true);
    assert!(call.send(true).is_some());
}
