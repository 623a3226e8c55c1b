//! Checks what subscribers received against what publishers sent. An operation's ID is its index in the history.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Default, Debug)]
pub(super) struct History {
    pub(super) operations: Vec<Operation>,
    pub(super) subscriptions: Vec<Subscription>,
    /// The IDs that scripts and transactions have left in the data.
    pub(super) logged: BTreeSet<usize>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Operation {
    pub(super) machine: u64,
    pub(super) connection: u64,
    pub(super) shard: usize,
    pub(super) action: Action,
    pub(super) is_confirmed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Action {
    /// Publishes its ID.
    Publish,
    /// A script or a transaction that logs its ID, and publishes it.
    Commit,
    /// Sets a key that has its ID in the name, and soon expires.
    Set,
}

/// One connection of a subscriber.
#[derive(Clone, Default, Debug)]
pub(super) struct Subscription {
    pub(super) machine: u64,
    pub(super) is_open: bool,
    /// Whether it was open when the episode began.
    pub(super) is_owed: bool,
    pub(super) received: Vec<Message>,
    /// The gaps that its server has counted, and those among them before the episode.
    pub(super) gaps: u64,
    pub(super) earlier_gaps: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Message {
    pub(super) event: Event,
    pub(super) id: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Event {
    Published,
    Set,
    Expired,
}

/// A fault, with the operations around it.
#[derive(Clone, Default, Debug)]
pub(super) struct Episode {
    /// The ID of its first operation.
    pub(super) first: usize,
    pub(super) killed: BTreeSet<u64>,
    /// The servers that the fault has struck. A counted gap excuses their subscribers.
    pub(super) victims: BTreeSet<u64>,
}

impl Episode {
    fn excuses(&self, subscription: &Subscription) -> bool {
        self.victims.contains(&subscription.machine) && subscription.gaps > subscription.earlier_gaps
    }

    /// A gap disconnects subscribers, even if they have missed nothing.
    fn invariant_bystanders_stay_connected(&self, subscription: &Subscription) -> Result<(), String> {
        let machine = subscription.machine;
        let is_struck = self.victims.contains(&machine) || self.killed.contains(&machine);
        if subscription.is_owed && !subscription.is_open && !is_struck {
            return Err("subscribers of other servers stay connected".to_owned());
        }
        Ok(())
    }
}

impl History {
    /// The invariants that no later message can repair.
    pub(super) fn check_safety(&self, episode: &Episode) -> Result<(), String> {
        for subscription in &self.subscriptions {
            let mut outcome = self.invariant_messages_are_of_committed_operations(&subscription.received);
            if !episode.excuses(subscription) {
                outcome = outcome
                    .and_then(|()| self.invariant_messages_arrive_once_in_order(&subscription.received));
            }
            outcome
                .and_then(|()| episode.invariant_bystanders_stay_connected(subscription))
                .map_err(|why| format!("{why}, at server {}", subscription.machine))?;
        }
        Ok(())
    }

    fn invariant_messages_are_of_committed_operations(&self, received: &[Message]) -> Result<(), String> {
        let is_true = |Message { event, id }: &&Message| match self.operations.get(*id).map(|it| it.action) {
            Some(Action::Publish) => *event == Event::Published,
            Some(Action::Commit) => *event == Event::Published && self.logged.contains(id),
            Some(Action::Set) => *event != Event::Published,
            None => false,
        };
        let wrong = received.iter().find(|message| !is_true(message));
        wrong.map_or(Ok(()), |message| Err(format!("only committed operations send messages: {message:?}")))
    }

    /// The messages of a connection are ordered, and so are the notifications of its writes to one shard. An operation
    /// that was not confirmed may run late.
    fn invariant_messages_arrive_once_in_order(&self, received: &[Message]) -> Result<(), String> {
        let mut seen = BTreeSet::new();
        let mut latest = BTreeMap::new();
        for &message in received {
            let Message { event, id } = message;
            let operation = self.operations[id];
            if !seen.insert(message) {
                return Err(format!("no message arrives twice: {message:?} of {operation:?}"));
            }
            if event == Event::Set && seen.contains(&Message { event: Event::Expired, id }) {
                return Err(format!("messages arrive in order: {message:?} follows its expiry"));
            }
            let stream = (operation.connection, (event == Event::Set).then_some(operation.shard));
            if event != Event::Expired
                && operation.is_confirmed
                && let Some(later) = latest.insert(stream, id).filter(|before| *before > id)
            {
                return Err(format!(
                    "messages arrive in order: {message:?} of {operation:?} follows {later}"
                ));
            }
        }
        Ok(())
    }

    /// A message may be lost with the endpoint of its publisher, but a notification may not.
    pub(super) fn invariant_every_message_arrives(&self, episode: &Episode) -> Result<(), String> {
        let all_received = self.subscriptions.iter().flat_map(|subscription| &subscription.received);
        let announced: BTreeSet<usize> = all_received.map(|message| message.id).collect();
        let mut due = Vec::new();
        for (id, operation) in self.operations.iter().enumerate().skip(episode.first) {
            let events: &[Event] = match operation.action {
                Action::Publish | Action::Commit if episode.killed.contains(&operation.machine) => &[],
                Action::Publish if operation.is_confirmed => &[Event::Published],
                Action::Commit if operation.is_confirmed || self.logged.contains(&id) => &[Event::Published],
                Action::Set if operation.is_confirmed || announced.contains(&id) => {
                    &[Event::Set, Event::Expired]
                }
                _ => &[],
            };
            due.extend(events.iter().map(|&event| Message { event, id }));
        }
        for subscription in &self.subscriptions {
            let machine = subscription.machine;
            if !subscription.is_owed || episode.killed.contains(&machine) || episode.excuses(subscription) {
                continue;
            }
            let received: BTreeSet<_> = subscription.received.iter().collect();
            if let Some(message) = due.iter().find(|message| !received.contains(message)) {
                let operation = self.operations[message.id];
                return Err(format!(
                    "every message arrives: {message:?} of {operation:?}, at server {machine}"
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Server 1 has sent one operation of each kind, and server 2 has received these of their four messages.
    fn check(order: &[usize], gaps: u64, episode: &Episode) -> Result<(), String> {
        let operation =
            |action| Operation { machine: 1, connection: 1, shard: 0, action, is_confirmed: true };
        let messages = [
            (Event::Published, 0),
            (Event::Published, 1),
            (Event::Set, 2),
            (Event::Expired, 2),
            (Event::Published, 3),
        ];
        let received = order.iter().map(|n| messages[*n]).map(|(event, id)| Message { event, id }).collect();
        let rolled_back = Operation { is_confirmed: false, ..operation(Action::Commit) };
        let history = History {
            operations: vec![
                operation(Action::Publish),
                operation(Action::Commit),
                operation(Action::Set),
                rolled_back,
            ],
            subscriptions: vec![Subscription {
                machine: 2,
                is_open: true,
                is_owed: true,
                received,
                gaps,
                ..Default::default()
            }],
            logged: [1].into(),
        };
        history.check_safety(episode)?;
        history.invariant_every_message_arrives(episode)
    }

    #[test]
    fn each_invariant_can_fail() {
        let survives = Episode { victims: [1].into(), ..Episode::default() };
        let is_struck = Episode { victims: [2].into(), ..Episode::default() };
        assert_eq!(check(&[2, 0, 1, 3], 0, &survives), Ok(()));
        for (order, violated) in [
            (&[0, 1, 1, 2, 3][..], "no message arrives twice"),
            (&[1, 0, 2, 3], "messages arrive in order"),
            (&[0, 1, 3, 2], "messages arrive in order"),
            (&[1, 2, 3], "every message arrives"),
            (&[0, 2, 3], "every message arrives"),
            (&[0, 1, 2], "every message arrives"),
        ] {
            assert!(check(order, 1, &survives).unwrap_err().starts_with(violated), "{order:?}");
            assert!(check(order, 0, &is_struck).unwrap_err().starts_with(violated), "{order:?}");
            assert_eq!(check(order, 1, &is_struck), Ok(()));
        }
        assert!(check(&[0, 1, 2, 3, 4], 1, &is_struck).unwrap_err().starts_with("only committed operations"));
    }

    #[test]
    fn only_a_struck_server_may_disconnect_its_subscribers() {
        let closed = Subscription { machine: 2, is_owed: true, ..Subscription::default() };
        let history = History { subscriptions: vec![closed], ..History::default() };
        let strikes = |victim| Episode { victims: [victim].into(), ..Episode::default() };
        assert_eq!(history.check_safety(&strikes(2)), Ok(()));
        assert!(history.check_safety(&strikes(1)).unwrap_err().starts_with("subscribers of other servers"));
    }

    #[test]
    fn only_notifications_outlive_the_endpoint_of_their_writer() {
        let episode = Episode { killed: [1].into(), ..Episode::default() };
        assert_eq!(check(&[2, 3], 0, &episode), Ok(()));
        assert!(check(&[3], 0, &episode).is_err());
    }
}
