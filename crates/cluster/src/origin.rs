//! How and when a cluster began, which its ID says. Servers of every release name that ID when they connect, so two
//! clusters that meet at one address can compare their ages without a further message.
//!
//! An ID is 13 random hex digits, the mark of its origin, and a Unix time in milliseconds as 11 hex digits. Persisted and
//! frozen. The IDs of releases before 0.5 are all random.

const RANDOM_DIGITS: usize = 13;

/// How a cluster began.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClusterOrigin {
    /// It started empty because of a setting, perhaps only because its servers had lost their disks.
    Automatic,
    /// An operator created it, or it has the data of another cluster.
    Deliberate,
}

impl ClusterOrigin {
    fn mark(self) -> &'static str {
        match self {
            ClusterOrigin::Automatic => "a070a070",
            ClusterOrigin::Deliberate => "de11de11",
        }
    }

    /// The ID of a cluster that begins at this time, made of 32 `random` hex digits.
    pub fn cluster_id(self, random: &str, at_ms: u64) -> String {
        format!("{}{}{at_ms:011x}", &random[..RANDOM_DIGITS], self.mark())
    }

    /// Whether the cluster with this ID began in this way.
    pub fn is_origin_of(self, cluster_id: &str) -> bool {
        self.began_ms(cluster_id).is_some()
    }

    fn began_ms(self, cluster_id: &str) -> Option<u64> {
        u64::from_str_radix(cluster_id.get(RANDOM_DIGITS..)?.strip_prefix(self.mark())?, 16).ok()
    }
}

/// Whether the cluster `own` started empty by itself, and later than `other` began.
pub fn gives_way(own: &str, other: &str) -> bool {
    let other_ms =
        ClusterOrigin::Automatic.began_ms(other).or_else(|| ClusterOrigin::Deliberate.began_ms(other));
    ClusterOrigin::Automatic.began_ms(own).is_some_and(|own_ms| other_ms.unwrap_or(0) < own_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_automatic_cluster_gives_way_and_only_to_an_older_one() {
        let released = "0123456789abcdef0123456789abcdef";
        let early = ClusterOrigin::Automatic.cluster_id(released, 1_800_000_000_000);
        let restored = ClusterOrigin::Deliberate.cluster_id(released, 1_800_000_000_001);
        let late = ClusterOrigin::Automatic.cluster_id(released, 1_800_000_000_002);
        assert_eq!(
            [&early, &restored],
            ["0123456789abca070a0701a3185c5000", "0123456789abcde11de111a3185c5001"]
        );
        assert!(gives_way(&late, &early) && gives_way(&late, &restored) && gives_way(&early, released));
        assert!(!gives_way(&early, &late) && !gives_way(&early, &restored));
        assert!(!gives_way(&restored, &early) && !gives_way(released, &early));
    }
}
