//! Checks that a set holds exactly the elements that were added.
//!
//! [`Elements`] records for unique elements whether they were added and, for some, whether they were removed again. At the end the whole set
//! is read. An acknowledged element that was not removed must be there once. An element whose removal was acknowledged must not be there.
//! After an indefinite error of the addition or the removal, both are right.

use std::collections::BTreeMap;
use std::fmt;

use crate::client::Outcome;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Told {
    Done,
    Refused,
    Unknown,
}

impl Told {
    fn by(outcome: &Outcome) -> Told {
        match outcome {
            Outcome::Ok(value) if value.error().is_none() => Told::Done,
            Outcome::Ok(_) | Outcome::Refused(_) => Told::Refused,
            Outcome::Unknown(_) => Told::Unknown,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Element {
    added: Told,
    removed: Option<Told>,
}

/// The recorded additions and removals, with their outcomes.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Elements {
    elements: BTreeMap<String, Element>,
}

impl Elements {
    /// Notes the outcome of adding an element.
    ///
    /// # Panics
    /// When it was added before: elements are unique.
    pub fn record_added(&mut self, element: &str, outcome: &Outcome) {
        let element_now = Element { added: Told::by(outcome), removed: None };
        let before = self.elements.insert(element.to_owned(), element_now);
        assert!(before.is_none(), "{element} was added twice");
    }

    /// Notes the outcome of removing an element.
    ///
    /// # Panics
    /// When its addition was not acknowledged, or it was removed before, because nothing could be checked then.
    pub fn record_removed(&mut self, element: &str, outcome: &Outcome) {
        let known = self.elements.get_mut(element).filter(|known| known.added == Told::Done);
        let known = known.unwrap_or_else(|| panic!("{element} was not there to be removed"));
        assert!(known.removed.is_none(), "{element} was removed twice");
        known.removed = Some(Told::by(outcome));
    }

    /// Adds the elements of another record; no element may be in both.
    ///
    /// # Panics
    /// When an element is in both.
    pub fn absorb(&mut self, other: Elements) {
        for (name, element) in other.elements {
            assert!(self.elements.insert(name, element).is_none(), "an element has two owners");
        }
    }

    /// Number of elements whose addition was acknowledged.
    pub fn acknowledged(&self) -> usize {
        self.elements.values().filter(|element| element.added == Told::Done).count()
    }

    /// Checks the whole set as it was read at the end; `found` has an element as often as the read returned it.
    pub fn evaluate<'a>(&self, found: impl IntoIterator<Item = &'a str>) -> CheckResult {
        let mut times: BTreeMap<&str, u32> = BTreeMap::new();
        found.into_iter().for_each(|element| *times.entry(element).or_default() += 1);
        let mut judgement = CheckResult { elements: self.elements.len(), ..CheckResult::default() };
        for (name, element) in &self.elements {
            let is_there = times.contains_key(name.as_str());
            match (element.added, element.removed) {
                (Told::Done, None | Some(Told::Refused)) if !is_there => judgement.lost.push(name.clone()),
                (Told::Done, Some(Told::Done)) if is_there => judgement.resurrected.push(name.clone()),
                (Told::Refused, _) if is_there => judgement.invented.push(name.clone()),
                _ => {}
            }
        }
        for (name, times) in times {
            if !self.elements.contains_key(name) {
                judgement.invented.push(name.to_owned());
            }
            if times > 1 {
                judgement.doubled.push(name.to_owned());
            }
        }
        judgement
    }
}

/// The result of the check.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct CheckResult {
    /// Number of checked elements.
    pub elements: usize,
    /// Elements that were acknowledged, were not removed, and are missing.
    pub lost: Vec<String>,
    /// Elements that are there though their removal was acknowledged.
    pub resurrected: Vec<String>,
    /// Elements that are there though their addition was refused, or never sent.
    pub invented: Vec<String>,
    /// Elements that are there more than once.
    pub doubled: Vec<String>,
}

impl CheckResult {
    /// Whether the check found no problem.
    pub fn is_clean(&self) -> bool {
        [&self.lost, &self.resurrected, &self.invented, &self.doubled].iter().all(|wrong| wrong.is_empty())
    }
}

impl fmt::Display for CheckResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CheckResult { elements, lost, resurrected, invented, doubled } = self;
        write!(f, "{elements} elements")?;
        for (what, which) in
            [("lost", lost), ("resurrected", resurrected), ("invented", invented), ("doubled", doubled)]
        {
            write!(f, ", {} {what}", which.len())?;
            if !which.is_empty() {
                write!(f, " ({})", which[..which.len().min(5)].join(", "))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::connection::Value;

    /// Additions: `kept`, `gone`, `maybe-gone` and `still` are acknowledged, `perhaps` ended with an indefinite error, `never` was refused.
    /// Removals: `gone` is acknowledged, `maybe-gone` ended with an indefinite error, `still` was refused.
    fn elements() -> Elements {
        let (ok, refused) = (Outcome::Ok(Value::ok()), Outcome::Refused(String::new()));
        let unknown = Outcome::Unknown(String::new());
        let mut elements = Elements::default();
        for name in ["kept", "gone", "maybe-gone", "still"] {
            elements.record_added(name, &ok);
        }
        elements.record_added("perhaps", &unknown);
        elements.record_added("never", &refused);
        elements.record_removed("gone", &ok);
        elements.record_removed("maybe-gone", &unknown);
        elements.record_removed("still", &refused);
        elements
    }

    #[test]
    fn unknown_outcomes_may_be_there_or_not() {
        for found in [
            &["kept", "still"][..],
            &["kept", "still", "maybe-gone"],
            &["kept", "still", "perhaps"],
            &["perhaps", "still", "maybe-gone", "kept"],
        ] {
            let judgement = elements().evaluate(found.iter().copied());
            assert!(judgement.is_clean(), "{judgement}");
        }
    }

    #[test]
    fn a_lost_element_is_caught() {
        assert_eq!(elements().evaluate(["still"]).lost, ["kept"]);
        assert_eq!(elements().evaluate(["kept"]).lost, ["still"], "its removal was refused");
    }

    #[test]
    fn a_removed_element_that_is_back_is_caught() {
        assert_eq!(elements().evaluate(["kept", "still", "gone"]).resurrected, ["gone"]);
    }

    #[test]
    fn a_refused_element_and_one_from_nowhere_are_caught() {
        assert_eq!(elements().evaluate(["kept", "still", "never"]).invented, ["never"]);
        assert_eq!(elements().evaluate(["kept", "still", "stranger"]).invented, ["stranger"]);
    }

    #[test]
    fn an_element_that_is_there_twice_is_caught() {
        assert_eq!(elements().evaluate(["kept", "still", "kept"]).doubled, ["kept"]);
    }

    #[test]
    #[should_panic(expected = "not there to be removed")]
    fn only_elements_that_certainly_exist_are_removed() {
        let unknown = Outcome::Unknown(String::new());
        elements().record_removed("perhaps", &unknown);
    }
}
