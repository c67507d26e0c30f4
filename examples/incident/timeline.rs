//! The recorded history of a replay, and its rendering as text. Times are in simulated seconds.

use crate::report::out;

const TTL: f64 = 30.0;

/// The history of one request. A time is infinite until the event has happened.
#[derive(Clone)]
pub(crate) struct Lane {
    pub(crate) name: char,
    pub(crate) token: String,
    pub(crate) arrived: f64,
    pub(crate) acquired: f64,
    pub(crate) finished: f64,
    pub(crate) released: f64,
    /// Whether the request was notified that its lease had expired.
    pub(crate) notified: bool,
    /// The token that its release found in the key.
    pub(crate) found: Option<String>,
    /// Whether its release deleted the key.
    pub(crate) deleted: bool,
}

impl Lane {
    pub(crate) fn new(name: char) -> Self {
        let [arrived, acquired, finished, released] = [f64::INFINITY; 4];
        let token = String::new();
        Self {
            name,
            token,
            arrived,
            acquired,
            finished,
            released,
            notified: false,
            found: None,
            deleted: false,
        }
    }

    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.acquired.max(other.acquired) < self.finished.min(other.finished)
    }

    pub(crate) fn deleted_lock_of(&self, owner: &Self) -> bool {
        self.deleted && self.found.as_ref() == Some(&owner.token)
    }

    pub(crate) fn expiry(&self) -> f64 {
        self.acquired + TTL
    }
}

#[derive(Clone, Copy)]
pub(crate) enum State {
    Waiting,
    Locked,
    /// Still running after its lease expired.
    Expired,
    /// Still running after another request deleted its lock.
    Deleted,
}

impl State {
    pub(crate) const ALL: [Self; 4] = [Self::Waiting, Self::Locked, Self::Expired, Self::Deleted];

    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Locked => "running with the lock",
            Self::Expired => "running, lease expired",
            Self::Deleted => "running, lock deleted",
        }
    }

    pub(crate) fn symbol(self) -> char {
        match self {
            Self::Waiting => '·',
            Self::Locked => '█',
            Self::Expired => '░',
            Self::Deleted => '!',
        }
    }
}

pub(crate) struct Timeline {
    pub(crate) title: &'static str,
    pub(crate) lanes: [Lane; 3],
}

impl Timeline {
    /// Returns the states of a request with their start and end times.
    pub(crate) fn spans(&self, lane: &Lane) -> impl Iterator<Item = (State, f64, f64)> + use<> {
        let (unlocked, state) = match self.lanes.iter().find(|other| other.deleted_lock_of(lane)) {
            Some(other) => (other.released, State::Deleted),
            None => (lane.expiry(), State::Expired),
        };
        let spans = [
            (State::Waiting, lane.arrived, lane.acquired),
            (State::Locked, lane.acquired, unlocked.min(lane.finished)),
            (state, unlocked, lane.finished),
        ];
        spans.into_iter().filter(|(_, from, to)| from < to)
    }

    /// Returns the request whose lock the release of `lane` found.
    pub(crate) fn owner_at_release(&self, lane: &Lane) -> Option<&Lane> {
        self.lanes
            .iter()
            .find(|owner| lane.found.as_ref() == Some(&owner.token))
    }

    pub(crate) fn describe_release(&self, lane: &Lane) -> String {
        let name = lane.name;
        match self.owner_at_release(lane) {
            None => format!("{name} finds no lock to release"),
            Some(owner) if owner.name == name => format!("{name} releases its own lock"),
            Some(owner) if lane.deleted => format!("{name} deletes {}'s lock", owner.name),
            Some(owner) => format!("{name} leaves {}'s lock intact", owner.name),
        }
    }

    pub(crate) fn print(&self) {
        out(format!("{}\n", self.title));
        out("  seconds  0         10        20        30        40        50        60        70");
        for lane in &self.lanes {
            let symbol_at = |second: u32| {
                let middle = f64::from(second) + 0.5;
                let span = self
                    .spans(lane)
                    .find(|(_, from, to)| (*from..*to).contains(&middle));
                span.map_or(' ', |(state, ..)| state.symbol())
            };
            let row: String = (0..100).map(symbol_at).collect();
            out(format!("{:>9}  {}", lane.name, row.trim_end()));
        }
        out("");
        for (time, event) in self.events() {
            out(format!("{time:>9.1}  {event}"));
        }
        out("");
    }

    fn events(&self) -> Vec<(f64, String)> {
        let mut events = Vec::new();
        for lane in &self.lanes {
            let name = lane.name;
            let running = self
                .lanes
                .iter()
                .rfind(|other| other.acquired < lane.acquired && other.overlaps(lane));
            let overlap =
                running.map_or_default(|other| format!(" while {} is still running", other.name));
            events.push((lane.acquired, format!("{name} acquires the lock{overlap}")));
            if lane.expiry() < lane.finished {
                let notice = if lane.notified {
                    "is notified"
                } else {
                    "does not notice"
                };
                events.push((
                    lane.expiry(),
                    format!("{name}'s lease expires, and {name} {notice}"),
                ));
            }
            events.push((lane.released, self.describe_release(lane)));
        }
        events.sort_by(|a, b| a.0.total_cmp(&b.0));
        events
    }
}
