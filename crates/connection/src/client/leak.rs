//! Tells a leak of connections from a pool. The console and `kvorum clients` share these rules.
//!
//! Libraries keep a forgotten connection alive: they subscribe, and send PING and INFO for ever. So only commands on data and messages count as use.

use std::str::FromStr;
use std::time::Duration;

/// Fewer unused connections than this are no leak.
pub const LEAST_LEAK: u64 = 20;

/// A connection that has sent no more commands than this may have done nothing but its handshake.
const HANDSHAKE_COMMANDS: u64 = 8;

/// The connections of a pool that was filled once differ in age by less than this.
const FILLING: Duration = Duration::from_secs(60);

/// The kind of use that a client makes of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Activity {
    /// It runs commands on data, or waits in one.
    Busy,
    /// It only gets messages. A leaked subscriber gets them, too, so this says nothing.
    Listening,
    /// It has done neither for half of its life, or hardly ever.
    Unused,
}

impl Activity {
    /// The activity of a connection that has sent this number of commands, the last one `idle` ago.
    pub fn of(commands: u64, age: Duration, idle: Duration) -> Activity {
        let is_unused = commands <= HANDSHAKE_COMMANDS || idle * 2 >= age.max(Duration::from_secs(1));
        if is_unused { Activity::Unused } else { Activity::Busy }
    }

    /// Its word in CLIENT LIST.
    pub fn word(self) -> &'static str {
        match self {
            Activity::Busy => "busy",
            Activity::Listening => "listening",
            Activity::Unused => "unused",
        }
    }
}

impl FromStr for Activity {
    type Err = ();
    fn from_str(word: &str) -> Result<Activity, ()> {
        [Activity::Busy, Activity::Listening, Activity::Unused]
            .into_iter()
            .find(|own| own.word() == word)
            .ok_or(())
    }
}

/// The connections of one client to one port.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Suspect {
    connections: u64,
    busy: u64,
    unused: u64,
    /// The ages of the newest and the oldest one.
    ages: Option<(Duration, Duration)>,
}

impl Suspect {
    /// Adds a connection.
    pub fn add(&mut self, activity: Activity, age: Duration) {
        self.connections += 1;
        self.busy += u64::from(activity == Activity::Busy);
        self.unused += u64::from(activity == Activity::Unused);
        self.ages = Some(self.ages.map_or((age, age), |(newest, oldest)| (newest.min(age), oldest.max(age))));
    }

    /// Whether nearly all connections are unused, and they came one after the other or are a large part of the port's `maxclients`. Connections
    /// to the Sentinel port are always unused, so only their number counts there.
    pub fn leaks(&self, maxclients: Option<u64>, is_sentinel: bool) -> bool {
        let kept_coming =
            !is_sentinel && self.ages.is_some_and(|(newest, oldest)| oldest - newest >= FILLING);
        let is_large = maxclients.is_some_and(|most| self.connections * 5 >= most);
        self.unused >= LEAST_LEAK && self.unused >= 4 * self.busy && (kept_coming || is_large)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 60 connections of these activities in turn, which came `apart` seconds one after the other, an hour ago.
    fn suspect(activities: &[Activity], apart: u64) -> Suspect {
        let mut suspect = Suspect::default();
        for (n, activity) in (0..60).zip(activities.iter().cycle()) {
            suspect.add(*activity, Duration::from_secs(3_600 + n * apart));
        }
        suspect
    }

    #[test]
    fn a_leak_kept_coming_or_takes_a_large_part() {
        use Activity::*;
        assert!(suspect(&[Unused], 5).leaks(Some(10_000), false), "however long ago it stopped");
        assert!(suspect(&[Unused, Listening], 5).leaks(Some(10_000), false));
        assert!(!suspect(&[Unused], 1).leaks(Some(10_000), false), "a pool that was filled once");
        assert!(
            !suspect(&[Unused, Busy], 5).leaks(Some(200), false),
            "workers with a quiet subscription each"
        );
        assert!(!suspect(&[Listening], 5).leaks(Some(200), false));
        assert!(!suspect(&[Unused], 5).leaks(Some(10_000), true));
        assert!(suspect(&[Unused], 0).leaks(Some(200), true));
    }
}
