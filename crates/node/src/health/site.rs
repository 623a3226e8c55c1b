//! The state of a server in a pair of sites, and the way out of it. Status, the console and errors all print these texts.
//!
//! Contract: [`SiteState::of`] and [`SiteState::explain`] are pure.

use super::standby::MarkId;
use kvorum_cluster::{Demotion, Location};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The state from which a standby continues a cluster. Persisted and frozen.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Promotion {
    /// The mark with that state.
    pub mark: MarkId,
    /// The identity of each of the standby's servers, by its peer address.
    pub servers: BTreeMap<String, String>,
    /// The ID of the new cluster. It is unknown until the servers have staged their replicas, and Kvorum 0.4 omits it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor: Option<String>,
    /// The addresses of these servers, so that each can stage its replicas again without the others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub locations: Vec<Location>,
}

impl Promotion {
    /// The cluster that the server with this identity has to start, if it is one of the promoted ones.
    pub fn successor_for(&self, identity: &str) -> Option<&str> {
        self.successor.as_deref().filter(|_| self.servers.values().any(|named| named == identity))
    }

    /// The peer addresses of its servers, for people.
    pub fn peers(&self) -> String {
        Vec::from_iter(self.servers.keys().map(String::as_str)).join(", ")
    }
}

/// What a server has learned from the log archive and from its own directory.
#[derive(Clone, Default, Debug)]
pub struct SiteFacts {
    /// On a member: the promotion that has replaced its cluster.
    pub replaced_by: Option<Promotion>,
    /// On a member: a sentence about another cluster that continues the same data.
    pub rival: Option<String>,
    /// On a standby: the promotion that the last decision records.
    pub decided: Option<Promotion>,
    /// On a standby: whether its replicas are staged.
    pub is_staged: bool,
    /// On any other server: a sentence that says why it creates no cluster.
    pub blocked_by: Option<String>,
}

/// What a server is by its data and settings.
#[derive(Clone, Copy, Debug)]
pub enum SiteRole<'a> {
    /// It belongs to a cluster, which has this value of `demotion`.
    Member(Demotion),
    /// It is a standby with this identity.
    Standby(&'a str),
    /// It has no cluster.
    Empty,
}

/// The state of a server.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SiteState {
    /// Its cluster accepts writes.
    Primary,
    /// So does its cluster, but there is another one: see [`SiteFacts::rival`].
    Rivalled(String),
    /// Its cluster rejects writes, and may still resume.
    Demoted,
    /// Its cluster rejects writes, and has a successor.
    Replaced(Promotion),
    /// It is a standby.
    Following,
    /// It is a standby that has staged its replicas, for a promotion that is not recorded.
    Prepared,
    /// It is a standby that a recorded promotion names.
    Chosen,
    /// It creates no cluster: see [`SiteFacts::blocked_by`].
    Blocked(String),
    /// It has no cluster, and nothing to do with another site.
    Empty,
}

/// What a state means, and what an operator can do.
#[derive(Clone, Debug)]
pub struct Explanation {
    /// A few words.
    pub title: &'static str,
    /// The consequence for clients.
    pub means: String,
    /// The first one is the usual one.
    pub ways_out: Vec<WayOut>,
}

/// An action that ends a state.
#[derive(Clone, Debug)]
pub struct WayOut {
    /// When and what to do.
    pub text: &'static str,
    /// The command for it, if it runs at this site.
    pub command: Option<String>,
}

impl SiteState {
    /// Derives the state.
    pub fn of(role: SiteRole<'_>, facts: &SiteFacts) -> SiteState {
        let is_named = |identity| facts.decided.as_ref().and_then(|it| it.successor_for(identity)).is_some();
        match role {
            SiteRole::Member(_) if let Some(promotion) = &facts.replaced_by => {
                SiteState::Replaced(promotion.clone())
            }
            SiteRole::Member(demotion) if demotion.is_active() => SiteState::Demoted,
            SiteRole::Member(_) => facts.rival.clone().map_or(SiteState::Primary, SiteState::Rivalled),
            SiteRole::Standby(identity) if is_named(identity) => SiteState::Chosen,
            SiteRole::Standby(_) if facts.is_staged => SiteState::Prepared,
            SiteRole::Standby(_) => SiteState::Following,
            SiteRole::Empty => facts.blocked_by.clone().map_or(SiteState::Empty, SiteState::Blocked),
        }
    }

    /// The texts for the server at the peer address `peer`.
    pub fn explain(&self, peer: &str) -> Explanation {
        let (title, means) = self.meaning();
        Explanation { title, means, ways_out: self.ways_out(peer) }
    }

