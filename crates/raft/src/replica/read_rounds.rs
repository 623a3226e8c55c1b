//! Decides which heartbeats a leader sends to confirm its reads without a lease.
//!
//! A rare read asks all members at once. Frequent reads share their rounds, and ask only the fastest majority. The
//! heartbeats that renew [short promises](crate::lease) still go to all members, so a follower that falls silent delays
//! a read only until the next of those. Safety does not depend on this module: a read waits until a majority has
//! answered requests that were sent after it arrived.

use std::time::Duration;

/// Reads wait for the round in flight only if a majority answers within this time.
const SHARED_ROUND_TRIP: Duration = Duration::from_millis(1);

/// What a waiting read has to send.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Round {
    /// Nothing: a round covers it already, or the answer to the one in flight lets it ask again.
    Wait,
    ToAll,
    ToMajority(Vec<u64>),
}

/// What the leader knows at the moment of a decision.
pub(crate) struct Situation<F> {
    pub(crate) now: Duration,
    /// The interval of the heartbeats to all members while reads arrive; `None` if there are none.
    pub(crate) renewal: Option<Duration>,
    /// When the last request that a majority has answered was sent.
    pub(crate) confirmed: Option<Duration>,
    /// Whether these followers form a majority with the leader.
    pub(crate) is_majority: F,
}

#[derive(Debug, Default)]
pub(crate) struct ReadRounds {
    last_sent: Option<Duration>,
    /// The last two heartbeats to all members, the older one first.
    surveys: [Survey; 2],
}

#[derive(Debug, Default)]
struct Survey {
    sent: Duration,
    /// The members in the order of their answers, and the round trip of each.
    members: Vec<u64>,
    round_trips: Vec<Duration>,
}

impl ReadRounds {
    /// The next step of a read that arrived at `asked`. The caller must send the round.
    pub(crate) fn next(&mut self, asked: Duration, situation: &Situation<impl Fn(&[u64]) -> bool>) -> Round {
        let round = self.choose(asked, situation);
        if round != Round::Wait {
            self.last_sent = Some(situation.now);
        }
        round
    }

    /// Whether a round has been sent for a read that arrived at `asked`.
    pub(crate) fn covers(&self, asked: Duration) -> bool {
        self.last_sent >= Some(asked)
    }

    fn choose(&self, asked: Duration, situation: &Situation<impl Fn(&[u64]) -> bool>) -> Round {
        let Situation { now, renewal, confirmed, is_majority } = situation;
        if self.covers(asked) {
            return Round::Wait;
        }
        let Some((last_sent, renewal)) = self.last_sent.zip(*renewal) else { return Round::ToAll };
        let fastest = self.surveys.iter().rev().find_map(|survey| {
            let count = (1..=survey.members.len()).find(|count| is_majority(&survey.members[..*count]))?;
            Some((survey.sent, &survey.members[..count], survey.round_trips[count - 1]))
        });
        match fastest {
            Some((surveyed, members, round_trip))
                if *now < last_sent + renewal && *now < surveyed + round_trip + 2 * renewal =>
            {
                let is_shared = round_trip < SHARED_ROUND_TRIP && *confirmed < Some(last_sent);
                if is_shared { Round::Wait } else { Round::ToMajority(members.to_vec()) }
            }
            _ => Round::ToAll,
        }
    }

    /// Records a member's answer to a heartbeat that went to all members at `sent`.
    pub(crate) fn record_answer(&mut self, member: u64, sent: Duration, now: Duration) {
        if sent > self.surveys[1].sent {
            self.surveys.swap(0, 1);
            self.surveys[1] = Survey { sent, ..Survey::default() };
        }
        let survey = self.surveys.iter_mut().rfind(|survey| survey.sent == sent);
        if let Some(survey) = survey.filter(|survey| !survey.members.contains(&member)) {
            survey.members.push(member);
            survey.round_trips.push(now.saturating_sub(sent));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const US: fn(u64) -> Duration = Duration::from_micros;

    /// A read of a group of five that arrives now. A majority has answered what was sent at `confirmed`.
    fn read(rounds: &mut ReadRounds, now: u64, confirmed: u64) -> Round {
        let is_majority = |followers: &[u64]| followers.len() >= 2;
        let renewal = Some(US(15_000));
        rounds
            .next(US(now), &Situation { now: US(now), renewal, confirmed: Some(US(confirmed)), is_majority })
    }

    fn surveyed(round_trip: u64) -> ReadRounds {
        let mut rounds = ReadRounds::default();
        assert_eq!(read(&mut rounds, 100, 0), Round::ToAll);
        for member in [4, 2, 5, 3] {
            rounds.record_answer(member, US(100), US(100 + round_trip));
        }
        rounds
    }

    #[test]
    fn frequent_reads_share_rounds_with_the_fastest_majority() {
        let mut rounds = surveyed(50);
        assert_eq!(read(&mut rounds, 200, 100), Round::ToMajority(vec![4, 2]));
        assert_eq!(read(&mut rounds, 210, 100), Round::Wait);
        assert_eq!(read(&mut rounds, 260, 200), Round::ToMajority(vec![4, 2]));
    }

    #[test]
    fn a_read_does_not_wait_for_the_round_of_a_distant_majority() {
        let mut rounds = surveyed(5000);
        assert_eq!(read(&mut rounds, 5200, 100), Round::ToMajority(vec![4, 2]));
        assert_eq!(read(&mut rounds, 5210, 100), Round::ToMajority(vec![4, 2]));
    }

    #[test]
    fn the_next_heartbeat_replaces_a_silent_follower() {
        let mut rounds = surveyed(50);
        rounds.record_answer(2, US(1000), US(1050));
        assert_eq!(read(&mut rounds, 1060, 100), Round::ToMajority(vec![4, 2]));
        rounds.record_answer(3, US(1000), US(1070));
        assert_eq!(read(&mut rounds, 1080, 1060), Round::ToMajority(vec![2, 3]));
    }

    #[test]
    fn all_are_asked_by_a_rare_read_and_when_the_order_is_old() {
        assert_eq!(read(&mut surveyed(50), 15_100, 100), Round::ToAll);
        let mut rounds = surveyed(50);
        let is_to_all = |now| read(&mut rounds, now, now) == Round::ToAll;
        assert_eq!([10_000, 20_000, 30_000, 30_200].map(is_to_all), [false, false, false, true]);
    }
}