    fn meaning(&self) -> (&'static str, String) {
        const NO_DATA: &str = "It serves no data until it is promoted.";
        match self {
            SiteState::Primary => ("The cluster is not demoted", "It accepts writes.".to_owned()),
            SiteState::Rivalled(rival) => (
                "Another cluster continues the same data",
                format!("{rival} Both may accept writes, and neither gets those of the other."),
            ),
            SiteState::Demoted => {
                ("The cluster is demoted", "It rejects all writes, and keeps its data.".to_owned())
            }
            SiteState::Replaced(promotion) => {
                let name =
                    promotion.successor.as_ref().map(|id| format!(" to cluster {id}")).unwrap_or_default();
                let means = format!(
                    "The standby at {} was promoted{name}. This cluster rejects all writes and fails health checks. It \
                     keeps its data, which is outdated.",
                    promotion.peers()
                );
                ("The cluster is demoted, and was replaced", means)
            }
            SiteState::Following => ("This server is a standby", NO_DATA.to_owned()),
            SiteState::Prepared => (
                "This server is a standby, and has staged its replicas",
                format!("{NO_DATA} It deletes the staged replicas after ten minutes."),
            ),
            SiteState::Chosen => (
                "This server is being promoted",
                "The promotion is recorded, and cannot be withdrawn.".to_owned(),
            ),
            SiteState::Blocked(cause) => (
                "This server will not create a cluster",
                format!("{cause} An empty cluster here would be a second one that accepts writes."),
            ),
            SiteState::Empty => ("This server has no cluster yet", "It serves no data.".to_owned()),
        }
    }

    fn ways_out(&self, peer: &str) -> Vec<WayOut> {
        let run =
            |text, words: &str| WayOut { text, command: Some(format!("kvorum {words} --server {peer}")) };
        let tell = |text| WayOut { text, command: None };
        match self {
            SiteState::Primary => vec![run(
                "To switch over, rehearse with `kvorum standby promote --dry-run` at the other site, and then run:",
                "cluster demote",
            )],
            SiteState::Rivalled(_) => vec![tell(
                "Decide which cluster stays, and stop the other one. `kvorum export` copies its keys. See \"Two \
                 writable sites\" in docs/recover/sites.md.",
            )],
            SiteState::Demoted => vec![
                tell("To switch over, run `kvorum standby promote` at the other site."),
                run(
                    "To continue here instead, which fails if the standby was promoted:",
                    "cluster demote --undo",
                ),
                run(
                    "If the backup location is down, and you are sure that the standby was not promoted:",
                    "cluster demote --undo --without-archive --accept-data-loss",
                ),
            ],
            SiteState::Replaced(_) => vec![
                tell(
                    "Stop these servers, move their data directories away, and start them with `standby = true` and \
                     `restore-from`.",
                ),
                tell(
                    "If the successor is lost for good, restore the data as a new cluster. See \"The successor is \
                     lost\" in docs/recover/sites.md.",
                ),
            ],
            SiteState::Following | SiteState::Prepared => vec![
                run("To continue at this site once the primary is demoted:", "standby promote"),
                run("If the primary is lost:", "standby promote --accept-data-loss"),
                run(
                    "If the backup location is down too:",
                    "standby promote --accept-data-loss --without-archive",
                ),
                tell("If a seed is down, add `--servers` with the others, which must be a majority."),
            ],
            SiteState::Chosen => {
                vec![run(
                    "It starts by itself. Start the other seeds, and watch them with:",
                    "standby status",
                )]
            }
            SiteState::Blocked(_) => vec![
                tell(
                    "To follow the other site, set `standby = true` and `restore-from`, and restart all seeds.",
                ),
                tell("To start afresh on purpose, run `kvorum cluster create`."),
            ],
            SiteState::Empty => vec![tell("Its log says what it is waiting for.")],
        }
    }
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.title, self.means)?;
        for way in &self.ways_out {
            write!(f, "\n  {}", way.text)?;
            if let Some(command) = &way.command {
                write!(f, " {command}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_state_follows_from_the_facts_and_names_its_way_out() {
        let promotion = Promotion {
            mark: MarkId { cluster_id: "old".to_owned(), history_ms: 1, at_ms: 2 },
            servers: [("dr:1".to_owned(), "named".to_owned())].into(),
            successor: Some("new".to_owned()),
            locations: Vec::new(),
        };
        let none = SiteFacts::default;
        let decided = |promotion| SiteFacts { decided: Some(promotion), ..none() };
        let [writable, demoted] =
            [false, true].map(|is_active| SiteRole::Member(Demotion::in_round(0, is_active)));
        for (role, facts, text) in [
            (writable, decided(promotion.clone()), "kvorum cluster demote --server db:1"),
            (writable, SiteFacts { rival: Some("X.".to_owned()), ..none() }, "stop the other one"),
            (demoted, none(), "kvorum cluster demote --undo --server db:1"),
            (
                demoted,
                SiteFacts { replaced_by: Some(promotion.clone()), ..none() },
                "dr:1 was promoted to cluster new",
            ),
            (SiteRole::Standby("named"), decided(promotion.clone()), "It starts by itself"),
            (SiteRole::Standby("wiped"), decided(promotion.clone()), "kvorum standby promote --server db:1"),
            (
                SiteRole::Standby("named"),
                decided(Promotion { successor: None, ..promotion }),
                "standby promote",
            ),
            (SiteRole::Standby("any"), SiteFacts { is_staged: true, ..none() }, "after ten minutes"),
            (
                SiteRole::Empty,
                SiteFacts { blocked_by: Some("X.".to_owned()), ..none() },
                "set `standby = true`",
            ),
        ] {
            let explained = SiteState::of(role, &facts).explain("db:1").to_string();
            assert!(explained.contains(text), "{explained}");
        }
    }
}
